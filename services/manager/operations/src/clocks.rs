//! Reads the clocks of the database and the members, repeats the vote on the fleet's time, and reports wrong clocks.
//!
//! Not here: the vote itself (`manager_core::clock`), and the cells' clocks, which arrive with their health.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{FleetMemberId, Slug};
use fleet_model::clock::{ClockReading, clocks_agree};
use fleet_model::fleet::FleetMember;
use fleet_model::replication::CellState;
use fleet_model::safeguards::{FindingRemedy, Safeguard, SafeguardFinding, SafeguardMode};
use fleet_model::stops::Stop;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use manager_core::clock::Voters;
use manager_core::problem::ApiError;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::OperationsState;

const VOTE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the confirmed time is stored, and at which admin ports are read. With it, a quick restart stays
/// within the tolerance of a clock.
const SLOW_INTERVAL: Duration = Duration::from_secs(10);

/// A reading that takes longer is too old to compare.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Enough to read a zone of unreachable members within one interval.
const MAX_CONCURRENT_READS: usize = 32;

/// The clocks that were read from admin ports. Those ports have no authentication, so these clocks never vote. They
/// remain readable when a wrong clock makes a member reject every certificate.
pub(crate) type AdminClocks = Mutex<HashMap<FleetMemberId, ClockReading>>;

/// Never returns. Every manager runs it.
pub(crate) async fn run(state: Arc<OperationsState>) {
    let votes = async {
        let mut was_skewed = false;
        loop {
            vote(&state).await;

            // Clients may be unable to read the status, because this manager dates its certificates by that clock.
            let skew = describe_skew(state.time.clock.machine_time(), state.time.voted_time());
            if !std::mem::replace(&mut was_skewed, skew.is_some())
                && let Some(skew) = skew
            {
                tracing::error!("this machine's clock is {skew} the fleet's time");
            }
            tokio::time::sleep(VOTE_INTERVAL).await;
        }
    };
    let slow_work = async {
        loop {
            if state.lease.is_held()
                && let Err(error) = state.time.store(&state.db).await
            {
                tracing::debug!(error = %base_error::chain(&error), "failed to store the confirmed time");
            }
            read_admin_clocks(&state).await;
            tokio::time::sleep(SLOW_INTERVAL).await;
        }
    };
    tokio::join!(votes, slow_work);
}

/// Reads the database's clock if possible, and chooses the fleet's time again.
pub fn vote(state: &OperationsState) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        // The change feed logs an outage of the database.
        if let Ok(Ok(row)) = timeout(READ_TIMEOUT, state.db.clock()).await {
            state.time.record_database(row);
        }

        // A dedicated cell may be in its tenant's hands.
        let mut voters = Voters::default();
        let cells = state.observed.registered();
        for cell in cells.iter().filter(|cell| !cell.dedicated && cell.state != CellState::Lost) {
            let id = FleetMemberId::from_uuid(*cell.id.as_uuid());
            match cell.host == state.config.host || cell.rpc_address.ip().is_loopback() {
                true => voters.local.push(id),
                false => voters.by_machine.entry(cell.host.clone()).or_default().push(id),
            }
        }
        state.time.vote(&voters, is_enforced(state));
    })
}

pub(crate) fn is_enforced(state: &OperationsState) -> bool {
    state.config.compare_clocks
        && state.settings().safeguard_mode(Safeguard::Clock) == SafeguardMode::Enforced
}

async fn read_admin_clocks(state: &OperationsState) {
    let Ok(rows) = state.db.fleet_members().await else { return };
    let mut members: Vec<FleetMember> = rows.into_iter().map(|row| row.member).collect();
    members.retain(|member| {
        member.id != state.config.id && !member.dedicated && state.time.cell_time(member.id).is_none()
    });

    let read = |member: FleetMember| async move {
        let time = timeout(READ_TIMEOUT, base_admin::read_clock(&member.admin_address)).await.ok()??;
        Some((member.id, ClockReading { time: time.try_into().ok()?, monotonic: state.clock.monotonic() }))
    };
    let readings: Vec<_> =
        stream::iter(members).map(read).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
    *state.admin_clocks.lock() = readings.into_iter().flatten().collect();
}

/// Makes this manager's clock the fleet's confirmed time.
///
/// # Errors
/// `Conflict` if that clock disagrees with `caller_time`.
pub fn confirm(state: &OperationsState, caller_time: Timestamp) -> BoxFuture<'_, Result<(), ApiError>> {
    Box::pin(async move {
        let confirmations = state.db.clock().await?.confirmations;
        let machine_time = state.time.clock.machine_time();
        if let Some(skew) = describe_skew(machine_time, caller_time) {
            let name = &state.config.name;
            return Err(ApiError::Conflict(format!(
                "the clock of manager {name} is {skew} yours; correct it first"
            )));
        }

        state.db.store_confirmed_time(machine_time, confirmations + 1).await?;
        vote(state).await;
        Ok(())
    })
}

/// Returns a finding for an unconfirmed jump, and for each clock that differs from the fleet's time.
pub(crate) fn findings(state: &OperationsState, members: &[FleetMember]) -> Vec<SafeguardFinding> {
    let mut findings = Vec::new();
    if !state.config.compare_clocks {
        return findings;
    }
    let mut report = |member: Option<&Slug>, stop: Option<Stop>, message: String| {
        findings.push(SafeguardFinding {
            safeguard: Safeguard::Clock,
            member: member.cloned(),
            cluster: None,
            message,
            remedy: stop.map(|stop| FindingRemedy::new(stop, &[])).unwrap_or_default(),
        });
    };

    let now = state.time.voted_time();
    if let Some(jump) = state.time.unexplained_jump() {
        let effect = if is_enforced(state) { ", so purging and pruning wait" } else { "" };
        let message = format!(
            "the clock has jumped {} ahead, or the fleet was stopped for that long, and no other machine confirms \
             it{effect}; check that it is now {now:.0}",
            describe_duration(jump)
        );
        report(Some(&state.config.name), Some(Stop::ClockJump), message);
    }

    if let Some(skew) = state.time.database_time().and_then(|time| describe_skew(time, now)) {
        report(None, None, format!("the clock of the database is {skew} the fleet's time"));
    }

    for FleetMember { id, role, name, .. } in members {
        let from_admin_port = || Some(state.admin_clocks.lock().get(id)?.at(state.clock.monotonic()));
        let time = match *id == state.config.id {
            true => Some(state.time.clock.machine_time()),
            false => state.time.cell_time(*id).or_else(from_admin_port),
        };
        if let Some(skew) = time.and_then(|time| describe_skew(time, now)) {
            report(Some(name), None, format!("the clock of {role} {name} is {skew} the fleet's time"));
        }
    }
    findings
}

/// Returns a text such as "10 minutes behind", or `None` if the clocks agree.
fn describe_skew(time: Timestamp, reference: Timestamp) -> Option<String> {
    let direction = if time > reference { "ahead of" } else { "behind" };
    let distance = describe_duration(time.duration_since(reference).unsigned_abs());
    (!clocks_agree(time, reference)).then(|| format!("{distance} {direction}"))
}

fn describe_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let mut units = [(86_400, "days"), (3600, "hours"), (60, "minutes")].into_iter();
    let (length, unit) = units.find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "seconds"));
    format!("{} {unit}", (seconds + length / 2) / length)
}
