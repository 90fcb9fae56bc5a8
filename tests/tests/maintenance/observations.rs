//! Checks what the application's pods and clients have observed.
//!
//! They all append JSON lines to one file of the host. The observations therefore outlive their pods and machines, have
//! one order, and do not travel over the network that is being tested.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The probes that each client pod runs, as `pod.py` names them.
const POD_PROBES: [&str; 7] = ["dns-udp", "dns-tcp", "web", "api", "watch", "database", "log"];

/// Returns the time in the form of [`Observation::time`].
pub(super) fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Observation {
    /// Seconds since the Unix epoch. All machines have the host's clock.
    pub(super) time: f64,
    pub(super) pod: String,
    pub(super) node: String,
    pub(super) role: PodRole,
    #[serde(flatten)]
    pub(super) event: ObservedEvent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PodRole {
    Client,
    Daemon,
    /// The `preStop` hook of a daemon.
    Hook,
    Database,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub(super) enum ObservedEvent {
    Started,
    Hook,
    /// The pod has received SIGTERM.
    Stopping,
    Stopped,
    /// A probe has succeeded `count` times, and took at most `slowest` seconds.
    Passed {
        probe: String,
        count: u64,
        slowest: f64,
    },
    Failed {
        probe: String,
        error: String,
    },
    /// The connection of a watch was cut.
    Disconnected {
        error: String,
    },
    /// The database has told a client that this row is durable.
    Acknowledged {
        row: u64,
    },
    /// The database has started, and found the rows from 1 to `rows`.
    Recovered {
        rows: u64,
    },
}

/// A pod that has started and has not stopped.
struct RunningPod {
    node: String,
    role: PodRole,
    has_run_hook: bool,
    stopping_since: Option<f64>,
    /// The time of each probe's last success.
    passed_at: BTreeMap<String, f64>,
}

/// Reads the observations in their order, and collects the violations.
#[derive(Default)]
pub(super) struct ObservationChecker {
    /// The time for which the database may be down, beyond its own shutdown.
    max_downtime: Duration,
    /// While this is true, a watch must not even be disconnected.
    pub(super) expects_stable_connections: bool,
    /// The time and the description of each violation.
    pub(super) violations: Vec<(f64, String)>,
    running: BTreeMap<String, RunningPod>,
    rows: BTreeSet<u64>,
    acknowledged_at: Option<f64>,
    /// The seconds that the database has spent on its shutdown since the last acknowledgement.
    shutdown_seconds: f64,
    longest_downtime_seconds: f64,
    database_starts: u32,
    /// The number of successes of each probe, and the seconds of the slowest one.
    totals: BTreeMap<String, (u64, f64)>,
}

impl ObservationChecker {
    pub(super) fn new(max_downtime: Duration) -> ObservationChecker {
        ObservationChecker { max_downtime, ..ObservationChecker::default() }
    }

    pub(super) fn apply(&mut self, observation: Observation) {
        if let Some(violation) = self.check(&observation) {
            let Observation { time, pod, node, .. } = observation;
            self.violations.push((time, format!("{pod} on {node}: {violation}")));
        }
    }

    /// Updates the state, and returns the violation that `observation` shows.
    fn check(&mut self, observation: &Observation) -> Option<String> {
        let Observation { time, ref pod, ref node, role, ref event } = *observation;
        match event {
            ObservedEvent::Started => {
                let started = RunningPod {
                    node: node.clone(),
                    role,
                    has_run_hook: false,
                    stopping_since: None,
                    passed_at: BTreeMap::new(),
                };
                let previous = self.running.insert(pod.clone(), started)?;
                Some(format!("it has started again without having stopped on {}", previous.node))
            }
            ObservedEvent::Hook => {
                self.running.get_mut(pod)?.has_run_hook = true;
                let is_neighbor = |other: &RunningPod| other.node == *node && other.role != PodRole::Daemon;
                let (neighbor, _) = self.running.iter().find(|(_, other)| is_neighbor(other))?;
                Some(format!("the daemon is stopped before {neighbor}"))
            }
            ObservedEvent::Stopping => {
                let stopping = self.running.get_mut(pod)?;
                stopping.stopping_since = Some(time);
                (role == PodRole::Daemon && !stopping.has_run_hook)
                    .then(|| "its preStop hook has not run".to_owned())
            }
            ObservedEvent::Stopped => {
                let stopped = self.running.remove(pod)?;
                if role == PodRole::Database {
                    self.shutdown_seconds += time - stopped.stopping_since?;
                }
                None
            }
            ObservedEvent::Passed { probe, count, slowest } => {
                let total = self.totals.entry(probe.clone()).or_default();
                *total = (total.0 + count, total.1.max(*slowest));
                self.running.get_mut(pod)?.passed_at.insert(probe.clone(), time);
                None
            }
            ObservedEvent::Failed { probe, error } => Some(format!("{probe} has failed: {error}")),
            ObservedEvent::Disconnected { error } => {
                self.expects_stable_connections.then(|| format!("its watch was disconnected: {error}"))
            }
            ObservedEvent::Acknowledged { row } => self.check_acknowledgement(time, *row),
            ObservedEvent::Recovered { rows } => {
                self.database_starts += 1;
                let last = self.rows.last()?;
                (rows < last).then(|| format!("it has {rows} rows, but row {last} was acknowledged"))
            }
        }
    }

    fn check_acknowledgement(&mut self, time: f64, row: u64) -> Option<String> {
        let previous = self.acknowledged_at.replace(time).unwrap_or(time);
        let downtime = time - previous - std::mem::take(&mut self.shutdown_seconds);
        self.longest_downtime_seconds = self.longest_downtime_seconds.max(downtime);

        if !self.rows.insert(row) {
            return Some(format!("row {row} is acknowledged a second time, so it had been lost"));
        }
        (downtime > self.max_downtime.as_secs_f64())
            .then(|| format!("the database was down for {downtime:.1} s beyond its own shutdown"))
    }

    /// Records a violation for each pod that is not among `existing`, although it has not stopped by itself.
    pub(super) fn check_vanished(&mut self, time: f64, existing: &BTreeSet<String>) {
        for (name, pod) in self.running.extract_if(.., |name, _| !existing.contains(name)) {
            self.violations
                .push((time, format!("{name} on {}: it was killed before it had stopped", pod.node)));
        }
    }

    /// Names something that has not worked since `time`: the database, or a probe of one of the pods `clients`.
    pub(super) fn find_idle(&self, time: f64, clients: &[&str]) -> Option<String> {
        if self.acknowledged_at.is_none_or(|acknowledged| acknowledged < time) {
            return Some("the database".to_owned());
        }
        let mut probes = clients.iter().flat_map(|client| POD_PROBES.map(|probe| (*client, probe)));
        let (client, probe) = probes.find(|(client, probe)| {
            let passed_at = self.running.get(*client).and_then(|pod| pod.passed_at.get(*probe));
            passed_at.is_none_or(|passed_at| *passed_at < time)
        })?;
        Some(format!("the probe {probe} of {client}"))
    }

    pub(super) fn summary(&self) -> String {
        let describe = |(probe, (count, slowest)): (&String, &(u64, f64))| {
            format!("{probe}: {count} passed, the slowest in {slowest:.2} s\n")
        };
        format!(
            "{}the database has started {} times, acknowledged {} rows, and was down for at most {:.1} s",
            self.totals.iter().map(describe).collect::<String>(),
            self.database_starts,
            self.rows.len(),
            self.longest_downtime_seconds,
        )
    }
}

#[test]
fn each_kind_of_violation_is_found() {
    /// Parses `TIME ROLE EVENT [NUMBER]`. All pods are on one node, and are named after their role.
    fn parse(line: &str) -> Observation {
        let words: Vec<&str> = line.split(' ').collect();
        let number = words.get(3).map(|word| word.parse::<u64>().unwrap());
        let observation = serde_json::json!({
            "time": words[0].parse::<f64>().unwrap(), "pod": words[1], "node": "n", "role": words[1], "event": words[2],
            "row": number, "rows": number, "probe": "web", "error": "refused",
        });
        serde_json::from_value(observation).unwrap()
    }

    let moved = "0 database started, 1 client acknowledged 1, 1 database stopping, 9 database stopped";
    for (history, expected) in [
        ("0 client failed".to_owned(), Some("web has failed")),
        ("0 client disconnected".to_owned(), Some("disconnected")),
        (format!("{moved}, 20 database recovered 1, 24 client acknowledged 2"), None),
        (format!("{moved}, 20 database recovered 1, 25 client acknowledged 2"), Some("down for 16.0 s")),
        (format!("{moved}, 10 client acknowledged 2, 26 client acknowledged 3"), Some("down for 16.0 s")),
        (format!("{moved}, 10 database recovered 0"), Some("row 1 was acknowledged")),
        (format!("{moved}, 10 client acknowledged 1"), Some("a second time")),
        ("0 daemon started, 1 daemon hook, 2 daemon stopping, 3 daemon stopped".to_owned(), None),
        ("0 daemon started, 2 daemon stopping".to_owned(), Some("hook has not run")),
        ("0 daemon started, 0 client started, 1 daemon hook".to_owned(), Some("stopped before client")),
        ("0 daemon started, 1 daemon started".to_owned(), Some("started again")),
        ("0 client started, 1 client stopping".to_owned(), Some("killed")),
    ] {
        let mut checker = ObservationChecker::new(Duration::from_secs(15));
        checker.expects_stable_connections = true;
        history.split(", ").for_each(|line| checker.apply(parse(line)));
        checker.check_vanished(30.0, &BTreeSet::new());

        let actual = checker.violations.first().map(|(_, violation)| violation);
        match expected {
            Some(expected) => {
                assert!(actual.is_some_and(|text| text.contains(expected)), "{history}: {actual:?}")
            }
            None => assert_eq!(actual, None, "{history}"),
        }
    }
}
