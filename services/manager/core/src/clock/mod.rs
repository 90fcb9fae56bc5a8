//! Keeps this manager's view of the fleet's time, and says which deadlines have certainly passed.
//!
//! [`crate::CoreState::now`] returns that time, so most code needs nothing from here. Code that destroys something at a
//! deadline uses [`TimeKeeper::has_ended`] or [`crate::safeguards::pruning_time`].
//!
//! Not here: collecting the members' clocks (`manager_operations::clocks`).

mod vote;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_clock::{Clock, SharedClock, Timestamp};
use base_ids::FleetMemberId;
use fleet_model::clock::{ClockReading, FleetClock, clocks_agree};
use manager_db::{ClockRow, DbError, ManagerDb};
use parking_lot::Mutex;

use vote::Ballot;

/// A clock takes part in the vote for this long after it was read. Cells report theirs every second.
const READING_LIFETIME: Duration = Duration::from_secs(30);

/// A manager that has been stopped for less than this is not worth an alert, although its deletions wait.
const ORDINARY_DOWNTIME: Duration = Duration::from_secs(24 * 3600);

/// The shared cells that take part in a vote.
#[derive(Debug, Default)]
pub struct Voters {
    /// The cells on this manager's machine.
    pub local: Vec<FleetMemberId>,
    /// The cells of each other machine.
    pub by_machine: HashMap<String, Vec<FleetMemberId>>,
}

/// Compares the clocks that this manager has read, and sets its [`FleetClock`].
pub struct TimeKeeper {
    pub clock: Arc<FleetClock>,
    state: Mutex<VoteState>,
}

struct VoteState {
    cells: HashMap<FleetMemberId, ClockReading>,
    database: Option<ClockReading>,
    confirmations: i64,
    confirmed: ClockReading,
    now: ClockReading,
    /// True until a vote has confirmed the whole time since this manager's start.
    may_have_stopped: bool,
    /// The monotonic time of the start or of the last jump.
    steady_since: Duration,
}

impl TimeKeeper {
    /// Compares the machine's clock with the database's, and with the time that was last confirmed.
    pub async fn open(
        machine: SharedClock,
        db: &ManagerDb,
        is_enforced: bool,
    ) -> Result<TimeKeeper, DbError> {
        let row = db.clock().await?;
        let monotonic = machine.monotonic();
        let earliest_clock = row.server_time.into_iter().fold(machine.now(), Timestamp::min);
        let confirmed = ClockReading { time: row.confirmed.unwrap_or(earliest_clock), monotonic };
        let state = VoteState {
            cells: HashMap::new(),
            database: None,
            confirmations: row.confirmations,
            confirmed,
            now: confirmed,
            may_have_stopped: true,
            steady_since: monotonic,
        };

        let keeper = TimeKeeper { clock: FleetClock::new(machine), state: Mutex::new(state) };
        keeper.record_database(row);
        keeper.vote(&Voters::default(), is_enforced);
        Ok(keeper)
    }

    /// Records a clock that a cell has just sent over an authenticated connection.
    pub fn record_cell(&self, cell: FleetMemberId, time: Timestamp) {
        self.state.lock().cells.insert(cell, ClockReading { time, monotonic: self.clock.monotonic() });
    }

    /// Records a row that has just been read, and adopts a new confirmation of the operator.
    pub fn record_database(&self, row: ClockRow) {
        let monotonic = self.clock.monotonic();
        let mut state = self.state.lock();
        state.database = row.server_time.map(|time| ClockReading { time, monotonic });

        if let Some(time) = row.confirmed.filter(|_| row.confirmations > state.confirmations) {
            state.confirmed = ClockReading { time, monotonic };
        }
        state.confirmations = row.confirmations;
    }

    /// Chooses the fleet's time again. Unless `is_enforced`, the outcome is only reported.
    pub fn vote(&self, voters: &Voters, is_enforced: bool) {
        let mut state = self.state.lock();
        let monotonic = self.clock.monotonic();
        state.cells.retain(|_, reading| monotonic.saturating_sub(reading.monotonic) <= READING_LIFETIME);

        let read = |cell: &FleetMemberId| Some(state.cells.get(cell)?.at(monotonic));
        let ballot = Ballot {
            manager: self.clock.machine_time(),
            database: state.database.map(|reading| reading.at(monotonic)),
            local_cells: voters.local.iter().filter_map(read).collect(),
            other_machines: voters.by_machine.values().map(|cells| cells.iter().find_map(read)).collect(),
            steady: state.confirmed.at(monotonic),
            may_have_stopped: state.may_have_stopped,
        };
        let outcome = ballot.count();

        if !clocks_agree(outcome.now, state.now.at(monotonic)) {
            state.steady_since = monotonic;
        }
        state.now = ClockReading { time: outcome.now, monotonic };
        state.confirmed = ClockReading { time: outcome.confirmed, monotonic };
        state.may_have_stopped &= outcome.now != outcome.confirmed;

        match is_enforced {
            true => self.clock.set(outcome.now, Some(state.unconfirmed())),
            false => self.clock.trust_machine(),
        }
    }

    /// Stores the confirmed time for the next start of a manager.
    pub async fn store(&self, db: &ManagerDb) -> Result<(), DbError> {
        let (confirmed, confirmations) = {
            let state = self.state.lock();
            (state.confirmed.at(self.clock.monotonic()), state.confirmations)
        };
        db.store_confirmed_time(confirmed, confirmations).await
    }

    /// Returns true if the period from `start` to `end` has certainly passed. After an unconfirmed jump, that takes
    /// the rest of the period in running time, or at most the whole period.
    pub fn has_ended(&self, start: Timestamp, end: Timestamp) -> bool {
        let state = self.state.lock();
        let steady_for = self.clock.monotonic().saturating_sub(state.steady_since);
        end <= self.clock.confirmed_time()
            || (end <= self.clock.now() && steady_for >= end.duration_since(start).unsigned_abs())
    }

    /// Returns the outcome of the last vote, also if it is only reported.
    pub fn voted_time(&self) -> Timestamp {
        self.state.lock().now.at(self.clock.monotonic())
    }

    /// Returns the database's clock. `None` for SQLite.
    pub fn database_time(&self) -> Option<Timestamp> {
        Some(self.state.lock().database?.at(self.clock.monotonic()))
    }

    /// Returns a cell's clock, if the cell has sent it recently.
    pub fn cell_time(&self, cell: FleetMemberId) -> Option<Timestamp> {
        Some(self.state.lock().cells.get(&cell)?.at(self.clock.monotonic()))
    }

    /// Returns the size of an unconfirmed jump that the operator should know of.
    pub fn unexplained_jump(&self) -> Option<Duration> {
        let state = self.state.lock();
        let explained = if state.may_have_stopped { ORDINARY_DOWNTIME } else { Duration::ZERO };
        Some(state.unconfirmed()).filter(|jump| *jump > explained)
    }
}

impl VoteState {
    fn unconfirmed(&self) -> Duration {
        self.now.time.duration_since(self.confirmed.time).try_into().unwrap_or_default()
    }
}
