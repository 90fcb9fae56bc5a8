//! Separates lasting faults from the short ones that a restart, an election or a busy machine causes.
//!
//! All times are monotonic, and are passed in.

use std::collections::HashMap;
use std::time::Duration;

use base_ids::{CellId, FleetMemberId};
use serde::{Deserialize, Serialize};

/// A report counts for this long. Members send one every second.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// A fault is shown once it has lasted this long. All members notice the same event within that time, so a cell that
/// stops or returns does not appear as a set of broken links.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(5);

/// The way in which a link is unhealthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LinkState {
    Down,
    Unstable,
    Slow,
}

/// One member's report. Managers of different versions exchange it, so a new field needs a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberHealth {
    pub(crate) id: FleetMemberId,
    /// The member's unhealthy links to cells.
    pub(crate) links: Vec<(CellId, LinkState)>,
    pub(crate) disk_stalled_ms: u64,
    pub(crate) replicas_not_serving: u32,
    pub(crate) isolated: bool,
}

impl MemberHealth {
    pub(crate) fn healthy(id: FleetMemberId) -> MemberHealth {
        MemberHealth { id, links: Vec::new(), disk_stalled_ms: 0, replicas_not_serving: 0, isolated: false }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Fault {
    /// A link that alternates between down and unstable is one fault.
    Link(CellId),
    Disk,
    Replicas,
    Isolated,
}

/// Follows the members' reports over time.
#[derive(Debug, Default)]
pub(super) struct FaultTracker {
    /// The start of each current fault.
    since: HashMap<(FleetMemberId, Fault), Duration>,
    /// The lasting faults of each member that has some, with the age of the oldest.
    lasting: HashMap<FleetMemberId, (MemberHealth, Duration)>,
    /// The last update that included each member.
    last_reported: HashMap<FleetMemberId, Duration>,
    /// The time since which this manager has missed no report.
    listening_since: Duration,
    updated_at: Option<Duration>,
}

impl FaultTracker {
    /// Records the current reports. `is_complete` is false if those of the other managers could not be read.
    pub(super) fn update(&mut self, members: Vec<MemberHealth>, is_complete: bool, now: Duration) {
        // A manager that was paused itself, or has lost the database, must not blame the others for its own gap.
        let last_update = self.updated_at.replace(now);
        if !is_complete || last_update.is_none_or(|last| now.saturating_sub(last) >= REPORT_LIFETIME) {
            self.listening_since = now;
        }
        self.last_reported.retain(|_, reported| now.saturating_sub(*reported) < MIN_FAULT_DURATION);

        let previous = std::mem::take(&mut self.since);
        self.lasting.clear();
        for mut health in members {
            let id = health.id;
            self.last_reported.insert(id, now);

            let mut oldest = Duration::ZERO;
            let mut is_lasting = |fault: Fault| {
                let since = previous.get(&(id, fault)).copied().unwrap_or(now);
                self.since.insert((id, fault), since);
                oldest = oldest.max(now.saturating_sub(since));
                now.saturating_sub(since) >= MIN_FAULT_DURATION
            };
            health.links.retain(|(cell, _)| is_lasting(Fault::Link(*cell)));
            health.isolated = health.isolated && is_lasting(Fault::Isolated);
            if health.disk_stalled_ms > 0 && !is_lasting(Fault::Disk) {
                health.disk_stalled_ms = 0;
            }
            if health.replicas_not_serving > 0 && !is_lasting(Fault::Replicas) {
                health.replicas_not_serving = 0;
            }

            if oldest >= MIN_FAULT_DURATION {
                self.lasting.insert(id, (health, oldest));
            }
        }
    }

    /// Returns the member's lasting faults, and the age of the oldest.
    pub(super) fn lasting(&self, member: FleetMemberId) -> Option<&(MemberHealth, Duration)> {
        self.lasting.get(&member)
    }

    /// Returns true if the member has had no current report for as long as a fault must last.
    pub(super) fn is_silent(&self, member: FleetMemberId) -> bool {
        let listened_for = self.updated_at.unwrap_or_default().saturating_sub(self.listening_since);
        listened_for >= MIN_FAULT_DURATION && !self.last_reported.contains_key(&member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one second for each letter: `h` healthy, `d` link down, `u` link unstable, `f` frozen disk, `-` no report,
    /// `x` no database, and `p` this manager is paused. Returns what is shown after each: `F` a fault, `S` silence.
    fn shown(letters: &str) -> String {
        let id = FleetMemberId::generate();
        let cell = CellId::generate();
        let mut tracker = FaultTracker::default();

        let step = |(letter, second): (char, u64)| {
            let mut health = MemberHealth::healthy(id);
            match letter {
                'd' => health.links.push((cell, LinkState::Down)),
                'u' => health.links.push((cell, LinkState::Unstable)),
                'f' => health.disk_stalled_ms = 3000,
                _ => {}
            }
            let members = if "-x".contains(letter) { Vec::new() } else { vec![health] };
            if letter != 'p' {
                tracker.update(members, letter != 'x', Duration::from_secs(second));
            }

            match (tracker.lasting(id), tracker.is_silent(id)) {
                (Some(_), _) => 'F',
                (None, true) => 'S',
                (None, false) => '.',
            }
        };
        letters.chars().zip(100..).map(step).collect()
    }

    #[test]
    fn only_lasting_faults_are_shown_and_they_clear_at_once() {
        for (letters, expected) in [
            ("dddddddh", ".....FF."),
            ("ffffffh", ".....F."),
            ("dududud", ".....FF"),
            ("ddddhdddd", "........."),
            ("dddfff", "......"),
            ("h------h", ".....SS."),
            ("------", ".....S"),
            ("hxxxxxx--h", ".........."),
            ("hpppppp--h", ".........."),
        ] {
            assert_eq!(shown(letters), expected, "{letters}");
        }
    }
}
