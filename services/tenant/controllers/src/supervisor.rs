//! One task that runs all controllers of one tenant.
//!
//! It takes in what the sources show, wakes the controllers concerned, starts their plans' writes and takes
//! in what came of them: all state is its own, so there is no lock, and a plan always sees a world that
//! stands still. Writes of different keys run at the same time, inside this task.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api_machinery::{Gvk, Gvr, Object};
use api_reconcile::{Backoff, Queue};
use base_clock::SharedClock;
use base_turns::aside;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, SelectAll, StreamExt};
use futures::{FutureExt, Stream};
use tenant_client::{Elsewhere, Recorder, ServedElsewhere, SharedApi, UserInfo, WatchEvent, lease};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::agenda::{Agenda, Outlook, Timers};
use crate::catalog::{self, Catalog, Origin, ResourceId, res};
use crate::cluster::definitions;
use crate::cluster::endpoint::API_SERVER;
use crate::controller::{Change, ChangeKind, Controller, Key, News, Now};
use crate::runner::{Done, Job, Signer};
use crate::source::{Signal, Source};
use crate::world::World;

/// What a cell knows about a tenant before its controllers start.
#[derive(Clone)]
pub struct Config {
    /// Who leads, for the Lease in kube-system.
    pub holder: String,
    /// PEM of the cluster's CA: `kube-root-ca.crt` and `cluster-info` publish it.
    pub root_ca_pem: String,
    /// Kubeconfig (server and CA, no credentials) that `kube-public/cluster-info` carries; without one the
    /// ConfigMap is only signed, not made.
    pub cluster_info: Option<String>,
    /// Without one, certificate requests are approved but not signed.
    pub signer: Option<Arc<dyn Signer>>,
    /// Without one, Secrets of service accounts get no token.
    pub token_signer: Option<crate::TokenSigner>,
    /// Nodes get a block of IPv6 addresses for their pods too.
    pub dual_stack: bool,
    /// Address of the Service `kubernetes`, and where it leads: what the cluster was made with.
    pub api_service: std::net::Ipv4Addr,
    pub api_end: (std::net::Ipv4Addr, u16),
    /// Every resource the cluster serves; [`Catalog::built_in`] unless custom resources come to it.
    pub catalog: Catalog,
    /// Through which the host asks what is left to do.
    pub agenda: Arc<Agenda>,
}

impl Config {
    /// The settings every cluster shares; the caller fills in what differs.
    pub fn new(holder: impl Into<String>, root_ca_pem: impl Into<String>) -> Config {
        Config {
            holder: holder.into(),
            root_ca_pem: root_ca_pem.into(),
            cluster_info: None,
            signer: None,
            token_signer: None,
            dual_stack: false,
            api_service: std::net::Ipv4Addr::new(10, 96, 0, 1),
            // Nobody's address (RFC 5737). Pods reach the Service `kubernetes` through their node's agent and its
            // tunnel; nothing dials what the EndpointSlice holds. It becomes the gateway's address and the
            // cluster's own port there when stock kubelets can join (DESIGN §7).
            api_end: (std::net::Ipv4Addr::new(192, 0, 2, 1), 6443),
            catalog: Catalog::built_in(),
            agenda: Arc::default(),
        }
    }
}

/// Whom a component name given to `api_for` stands for: `kube-controller-manager` and its like are users of
/// their own, controllers are ServiceAccounts in kube-system, as upstream. What the API server keeps itself
/// it also writes itself.
pub fn identity(component: &str) -> UserInfo {
    if component == API_SERVER {
        let mut server = UserInfo::component("system:apiserver");
        server.groups.push(UserInfo::MASTERS.to_owned());
        server
    } else if component.starts_with("kube-") {
        UserInfo::component(&format!("system:{component}"))
    } else {
        UserInfo::service_account("kube-system", component)
    }
}

/// The name under which the supervisor watches.
pub(crate) const WATCHER: &str = "kube-controller-manager";
/// Lists a starting tenant makes at a time: a cell that starts a thousand tenants must not list a thousand
/// times seventy resources at once.
const LISTS_AT_ONCE: usize = 4;
/// Signals taken in before plans are made again: enough to see a burst as one, few enough to stay prompt.
const SIGNALS_AT_ONCE: usize = 512;
/// Objects of aggregated servers that are remembered together. A server can make up as many as it likes, and one that
/// does is left to itself.
const ELSEWHERE_OBJECTS: usize = 20_000;
/// Aggregated servers have other resources after an upgrade of theirs, which no watch tells.
const DISCOVER_AGAIN: Duration = Duration::from_secs(60);

/// What one controller may plan, or all may take in, before others have their turn.
const SLICE: Duration = Duration::from_millis(4);
/// A key whose plan took longer than this rests for `REST_FACTOR` times as long. So a workload of thousands of pods
/// is planned once for hundreds of their changes, and a small one without any delay.
const LONG_PLAN: Duration = Duration::from_micros(500);
const REST_FACTOR: u32 = 10;
/// A plan also seems long when the process was held up in it. With few pods, that is the likelier reason.
const FEW_PODS: usize = 200;
const LONGEST_REST: Duration = Duration::from_millis(500);
/// Tenants choose deadlines, up to the greatest number there is.
const LONGEST_WAIT: Duration = Duration::from_secs(366 * 24 * 3600);

pub struct Controllers;

impl Controllers {
    /// Runs until `stop`. Start it with leadership, stop it with its loss; nothing survives in between.
    /// `api_for` gives access under the identity that [`identity`] says.
    pub async fn run(
        api_for: impl Fn(&str) -> SharedApi + Send + 'static,
        clock: SharedClock,
        config: Config,
        stop: CancellationToken,
    ) {
        let controllers = crate::all_controllers(&config);
        Controllers::run_these(controllers, api_for, clock, config, stop).await;
    }

    /// As [`Controllers::run`], with a choice of controllers.
    pub async fn run_these(
        controllers: Vec<Box<dyn Controller>>,
        api_for: impl Fn(&str) -> SharedApi + Send + 'static,
        clock: SharedClock,
        config: Config,
        stop: CancellationToken,
    ) {
        let mut supervisor = Supervisor::new(controllers, Box::new(api_for), clock, config);
        supervisor.run(&stop).await;
    }
}

type Sources = SelectAll<Source>;

struct Desk {
    controller: Box<dyn Controller>,
    queue: Queue<Key>,
    api: Option<SharedApi>,
    /// Keys whose last plan took long, and until when they are not planned again.
    resting: HashMap<Key, Duration>,
    /// Keys whose `Action::Read` has been answered. They keep their worker and are planned first: at the end of the
    /// queue, thousands could each be holding megabytes from a tenant's server.
    answered: Vec<Key>,
}

impl Desk {
    fn next_key(&mut self, now: Duration) -> Option<Key> {
        if !self.answered.is_empty() || self.queue.working() >= self.controller.workers() {
            return self.answered.pop();
        }
        loop {
            let key = self.queue.pop(now)?;
            let Some(until) = self.resting.get(&key) else { return Some(key) };
            self.queue.add_at(key.clone(), *until);
            self.queue.done(&key);
        }
    }
}

struct Supervisor {
    agenda: Arc<Agenda>,
    desks: Vec<Desk>,
    /// Which desks a resource concerns.
    concerned: Vec<Vec<usize>>,
    lists: Arc<Semaphore>,
    /// The same for those of aggregated servers: one that hangs must not hold up the cluster's own.
    lists_elsewhere: Arc<Semaphore>,
    /// And for custom resources, whose conversion may hang.
    lists_custom: Arc<Semaphore>,
    /// Resources that aggregated servers have.
    elsewhere: BTreeSet<ResourceId>,
    /// Resources that are watched while they are served, and how their source is told to end.
    passing: HashMap<ResourceId, Arc<AtomicBool>>,
    /// Sources that are to be followed from now on.
    fresh: Vec<Source>,
    world: World,
    catalog: Arc<Catalog>,
    api_for: Box<dyn Fn(&str) -> SharedApi + Send>,
    apis: HashMap<&'static str, SharedApi>,
    clock: SharedClock,
    holder: String,
    signer: Option<Arc<dyn Signer>>,
    jobs: FuturesUnordered<BoxFuture<'static, Done>>,
    recorder: Recorder,
    lease_write: Option<BoxFuture<'static, ()>>,
    lease_renewed: Option<Duration>,
    /// When to ask what aggregated API servers have; never in a cluster without.
    discover_at: Option<Duration>,
    discovery: Option<BoxFuture<'static, Elsewhere>>,
}

impl Supervisor {
    fn new(
        controllers: Vec<Box<dyn Controller>>,
        api_for: Box<dyn Fn(&str) -> SharedApi + Send>,
        clock: SharedClock,
        config: Config,
    ) -> Supervisor {
        let catalog = Arc::new(config.catalog);
        let mut concerned = vec![Vec::new(); catalog.len()];
        for (at, controller) in controllers.iter().enumerate() {
            for id in controller.resources() {
                concerned[usize::from(id.0)].push(at);
            }
            // The collector is concerned by everything, and says so by naming nothing.
            if controller.resources().is_empty() {
                concerned.iter_mut().for_each(|list| list.push(at));
            }
        }
        let desks = controllers
            .into_iter()
            .map(|controller| Desk {
                controller,
                queue: Queue::new(Backoff::CONTROLLER),
                api: None,
                resting: HashMap::new(),
                answered: Vec::new(),
            })
            .collect();
        Supervisor {
            agenda: config.agenda,
            desks,
            concerned,
            lists: Arc::new(Semaphore::new(LISTS_AT_ONCE)),
            lists_elsewhere: Arc::new(Semaphore::new(LISTS_AT_ONCE)),
            lists_custom: Arc::new(Semaphore::new(LISTS_AT_ONCE)),
            elsewhere: BTreeSet::new(),
            passing: HashMap::new(),
            fresh: Vec::new(),
            world: World::new(catalog.clone()),
            catalog,
            api_for,
            apis: HashMap::new(),
            clock,
            holder: config.holder,
            signer: config.signer,
            jobs: FuturesUnordered::new(),
            recorder: Recorder::default(),
            lease_write: None,
            lease_renewed: None,
            discover_at: None,
            discovery: None,
        }
    }

    async fn run(&mut self, stop: &CancellationToken) {
        let watcher = self.api(WATCHER);
        let mut sources: Sources = SelectAll::new();
        for id in self.catalog.ids() {
            if !self.concerned[usize::from(id.0)].is_empty() {
                let lists = self.lists.clone();
                sources.push(Source::new(watcher.clone(), self.catalog.clone(), id, lists, None));
            }
        }
        let mut yielded = self.clock.monotonic();
        loop {
            self.drain(&mut sources);
            sources.extend(self.fresh.drain(..));
            let is_long =
                self.desks.iter().any(|desk| desk.controller.takes_long() && desk.queue.has_ready());
            let wake_at = if is_long { aside(|| self.dispatch()).await } else { self.dispatch() };
            let now = self.clock.monotonic();
            if now.saturating_sub(yielded) > SLICE {
                tokio::task::yield_now().await;
                yielded = self.clock.monotonic();
            }
            let wake_at = [wake_at, self.discover(now)].into_iter().flatten().min();
            let sleep = async {
                match wake_at {
                    Some(at) if at <= now => {}
                    Some(at) => tokio::time::sleep(at.saturating_sub(now)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(done) = self.jobs.next(), if !self.jobs.is_empty() => self.finish(done),
                () = self.recorder.next(), if !self.recorder.is_idle() => {}
                found = wait_for(&mut self.discovery), if self.discovery.is_some() => {
                    self.discovery = None;
                    self.learn(found);
                }
                () = wait_for(&mut self.lease_write), if self.lease_write.is_some() => self.lease_write = None,
                Some((id, signal)) = sources.next() => self.take_in(id, signal),
                () = sleep => {}
                // Last: all that has happened is taken in before.
                () = self.agenda.asked.notified() => {
                    self.agenda.answer.send_replace(self.outlook());
                }
            }
        }
    }

    fn outlook(&self) -> Outlook {
        let (world, now) = (&self.world, self.now());
        let writes = !self.jobs.is_empty() || !self.recorder.is_idle() || self.lease_write.is_some();
        // What aggregated servers have changes without a write here.
        let aggregates = world.all(res::API_SERVICES).any(|service| catalog::elsewhere(service));
        // The scheduler's work, and it has timers for it.
        let schedules =
            world.count(res::NODES) > 0 && world.all(res::PODS).any(|pod| world.node_of(pod).is_none());
        if writes || aggregates || schedules {
            return Outlook::Busy;
        }
        let mut timers = Vec::new();
        for Desk { controller, queue, .. } in &self.desks {
            if queue.has_ready() || !controller.resources().iter().all(|id| world.is_synced(*id)) {
                return Outlook::Busy;
            }
            match queue.next_at().map(|at| (at, controller.timers(world, now))) {
                Some((_, Timers::InMemory)) => return Outlook::Busy,
                Some((at, Timers::Stored)) => timers.push(at.saturating_sub(now.mono)),
                Some((_, Timers::Heartbeats)) | None => {}
            }
        }
        Outlook::Idle { due: timers.into_iter().min().and_then(|left| now.wall.checked_add(left).ok()) }
    }

    /// Asks what aggregated servers have, if it is time to and nobody is asking. Returns when it will be.
    fn discover(&mut self, now: Duration) -> Option<Duration> {
        let at = self.discover_at.filter(|_| self.discovery.is_none())?;
        if at > now {
            return Some(at);
        }
        self.discover_at = None;
        let api = self.api(WATCHER);
        self.discovery = Some(async move { api.elsewhere().await }.boxed());
        None
    }

    /// Takes in what else is there already, so that a burst is planned once.
    fn drain(&mut self, sources: &mut Sources) {
        let until = self.clock.monotonic() + SLICE;
        for _ in 0..SIGNALS_AT_ONCE {
            if self.clock.monotonic() > until {
                break;
            }
            match sources.next().now_or_never() {
                Some(Some((id, signal))) => self.take_in(id, signal),
                _ => break,
            }
        }
    }

    fn take_in(&mut self, id: ResourceId, signal: Signal) {
        match signal {
            Signal::Listed { revision, items } => {
                for gone in self.world.listed(id, revision, &items) {
                    self.announce(id, ChangeKind::Gone, &gone, Some(&gone));
                }
                for object in items {
                    self.saw(id, &object);
                }
            }
            Signal::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => self.saw(id, &object),
            Signal::Event(WatchEvent::Deleted(object)) => {
                let old = self.world.lost(id, &object);
                self.announce(id, ChangeKind::Gone, &object, old.as_ref());
            }
            Signal::Event(WatchEvent::Bookmark(revision)) => self.world.reached(id, revision),
        }
        if self.elsewhere.contains(&id) {
            self.bound_elsewhere(id);
        }
    }

    /// Forgets `latest` when there is too much from aggregated servers. It is looked at again with the next
    /// discovery.
    fn bound_elsewhere(&mut self, latest: ResourceId) {
        let held: usize = self.elsewhere.iter().map(|id| self.world.count(*id)).sum();
        if held > ELSEWHERE_OBJECTS {
            let gvr = self.catalog.get(latest).gvr.clone();
            tracing::warn!(resource = %gvr, "aggregated API server has too many objects; disabling garbage collection for this resource");
            self.forget(&gvr.resource, &gvr.group, Origin::Elsewhere);
        }
    }

    fn saw(&mut self, id: ResourceId, object: &Arc<Object>) {
        if let Some(old) = self.world.saw(id, object) {
            let kind = if old.is_some() { ChangeKind::Changed } else { ChangeKind::Seen };
            self.announce(id, kind, object, old.as_ref());
        }
    }

    /// Watches what a definition serves, if that is news.
    fn serve(&mut self, definition: &Object) {
        if let Some((gvr, gvk, namespaced)) = definitions::served(definition) {
            self.follow(gvr, gvk, namespaced, Origin::Definition);
        }
    }

    /// Forgets what a definition that is gone has served.
    fn retire(&mut self, definition: &Object) {
        if let Some((plural, group)) = definition.header.name.split_once('.') {
            self.forget(plural, group, Origin::Definition);
        }
    }

    /// Watches what aggregated servers have, as far as it can be, and forgets what they have no longer. Of a server
    /// that says nothing, what was known stays.
    fn learn(&mut self, elsewhere: Elsewhere) {
        let wanted = |one: &ServedElsewhere| {
            ["list", "watch", "delete"].iter().all(|verb| one.verbs.iter().any(|known| known == verb))
        };
        let Elsewhere { mut served, silent } = elsewhere;
        served.retain(wanted);
        let known: Vec<Gvr> = self
            .catalog
            .ids()
            .map(|id| self.catalog.get(id))
            .filter(|known| known.is_elsewhere() && !silent.contains(&known.gvr.api_version()))
            .map(|known| known.gvr.clone())
            .collect();
        for gvr in known {
            if !served.iter().any(|one| one.gvr.group == gvr.group && one.gvr.resource == gvr.resource) {
                self.forget(&gvr.resource, &gvr.group, Origin::Elsewhere);
            }
        }
        for one in served {
            self.follow(one.gvr, one.gvk, one.namespaced, Origin::Elsewhere);
        }
        let some = self.world.count(res::API_SERVICES) > 0;
        self.discover_at = some.then(|| self.now().mono + DISCOVER_AGAIN);
    }

    fn follow(&mut self, gvr: Gvr, gvk: Gvk, namespaced: bool, origin: Origin) {
        let mut catalog = Catalog::clone(&self.catalog);
        let Some(id) = catalog.serve(gvr, gvk, namespaced, origin) else { return };
        self.catalog = Arc::new(catalog);
        self.world.serves(self.catalog.clone());
        let everything = |desk: &Desk| desk.controller.resources().is_empty();
        let concerned = (0..self.desks.len()).filter(|at| everything(&self.desks[*at])).collect::<Vec<_>>();
        if concerned.is_empty() {
            return;
        }
        self.concerned.resize(self.catalog.len(), Vec::new());
        self.concerned[usize::from(id.0)] = concerned;
        let retired = Arc::new(AtomicBool::new(false));
        if let Some(before) = self.passing.insert(id, retired.clone()) {
            before.store(true, Ordering::Relaxed);
        }
        let api = self.api(WATCHER);
        let lists = match origin {
            Origin::Elsewhere => self.lists_elsewhere.clone(),
            Origin::Definition => self.lists_custom.clone(),
            Origin::BuiltIn => self.lists.clone(),
        };
        if origin == Origin::Elsewhere {
            self.elsewhere.insert(id);
        }
        self.fresh.push(Source::new(api, self.catalog.clone(), id, lists, Some(retired)));
    }

    fn forget(&mut self, plural: &str, group: &str, origin: Origin) {
        let mut catalog = Catalog::clone(&self.catalog);
        let Some(id) = catalog.retire(plural, group, origin) else { return };
        self.catalog = Arc::new(catalog);
        self.elsewhere.remove(&id);
        for gone in self.world.retire(id) {
            self.announce(id, ChangeKind::Gone, &gone, Some(&gone));
        }
        self.world.serves(self.catalog.clone());
        if let Some(source) = self.passing.remove(&id) {
            source.store(true, Ordering::Relaxed);
        }
    }

    fn announce(
        &mut self,
        of: ResourceId,
        kind: ChangeKind,
        object: &Arc<Object>,
        old: Option<&Arc<Object>>,
    ) {
        let now = self.now();
        let change = Change { of, kind, object, old };
        for at in &self.concerned[usize::from(of.0)] {
            let Desk { controller, queue, .. } = &mut self.desks[*at];
            controller.concerns(&self.world, &change, now, &mut |key| queue.add(key));
        }
        if of == res::DEFINITIONS {
            match kind {
                ChangeKind::Gone => self.retire(object),
                ChangeKind::Seen | ChangeKind::Changed => self.serve(object),
            }
        }
        if of == res::API_SERVICES && catalog::elsewhere(object) {
            self.discover_at = Some(now.mono);
        }
    }

    /// Plans for every key that is ready, as far as workers allow. Returns when the next delayed key is due.
    fn dispatch(&mut self) -> Option<Duration> {
        let now = self.now();
        let mut worked = false;
        for at in 0..self.desks.len() {
            let synced = self.desks[at].controller.resources().iter().all(|id| self.world.is_synced(*id));
            if !synced {
                continue;
            }
            self.desks[at].resting.retain(|_, until| *until > now.mono);
            let mut spent = Duration::ZERO;
            while spent < SLICE {
                let desk = &mut self.desks[at];
                let Some(key) = desk.next_key(now.mono) else { break };
                let started = self.clock.monotonic();
                let plan = desk.controller.plan(&self.world, &key, now);
                let took = self.clock.monotonic().saturating_sub(started);
                spent += took;
                if took > LONG_PLAN && self.world.count(res::PODS) > FEW_PODS {
                    desk.resting.insert(key.clone(), started + took + (took * REST_FACTOR).min(LONGEST_REST));
                }
                if plan.is_nothing() {
                    if let Some(wait) = plan.again_after {
                        desk.queue.add_at(key.clone(), now.mono + wait.min(LONGEST_WAIT));
                    }
                    // A short pause between two tries is no success.
                    if plan.again_after.is_none_or(|wait| wait > LONGEST_REST) {
                        desk.queue.forget(&key);
                    }
                    desk.queue.done(&key);
                    continue;
                }
                worked = true;
                let name = desk.controller.name();
                let api = match &desk.api {
                    Some(api) => api.clone(),
                    None => {
                        let api = self.api(name);
                        self.desks[at].api = Some(api.clone());
                        api
                    }
                };
                let job = Job {
                    controller: at,
                    key,
                    actions: plan.actions,
                    again_after: plan.again_after,
                    api,
                    catalog: self.catalog.clone(),
                    signer: self.signer.clone(),
                };
                self.jobs.push(job.run().boxed());
            }
        }
        if worked || self.lease_renewed.is_none() {
            self.renew_lease(now);
        }
        // Desks that wait for a list, or have all workers busy, are woken by those, not by a timer.
        self.desks
            .iter()
            .filter(|desk| desk.queue.working() < desk.controller.workers())
            .filter(|desk| desk.controller.resources().iter().all(|id| self.world.is_synced(*id)))
            .filter_map(|desk| if desk.queue.has_ready() { Some(now.mono) } else { desk.queue.next_at() })
            .min()
    }

    fn finish(&mut self, done: Done) {
        let now = self.now();
        for (id, deletion) in &done.deleted {
            let namespace = deletion.namespace.as_deref().unwrap_or_default();
            self.world.deleted(*id, namespace, &deletion.name, &deletion.uid);
        }
        for (id, object) in &done.wrote {
            if let Some(old) = self.world.wrote(*id, object) {
                let kind = if old.is_some() { ChangeKind::Changed } else { ChangeKind::Seen };
                self.announce(*id, kind, object, old.as_ref());
            }
        }
        let name = self.desks[done.controller].controller.name();
        if !done.events.is_empty() {
            let (api, source) = (self.api(name), self.desks[done.controller].controller.source());
            for (regarding, text) in done.events {
                self.recorder.record(&api, source, regarding, text, (now.wall, now.mono));
            }
        }
        let desk = &mut self.desks[done.controller];
        for news in &done.news {
            desk.controller.learn(&done.key, news);
        }
        let is_ok = done.result.is_ok();
        if is_ok && done.news.iter().any(|news| matches!(news, News::Read { .. })) {
            return desk.answered.push(done.key);
        }
        match done.result {
            Ok(()) => {
                // A question that was answered says nothing of whether the write after it fails again.
                if done.news.is_empty() {
                    desk.queue.forget(&done.key);
                } else {
                    desk.queue.add(done.key.clone());
                }
            }
            Err(status) => {
                desk.controller.failed(&done.key, &status);
                let wait = desk.queue.retry(&done.key, now.mono);
                let key = format!("{}/{}", done.key.namespace, done.key.name);
                let wait_ms = wait.as_millis() as u64;
                if status.is_conflict() {
                    tracing::debug!(controller = name, key, wait_ms, %status, "reconcile conflicted; will retry");
                } else {
                    tracing::info!(controller = name, key, wait_ms, %status, "failed to reconcile; will retry");
                }
            }
        }
        // Also after a failure, whose backoff may be far longer than a deadline.
        if let Some(wait) = done.again_after.filter(|wait| is_ok || *wait > LONGEST_REST) {
            desk.queue.add_at(done.key.clone(), now.mono + wait.min(LONGEST_WAIT));
        }
        desk.queue.done(&done.key);
    }

    fn renew_lease(&mut self, now: Now) {
        let due = self.lease_renewed.is_none_or(|at| now.mono.saturating_sub(at) >= lease::RENEW);
        if due && self.lease_write.is_none() {
            let first = self.lease_renewed.is_none();
            self.lease_renewed = Some(now.mono);
            let api = self.api(WATCHER);
            self.lease_write = Some(lease::renew(api, WATCHER, self.holder.clone(), now.wall, first).boxed());
        }
    }

    fn api(&mut self, component: &'static str) -> SharedApi {
        self.apis.entry(component).or_insert_with(|| (self.api_for)(component)).clone()
    }

    fn now(&self) -> Now {
        Now { wall: self.clock.now(), mono: self.clock.monotonic() }
    }
}

async fn wait_for<T>(work: &mut Option<BoxFuture<'static, T>>) -> T {
    match work {
        Some(work) => work.await,
        None => std::future::pending().await,
    }
}

/// `SelectAll` must stay a stream that can be polled in `select!` and in `drain` alike.
const _: fn() = || {
    fn assert_stream<T: Stream + Unpin>() {}
    assert_stream::<Sources>();
};

#[cfg(test)]
mod tests;
