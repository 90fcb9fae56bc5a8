//! Chooses the fleet's time from the clocks that a manager can read.

use std::cmp::Reverse;

use base_clock::Timestamp;
use fleet_model::clock::clocks_agree;

/// The values that the clocks have at one moment.
#[derive(Debug, Clone)]
pub(super) struct Ballot {
    pub(super) manager: Timestamp,
    pub(super) database: Option<Timestamp>,
    /// The cells on the manager's machine. They can contradict a jump, but cannot confirm one.
    pub(super) local_cells: Vec<Timestamp>,
    /// One entry for each other machine that has shared cells. `None` if it has no recent reading.
    pub(super) other_machines: Vec<Option<Timestamp>>,
    /// The last confirmed time, plus the time for which a manager has run since.
    pub(super) steady: Timestamp,
    /// True if the fleet may have been stopped since that confirmation, so that `steady` is only a lower bound.
    pub(super) may_have_stopped: bool,
}

/// The outcome of a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FleetTime {
    pub(super) now: Timestamp,
    /// The latest time that has certainly passed. It is never after `now`.
    pub(super) confirmed: Timestamp,
}

impl Ballot {
    pub(super) fn count(&self) -> FleetTime {
        let winner = self.winner();
        let witnesses =
            self.other_machines.iter().flatten().filter(|time| clocks_agree(**time, winner)).count();
        let is_confirmed_jump =
            witnesses > 0 && witnesses * 2 >= self.other_machines.len() && self.support(winner) > 1;

        if is_confirmed_jump || clocks_agree(winner, self.steady) {
            // A cell must not be able to move the time in steps that are too small to notice.
            let mut trusted = self.trusted_clocks();
            let time = trusted.find(|time| clocks_agree(*time, winner)).unwrap_or(winner);
            return FleetTime { now: time, confirmed: time };
        }

        // A stopped fleet and a suspended machine both look like a jump ahead. Nothing explains a jump back.
        let may_be_real = self.may_have_stopped || self.other_machines.is_empty();
        FleetTime {
            now: if may_be_real { winner.max(self.steady) } else { self.steady },
            confirmed: self.steady,
        }
    }

    /// Returns the time that most clocks show. Of two with equal support, the one that has jumped less wins.
    fn winner(&self) -> Timestamp {
        // Cells may be hostile, so they choose only between the earliest and the latest of the trusted clocks.
        let is_plausible = |time: &Timestamp| {
            self.trusted_clocks().any(|trusted| trusted <= *time)
                && self.trusted_clocks().any(|trusted| trusted >= *time)
        };
        let rank = |time: &Timestamp| (self.support(*time), Reverse(time.duration_since(self.steady).abs()));
        self.votes().filter(is_plausible).chain([self.steady]).max_by_key(rank).unwrap_or(self.steady)
    }

    fn support(&self, time: Timestamp) -> usize {
        self.votes().filter(|vote| clocks_agree(*vote, time)).count()
    }

    fn trusted_clocks(&self) -> impl Iterator<Item = Timestamp> {
        [Some(self.manager), self.database, Some(self.steady)].into_iter().flatten()
    }

    fn votes(&self) -> impl Iterator<Item = Timestamp> {
        let cells = self.local_cells.iter().chain(self.other_machines.iter().flatten()).copied();
        [self.manager].into_iter().chain(self.database).chain(cells)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a clock and its distance from the steady time in minutes: `m` the manager, `d` the database, `l` a
    /// local cell, and `o` another machine. A machine without a number is unreachable.
    fn count(clocks: &str) -> (i64, i64) {
        let values = |kind: char| {
            let minutes = clocks.split(' ').filter_map(move |word| word.strip_prefix(kind));
            minutes.map(|text| Timestamp::from_second(text.parse::<i64>().ok()? * 60).ok())
        };
        let ballot = Ballot {
            manager: values('m').flatten().next().unwrap(),
            database: values('d').flatten().next(),
            local_cells: values('l').flatten().collect(),
            other_machines: values('o').collect(),
            steady: Timestamp::UNIX_EPOCH,
            may_have_stopped: clocks.starts_with("restart"),
        };

        let FleetTime { now, confirmed } = ballot.count();
        (now.as_second() / 60, confirmed.as_second() / 60)
    }

    #[test]
    fn one_wrong_machine_never_moves_the_time() {
        for clocks in [
            "mX d0 o0 o0 o0",
            "m0 dX o0 o0 o0",
            "m0 d0 oX o0 o0",
            "mX d0 o o o",
            "mX o o o",
            "mX dX lX lX o0 o0",
            "mX d0",
            "m0 dX",
            "mX l0",
            "m0 oX",
            "restart mX d0",
            "restart mX o0",
            "m0 d0 oX oX oX",
        ] {
            for minutes in ["10", "-10", "525600", "-525600"] {
                assert_eq!(count(&clocks.replace('X', minutes)), (0, 0), "{clocks} with {minutes} minutes");
            }
        }
    }

    #[test]
    fn a_jump_needs_another_machine() {
        for (clocks, expected) in [
            ("m60 d60 o60 o60 o", (60, 60)),
            ("m-60 d-60 o-60 o-60 o0", (-60, -60)),
            ("m60 d0 o60 o60 o60", (60, 60)),
            ("m60 d60 o60 o o", (0, 0)),
            ("restart m60 d60 o o o", (60, 0)),
            ("restart m9000 d60 o o o", (60, 0)),
            ("restart m9000 o60 o60 o60", (60, 60)),
            ("m60 d60 l60 l60", (60, 0)),
            ("m-60 l-60", (0, 0)),
        ] {
            assert_eq!(count(clocks), expected, "{clocks}");
        }
    }
}
