//! The part of a running manager: it objects to copies, and reports those that are running all the same.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleet_model::safeguards::SafeguardMode;
use futures::future::BoxFuture;
use manager_core::{safeguards, secret};
use manager_db::DbError;

use super::claims::{self, Claim};
use super::start::{self, StartClaim};
use super::{
    ASK_TIMEOUT, CLAIM_CHECK_INTERVAL, Conflict, OBJECTION_WAIT, OwnershipState, ask_managers, mode,
    other_database_evidence,
};
use crate::RecoveryError;

/// Interval between comparisons with the other managers. Two in a row must differ, which takes longer than a failover.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(30);

/// Runs in every manager. Never returns.
pub fn run(state: Arc<OwnershipState>, claim: Option<StartClaim>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let is_established = AtomicBool::new(claim.is_none());
        let compare = async {
            if let Some(claim) = claim {
                finish_claim(&state, &claim).await;
                is_established.store(true, Ordering::SeqCst);
            }
            keep_comparing(&state).await;
        };
        let respond = async {
            loop {
                // The check of the backup store reports its outages.
                if let Err(error) = respond_to_claims(&state, is_established.load(Ordering::SeqCst)).await {
                    tracing::debug!(error = %base_error::chain(&error), "failed to check the bucket for copies");
                }
                tokio::time::sleep(CLAIM_CHECK_INTERVAL).await;
            }
        };
        tokio::join!(compare, respond);
    })
}

/// Stops this manager if another one objects to its start. That finds a copy which has copies of the members too.
async fn finish_claim(state: &OwnershipState, claim: &StartClaim) {
    let Some((bucket, owner)) = &state.backup_store.bucket else { return };
    claim.post(state).await;

    match tokio::time::timeout(OBJECTION_WAIT, claim.objection(state)).await {
        Ok(evidence) if mode(state) == SafeguardMode::Enforced => {
            let message = start::refuse(state, evidence).await;
            tracing::error!("{message}");
            state.refusal.send_replace(Some(message));
            state.tasks.stopping().cancel();
        }
        Ok(evidence) => report(state, Conflict::Start, Some(evidence)).await,
        // After a failure, the next check closes the claim.
        Err(_) => drop(claims::close(bucket, *owner, &claim.to_claim(), None).await),
    }
}

/// Responds to the claims in the bucket. A manager whose own claim is open objects to no start, because the other
/// manager may be the original.
pub fn respond_to_claims(
    state: &OwnershipState,
    is_established: bool,
) -> BoxFuture<'_, Result<(), RecoveryError>> {
    Box::pin(async move {
        let Some((bucket, owner)) = &state.backup_store.bucket else { return Ok(()) };
        let (open_claims, has_successor) = claims::list(bucket, *owner).await?;

        for claim in open_claims {
            let objects = match &claim {
                // This needs no database, so it also works during a failover.
                Claim::Takeover { .. } => true,
                Claim::Start { .. } if !is_established => continue,
                Claim::Start { id, site } => {
                    // A manager that has restarted meanwhile has replaced its claim, and kept its site.
                    let is_own = async {
                        Ok::<bool, DbError>(state.db.has_claim(id).await? || state.db.has_site(site).await?)
                    };
                    let Ok(Ok(is_own)) = tokio::time::timeout(ASK_TIMEOUT, is_own).await else { continue };
                    !is_own
                }
            };
            if objects {
                tracing::warn!("refused a copy of the fleet's database that uses the same bucket");
            }
            claims::close(bucket, *owner, &claim, objects.then_some(state.config.name.as_str())).await?;
        }

        let successor = if has_successor { claims::successor(bucket, *owner).await? } else { None };
        let evidence =
            successor.map(|takeover| format!("another one has taken over from this one, as {}", takeover.to));
        report(state, Conflict::Successor, evidence).await;
        Ok(())
    })
}

async fn keep_comparing(state: &OwnershipState) {
    let mut has_differed = false;
    loop {
        tokio::time::sleep(COMPARISON_INTERVAL).await;
        if let Err(error) = compare(state, &mut has_differed).await {
            tracing::debug!(error = %base_error::chain(&error), "failed to look for copies of the database");
        }
    }
}

/// Looks for managers on another primary, and for an original that has returned after a takeover. `has_differed` is the
/// result of the previous call.
pub fn compare<'a>(
    state: &'a OwnershipState,
    has_differed: &'a mut bool,
) -> BoxFuture<'a, Result<(), RecoveryError>> {
    Box::pin(async move {
        let is_repeated = std::mem::take(has_differed);
        let mut evidence = None;
        if state.settings().managers.len() > 1 {
            let claim = secret::random_hex::<16>();
            state.db.put_claim(state.config.name.as_str(), &claim).await?;
            let responses = ask_managers(&state.db, &state.identity, &claim, ASK_TIMEOUT).await?;
            let other = responses.into_iter().find(|(_, response)| !response.same_database);
            *has_differed = other.is_some() && state.db.has_claim(&claim).await?;
            evidence = other.map(|(name, _)| other_database_evidence(name.as_str()));
        }
        report(state, Conflict::OtherManager, evidence.filter(|_| is_repeated && *has_differed)).await;

        if let Some((bucket, _)) = &state.backup_store.bucket
            && let Some(takeover) = state.db.owner_record().await?.takeovers.pop()
        {
            let evidence =
                format!("the one from which this one has taken over, {}, has changed since", takeover.from);
            let has_continued = claims::has_continued(bucket, &takeover).await?;
            report(state, Conflict::Predecessor, has_continued.then_some(evidence)).await;
        }
        Ok(())
    })
}

/// Sets or ends a finding. A new one applies the brake, because each side takes the other's resources for leftovers.
async fn report(state: &OwnershipState, conflict: Conflict, evidence: Option<String>) {
    let Some(evidence) = evidence else {
        state.conflicts.lock().remove(&conflict);
        return;
    };
    if state.conflicts.lock().contains_key(&conflict) {
        return;
    }

    let reason = format!("two copies of the managers' database exist: {evidence}");
    tracing::error!("{reason}");
    // After a failure, the next check tries again.
    if mode(state) != SafeguardMode::Enforced || safeguards::apply_brake(state, &reason).await.is_ok() {
        state.conflicts.lock().insert(conflict, evidence);
    }
}
