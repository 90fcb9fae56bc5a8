//! The loop that keeps the kernel's table what Services and slices say.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use node_network::{CommandError, nft};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::warn;

use crate::compile::{Datagrams, LocalService, NodeFacts, Pieces, compile, compile_local};
use crate::health::{Answering, Health};
use crate::kernel::{Netlink, elements, flows};
use crate::model::{ServiceKey, ServiceModel, SliceModel};
use crate::rules::{Change, Rules};

/// Between two looks at tracked flows, each of which reads all of them.
const FLOWS_PAUSE: Duration = Duration::from_millis(200);

/// How often the table is looked for: another program may have flushed it.
const CHECK_EVERY: Duration = Duration::from_secs(30);

/// After a transaction that failed; the next one builds the table anew.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The proxy of one node. Clones are handles on the same one: feed it with what the API says, in any
/// order, and [`Proxy::run`] it.
#[derive(Clone)]
pub struct Proxy {
    shared: Arc<Shared>,
}

struct Shared {
    table: String,
    node_name: String,
    own: Vec<LocalService>,
    model: Mutex<Model>,
    wake: Notify,
    /// The model's generation that the kernel holds.
    applied: watch::Sender<Option<u64>>,
    /// UDP destinations whose flows are yet to be looked at.
    datagrams: Mutex<Datagrams>,
    wake_flows: Notify,
}

#[derive(Default)]
struct Model {
    facts: NodeFacts,
    draining: bool,
    /// Counts changes.
    generation: u64,
    /// Services with a healthCheckNodePort: that, and their ready endpoints on this node.
    checked: HashMap<ServiceKey, (u16, usize)>,
    services: HashMap<ServiceKey, ServiceModel>,
    /// By Service, then by the slice's name.
    slices: HashMap<ServiceKey, BTreeMap<String, SliceModel>>,
    dirty: BTreeSet<ServiceKey>,
    services_complete: bool,
    slices_complete: bool,
}

impl Proxy {
    /// `table` names the nftables table (`inet`), `own` the Services this node answers itself.
    pub fn new(table: &str, node_name: &str, facts: NodeFacts, own: Vec<LocalService>) -> Proxy {
        Proxy {
            shared: Arc::new(Shared {
                table: table.to_owned(),
                node_name: node_name.to_owned(),
                own,
                model: Mutex::new(Model { facts, ..Model::default() }),
                wake: Notify::new(),
                applied: watch::Sender::new(None),
                datagrams: Mutex::default(),
                wake_flows: Notify::new(),
            }),
        }
    }

    /// A Service as it is now.
    pub fn service(&self, service: &Service) {
        let Some(key) = key_of(service) else { return };
        let next = if service.metadata.deletion_timestamp.is_some() && service.spec.is_none() {
            None
        } else {
            ServiceModel::of(service)
        };
        let mut model = self.shared.model.lock();
        let same = match (&next, model.services.get(&key)) {
            (Some(next), Some(last)) => next == last,
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if same {
            return; // metadata and conditions change often
        }
        match next {
            Some(next) => model.services.insert(key.clone(), next),
            None => model.services.remove(&key),
        };
        self.touch(model, key);
    }

    pub fn service_gone(&self, namespace: &str, name: &str) {
        let key = ServiceKey::new(namespace, name);
        let mut model = self.shared.model.lock();
        if model.services.remove(&key).is_some() {
            self.touch(model, key);
        }
    }

    /// All Services have been told; those not in `present` (namespace, name) are gone.
    pub fn services_complete(&self, present: &HashSet<(String, String)>) {
        let mut model = self.shared.model.lock();
        let gone =
            model.services.keys().filter(|key| !present.contains(&(key.namespace.clone(), key.name.clone())));
        let gone: Vec<ServiceKey> = gone.cloned().collect();
        for key in gone {
            model.services.remove(&key);
            model.dirty.insert(key);
        }
        model.services_complete = true;
        self.changed(model);
    }

    /// An EndpointSlice as it is now.
    pub fn slice(&self, slice: &EndpointSlice) {
        let Some(name) = slice.metadata.name.clone() else { return };
        let Some((key, next)) = SliceModel::of(slice, &self.shared.node_name) else { return };
        let mut model = self.shared.model.lock();
        let slices = model.slices.entry(key.clone()).or_default();
        if slices.get(&name) == Some(&next) {
            return;
        }
        slices.insert(name, next);
        self.touch(model, key);
    }

    pub fn slice_gone(&self, slice: &EndpointSlice) {
        let (Some(name), Some(key)) = (&slice.metadata.name, SliceModel::service_of(slice)) else { return };
        let mut model = self.shared.model.lock();
        let Some(slices) = model.slices.get_mut(&key) else { return };
        if slices.remove(name).is_some() {
            if slices.is_empty() {
                model.slices.remove(&key);
            }
            self.touch(model, key);
        }
    }

    /// All slices have been told; those not in `present` (namespace, name of the slice) are gone.
    pub fn slices_complete(&self, present: &HashSet<(String, String)>) {
        let mut guard = self.shared.model.lock();
        let model = &mut *guard;
        for (key, slices) in &mut model.slices {
            let before = slices.len();
            slices.retain(|name, _| present.contains(&(key.namespace.clone(), name.clone())));
            if slices.len() != before {
                model.dirty.insert(key.clone());
            }
        }
        model.slices.retain(|_, slices| !slices.is_empty());
        model.slices_complete = true;
        self.changed(guard);
    }

    /// This node's zone, and whether it is about to be removed, which balancers should hear (KEP-3836).
    pub fn node(&self, zone: Option<&str>, draining: bool) {
        let mut guard = self.shared.model.lock();
        let model = &mut *guard;
        if model.facts.zone.as_deref() != zone {
            model.facts.zone = zone.map(str::to_owned);
            model.dirty.extend(model.services.keys().cloned());
        }
        model.draining = draining;
        self.changed(guard);
    }

    /// Waits until the kernel holds all that was told so far.
    pub async fn synced(&self) {
        let wanted = Some(self.shared.model.lock().generation);
        // The sender is ours, and so outlives the wait.
        let _ = self.shared.applied.subscribe().wait_for(|applied| *applied >= wanted).await;
    }

    /// Keeps the table for ever. It stays in force when this is dropped, for the pods that run on.
    ///
    /// The node's own Services are there at once; all others when Services and slices are complete, so
    /// that a restart never refuses what it only has not heard of yet.
    pub async fn run(&self) {
        tokio::join!(self.keep_table(), self.keep_flows());
    }

    /// Removes a proxy's table, there or not.
    pub async fn remove(table: &str) -> Result<(), CommandError> {
        nft::remove(table).await
    }

    /// Nothing waits to gather changes: those that arrive during one transaction are the next.
    async fn keep_table(&self) {
        let table = &self.shared.table;
        let mut rules = Rules::new(table, self.shared.model.lock().facts.service_cidrs.clone());
        let own = self.shared.own.iter().enumerate();
        // An empty namespace sorts first: nobody's claim comes before the node's own.
        rules.change(
            own.map(|(at, own)| (ServiceKey::new("", format!("{at}")), Some(compile_local(own)))).collect(),
        );
        // The table of an earlier run stays in force until ours is complete.
        let mut in_kernel = !nft::has_chain(table, "services").await && self.rebuild(&rules).await;
        let mut check = tokio::time::interval_at(tokio::time::Instant::now() + CHECK_EVERY, CHECK_EVERY);
        check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut answering, mut netlink) = (Answering::default(), None);
        loop {
            tokio::select! {
                () = self.shared.wake.notified() => {}
                _ = check.tick() => {
                    if in_kernel && !nft::has_chain(table, "services").await {
                        warn!(table, "the Service rules were removed externally; rebuilding them");
                        in_kernel = false;
                    }
                }
            }
            let Some((generation, changes)) = self.shared.model.lock().take_changes() else { continue };
            let change = rules.change(changes);
            in_kernel = (in_kernel && self.apply(&change, &mut netlink).await) || self.rebuild(&rules).await;
            self.check_flows(change.datagrams);
            let health = self.shared.model.lock().health(in_kernel);
            // What fails here is tried again with the next change or check.
            answering.become_(health).await;
            if in_kernel {
                self.shared.applied.send_replace(Some(generation));
            } else {
                tokio::time::sleep(RETRY_AFTER).await;
                self.shared.wake.notify_one();
            }
        }
    }

    /// The socket is kept, since closing it waits for the kernel to free what was deleted.
    async fn apply(&self, change: &Change, netlink: &mut Option<Netlink>) -> bool {
        let table = &self.shared.table;
        let applied = match change.only_edits().filter(|edits| edits.len() <= elements::EDITS_MAX) {
            Some([]) => Ok(()),
            Some(edits) => netlink.take().map_or_else(Netlink::open, Ok).and_then(|socket| {
                elements::commit(&socket, table, edits)?;
                *netlink = Some(socket);
                Ok(())
            }),
            None => nft::apply(&change.transaction(table)).await.map_err(std::io::Error::other),
        };
        applied
            .inspect_err(|error| warn!(%error, "failed to apply a Service change; rebuilding all rules"))
            .is_ok()
    }

    async fn rebuild(&self, rules: &Rules) -> bool {
        let built = nft::apply(&rules.everything()).await;
        match &built {
            Ok(()) => self.check_flows(rules.datagrams()),
            Err(error) => warn!(%error, "failed to apply the Service rules"),
        }
        built.is_ok()
    }

    fn check_flows(&self, datagrams: Datagrams) {
        if !datagrams.is_empty() {
            self.shared.datagrams.lock().extend(datagrams);
            self.shared.wake_flows.notify_one();
        }
    }

    async fn keep_flows(&self) {
        loop {
            self.shared.wake_flows.notified().await;
            let targets = std::mem::take(&mut *self.shared.datagrams.lock());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || flows::forget_stale(&targets)).await {
                warn!(%error, "failed to delete UDP flows to removed endpoints (CONFIG_NF_CT_NETLINK)");
            }
            tokio::time::sleep(FLOWS_PAUSE).await;
        }
    }

    fn touch(&self, mut model: parking_lot::MutexGuard<'_, Model>, key: ServiceKey) {
        model.dirty.insert(key);
        self.changed(model);
    }

    fn changed(&self, mut model: parking_lot::MutexGuard<'_, Model>) {
        model.generation += 1;
        drop(model);
        self.shared.wake.notify_one();
    }
}

type Compiled = Vec<(ServiceKey, Option<Pieces>)>;

impl Model {
    /// The Services that changed, compiled, and the generation they lead to; `None` while not everything was heard.
    fn take_changes(&mut self) -> Option<(u64, Compiled)> {
        if !self.services_complete || !self.slices_complete {
            return None;
        }
        let mut compiled = Vec::new();
        for key in std::mem::take(&mut self.dirty) {
            let service = self.services.get(&key);
            let slices: Vec<&SliceModel> =
                self.slices.get(&key).into_iter().flat_map(BTreeMap::values).collect();
            self.checked.remove(&key);
            if let Some(port) = service.and_then(|service| service.health_port) {
                let endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
                let here = endpoints.filter(|one| one.ready && one.local == Some(true));
                let addresses: HashSet<_> = here.map(|one| one.address).collect();
                self.checked.insert(key.clone(), (port, addresses.len()));
            }
            let pieces = service.map(|service| compile(&key, service, &slices, &self.facts));
            compiled.push((key, pieces));
        }
        Some((self.generation, compiled))
    }

    /// What balancers hear, by port. The proxy is `healthy` while the kernel takes its rules.
    fn health(&self, healthy: bool) -> BTreeMap<u16, Health> {
        let services = self.checked.iter().map(|(service, &(port, endpoints))| {
            (port, Health::Service { service: service.clone(), endpoints, healthy })
        });
        let node = Health::Node { healthy, eligible: !self.draining };
        services.chain(self.facts.healthz_port.map(|port| (port, node))).collect()
    }
}

fn key_of(service: &Service) -> Option<ServiceKey> {
    Some(ServiceKey::new(service.metadata.namespace.clone()?, service.metadata.name.clone()?))
}
