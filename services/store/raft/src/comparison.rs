//! Compares each open replica with its group's voters, and stops the requests that could spread a difference.
//!
//! Start at [`RaftMember::compare_if_due`]. The messages are answered from memory, and open no group.
//! A wrong value that is overwritten before the next comparison goes unnoticed.
//!
//! Not here: the rules (`digests`), and replacing a replica that is in the minority (the caller of
//! [`RaftHost::divergences`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use futures::future::join_all;
use store_log::LogPosition;
use store_mvcc::{KeySpace, Revision, Term};
use tokio::time::{Instant, timeout};

use crate::checkpoint::Checkpoint;
use crate::digests::{self, DigestReport, DigestSamples, DivergenceVerdict};
use crate::member::{RaftMember, unavailable};
use crate::message::{PeerRequest, PeerResponse};
use crate::types::ReplicaId;
use crate::{RaftHost, WriteError};

/// The interval after a replica has opened, and while a difference is known or suspected.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// It allows for a slow link. A call to a failed cell ends sooner by itself.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

const DIVERGED: &str = "the cluster's replicas differ";

/// The effect of a host's comparisons.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ComparisonMode {
    ReportOnly,
    /// A replica in the minority refuses all requests. During a tie, only the leader's reads succeed.
    /// A hostile follower can cause a tie only while the group needs its vote anyway.
    #[default]
    Enforced,
}

/// A difference between this host's replica and other voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Divergence {
    pub verdict: DivergenceVerdict,
    /// The cells of the voters that have another state.
    pub differing: Vec<CellId>,
}

/// A snapshot whose state cannot follow from this replica's.
#[derive(Clone, Copy, PartialEq)]
struct RefusedSnapshot {
    sender: ReplicaId,
    position: LogPosition,
    /// This replica's position. The refusal has no meaning at any other.
    applied: Option<LogPosition>,
}

impl RefusedSnapshot {
    /// Marks the voters that have the snapshot's history. They may be too far ahead for any other comparison.
    fn mark_voters(self, reports: &mut BTreeMap<ReplicaId, DigestReport>) {
        let sender = reports.get(&self.sender).map(|report| report.samples.clone());
        for report in reports.values_mut().filter(|report| report.samples.applied() >= Some(self.position)) {
            report.has_other_log |=
                sender.as_ref().is_none_or(|sender| sender.matches(&report.samples) == Some(true));
        }
    }
}

pub(crate) struct ComparisonState {
    /// The end of the last round. `None` during a round.
    idle_since: Option<Instant>,
    is_urgent: bool,
    /// See [`DigestReport::disputed`]. Two logs can differ there, and still have the same term at their ends.
    disputed: Option<LogPosition>,
    refused_snapshot: Option<RefusedSnapshot>,
    /// The result of the last round.
    latest: Option<Divergence>,
    /// The last result that two consecutive rounds have had. One missing response thus causes no tie.
    confirmed: Option<Divergence>,
}

impl ComparisonState {
    pub(crate) fn has_difference(&self) -> bool {
        self.latest.is_some()
    }

    pub(crate) fn new() -> ComparisonState {
        ComparisonState {
            idle_since: Some(Instant::now()),
            is_urgent: true,
            disputed: None,
            refused_snapshot: None,
            latest: None,
            confirmed: None,
        }
    }
}

impl RaftHost {
    pub fn set_comparison_mode(&self, mode: ComparisonMode) {
        *self.resources.comparison_mode.lock() = mode;
    }

    /// Returns the open replicas that differ from a voter. To replace one that is in the minority, call
    /// [`RaftHost::keep_copy`] and then [`RaftHost::exclude_replica`].
    pub fn divergences(&self) -> Vec<(ClusterId, Divergence)> {
        let members =
            self.active_members().into_iter().filter(|member| member.has_peers() && !member.is_removed());
        members
            .filter_map(|member| Some((member.tenant(), member.comparison.lock().confirmed.clone()?)))
            .collect()
    }

    /// Returns true if `message` only compares digests. It must neither wake a cluster nor keep it awake.
    pub fn is_comparison(message: &[u8]) -> bool {
        PeerRequest::is_comparison(message)
    }
}

impl RaftMember {
    /// Starts a round of comparisons in the background if one is due.
    pub(crate) fn compare_if_due(self: &Arc<Self>, now: Instant) {
        let mut state = self.comparison.lock();
        let interval = if state.is_urgent || state.has_difference() {
            RECHECK_INTERVAL.min(self.comparison_interval)
        } else {
            self.comparison_interval
        };
        let is_due = state.idle_since.is_some_and(|since| now >= since + interval);
        if !is_due {
            return;
        }
        state.idle_since = None;
        state.is_urgent = false;

        let member = self.clone();
        tokio::spawn(async move {
            member.record_comparison(member.compare().await);
            if member.enforced_verdict() == Some(DivergenceVerdict::Minority) {
                member.try_transfer_leadership().await;
            }
            member.comparison.lock().idle_since = Some(Instant::now());
        });
    }

    async fn compare(&self) -> Option<Divergence> {
        let own = self.replica.digest_samples();
        let voter_sets =
            self.replica.with_membership(|stored| stored.membership().get_joint_config().clone());
        let voters: Vec<ReplicaId> = self.replica.other_voters().into_iter().map(|(id, _)| id).collect();
        let calls: Vec<_> = voters.iter().map(|voter| self.request_report(*voter, &own)).collect();
        let mut reports: BTreeMap<_, _> = join_all(calls).await.into_iter().flatten().collect();
        let refused = self.comparison.lock().refused_snapshot;
        if let Some(refused) = refused.filter(|refused| refused.applied == own.applied()) {
            refused.mark_voters(&mut reports);
        }
        let (verdict, differing) = digests::verdict(self.replica.id, &own, &voter_sets, &reports)?;

        if verdict == DivergenceVerdict::Tie {
            // The deciding replica may have hibernated by itself. Any other request wakes it.
            for voter in voters {
                let _ = timeout(RESPONSE_TIMEOUT, self.call_peer(voter, PeerRequest::Term)).await;
            }
        }
        let differing = differing.into_iter().filter_map(|voter| self.replica.cell_of(voter)).collect();
        Some(Divergence { verdict, differing })
    }

    async fn request_report(
        &self,
        voter: ReplicaId,
        own: &DigestSamples,
    ) -> Option<(ReplicaId, DigestReport)> {
        let request =
            PeerRequest::Compare { samples: own.clone(), disputed: self.comparison.lock().disputed };
        let response = timeout(RESPONSE_TIMEOUT, self.call_peer(voter, request)).await;
        let Ok(Ok(PeerResponse::Compared(mut report))) = response else { return None };
        report.has_other_log |= self.has_other_log(&report.samples, report.disputed);
        // Only voters that have forgotten their votes elect two leaders in one term.
        report.has_other_log |= self
            .current_leader()
            .zip(report.leader)
            .is_some_and(|((own_term, own), (term, leader))| own_term == term && own != leader);
        Some((voter, report))
    }

    fn record_comparison(&self, found: Option<Divergence>) {
        let mut state = self.comparison.lock();
        let is_repeated = std::mem::replace(&mut state.latest, found.clone()) == found;
        if is_repeated || found.is_none() {
            state.confirmed = found;
        }
    }

    /// Handles [`PeerRequest::Compare`].
    pub(crate) fn respond_to_comparison(
        &self,
        theirs: &DigestSamples,
        disputed: Option<LogPosition>,
    ) -> DigestReport {
        let mut report = DigestReport {
            samples: self.replica.digest_samples(),
            leader: self.current_leader(),
            has_other_log: self.has_other_log(theirs, disputed),
            disputed: self.comparison.lock().disputed,
            leads_without_entry: false,
        };
        if let Some(applied) = theirs.applied() {
            // A leader has every committed entry of its own term and of earlier ones.
            let must_have_entry = self.leader_term() >= Some(Term(applied.term));
            let log = self.replica.log.state(self.replica.group).ok().flatten();
            report.leads_without_entry =
                must_have_entry && log.is_some_and(|log| log.next_index() <= applied.index);
        }
        if report.has_other_log || report.samples.matches(theirs) == Some(false) {
            self.compare_soon();
        }
        report
    }

    fn has_other_log(&self, theirs: &DigestSamples, disputed: Option<LogPosition>) -> bool {
        theirs.applied().into_iter().chain(disputed).any(|position| self.replica.contradicts(position))
    }

    /// Refuses a message of the leader of `term` that would replace applied entries. openraft assumes that they match.
    pub(crate) fn check_leader_log(
        &self,
        term: u64,
        mut positions: impl Iterator<Item = LogPosition>,
    ) -> Result<(), String> {
        // A deposed leader may have other entries, and must learn the newer term from Raft's response.
        if let Some(LogPosition { index, .. }) =
            positions.find(|position| self.replica.contradicts(*position))
            && term >= self.replica.published_term()
        {
            let disputed = self.replica.applied_term_at(index).map(|term| LogPosition { term, index });
            self.comparison.lock().disputed = disputed;
            self.compare_soon();
            return Err(DIVERGED.to_owned());
        }
        Ok(())
    }

    /// Refuses a snapshot that would replace another history, so that the voters decide first.
    pub(crate) async fn check_snapshot(
        &self,
        sender: ReplicaId,
        snapshot: &Checkpoint,
    ) -> Result<(), String> {
        let mode = *self.comparison_mode.lock();
        let applied = self.replica.applied();
        let is_outdated = applied.is_some_and(|applied| snapshot.applied.index <= applied.index);
        if is_outdated || self.space().revision() == Revision(0) {
            return Ok(());
        }

        // The leader keeps sending a snapshot that was refused.
        let refused = Some(RefusedSnapshot { sender, position: snapshot.applied, applied });
        if self.comparison.lock().refused_snapshot != refused {
            if self.can_precede(snapshot).await? {
                return Ok(());
            }
            if self.replica.applied() != applied {
                return Err("the replica has changed while it checked the snapshot".to_owned());
            }
            tracing::error!(cluster = %self.tenant(), "the leader's snapshot has another history than this replica");
            self.comparison.lock().refused_snapshot = refused;
            self.compare_soon();
        }
        if mode == ComparisonMode::Enforced { Err(DIVERGED.to_owned()) } else { Ok(()) }
    }

    async fn can_precede(&self, snapshot: &Checkpoint) -> Result<bool, String> {
        let space = self.space().clone();
        let image = snapshot.image.clone();
        let check = move || KeySpace::restore(*space.limits(), &image).map(|later| space.can_precede(&later));

        // The tenant's requests must not fail for the size of this copy.
        let share = self.replica.share.as_ref();
        let job =
            crate::blocking::spawn_for(share, "checking a snapshot", || base_memory::unaccounted(check));
        job.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    fn compare_soon(&self) {
        self.comparison.lock().is_urgent = true;
        self.mark_dirty();
    }

    pub(crate) fn enforced_verdict(&self) -> Option<DivergenceVerdict> {
        let verdict = self.comparison.lock().confirmed.as_ref()?.verdict;
        (self.has_peers() && *self.comparison_mode.lock() == ComparisonMode::Enforced).then_some(verdict)
    }

    pub(crate) fn check_may_write(&self) -> Result<(), WriteError> {
        match self.enforced_verdict() {
            None | Some(DivergenceVerdict::Majority) => Ok(()),
            Some(DivergenceVerdict::Tie | DivergenceVerdict::Minority) => {
                Err(unavailable(DIVERGED.to_owned()))
            }
        }
    }

    pub(crate) fn check_may_read(&self) -> Result<(), WriteError> {
        match self.enforced_verdict() {
            Some(DivergenceVerdict::Tie) if self.leader_term().is_some() => Ok(()),
            _ => self.check_may_write(),
        }
    }
}
