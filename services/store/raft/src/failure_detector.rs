//! The failure detector: decides whether a group's leader is alive and when to start an election.
//!
//! Groups send no heartbeats. Cells monitor each other ([`crate::PeerTransport::peer_status`]), and a leader
//! is considered alive as long as its cell is up and has not restarted. [`FailureDetector::step`] is called
//! after a change (`tick`) and decides from its arguments; it reads no clock and sends nothing.
//!
//! Not here: voting (openraft), and executing the decisions (`member`).

use std::collections::BTreeMap;
use std::time::Duration;

use base_ids::CellId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::PeerStatus;
use crate::types::ReplicaId;

/// Minimum interval between campaigns. A round of votes takes a few milliseconds, and other candidates need a
/// chance too.
const CAMPAIGN_INTERVAL_MS: u64 = 100;
/// Maximum jitter added to the interval, so that the replicas of a group campaign at different times.
const JITTER_MS: u64 = 150;
/// Interval between probes of a leader from which no message has arrived since this replica was opened.
const PROBE_INTERVAL: Duration = Duration::from_millis(300);

/// A term and its leader.
pub(crate) type LeaderTerm = (u64, ReplicaId);

/// Tracks a replica's knowledge about the liveness of its leader and peers.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    state: Mutex<DetectorState>,
    /// Seed that gives each replica a different jitter.
    salt: u32,
    /// Number of pre-votes refused in the current campaign. Raft does not report a lost pre-vote round.
    pub(crate) refused_pre_votes: tokio::sync::watch::Sender<usize>,
    /// Replicas to which the leader has stopped sending because their cells are down.
    pub(crate) down_replicas: Mutex<BTreeMap<ReplicaId, CellId>>,
}

#[derive(Debug, Default)]
struct DetectorState {
    /// The last leader from which an append or a response arrived since this replica was opened. A vote on
    /// disk proves only that this leader once existed.
    confirmed: Option<LeaderTerm>,
    /// A leader that is known to have lost leadership.
    deposed: Option<LeaderTerm>,
    /// The boot ID that the leader's cell had when the leader was first seen.
    boot: Option<(LeaderTerm, u64)>,
    next_probe: Option<Instant>,
    next_campaign: Option<Instant>,
    campaign_attempts: u32,
}

impl DetectorState {
    fn boot_of(&self, leader_term: LeaderTerm) -> Option<u64> {
        self.boot.filter(|(recorded_leader, _)| *recorded_leader == leader_term).map(|(_, boot)| boot)
    }
}

/// A replica's current view of its group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupView {
    pub(crate) me: ReplicaId,
    pub(crate) leader: Option<LeaderTerm>,
    /// The status of the leader's cell.
    pub(crate) leader_status: PeerStatus,
    /// False while this replica lacks the group's first command, because a group must not start without it.
    pub(crate) may_campaign: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DetectorAction {
    /// No action is needed until the view changes or the leader is deposed.
    Nothing,
    /// An action will be due soon, so check again.
    Wait,
    /// Check with the leader that it still leads.
    Probe,
    /// Start an election, beginning with a pre-vote.
    Campaign,
}

impl FailureDetector {
    pub(crate) fn new(salt: u32) -> FailureDetector {
        FailureDetector {
            state: Mutex::default(),
            salt,
            refused_pre_votes: Default::default(),
            down_replicas: Mutex::default(),
        }
    }

    pub(crate) fn step(&self, view: GroupView, now: Instant) -> DetectorAction {
        let mut state = self.state.lock();
        if view.leader.is_some_and(|(_, leader)| leader == view.me) || self.trusts(&mut state, &view) {
            state.next_campaign = None;
            state.campaign_attempts = 0;
            if view.leader.is_none_or(|(_, leader)| leader == view.me) || state.confirmed == view.leader {
                return DetectorAction::Nothing;
            }
            if state.next_probe.is_some_and(|due_at| now < due_at) {
                return DetectorAction::Wait;
            }
            state.next_probe = Some(now + PROBE_INTERVAL);
            return DetectorAction::Probe;
        }

        if !view.may_campaign {
            return DetectorAction::Nothing;
        }

        match state.next_campaign {
            // If no leader was confirmed, one may be about to appear, so wait. If a confirmed leader is lost,
            // campaign immediately.
            None if view.leader.is_none() || state.confirmed != view.leader => {
                state.next_campaign = Some(now + self.jitter(state.campaign_attempts));
                DetectorAction::Wait
            }
            Some(due_at) if now < due_at => DetectorAction::Wait,
            _ => {
                state.campaign_attempts = state.campaign_attempts.wrapping_add(1);
                let pause =
                    Duration::from_millis(CAMPAIGN_INTERVAL_MS) + self.jitter(state.campaign_attempts);
                state.next_campaign = Some(now + pause);
                DetectorAction::Campaign
            }
        }
    }

    /// Returns true if the leader in `view` is considered alive. Votes against it are then refused.
    pub(crate) fn trusts_leader(&self, view: &GroupView) -> bool {
        self.trusts(&mut self.state.lock(), view)
    }

    fn trusts(&self, state: &mut DetectorState, view: &GroupView) -> bool {
        let Some(leader_term) = view.leader else { return false };
        let PeerStatus::Up { boot } = view.leader_status else { return false };
        if state.deposed == Some(leader_term) {
            return false;
        }
        if let Some(recorded_boot) = state.boot_of(leader_term) {
            return recorded_boot == boot;
        }

        // An earlier confirmation may have come from an earlier boot of the cell.
        state.confirmed.take_if(|confirmed| *confirmed == leader_term);
        state.boot = Some((leader_term, boot));
        true
    }

    /// Records that an append or a probe response arrived from this leader, while its cell had `status`.
    pub(crate) fn confirm_leader(&self, leader_term: LeaderTerm, status: PeerStatus) {
        let mut state = self.state.lock();
        if let PeerStatus::Up { boot } = status
            && state.boot.is_none_or(|(recorded_leader, _)| recorded_leader < leader_term)
        {
            state.boot = Some((leader_term, boot));
        }

        state.confirmed = Some(leader_term);
        if state.deposed == Some(leader_term) {
            state.deposed = None;
        }
    }

    /// Records that a leader no longer leads, because its cell reported so or because it is campaigning.
    pub(crate) fn depose(&self, leader_term: LeaderTerm) {
        self.state.lock().deposed = Some(leader_term);
    }

    /// Returns true if the newest leader is known to have lost leadership.
    pub(crate) fn is_deposed(&self) -> bool {
        let state = self.state.lock();
        match (state.deposed, state.confirmed) {
            (Some((deposed, _)), Some((confirmed, _))) => deposed >= confirmed,
            (deposed, _) => deposed.is_some(),
        }
    }

    fn jitter(&self, tries: u32) -> Duration {
        let seed = [self.salt.to_le_bytes(), tries.to_le_bytes()].concat();
        Duration::from_millis(u64::from(crc32fast::hash(&seed)) % JITTER_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: PeerStatus = PeerStatus::Up { boot: 7 };
    const RESTARTED: PeerStatus = PeerStatus::Up { boot: 8 };

    fn view(leader: Option<LeaderTerm>, status: PeerStatus) -> GroupView {
        GroupView { me: 1, leader, leader_status: status, may_campaign: true }
    }

    /// Returns the actions taken during one second of steps every 50 ms.
    fn within_a_second(detector: &FailureDetector, view: GroupView, from: Instant) -> Vec<DetectorAction> {
        let steps = (0..20).map(|tick| detector.step(view, from + Duration::from_millis(50 * tick)));
        let mut steps: Vec<DetectorAction> =
            steps.filter(|step| !matches!(step, DetectorAction::Nothing | DetectorAction::Wait)).collect();
        steps.dedup();
        steps
    }

    #[test]
    fn leader_is_trusted_until_its_cell_fails_or_restarts() {
        let leader = Some((3, 2));
        let other = Some((4, 3));
        let own_term = Some((5, 1));

        let rows: Vec<(&str, GroupView, Vec<DetectorAction>)> = vec![
            ("no leader", view(None, PeerStatus::Down), vec![DetectorAction::Campaign]),
            ("this one leads", view(own_term, PeerStatus::Down), vec![]),
            ("found on disk, not confirmed yet", view(leader, UP), vec![DetectorAction::Probe]),
            ("its cell is down", view(leader, PeerStatus::Down), vec![DetectorAction::Campaign]),
            ("it is back in time", view(leader, UP), vec![DetectorAction::Probe]),
            ("its cell restarted", view(leader, RESTARTED), vec![DetectorAction::Campaign]),
            ("another one leads", view(other, RESTARTED), vec![DetectorAction::Probe]),
            ("without the first command", GroupView { may_campaign: false, ..view(None, UP) }, vec![]),
        ];

        let detector = FailureDetector::new(1);
        let mut now = Instant::now();
        for (case, view, expected) in rows {
            assert_eq!(within_a_second(&detector, view, now), expected, "{case}");
            now += Duration::from_secs(5);
        }

        detector.confirm_leader((4, 3), RESTARTED);
        assert_eq!(within_a_second(&detector, view(other, RESTARTED), now), [], "confirmed");

        detector.depose((4, 3));
        assert!(detector.is_deposed());
        now += Duration::from_secs(5);
        assert_eq!(
            within_a_second(&detector, view(other, RESTARTED), now),
            [DetectorAction::Campaign],
            "deposed"
        );
        assert!(!detector.trusts_leader(&view(other, RESTARTED)));

        detector.confirm_leader((6, 2), UP);
        assert!(!detector.is_deposed());
    }

    #[test]
    fn ticks_stop_only_for_a_confirmed_leader() {
        let detector = FailureDetector::new(1);
        let now = Instant::now();
        let twice = |status| [(); 2].map(|()| detector.step(view(Some((3, 2)), status), now));
        assert_eq!(twice(UP), [DetectorAction::Probe, DetectorAction::Wait]);
        detector.confirm_leader((3, 2), UP);
        assert_eq!(twice(UP), [DetectorAction::Nothing, DetectorAction::Nothing]);
        assert_eq!(twice(PeerStatus::Down), [DetectorAction::Campaign, DetectorAction::Wait]);
    }

    #[test]
    fn a_restart_before_the_first_tick_is_noticed() {
        for (status, expected) in [(UP, DetectorAction::Campaign), (PeerStatus::Down, DetectorAction::Probe)]
        {
            let detector = FailureDetector::new(1);
            detector.confirm_leader((3, 2), status);
            assert_eq!(detector.step(view(Some((3, 2)), RESTARTED), Instant::now()), expected);
        }
    }

    #[test]
    fn candidates_campaign_at_different_times() {
        let now = Instant::now();
        let first = |salt| {
            let detector = FailureDetector::new(salt);
            let leaderless = view(None, PeerStatus::Down);
            (0..1000).find(|ms| {
                detector.step(leaderless, now + Duration::from_millis(*ms)) == DetectorAction::Campaign
            })
        };
        let mut times: Vec<_> = (0..10).map(first).collect();
        assert!(times.iter().all(Option::is_some));
        times.sort_unstable();
        times.dedup();
        assert!(times.len() > 5, "{times:?}");
    }
}
