//! Keeps a copy of the managers' database from acting on the fleet.
//!
//! A copy has every key, so only the fleet's running processes can tell it from the original. [`start`] holds a manager
//! back until they have, and nothing else in the manager needs to check. [`watch`] responds to later copies, and
//! [`takeover`] is the operator's choice. `docs/internals/recovery.md` gives the reasons.
//!
//! Not here: copies of a member's disk (`members::disks` in `manager-operations`).

pub(crate) mod claims;
pub mod start;
pub mod takeover;
pub mod watch;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use base_ids::Slug;
use base_mtls::TlsIdentity;
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::safeguards::{FindingRemedy, Safeguard, SafeguardFinding, SafeguardMode};
use fleet_model::stops::Stop;
use fleet_rpc::enrollment_client::EnrollmentClient;
use fleet_rpc::recovery_client::RecoveryClient;
use fleet_rpc::{CheckClaimRequest, CheckClaimResponse, FollowedOwner, GetStartRequest};
use futures::future::{BoxFuture, join_all};
use manager_core::CoreState;
use manager_db::{CellRow, DbError, ManagerDb};
use manager_lifecycle::LifecycleState;
use parking_lot::Mutex;

/// Interval at which a running manager lists the claims in the bucket. The store's provider bills each request.
const CLAIM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Time that a claim waits for an objection. A running manager can miss one check.
pub const OBJECTION_WAIT: Duration = Duration::from_secs(15);
const OBJECTION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time in which a running manager or cell responds to a direct question.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The source of a finding. Each has at most one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Conflict {
    Start,
    OtherManager,
    Successor,
    Predecessor,
}

/// The conflicts that this manager has found. It dereferences to the [`LifecycleState`].
pub struct OwnershipState {
    lifecycle: Arc<LifecycleState>,
    conflicts: Mutex<BTreeMap<Conflict, String>>,
    refusal: tokio::sync::watch::Sender<Option<String>>,
}

impl Deref for OwnershipState {
    type Target = LifecycleState;
    fn deref(&self) -> &LifecycleState {
        &self.lifecycle
    }
}

impl OwnershipState {
    pub fn new(lifecycle: Arc<LifecycleState>) -> Arc<OwnershipState> {
        Arc::new(OwnershipState { lifecycle, conflicts: Mutex::default(), refusal: Default::default() })
    }

    pub fn findings(&self) -> Vec<SafeguardFinding> {
        let to_finding = |evidence: &String| SafeguardFinding {
            safeguard: Safeguard::FleetOwner,
            member: None,
            cluster: None,
            remedy: FindingRemedy::new(Stop::DatabaseCopy, &[]),
            message: format!(
                "two copies of the managers' database exist: {evidence}; stop all managers before you choose one"
            ),
        };
        self.conflicts.lock().values().map(to_finding).collect()
    }

    /// Returns true while a conflict needs the brake.
    pub fn needs_brake(&self) -> bool {
        mode(self) == SafeguardMode::Enforced && !self.conflicts.lock().is_empty()
    }

    /// Resolves with the reason once this manager has stopped, because its database has turned out to be a copy.
    pub async fn refused(&self) -> String {
        let mut refusal = self.refusal.subscribe();
        refusal.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }
}

fn mode(state: &CoreState) -> SafeguardMode {
    state.settings().safeguard_mode(Safeguard::FleetOwner)
}

/// Refuses a member that has followed another copy of this fleet. Its descriptors and removals have valid signatures.
pub fn check_follower(state: &CoreState, followed: Option<&FollowedOwner>) -> Result<(), &'static str> {
    let settings = state.settings();
    let is_foreign = followed.is_some_and(|followed| {
        followed.fleet_id.parse().ok() == settings.fleet_id
            && !followed.owner_id.parse().is_ok_and(|owner| settings.takeovers.contains(&owner))
    });
    if is_foreign && mode(state) != SafeguardMode::ReportOnly {
        return Err("this member belongs to another copy of the fleet; join with an empty data directory");
    }
    Ok(())
}

/// Asks every manager that `db` lists whether its database has `claim`. Returns the responses by name.
async fn ask_managers(
    db: &ManagerDb,
    identity: &TlsIdentity,
    claim: &str,
    timeout: Duration,
) -> Result<Vec<(Slug, CheckClaimResponse)>, DbError> {
    let ask = |manager: FleetMember| async move {
        let channel =
            identity.channel(&manager.address, fleet_pki::MANAGER_ROLE, |endpoint| endpoint).ok()?;
        let mut client = EnrollmentClient::new(channel);
        let request = CheckClaimRequest { claim: claim.to_owned() };
        let response = tokio::time::timeout(timeout, client.check_claim(request)).await.ok()?.ok()?;
        Some((manager.name, response.into_inner()))
    };

    let mut managers: Vec<FleetMember> =
        db.managers_and_providers().await?.into_iter().map(|row| row.member).collect();
    managers.retain(|member| member.role == FleetRole::Manager);
    Ok(join_all(managers.into_iter().map(ask)).await.into_iter().flatten().collect())
}

fn other_database_evidence(manager: &str) -> String {
    format!("the manager {manager} is running on another database")
}

/// Returns the start ID of the process at a cell's recorded address, if one responds.
pub fn running_start<'a>(state: &'a LifecycleState, cell: &'a CellRow) -> BoxFuture<'a, Option<String>> {
    Box::pin(async move {
        let mut client = RecoveryClient::new(state.cells.channel(cell).ok()?);
        let response = tokio::time::timeout(ASK_TIMEOUT, client.get_start(GetStartRequest {})).await;
        Some(response.ok()?.ok()?.into_inner().start_id)
    })
}
