//! Holds a starting manager back until its database is known to be the one that the fleet uses.
//!
//! [`confirm`] gathers evidence and executes steps. All decisions are in `plan`.

mod plan;

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use base_mtls::{Caller, ClientAuth};
use fleet_model::fleet::FleetRole;
use fleet_model::safeguards::SafeguardMode;
use fleet_pki::MemberSubject;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use manager_core::config::ManagerConfig;
use manager_core::error::ManagerError;
use manager_core::mail::MailDestination;
use manager_core::{CoreState, leases, safeguards, secret};
use manager_db::owner::OwnerRecord;
use manager_db::{DatabaseUrl, DbError, ManagerDb};
use manager_lifecycle::LifecycleState;
use tonic::transport::server::Connected;

use self::plan::{BucketResponse, Evidence, Origin, OtherManagers, Step, Witness, next_step};
use super::claims::{self, Claim};
use super::{
    ASK_TIMEOUT, OBJECTION_POLL_INTERVAL, OBJECTION_WAIT, ask_managers, mode, other_database_evidence,
    running_start,
};

/// The most that a restart waits for a manager whose machine is down.
const RESTART_ASK_TIMEOUT: Duration = Duration::from_millis(200);

/// Interval at which a waiting manager looks for new evidence.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Time for which a manager at a new site does nothing. It covers one check of a running manager.
const FIRST_OBJECTION_WAIT: Duration = Duration::from_secs(8);

/// The reason for the brake after a takeover. Silence does not prove that the original's cells have stopped.
const TAKEOVER_REASON: &str =
    "this database has taken over the fleet; make sure that no cell or manager of another copy runs";

/// The result of [`confirm`].
pub enum Confirmation {
    /// The manager may act. If it has a claim, it must still check that no manager objects through the bucket.
    Confirmed(Option<StartClaim>),
    /// The operator has taken over meanwhile, so the manager must read the database again.
    TakenOver,
}

/// The random value that a starting manager has written to its database, and its site.
pub struct StartClaim {
    id: String,
    site: String,
}

/// Takes the mail server and all outbound connections away from the manager of a drill.
///
/// # Errors
/// `CopyRefused` if a drill is configured with another backup store than its own.
pub async fn confine_drill(db: &ManagerDb, config: &mut ManagerConfig) -> Result<(), ManagerError> {
    let Some(store) = db.owner_record().await?.drill_store else { return Ok(()) };
    if config.backup.as_ref().is_none_or(|backup| backup.url != store) {
        return Err(ManagerError::CopyRefused(format!(
            "this database is a drill, which may use only its own backups; set backup.url to {store}"
        )));
    }

    tracing::warn!("this fleet is a drill, and reaches no cloud provider, mail server or webhook");
    config.mail.take_if(|mail| matches!(mail.destination, MailDestination::Smtp(_)));
    config.sign_up &= config.mail.is_some();
    config.egress.allow.clear();
    config.egress.refuse.extend(fleet_model::fleet::ALL_NETWORKS.map(str::to_owned));
    Ok(())
}

/// Returns once this manager may act. Call it before anything is sent to a member, the bucket or a tenant.
///
/// # Errors
/// `CopyRefused` if the database or the manager's data directory is a copy of one that is in use.
pub fn confirm(state: &LifecycleState) -> BoxFuture<'_, Result<Confirmation, ManagerError>> {
    Box::pin(async move {
        let db = &state.db;
        let name = state.config.name.as_str();
        let record = db.owner_record().await?;
        let claim = StartClaim { id: secret::random_hex::<16>(), site: site(&state.config) };
        let mut evidence = Evidence {
            is_enforced: mode(state) == SafeguardMode::Enforced,
            starts_members: state.config.starts_members,
            may_share_bucket: may_share_bucket(&state.config),
            refusal: record.refusal.clone(),
            ..Evidence::default()
        };

        let refused = |message| Err(ManagerError::CopyRefused(message));
        let mut has_waited = false;
        let is_certain = loop {
            match next_step(&evidence) {
                Step::WriteClaim => {
                    evidence.origin = Some(origin(state, &claim, &record).await?);
                    unless_full(db.put_claim(name, &claim.id).await)?;
                }
                Step::AskManagers => {
                    let is_restart = evidence.origin == Some(Origin::Restart);
                    let timeout = if is_restart { RESTART_ASK_TIMEOUT } else { ASK_TIMEOUT };
                    evidence.managers = Some(other_managers(state, &claim, timeout).await?);
                }
                Step::WaitForManager(reason) => {
                    if !std::mem::replace(&mut has_waited, true) {
                        tracing::error!("{reason}; waiting until it stops or has the same one");
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    evidence.managers = Some(other_managers(state, &claim, ASK_TIMEOUT).await?);
                }
                Step::WaitForWitness => {
                    evidence.witness = Some(wait_for_witness(state, &claim, &record).await?)
                }
                Step::AskBucket => {
                    let objection = tokio::time::timeout(FIRST_OBJECTION_WAIT, claim.ask_bucket(state)).await;
                    evidence.bucket =
                        Some(objection.map_or(BucketResponse::Silent, BucketResponse::Objection));
                }
                Step::RepeatRefusal(reason) => return refused(refusal_message(state, &reason)),
                Step::MarkAsCopy(reason) => return refused(refuse(state, reason).await),
                Step::RefuseFleet(reason) => {
                    return refused(format!("this fleet is a copy: {reason}; stop that one first"));
                }
                Step::RefuseDirectory(manager) => {
                    return refused(format!(
                        "this data directory is a copy of that of the running manager {manager}; to add a manager, use \
                         an empty data directory and another name"
                    ));
                }
                Step::Reopen => return Ok(Confirmation::TakenOver),
                Step::Start { is_certain } => break is_certain,
            }
        };

        unless_full(db.put_site(name, &claim.site).await)?;
        if record.is_chosen {
            if evidence.is_enforced && record.drill_store.is_none() {
                safeguards::apply_brake(state, TAKEOVER_REASON)
                    .await
                    .map_err(|error| ManagerError::Brake(format!("{error:?}").into()))?;
            }
            db.put_owner_record(&OwnerRecord { is_chosen: false, ..record }).await?;
        }
        Ok(Confirmation::Confirmed((!is_certain).then_some(claim)))
    })
}

async fn origin(state: &LifecycleState, claim: &StartClaim, record: &OwnerRecord) -> Result<Origin, DbError> {
    let is_restart = state.db.has_site(&claim.site).await?;
    let has_witnesses = state.db.has_witnesses().await?;
    Ok(if is_restart {
        Origin::Restart
    } else if record.is_chosen && !reaches_any_cell(state).await? {
        Origin::Takeover
    } else if has_witnesses {
        Origin::Unknown
    } else if state.settings().managers.is_empty() {
        Origin::NewFleet
    } else {
        Origin::WithoutWitnesses
    })
}

async fn reaches_any_cell(state: &LifecycleState) -> Result<bool, DbError> {
    let cells = state.db.cells().await?;
    let starts = join_all(cells.iter().map(|cell| running_start(state, cell))).await;
    Ok(starts.iter().any(Option::is_some))
}

/// Returns false without backups, and for the backup directory of `roadstead up`, which is copied with its machine.
fn may_share_bucket(config: &ManagerConfig) -> bool {
    config.backup.as_ref().is_some_and(|backup| !config.starts_members || !backup.url.starts_with("file:"))
}

/// A manager must start on a full disk.
fn unless_full(outcome: Result<(), DbError>) -> Result<(), DbError> {
    match outcome {
        Err(DbError::Full(_)) => Ok(()),
        outcome => outcome,
    }
}

/// Returns a value that stays the same when a process restarts, and differs on every other machine and database. It is
/// read from the running kernel, so a copy of the disk does not have it.
fn site(config: &ManagerConfig) -> String {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let boot = boot.unwrap_or_else(|_| secret::random_hex::<16>());
    let network = std::fs::read_link("/proc/self/ns/net").unwrap_or_default();
    let file = match &config.database {
        DatabaseUrl::Sqlite(path) => std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino())),
        DatabaseUrl::Postgres(_) => None,
    };
    secret::hash(&format!("{boot} {} {} {} {file:?}", network.display(), config.listen, config.database))
}

async fn other_managers(
    state: &CoreState,
    claim: &StartClaim,
    timeout: Duration,
) -> Result<OtherManagers, DbError> {
    let own_id = state.config.id.to_string();
    let responses = ask_managers(&state.db, &state.identity, &claim.id, timeout).await?;
    let (same, other): (Vec<_>, Vec<_>) =
        responses.into_iter().partition(|(_, response)| response.same_database);

    if let Some((name, _)) = same.iter().find(|(_, response)| response.manager_id == own_id) {
        return Ok(OtherManagers::SameIdentity(name.to_string()));
    }
    if !same.is_empty() {
        return Ok(OtherManagers::SameDatabase);
    }
    // A failover or a full disk may have lost the claim, which then proves nothing.
    let has_claim = state.db.has_claim(&claim.id).await?;
    Ok(match other.first().filter(|_| has_claim) {
        Some((name, _)) => OtherManagers::OtherDatabase(other_database_evidence(name.as_str())),
        None => OtherManagers::Silent,
    })
}

/// Waits until a member calls, another manager works on this database, or the operator takes over. Silence decides
/// nothing, because the original is silent during an outage.
async fn wait_for_witness(
    state: &LifecycleState,
    claim: &StartClaim,
    record: &OwnerRecord,
) -> Result<Witness, ManagerError> {
    let database_changed = async {
        let lease = state.db.lease(leases::LEASE_NAME).await?;
        while state.db.lease(leases::LEASE_NAME).await? == lease
            && state.db.owner_record().await?.takeovers == record.takeovers
        {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok::<(), ManagerError>(())
    };
    let explain = async {
        tracing::info!(
            "waiting for a call from a cell or gateway, which shows that this database is not a copy"
        );
        tokio::time::sleep(OBJECTION_WAIT).await;
        tracing::error!(
            "no cell or gateway calls this manager, so its database may be a copy, and it does not start. Start a \
             member that has its address in `managers`. If no cell can run, and the original is gone for good, run \
             `roadstead fleet take-over` here"
        );
        std::future::pending::<()>().await;
    };

    tokio::select! {
        called = call_from_member(state) => called?,
        changed = database_changed => changed?,
        evidence = claim.ask_bucket(state) => return Ok(Witness::Objection(evidence)),
        () = explain => {}
    }
    let is_taken_over = state.db.owner_record().await?.takeovers != record.takeovers;
    Ok(if is_taken_over { Witness::Takeover } else { Witness::Member })
}

/// Resolves when a shared cell or a gateway connects. Members know only the addresses of the managers that they follow.
async fn call_from_member(state: &CoreState) -> Result<(), ManagerError> {
    let address = state.config.rpc_listen;
    let listener =
        base_net::listener::bind(address).map_err(|cause| ManagerError::Listen { address, cause })?;
    let mut incoming = state.identity.incoming(listener, ClientAuth::Required).boxed();
    loop {
        if let Some(Ok(connection)) = incoming.next().await
            && let Caller::Authenticated(peer) = connection.connect_info()
            && let Some(member) = MemberSubject::from_peer(&peer)
            && matches!(member.role, FleetRole::Cell | FleetRole::Gateway)
            && !member.dedicated
        {
            return Ok(());
        }
    }
}

impl StartClaim {
    pub(super) fn to_claim(&self) -> Claim {
        Claim::Start { id: self.id.clone(), site: self.site.clone() }
    }

    /// Returns once the claim is in the bucket, if there is one. The journal reports a bucket that fails.
    pub(super) async fn post(&self, state: &LifecycleState) {
        let Some((bucket, owner)) = &state.backup_store.bucket else { return };
        while claims::put(bucket, *owner, &self.to_claim()).await.is_err() {
            tokio::time::sleep(OBJECTION_WAIT).await;
        }
    }

    async fn ask_bucket(&self, state: &LifecycleState) -> String {
        self.post(state).await;
        self.objection(state).await
    }

    /// Resolves with the evidence if a manager on another database objects.
    pub(super) async fn objection(&self, state: &LifecycleState) -> String {
        let Some((bucket, owner)) = &state.backup_store.bucket else { return std::future::pending().await };
        loop {
            tokio::time::sleep(OBJECTION_POLL_INTERVAL).await;
            if let Ok(Some(name)) = claims::take_objection(bucket, *owner, &self.to_claim()).await
                && state.db.has_claim(&self.id).await.unwrap_or(false)
            {
                return other_database_evidence(&name);
            }
        }
    }
}

/// Marks the database as a copy, so that it cannot win when the original restarts. Returns the message.
pub(super) async fn refuse(state: &CoreState, evidence: String) -> String {
    let message = refusal_message(state, &evidence);
    let mark = async {
        let record = state.db.owner_record().await?;
        state.db.put_owner_record(&OwnerRecord { refusal: Some(evidence), ..record }).await
    };
    if let Err(error) = mark.await {
        tracing::warn!(error = %base_error::chain(&error), "failed to mark the database as a copy");
    }
    message
}

fn refusal_message(state: &CoreState, evidence: &str) -> String {
    format!(
        "{} was refused as a copy of the fleet's database: {evidence}. To practice a recovery, use `roadstead fleet \
         recover --drill-from`. To continue with this database, stop all other managers and run `roadstead fleet \
         take-over`",
        state.config.database
    )
}
