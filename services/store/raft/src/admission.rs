//! The first thing that happens to a message from another cell: is its sender heard at all?
//!
//! A cell without a replica has nothing to say in a group, or one that was taken over could write what it likes into
//! every cluster. It may ask how the group stands, and to join if it is on the roster.
//!
//! Not here: the rules (`membership`), what members ask (`route`).

use std::sync::Arc;

use base_ids::CellId;
use openraft::async_runtime::WatchReceiver;

use crate::member::{FIRST_COMMAND, Member};
use crate::membership::{Verdict, epoch_of, first_of, judge};
use crate::message::{Address, Description, Request, Response};
use crate::reconfigure::matched;

impl Member {
    pub(crate) fn is_ousted(&self) -> bool {
        self.directory.is_ousted(self.tenant(), self.replica.id)
    }

    /// Answers a message that `cell` has sent.
    pub(crate) async fn hear(self: &Arc<Self>, cell: CellId, address: Address, request: Request) -> Response {
        let (tenant, me, from) = (self.tenant(), self.replica.id, address.from);
        let verdict = match request {
            _ if self.is_ousted() => Verdict::Misaddressed,
            Request::Describe | Request::Join { .. } => return self.receive(cell, request).await,
            _ => self.replica.with_membership(|applied| judge(me, applied, cell, address)),
        };
        match verdict {
            Verdict::Member => self.receive(cell, request).await,
            Verdict::Unknown if self.cells().contains(&cell) => self.receive(cell, request).await,
            Verdict::Unknown | Verdict::Impostor => {
                Response::Failed { reason: format!("cell {cell} has no replica of {tenant}") }
            }
            Verdict::Removed => {
                Response::Ousted { reason: format!("replica {from} was removed from its group") }
            }
            Verdict::EarlierEpoch => Response::Ousted {
                reason: format!("the group was recovered without replica {from}, in epoch {}", epoch_of(me)),
            },
            // Nothing happened, so the client's request may be tried elsewhere.
            Verdict::Misaddressed if matches!(request, Request::Write { .. }) => Response::NotLeader,
            Verdict::Misaddressed => {
                Response::Failed { reason: format!("replica {} of {tenant} is not here", address.to) }
            }
        }
    }

    /// How the group stands, for a cell that is about to make a replica.
    pub(crate) fn describe(&self, raft: &crate::member::Raft, asker: CellId) -> Description {
        let now = raft.metrics().borrow_watched().clone();
        let version = self.members().version;
        let mut seats = now.membership_config.membership().nodes().filter(|(_, seat)| seat.cell == asker);
        let has_lived = seats.any(|(id, _)| {
            matched(&now, *id).is_some() || (*id == first_of(0) && now.last_log_index >= Some(FIRST_COMMAND))
        });
        // Who voted in an election is not written down.
        let has_elected = self.replica.applied().is_some_and(|at| at.term > 1);
        Description {
            epoch: epoch_of(self.replica.id),
            version,
            leads: self.leads_in().is_some(),
            founded: has_lived || has_elected || version > 0,
        }
    }

    /// Admits a learner on a cell that is on the roster, or has a voter to rebuild.
    pub(crate) async fn join(&self, cell: CellId, version: u64) -> Result<Response, String> {
        let tenant = self.tenant();
        if !self.directory.roster(tenant).staying.contains(&cell) && !self.members().voters.contains(&cell) {
            return Err(format!("join refused: {tenant} is not assigned to cell {cell}"));
        }
        let number = self.admit(version, cell).await.map_err(|error| format!("join refused: {error}"))?;
        Ok(Response::Admitted { number })
    }
}
