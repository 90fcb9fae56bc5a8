//! Executes a rolling upgrade: restarts one member at a time, and stops on bad health or a bad release.
//!
//! Start reading at [`RollingUpgrade::run`]. It keeps no state of its own, so running it again continues an upgrade.
//!
//! Not here: the order of the members and the definition of health (`fleet_model::upgrade`), and comparing cells
//! (`fleet_model::release_check`).

use std::collections::BTreeSet;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use base_ids::Slug;
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::health::EdgeFaultKind;
use fleet_model::release_check::ReleaseCheck;
use fleet_model::status::FleetStatus;
use fleet_model::upgrade::{
    CellStopCheck, FleetFormat, UpgradePlanError, UpgradeSnapshot, health_problems, plan, summarize,
    upgraded_cells,
};
use tokio::time::Instant;

use crate::wait::is_transient;
use crate::{ClientError, ManagerClient};

/// Interval between health checks. A check of a cell asks all replicas of its clusters.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The probes of a cell fail while it restarts. Its observation begins after this many samples in a row without a
/// failure, or after `MAX_WARM_UP`, in which a manager has long created its new canary.
const WARM_UP_SAMPLES: u32 = 3;
const MAX_WARM_UP: Duration = Duration::from_secs(15);

impl ManagerClient {
    /// Returns the data format that the fleet writes. Operator only.
    pub async fn fleet_format(&self) -> Result<FleetFormat, ClientError> {
        self.get("/api/v1/fleet/format").await
    }

    /// Switches the fleet to the newest format that its members support, which ends the possibility of a rollback.
    /// Fails with 409 if a member runs an older version or is offline. Operator only.
    pub async fn finalize_upgrade(&self) -> Result<fleet_model::access::FinalizedUpgrade, ClientError> {
        self.post("/api/v1/fleet/finalize", None::<&()>).await
    }

    /// Returns the effect that stopping the cell now would have. Operator only.
    pub async fn check_cell_stop(&self, cell: &Slug) -> Result<CellStopCheck, ClientError> {
        self.get(&format!("/api/v1/cells/{cell}/stop-check")).await
    }
}

/// The fleet as an upgrade sees it. [`ManagerClient`] implements it, and so do the tests.
pub trait UpgradeTarget {
    fn snapshot(&self) -> impl Future<Output = Result<UpgradeSnapshot, ClientError>>;
    fn status(&self) -> impl Future<Output = Result<FleetStatus, ClientError>>;
    fn check_stop(&self, cell: &Slug) -> impl Future<Output = Result<CellStopCheck, ClientError>>;
}

impl UpgradeTarget for ManagerClient {
    async fn snapshot(&self) -> Result<UpgradeSnapshot, ClientError> {
        let (format, members, cells) =
            tokio::try_join!(self.fleet_format(), self.fleet_members(), self.cells())?;
        Ok(UpgradeSnapshot { format, members, cells })
    }

    async fn status(&self) -> Result<FleetStatus, ClientError> {
        self.fleet_status().await
    }

    async fn check_stop(&self, cell: &Slug) -> Result<CellStopCheck, ClientError> {
        self.check_cell_stop(cell).await
    }
}

/// The reason why an upgrade has stopped. Members that were upgraded before keep their version.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error(transparent)]
    Plan(#[from] UpgradePlanError),
    #[error("failed to query the manager")]
    Client(#[from] ClientError),
    #[error("stopped before {member}: {problem}; fix this and run the command again to continue")]
    Unhealthy { member: String, problem: String },
    #[error("stopped because the command failed for {member}; fix this and run it again, or use --rollback")]
    Command { member: String, source: std::io::Error },
    #[error("stopped after {member}: {problem}; fix this and run the command again, or use --rollback")]
    NotBack { member: String, problem: String },
    #[error("stopped because version {version} does worse than the previous one: {problem}")]
    BadRelease { version: String, problem: String },
    #[error("{0} joined or changed during the upgrade; run the command again")]
    Incomplete(String),
}

/// An upgrade of all members to one version.
#[derive(Debug, Clone)]
pub struct RollingUpgrade {
    pub version: String,
    /// Reverses the order, and also restarts members that are down.
    pub rollback: bool,
    /// Time limit for each wait: for a healthy fleet before a step, and for the member after it.
    pub timeout: Duration,
    /// Number of replicated clusters that may be without a quorum while a cell restarts.
    pub max_unavailable: u32,
    /// Time for which the first upgraded cell is compared with the others. Zero skips that, and so does a rollback.
    /// Both also skip the check that no probe is failing.
    pub observation_time: Duration,
}

impl RollingUpgrade {
    /// Returns the members that [`RollingUpgrade::run`] would restart, in order.
    ///
    /// # Errors
    /// Fails if the manager does not respond, or the version cannot read the fleet's data.
    pub async fn plan(&self, fleet: &impl UpgradeTarget) -> Result<Vec<FleetMember>, UpgradeError> {
        Ok(plan(&fleet.snapshot().await?, &self.version, self.rollback)?)
    }

    /// Calls `install` for each member that needs it, which must install the version and restart the member. Passes
    /// progress messages to `report`. Returns the number of restarted members.
    ///
    /// # Errors
    /// Stops at the first member that cannot be restarted safely, or does not return healthy in time. Stops after the
    /// first cell if that does worse than the others.
    pub async fn run(
        &self,
        fleet: &impl UpgradeTarget,
        mut install: impl AsyncFnMut(&FleetMember) -> std::io::Result<()>,
        mut report: impl FnMut(&str),
    ) -> Result<usize, UpgradeError> {
        let steps = self.plan(fleet).await?;
        let mut must_observe = !self.rollback && !self.observation_time.is_zero();
        for (number, member) in (1..).zip(&steps) {
            let name = format!("{} {}", member.role, member.name);
            // An earlier run may have stopped because of the upgraded cells, so every run observes them.
            if must_observe && member.role != FleetRole::Manager {
                let snapshot = self.wait(&mut report, || async { Ok(Ok(fleet.snapshot().await?)) }).await?;
                let snapshot =
                    snapshot.map_err(|problem| UpgradeError::Unhealthy { member: name.clone(), problem })?;
                let cells = upgraded_cells(&snapshot, &self.version);
                if !cells.is_empty() {
                    self.observe(fleet, cells, &name, &mut report).await?;
                    must_observe = false;
                }
            }

            report(&format!("[{number}/{}] {name} in zone {}", steps.len(), member.zone));
            let before = self.wait(&mut report, || self.check_before(fleet, member)).await?;
            let before =
                before.map_err(|problem| UpgradeError::Unhealthy { member: name.clone(), problem })?;
            if before.single_replica > 0 {
                report(&format!(
                    "{} clusters with one replica are unavailable during the restart",
                    before.single_replica
                ));
            }
            install(member).await.map_err(|source| UpgradeError::Command { member: name.clone(), source })?;
            let after = self.wait(&mut report, || self.check_after(fleet, member, &before)).await?;
            after.map_err(|problem| UpgradeError::NotBack { member: name, problem })?;
        }
        let remaining = self.wait(&mut report, || async { Ok(Ok(fleet.snapshot().await?)) }).await?;
        let remaining = remaining
            .map_err(|problem| UpgradeError::NotBack { member: "the last member".to_owned(), problem })?;
        match plan(&remaining, &self.version, false)?.first() {
            Some(member) => Err(UpgradeError::Incomplete(format!("{} {}", member.role, member.name))),
            None => Ok(steps.len()),
        }
    }

    /// Compares the upgraded `cells` with the others for the observation time. `next_member` waits for the result.
    async fn observe(
        &self,
        fleet: &impl UpgradeTarget,
        cells: BTreeSet<Slug>,
        next_member: &str,
        report: &mut impl FnMut(&str),
    ) -> Result<(), UpgradeError> {
        let names: Vec<String> = cells.iter().map(ToString::to_string).collect();
        let seconds = self.observation_time.as_secs();
        report(&format!("comparing {} with the other cells for {seconds} s", summarize(&names)));

        let mut check = ReleaseCheck::new(cells);
        let warm_up_ends = Instant::now() + MAX_WARM_UP;
        let mut clean_samples = 0;
        let mut observed_since = None;
        loop {
            let status = self.wait(report, || async { Ok(Ok(fleet.status().await?)) }).await?;
            let status = status
                .map_err(|problem| UpgradeError::Unhealthy { member: next_member.to_owned(), problem })?;
            clean_samples = if check.is_clean(&status) { clean_samples + 1 } else { 0 };
            if clean_samples >= WARM_UP_SAMPLES || Instant::now() >= warm_up_ends {
                observed_since.get_or_insert_with(Instant::now);
            }

            if let Some(since) = observed_since {
                check.add(&status);
                // Only the whole time gives a fair rate, but lasting failures need no further proof.
                let is_over = since.elapsed() >= self.observation_time;
                match check.regression() {
                    Some(problem) if is_over || check.has_lasting_failure(&status) => {
                        return Err(UpgradeError::BadRelease { version: self.version.clone(), problem });
                    }
                    None if is_over => return Ok(()),
                    _ => {}
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that `member` may restart. The inner error is the reason why not.
    async fn check_before(
        &self,
        fleet: &impl UpgradeTarget,
        member: &FleetMember,
    ) -> Result<Result<CellStopCheck, String>, ClientError> {
        let snapshot = fleet.snapshot().await?;
        let is_down =
            snapshot.members.iter().any(|other| other.id == member.id && snapshot.problem(other).is_some());
        let problems = health_problems(&snapshot);
        // A rollback or the new version may be the remedy for failing probes.
        if !self.rollback && !self.observation_time.is_zero() && problems.is_empty() {
            let failures = fleet.status().await?.probes.failures;
            let relevant = failures.iter().filter(|failure| !failure.gateway_never_worked);
            let messages: Vec<String> = relevant.map(ToString::to_string).collect();
            if !messages.is_empty() {
                return Ok(Err(format!("{} (--observe 0s skips this check)", summarize(&messages))));
            }
        }
        // The other edges must serve while this one restarts.
        if member.role == FleetRole::Edge && !self.rollback && problems.is_empty() {
            let mut faults = fleet.status().await?.edge_faults;
            faults.retain(|fault| {
                fault.name != member.name && fault.kind != EdgeFaultKind::CertificateExpiring
            });
            if let Some(fault) = faults.first() {
                return Ok(Err(fault.to_string()));
            }
        }
        // A rollback exists to bring such a member back.
        let is_repair = self.rollback && is_down;
        if !problems.is_empty() && !is_repair {
            return Ok(Err(summarize(&problems)));
        }
        let check = check_stop(fleet, member).await?;
        if check.without_quorum > self.max_unavailable {
            let examples = summarize(&check.examples);
            return Ok(Err(format!(
                "{} clusters would have no quorum without it ({examples})",
                check.without_quorum
            )));
        }
        Ok(Ok(check))
    }

    /// Checks that `member` runs the new version and serves at least as many replicas as `before`.
    async fn check_after(
        &self,
        fleet: &impl UpgradeTarget,
        member: &FleetMember,
        before: &CellStopCheck,
    ) -> Result<Result<(), String>, ClientError> {
        let snapshot = fleet.snapshot().await?;
        let Some(current) = snapshot.members.iter().find(|other| other.id == member.id) else {
            return Ok(Err("it is no longer a member of the fleet".to_owned()));
        };
        if current.build.version != self.version {
            return Ok(Err(format!(
                "it has not reported version {}, only {}",
                self.version, current.build.version
            )));
        }
        if let Some(problem) = snapshot.problem(current) {
            return Ok(Err(problem));
        }
        let unready = check_stop(fleet, member).await?.unready_replicas;
        Ok(if unready > before.unready_replicas {
            Err(format!("{unready} of its replicas have not caught up"))
        } else {
            Ok(())
        })
    }

    /// Repeats `check` until it finds no problem, and returns the last problem after the timeout. A manager that
    /// does not respond is only a problem, because it may be the member that is restarting.
    async fn wait<T, F>(
        &self,
        report: &mut impl FnMut(&str),
        check: impl Fn() -> F,
    ) -> Result<Result<T, String>, ClientError>
    where
        F: Future<Output = Result<Result<T, String>, ClientError>>,
    {
        let started = Instant::now();
        let mut reported = String::new();
        loop {
            let problem = match check().await {
                Ok(Ok(value)) => return Ok(Ok(value)),
                Ok(Err(problem)) => problem,
                // A load balancer without a backend sends its own error page.
                Err(error)
                    if is_transient(&error) || matches!(error, ClientError::InvalidResponse { .. }) =>
                {
                    "the manager is not responding".to_owned()
                }
                Err(error) => return Err(error),
            };
            if started.elapsed() >= self.timeout {
                return Ok(Err(problem));
            }
            if problem != reported {
                report(&format!("waiting: {problem}"));
                reported = problem;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn check_stop(fleet: &impl UpgradeTarget, member: &FleetMember) -> Result<CellStopCheck, ClientError> {
    if member.role == FleetRole::Cell {
        fleet.check_stop(&member.name).await
    } else {
        Ok(CellStopCheck::default())
    }
}

/// Runs `command` with `sh -c`, with variables that describe `member` and the `version` to install.
///
/// # Errors
/// Fails if the shell cannot start or exits with an error, or if a value has characters that a shell interprets.
pub async fn run_install_command(command: &str, member: &FleetMember, version: &str) -> std::io::Result<()> {
    let variables = [
        ("ROADSTEAD_MEMBER", member.name.as_str()),
        ("ROADSTEAD_ROLE", member.role.as_str()),
        ("ROADSTEAD_HOST", member.host.as_str()),
        ("ROADSTEAD_ZONE", member.zone.as_str()),
        ("ROADSTEAD_VERSION", version),
    ];
    // A member chooses its own host name. It must not become an option or a command on the operator's machine.
    let is_plain = |value: &str| {
        !value.starts_with('-')
            && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:+".contains(&byte))
    };
    if let Some((name, value)) = variables.iter().find(|(_, value)| !is_plain(value)) {
        return Err(std::io::Error::other(format!(
            "{name} would be {value:?}, which is not safe in a shell command"
        )));
    }
    let mut shell = tokio::process::Command::new("sh");
    shell.env("ROADSTEAD_UNIT", member.systemd_unit());
    let status: ExitStatus =
        shell.args(["-c", command]).envs(variables).stdin(Stdio::null()).status().await?;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(status.to_string())) }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use base_ids::FleetMemberId;
    use fleet_model::Problem;
    use fleet_model::health::EdgeFault;
    use fleet_model::probes::{CellProbes, ProbeFailure};
    use serde_json::json;

    use super::*;

    const OBSERVATION_TIME: Duration = Duration::from_secs(300);

    /// A manager and two cells at version 1.
    struct FakeFleet {
        members: RefCell<Vec<FleetMember>>,
        check: RefCell<CellStopCheck>,
        /// Number of requests that fail before the manager responds again.
        failures: Cell<u32>,
        probe_failures: Vec<ProbeFailure>,
        edge_faults: Vec<EdgeFault>,
        started: Instant,
    }

    fn member(role: &str, name: &str) -> FleetMember {
        let time = "2026-01-01T00:00:00Z";
        serde_json::from_value(json!({
            "id": FleetMemberId::generate(), "role": role, "name": name, "zone": "z", "host": "h", "address": "",
            "admin_address": "", "build": {"version": "1", "min_format": 1, "max_format": 1},
            "certificate_expires_at": time, "started_at": time, "last_seen_at": time, "online": true,
        }))
        .unwrap()
    }

    impl UpgradeTarget for FakeFleet {
        async fn snapshot(&self) -> Result<UpgradeSnapshot, ClientError> {
            if self.failures.replace(self.failures.get().saturating_sub(1)) > 0 {
                return Err(ClientError::Problem(Problem { status: 503, ..Problem::default() }));
            }
            let format = FleetFormat { format: 1, versions: vec![member("manager", "m").build] };
            Ok(UpgradeSnapshot { format, members: self.members.borrow().clone(), cells: Vec::new() })
        }

        async fn status(&self) -> Result<FleetStatus, ClientError> {
            let mut status = FleetStatus { edge_faults: self.edge_faults.clone(), ..FleetStatus::default() };
            for cell in self.members.borrow().iter().filter(|member| member.role == FleetRole::Cell) {
                let is_restarting =
                    cell.build.version == "slow-start" && self.started.elapsed().as_secs() < 10;
                let failed = if cell.build.version == "bad" || is_restarting { 2 } else { 0 };
                status.probes.cells.push(CellProbes {
                    name: cell.name.clone(),
                    succeeded: 2 - failed,
                    failed,
                });
                if cell.build.version == "bad" {
                    let reason = "no response".to_owned();
                    status.probes.failures.push(ProbeFailure {
                        gateway: None,
                        cell: Some(cell.name.clone()),
                        reason,
                        gateway_never_worked: false,
                    });
                }
            }
            status.probes.failures.extend_from_slice(&self.probe_failures);
            Ok(status)
        }

        async fn check_stop(&self, _: &Slug) -> Result<CellStopCheck, ClientError> {
            Ok(self.check.borrow().clone())
        }
    }

    impl FakeFleet {
        fn new() -> FakeFleet {
            let members = vec![member("cell", "b"), member("cell", "a"), member("manager", "m")];
            FakeFleet {
                members: RefCell::new(members),
                check: RefCell::default(),
                failures: Cell::new(0),
                probe_failures: Vec::new(),
                edge_faults: Vec::new(),
                started: Instant::now(),
            }
        }

        /// Returns the restarted members and the outcome. `fault` happens when cell `a` restarts.
        async fn upgrade(&self, version: &str, rollback: bool, fault: &str) -> String {
            let timeout = Duration::from_secs(60);
            let mut restarted = String::new();
            let upgrade = RollingUpgrade {
                version: version.to_owned(),
                rollback,
                timeout,
                max_unavailable: 0,
                observation_time: OBSERVATION_TIME,
            };

            let install = async |member: &FleetMember| {
                restarted += member.name.as_str();
                let mut members = self.members.borrow_mut();
                let stored = members.iter_mut().find(|other| other.id == member.id).unwrap();
                let fault = if member.name.as_str() == "a" { fault } else { "" };
                stored.online = fault != "crash";
                match fault {
                    "exit" => return Err(std::io::Error::other("exit status: 1")),
                    "crash" => return Ok(()),
                    "lag" => self.check.borrow_mut().unready_replicas = 2,
                    "quorum" => self.check.borrow_mut().without_quorum = 1,
                    _ => {}
                }
                version.clone_into(&mut stored.build.version);
                self.failures.set(if member.role == FleetRole::Manager { 5 } else { 0 });
                Ok(())
            };

            let outcome = upgrade.run(self, install, |_| {}).await;
            format!(
                "{restarted}: {}",
                outcome.map_or_else(|error| error.to_string(), |count| format!("{count} done"))
            )
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upgrade_outlasts_the_manager_and_stops_at_the_first_fault() {
        for (fault, expected) in [
            ("", "mab: 3 done"),
            ("exit", "ma: stopped because the command failed for cell a"),
            ("crash", "ma: stopped after cell a: it has not reported version 2, only 1"),
            ("lag", "ma: stopped after cell a: 2 of its replicas have not caught up"),
            ("quorum", "ma: stopped before cell b: 1 clusters would have no quorum"),
        ] {
            let actual = FakeFleet::new().upgrade("2", false, fault).await;
            assert!(actual.starts_with(expected), "{fault}: {actual}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stopped_upgrade_continues_or_rolls_back() {
        let fleet = FakeFleet::new();
        fleet.upgrade("2", false, "exit").await;
        assert_eq!(fleet.upgrade("2", false, "").await, "ab: 2 done");
        assert_eq!(fleet.upgrade("1", true, "").await, "bam: 3 done");
        fleet.upgrade("2", false, "crash").await;
        assert!(
            fleet.upgrade("2", false, "").await.starts_with(": stopped before cell a: cell a is offline")
        );
        assert_eq!(fleet.upgrade("1", true, "").await, "am: 2 done");
    }

    #[tokio::test(start_paused = true)]
    async fn a_bad_release_stops_at_the_first_cell_until_it_is_rolled_back() {
        let fleet = FakeFleet::new();
        let stopped =
            "stopped because version bad does worse than the previous one: 100.0 % of the probes of cell a";
        for restarted in ["ma", ""] {
            let actual = fleet.upgrade("bad", false, "").await;
            assert!(actual.starts_with(&format!("{restarted}: {stopped}")), "{actual}");
        }
        assert_eq!(fleet.upgrade("1", true, "").await, "am: 2 done");
        assert!(fleet.started.elapsed() < OBSERVATION_TIME, "neither a clear failure nor a rollback waits");
    }

    #[tokio::test(start_paused = true)]
    async fn a_good_release_is_observed_once_and_its_restart_does_not_count() {
        let fleet = FakeFleet::new();
        assert_eq!(fleet.upgrade("slow-start", false, "").await, "mab: 3 done");
        assert!((OBSERVATION_TIME..2 * OBSERVATION_TIME).contains(&fleet.started.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn failing_probes_stop_only_an_observed_upgrade_and_only_if_the_gateway_has_worked() {
        let stopped = "probes through gateway g fail: no response (--observe 0s skips this check)";
        for (observation_time, gateway_never_worked, expected) in [
            (OBSERVATION_TIME, false, Some(stopped)),
            (OBSERVATION_TIME, true, None),
            (Duration::ZERO, false, None),
        ] {
            let gateway = Some("g".parse().unwrap());
            let reason = "no response".to_owned();
            let failure = ProbeFailure { gateway, cell: None, reason, gateway_never_worked };
            let fleet = FakeFleet { probe_failures: vec![failure], ..FakeFleet::new() };
            let upgrade = RollingUpgrade {
                version: "2".to_owned(),
                rollback: false,
                timeout: Duration::ZERO,
                max_unavailable: 0,
                observation_time,
            };

            let actual = upgrade.check_before(&fleet, &member("manager", "m")).await.unwrap();
            assert_eq!(actual.err().as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn an_edge_restarts_only_while_the_others_serve() {
        for (name, kind, expected) in [
            ("b", EdgeFaultKind::NotFollowing, Some("edge b: fault")),
            ("b", EdgeFaultKind::CertificateInvalid, Some("edge b: fault")),
            ("b", EdgeFaultKind::CertificateExpiring, None),
            ("a", EdgeFaultKind::NotFollowing, None),
        ] {
            let fault = EdgeFault { name: name.parse().unwrap(), kind, message: "fault".to_owned() };
            let fleet = FakeFleet { edge_faults: vec![fault], ..FakeFleet::new() };
            let upgrade = RollingUpgrade {
                version: "2".to_owned(),
                rollback: false,
                timeout: Duration::ZERO,
                max_unavailable: 0,
                observation_time: OBSERVATION_TIME,
            };

            let actual = upgrade.check_before(&fleet, &member("edge", "a")).await.unwrap();
            assert_eq!(actual.err().as_deref(), expected, "{name} {kind:?}");
        }
    }

    #[tokio::test]
    async fn the_command_gets_the_member_but_no_hostile_host_name() {
        for (dedicated, unit) in [(false, "roadstead-cell"), (true, "roadstead-dedicated@3")] {
            let cell = FleetMember { dedicated, ..member("cell", "a-dedicated-3") };
            run_install_command(&format!("test $ROADSTEAD_UNIT = {unit}"), &cell, "2").await.unwrap();
        }
        let command = r#"test "$ROADSTEAD_MEMBER $ROADSTEAD_ROLE $ROADSTEAD_HOST $ROADSTEAD_ZONE $ROADSTEAD_VERSION" = "a cell h z 2""#;
        run_install_command(command, &member("cell", "a"), "2").await.unwrap();
        run_install_command(command, &member("cell", "b"), "2").await.unwrap_err();
        for host in ["-oProxyCommand", "h x", "h;x", "$(x)"] {
            let hostile = FleetMember { host: host.to_owned(), ..member("cell", "a") };
            run_install_command("true", &hostile, "2").await.unwrap_err();
        }
    }
}
