//! One cluster on this cell: opened, served, led, stopped.

use std::io;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base_clock::SharedClock;
use base_ids::{CellId, TenantId};
use base_net::tasks::Tasks;
use futures::FutureExt;
use rustix::io::Errno;
use store_mvcc::{Key, Term};
use store_raft::Group;
use tenant_apiserver::ControlPlane;
use tenant_auth::{ClusterPki, Revocation};
use tenant_controllers::Controllers;
use tenant_registry::bootstrap;
use tenant_scheduler::Scheduler;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Shared;
use crate::archive::{Archiving, HistoryMount};
use crate::assignments::{Assignment, AssignmentError, Revoked};
use crate::cloud::Seat;
use crate::signer::ClusterSigner;
use crate::stagger::Stagger;
use crate::temperature::doze::{self, Dozing};
use crate::temperature::{Activity, Front, InUse, Temperatures};
use crate::tunnels::{Dialer, TunnelMount, announce};

/// Where a cluster's own private keys live: the API has no name for this collection.
pub(crate) const KEYS: &str = "_keys";

#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("failed to store the cluster's assignment")]
    Assignment(#[from] AssignmentError),
    #[error("failed to access the cluster's store")]
    Store(#[from] store_raft::HostError),
    #[error("failed to load the cluster's keys")]
    Keys(#[from] tenant_auth::PkiEntryError),
    #[error("failed to start the cluster's API server")]
    Plane(#[from] tenant_apiserver::StartError),
    #[error("failed to create the cluster's bootstrap objects")]
    Bootstrap(#[from] bootstrap::BootstrapError),
    #[error("{} has no data for a cluster that is assigned to this cell", store.display())]
    NoData { store: PathBuf },
    #[error("this cell is not a replica of the cluster")]
    NotOurs,
    #[error(
        "the cluster's first replica did not send its keys within {FOUNDER_PATIENCE:?}; it may be unavailable"
    )]
    NoFounder,
    #[error("{0}")]
    Ousted(String),
    #[error("the replica must be rebuilt from its peers: {0}")]
    Joining(String),
    /// There is no readable copy here, and no peer has admitted a new one.
    #[error("the replica must be rebuilt from its peers: {0}")]
    NotAdmitted(String),
}

impl HostError {
    /// What to do about damage.
    pub(crate) const ADVICE: &'static str = "if the cluster was in use and has no other replica, fork it from its backup, or stop the fleet and \
     restore the cell's data directory from a backup";

    /// Whether it stays until somebody puts files back.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            _ if self.is_shortage() || self.is_full() => false,
            HostError::NoData { .. } | HostError::Keys(_) | HostError::Ousted(_) => true,
            HostError::Store(store_raft::HostError::Key { .. } | store_raft::HostError::Rotation { .. }) => {
                false
            }
            HostError::Store(cause) => {
                !matches!(cause, store_raft::HostError::Closed | store_raft::HostError::Bootstrap { .. })
            }
            HostError::Assignment(_)
            | HostError::Plane(_)
            | HostError::Bootstrap(_)
            | HostError::Joining(_)
            | HostError::NotAdmitted(_)
            | HostError::NotOurs
            | HostError::NoFounder => false,
        }
    }

    /// Whether the process was short of descriptors or memory, which says nothing about the files.
    pub(crate) fn is_shortage(&self) -> bool {
        self.io_causes().any(|cause| {
            matches!(Errno::from_io_error(cause), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
        })
    }

    /// Whether there was no room for it on the disk.
    pub(crate) fn is_full(&self) -> bool {
        self.causes().any(|cause| matches!(cause.downcast_ref(), Some(store_raft::WriteError::NoSpace)))
            || self.io_causes().any(|cause| {
                matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            })
    }

    /// The whole chain, down to the bottom.
    pub(crate) fn in_full(&self) -> String {
        self.causes().map(ToString::to_string).collect::<Vec<_>>().join(": ")
    }

    fn causes(&self) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
        std::iter::successors(Some(self as &dyn std::error::Error), |error| error.source())
    }

    fn io_causes(&self) -> impl Iterator<Item = &io::Error> {
        self.causes().filter_map(|cause| {
            cause.downcast_ref::<Arc<io::Error>>().map(Arc::as_ref).or(cause.downcast_ref())
        })
    }
}

/// How long a replica waits for the group's first command. Less than the manager waits for an answer.
const FOUNDER_PATIENCE: Duration = Duration::from_secs(8);
const FOUNDER_POLL: Duration = Duration::from_millis(5);

/// A cluster that is being served.
pub(crate) struct Hosted {
    /// What the manager wants now; whoever acts on it subscribes.
    assignment: watch::Sender<Assignment>,
    id: TenantId,
    group: Group,
    plane: Arc<ControlPlane>,
    tunnels: base_tunnel::Registry,
    seat: Seat,
    pub(crate) archiving: Arc<Archiving>,
    pub(crate) front: Front,
    pub(crate) activity: Activity,
    pub(crate) temperatures: Temperatures,
    /// Something while this replica leads and has stopped its controllers.
    pub(crate) dozing: parking_lot::Mutex<Option<Dozing>>,
    /// Keeps a leader's loops from starting until it is cancelled: a person has hibernated the cluster.
    hold: CancellationToken,
    tasks: Tasks,
}

impl Hosted {
    /// Opens the cluster's group, making it with fresh keys and default objects if there is none.
    pub(crate) async fn open(cell: &Shared, assignment: Assignment) -> Result<Arc<Hosted>, HostError> {
        let id = assignment.cluster;
        for replica in &assignment.replicas {
            cell.introduce(replica);
        }
        let group = crate::membership::replica(cell, &assignment).await?;
        let pki = keys(&group).await?;
        let tasks = cell.tasks.child();
        let tunnels = base_tunnel::Registry::new();
        let late_plane = Arc::new(OnceLock::new());
        let late_hosted = Arc::new(OnceLock::new());
        let tunnel_mount =
            TunnelMount::new(&tunnels, late_plane.clone(), group.space().clone(), tasks.clone());
        let addresses: Vec<IpAddr> =
            assignment.gateway_addresses.iter().map(|address| address.ip()).collect();
        let front = cell.front(id);
        let plane = ControlPlane::start_in(
            front.lane.clone(),
            tenant_apiserver::Config {
                tenant: id,
                group: group.clone(),
                pki,
                clock: cell.clock.clone(),
                dialer: Some(Arc::new(Dialer {
                    cluster: id,
                    group: group.clone(),
                    registry: tunnels.clone(),
                    peers: cell.peers.clone(),
                })),
                egress: cell.egress.clone(),
                mount: Some(Arc::new(HistoryMount::new(cell, late_hosted.clone(), tunnel_mount))),
                dns_names: vec![assignment.server_name.clone()],
                ip_addresses: addresses,
                tasks: tasks.clone(),
            },
        )?;
        plane.revoke(revocations(&assignment));
        // Set once, right here; nobody else has the cell to set it.
        let _ = late_plane.set(Arc::downgrade(&plane));
        let seat = Seat::new(cell.clouds.clone(), &assignment);
        let assignment = watch::Sender::new(assignment);
        tasks.spawn(announce(group.clone(), id, tunnels.clone(), cell.peers.clone()));
        let hosted = Arc::new(Hosted {
            assignment,
            front,
            archiving: Arc::new(Archiving::new()),
            activity: Activity::new(),
            temperatures: cell.temperatures,
            dozing: parking_lot::Mutex::default(),
            hold: CancellationToken::new(),
            id,
            group,
            plane,
            tunnels,
            seat,
            tasks,
        });
        if hosted.hibernated_by_person().is_none() {
            hosted.allow_loops();
        }
        let _ = late_hosted.set(Arc::downgrade(&hosted));
        hosted.tasks.spawn(lead(
            hosted.clone(),
            cell.id.to_string(),
            cell.clock.clone(),
            cell.stagger.clone(),
        ));
        Ok(hosted)
    }

    pub(crate) fn id(&self) -> TenantId {
        self.id
    }
    /// As the manager last said.
    pub(crate) fn assignment(&self) -> Assignment {
        self.assignment.borrow().clone()
    }
    /// Tells whoever acts on it.
    pub(crate) fn reassign(&self, assignment: Assignment) {
        self.plane.revoke(revocations(&assignment));
        self.seat.reassign(&assignment);
        if assignment.hibernated.is_none() {
            self.allow_loops();
        }
        self.assignment.send_replace(assignment);
    }
    /// Their reason.
    pub(crate) fn hibernated_by_person(&self) -> Option<String> {
        self.assignment.borrow().hibernated.clone()
    }
    /// Lets a leader's loops run, even if a person has hibernated the cluster.
    pub(crate) fn allow_loops(&self) {
        self.hold.cancel();
    }
    /// Keeps it from hibernating by itself while the answer is held; `None` when it is too late for that.
    pub(crate) fn keep_awake(&self) -> Option<InUse> {
        self.activity.enter()
    }
    pub(crate) fn group(&self) -> &Group {
        &self.group
    }
    pub(crate) fn seat(&self) -> &Seat {
        &self.seat
    }
    pub(crate) fn tunnels(&self) -> &base_tunnel::Registry {
        &self.tunnels
    }
    pub(crate) fn plane(&self) -> &Arc<ControlPlane> {
        &self.plane
    }

    /// Ends loops, tunnels and connections, then the group.
    pub(crate) async fn stop(&self, patience: Duration) {
        self.front.stop.cancel();
        self.stop_tasks(patience).await;
        self.group.close().await;
    }

    /// Ends loops and tunnels.
    pub(crate) async fn stop_tasks(&self, patience: Duration) {
        self.tunnels.close();
        self.archiving.close(patience).await;
        if !self.tasks.stop(patience).await {
            tracing::warn!(tenant = %self.id(), "tasks still running after {patience:?}");
        }
    }

    /// Kubeconfig without credentials, for `kube-public/cluster-info`. By name, because kubeadm hands the
    /// kubelet the server and drops `tls-server-name`, without which the gateway knows no cluster.
    fn cluster_info(&self) -> Option<String> {
        use base64::Engine;
        let assignment = self.assignment();
        let port = assignment.gateway_addresses.first()?.port();
        let ca = base64::engine::general_purpose::STANDARD.encode(self.plane.pki().ca_pem());
        Some(format!(
            "apiVersion: v1\nkind: Config\nclusters:\n- name: \"\"\n  cluster:\n    server: https://{}:{port}\n    \
             certificate-authority-data: {ca}\n",
            assignment.server_name
        ))
    }
}

pub(crate) fn revocations(assignment: &Assignment) -> impl Iterator<Item = Revocation> + '_ {
    let revocation = |one: &Revoked| Revocation { user: one.user.clone(), before_ms: one.before_ms };
    assignment.revocations.iter().map(revocation)
}

/// Makes this cell's replica of a cluster that is new. The first of its cells makes the keys and the default
/// objects, and the others get them from there.
pub(crate) async fn make(cell: &Shared, assignment: &Assignment) -> Result<Group, HostError> {
    if !assignment.founding {
        return Err(HostError::NoData { store: cell.store.clone() });
    }
    let id = assignment.cluster;
    let cells: Vec<CellId> = assignment.replicas.iter().map(|replica| replica.cell).collect();
    match cells.iter().position(|one| *one == cell.id) {
        None if !cells.is_empty() => return Err(HostError::NotOurs),
        None | Some(0) => {}
        Some(_) => return Ok(cell.host.join(id, &cells).await?),
    }
    let pki = ClusterPki::generate()?;
    let first = bootstrap::command(&bootstrap::Options {
        now: cell.clock.now(),
        keys: pki.to_entries(),
        client_ca_pem: pki.ca_pem().to_owned(),
        front_proxy_ca_pem: pki.front_proxy_ca().cert_pem().to_owned(),
        defaults: tenant_auth::policy::default_objects(),
        dual_stack: assignment.dual_stack,
    })?;
    Ok(if cells.len() > 1 {
        cell.host.found(id, &cells, first).await?
    } else {
        cell.host.create(id, first).await?
    })
}

/// The cluster's keys, once they are here: they are in its first command.
async fn keys(group: &Group) -> Result<ClusterPki, HostError> {
    let deadline = tokio::time::Instant::now() + FOUNDER_PATIENCE;
    while group.space().revision().0 == 0 {
        if tokio::time::Instant::now() > deadline {
            return Err(HostError::NoFounder);
        }
        tokio::time::sleep(FOUNDER_POLL).await;
    }
    Ok(ClusterPki::from_entries(|name| {
        group.space().get(&Key::new(KEYS, name)).map(|entry| entry.value.body.clone())
    })?)
}

/// Runs controllers and scheduler while this replica leads, under the term it leads in.
async fn lead(hosted: Arc<Hosted>, holder: String, clock: SharedClock, stagger: Arc<Stagger>) {
    hosted.hold.cancelled().await;
    let mut leadership = hosted.group.leadership();
    let mut running: Option<(Term, CancellationToken, Tasks)> = None;
    loop {
        let leads = *leadership.borrow_and_update();
        // Asked second: who leads has applied the restore that an earlier leader left half done.
        let is_open = hosted.archiving.gate.is_open(hosted.group.space());
        let term = leads.filter(|_| is_open);
        if running.as_ref().map(|(term, ..)| *term) != term {
            if let Some((term, stop, loops)) = running.take() {
                if leads != Some(term) {
                    tracing::info!(tenant = %hosted.id(), term = term.0, "leadership lost");
                }
                stop.cancel();
                loops.stop(Duration::from_secs(5)).await;
            }
            if let Some(term) = term {
                if hosted.group.cells().len() > 1 {
                    stagger.turn().await;
                }
                if *leadership.borrow() != leads || !hosted.archiving.gate.is_open(hosted.group.space()) {
                    continue;
                }
                tracing::debug!(tenant = %hosted.id(), term = term.0, "became leader");
                running = Some(start_loops(&hosted, &holder, &clock, term));
            }
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = hosted.archiving.gate.changed(is_open) => {}
        }
    }
}

fn start_loops(
    hosted: &Arc<Hosted>,
    holder: &str,
    clock: &SharedClock,
    term: Term,
) -> (Term, CancellationToken, Tasks) {
    let loops = hosted.tasks.child();
    let stop = loops.stopping();
    let plane = hosted.plane.clone();
    let (aggregation, roles) = (plane.clone(), plane.clone());
    let api_for = move |component: &str| plane.client(tenant_controllers::identity(component), Some(term));
    let pki = hosted.plane.pki().clone();
    let config = tenant_controllers::Config {
        cluster_info: hosted.cluster_info(),
        dual_stack: bootstrap::is_dual_stack(hosted.group.space()),
        signer: Some(Arc::new(ClusterSigner {
            ca: hosted.plane.pki().ca().clone(),
            server_name: hosted.assignment().server_name,
        })),
        token_signer: Some(Arc::new(move |account, secret| pki.issuer().sign_legacy(account, secret).ok())),
        ..tenant_controllers::Config::new(holder, hosted.plane.pki().ca_pem())
    };
    let scheduler = tenant_scheduler::Config { holder: holder.to_owned() };
    let turns = hosted.plane.clone();
    let (id, clock) = (hosted.id(), clock.clone());
    loops.spawn(turns.in_turn(keep(id, "roles", move || tenant_apiserver::renew_roles(roles.clone(), term))));
    loops.spawn(turns.in_turn(keep(id, "aggregation", move || {
        tenant_apiserver::keep_availability(aggregation.clone(), term)
    })));
    loops.spawn(turns.in_turn(keep(id, "cloud", {
        let (hosted, clock, stop) = (hosted.clone(), clock.clone(), stop.clone());
        move || Seat::lead(hosted.clone(), clock.clone(), term, stop.clone())
    })));
    let start_active = {
        let (loops, turns, clock) = (loops.clone(), turns.clone(), clock.clone());
        move |agenda| {
            let active = loops.child();
            active.spawn(turns.in_turn(keep(id, "scheduler", {
                let (api_for, clock, stop) = (api_for.clone(), clock.clone(), active.stopping());
                let config = scheduler.clone();
                move || Scheduler::run(api_for("kube-scheduler"), clock.clone(), config.clone(), stop.clone())
            })));
            active.spawn(turns.in_turn(keep(id, "controllers", {
                let (api_for, clock, stop) = (api_for.clone(), clock.clone(), active.stopping());
                let config = tenant_controllers::Config { agenda, ..config.clone() };
                move || Controllers::run(api_for.clone(), clock.clone(), config.clone(), stop.clone())
            })));
            active
        }
    };
    loops.spawn(turns.in_turn(doze::run(hosted.clone(), clock, start_active)));
    (term, stop, loops)
}

/// Between a loop's panic and its next life.
const AFTER_PANIC: Duration = Duration::from_secs(5);

/// Runs one of a leader's loops to its end, which comes with the leadership's. One that panics begins anew: it keeps
/// nothing that outlives it, and without it the cluster would be left alone until another replica leads, which may
/// be never.
async fn keep<F: Future<Output = ()>>(cluster: TenantId, name: &str, run: impl Fn() -> F) {
    while AssertUnwindSafe(run()).catch_unwind().await.is_err() {
        tracing::error!(tenant = %cluster, name, "leader control loop panicked; restarting it");
        tokio::time::sleep(AFTER_PANIC).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn a_shortage_is_no_damage() {
        for (errno, is_damage) in [
            (Errno::MFILE, false),
            (Errno::NOMEM, false),
            (Errno::NOSPC, false),
            (Errno::IO, true),
            (Errno::NOENT, true),
        ] {
            let error =
                store_raft::HostError::Io { doing: "read", path: PathBuf::new(), source: errno.into() };
            let error = HostError::from(error);
            assert_eq!((error.is_damage(), error.is_full()), (is_damage, errno == Errno::NOSPC), "{errno}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_panics_begins_anew() {
        let lives = AtomicU32::new(0);
        let run = || async {
            tokio::task::yield_now().await;
            assert!(lives.fetch_add(1, Ordering::Relaxed) >= 2, "simulated bug");
        };
        keep(TenantId::generate(), "test", run).await;
        assert_eq!(lives.load(Ordering::Relaxed), 3, "a loop that returns is not restarted");
    }
}
