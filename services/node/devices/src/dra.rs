//! Drivers of Dynamic Resource Allocation: a pod's ResourceClaims are prepared before its sandbox is made, and
//! unprepared when the last pod that uses them here has ended.
//!
//! A use is on disk before its driver hears of it, and goes last. Both calls may be repeated, so a crash leaves
//! nothing to rebuild.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_net::tasks::Tasks;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use kube::Api;
use kube::api::{DeleteParams, ListParams};
use node_csi::Connection;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::proto::dra::{Claim, Claims, Device, PreparedClaims, UnpreparedClaims};
use crate::{Checkpoint, answer};

/// The better one first.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];

/// A driver that is away for longer loses its ResourceSlices, so that no more pods are sent; upstream's figure.
const WIPE_AFTER: Duration = Duration::from_secs(30);

/// For a claim; after that the API server counts as away.
const READ_WITHIN: Duration = Duration::from_secs(10);

/// The DRA drivers of a node, and what they have prepared.
pub struct Drivers {
    node_name: String,
    client: kube::Client,
    /// The newest last: during a rolling update a driver is here twice.
    registered: Mutex<Vec<Driver>>,
    uses: Checkpoint<Vec<Use>>,
    tasks: Tasks,
}

#[derive(Clone)]
struct Driver {
    name: String,
    registration: PathBuf,
    endpoint: PathBuf,
    service: &'static str,
    /// Keeps one pod from unpreparing what another is preparing.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// One pod's use of one driver's part of a claim.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Use {
    pod: String,
    driver: String,
    claim: Claim,
    devices: Vec<Device>,
}

impl Drivers {
    /// Reads what an earlier run has prepared from `root`, the kubelet's folder.
    pub fn open(root: &Path, node_name: &str, client: kube::Client, tasks: &Tasks) -> Result<Arc<Drivers>> {
        let uses = Checkpoint::open(root.join("resource-claims.json"))?;
        Ok(Arc::new(Drivers {
            node_name: node_name.to_owned(),
            client,
            registered: Mutex::default(),
            uses,
            tasks: tasks.clone(),
        }))
    }

    /// A driver has made itself known on the socket `registration`.
    pub fn add(&self, registration: &Path, name: &str, endpoint: PathBuf, services: &[String]) -> Result<()> {
        let service = SERVICES.into_iter().find(|known| services.iter().any(|one| one == known));
        let service = service.with_context(|| format!("driver {name} supports none of {SERVICES:?}"))?;
        let turn = self.driver(name).map(|older| older.turn).unwrap_or_default();
        self.registered.lock().push(Driver {
            name: name.to_owned(),
            registration: registration.to_owned(),
            endpoint,
            service,
            turn,
        });
        Ok(())
    }

    /// The socket `registration` is gone, whether it was a driver's or not.
    pub fn remove(self: &Arc<Self>, registration: &Path) {
        for gone in self.registered.lock().extract_if(.., |one| one.registration == registration) {
            self.tasks.spawn(self.clone().wipe_slices(gone.name));
        }
    }

    /// Has all claims of the pod prepared.
    pub async fn prepare(&self, pod: &Pod) -> Result<()> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        for name in claim_names(pod)? {
            let api = Api::<ResourceClaim>::namespaced(self.client.clone(), namespace);
            let read = async { anyhow::Ok(tokio::time::timeout(READ_WITHIN, api.get(name)).await??) };
            let found = read.await.with_context(|| format!("failed to read ResourceClaim {name}"))?;
            let status = found.status.unwrap_or_default();
            ensure!(
                status.reserved_for.iter().flatten().any(|one| one.uid == uid),
                "ResourceClaim {name} is not reserved for this pod"
            );
            let allocation =
                status.allocation.with_context(|| format!("ResourceClaim {name} is not allocated"))?;
            let results = allocation.devices.and_then(|devices| devices.results).unwrap_or_default();
            let claim = Claim {
                namespace: namespace.to_owned(),
                uid: found.metadata.uid.unwrap_or_default(),
                name: name.to_owned(),
            };
            for driver in BTreeSet::from_iter(results.into_iter().map(|one| one.driver)) {
                let wanted = Use { pod: uid.to_owned(), driver, claim: claim.clone(), devices: Vec::new() };
                self.prepare_one(wanted).await.with_context(|| format!("ResourceClaim {name}"))?;
            }
        }
        Ok(())
    }

    /// The CDI names of the prepared devices that this container asks for.
    pub fn cdi_devices(&self, pod: &Pod, container: &Container) -> BTreeSet<String> {
        let claims = container.resources.iter().flat_map(|all| all.claims.iter().flatten());
        let mut wanted = Vec::from_iter(claims.filter_map(|one| {
            Some((claim_name(pod, &one.name)??, one.request.as_deref().unwrap_or_default()))
        }));
        if let Some(extended) =
            pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref())
        {
            let own = extended.request_mappings.iter().filter(|one| one.container_name == container.name);
            wanted.extend(own.map(|one| (extended.resource_claim_name.as_str(), one.request_name.as_str())));
        }
        let mut names = BTreeSet::new();
        for used in self.uses.read().iter().filter(|one| pod.metadata.uid.as_ref() == Some(&one.pod)) {
            for (_, request) in wanted.iter().filter(|(claim, _)| *claim == used.claim.name) {
                let devices = used.devices.iter().filter(|device| serves(device, request));
                names.extend(devices.flat_map(|device| device.cdi_device_ids.clone()));
            }
        }
        names
    }

    /// Gives back what a pod used. None of its containers may run.
    pub async fn unprepare(&self, pod_uid: &str) -> Result<()> {
        let own = Vec::from_iter(self.uses.read().iter().filter(|one| one.pod == pod_uid).cloned());
        for used in own {
            let driver = self.driver(&used.driver)?;
            let _turn = driver.turn.lock().await;
            let is_shared = self.uses.read().iter().any(|other| other.shares(&used) && other.pod != pod_uid);
            if !is_shared {
                let all: UnpreparedClaims = driver.call("NodeUnprepareResources", &used.claim).await?;
                let error = outcome(all.by_uid, &used.claim)?.error;
                ensure!(error.is_empty(), "NodeUnprepareResources: {error}");
            }
            self.uses.change(|uses| uses.retain(|other| *other != used))?;
        }
        Ok(())
    }

    /// The uids of the pods that have something to unprepare.
    pub fn pods(&self) -> BTreeSet<String> {
        self.uses.read().iter().map(|one| one.pod.clone()).collect()
    }

    async fn prepare_one(&self, wanted: Use) -> Result<()> {
        let driver = self.driver(&wanted.driver)?;
        let _turn = driver.turn.lock().await;
        let record = |devices| {
            self.uses.change(|uses| {
                uses.retain(|other| !(other.shares(&wanted) && other.pod == wanted.pod));
                uses.push(Use { devices, ..wanted.clone() });
            })
        };
        record(Vec::new())?;
        let all: PreparedClaims = driver.call("NodePrepareResources", &wanted.claim).await?;
        let prepared = outcome(all.by_uid, &wanted.claim)?;
        ensure!(prepared.error.is_empty(), "NodePrepareResources: {}", prepared.error);
        record(prepared.devices)
    }

    async fn wipe_slices(self: Arc<Self>, driver: String) {
        let slices = Api::<ResourceSlice>::all(self.client.clone());
        let own =
            ListParams::default().fields(&format!("spec.nodeName={},spec.driver={driver}", self.node_name));
        loop {
            tokio::time::sleep(WIPE_AFTER).await;
            if self.driver(&driver).is_ok() {
                return;
            }
            let Err(error) = slices.delete_collection(&DeleteParams::default(), &own).await else { return };
            tracing::warn!(driver, %error, "failed to delete the ResourceSlices of an unregistered driver; will retry");
        }
    }

    fn driver(&self, name: &str) -> Result<Driver> {
        let found = self.registered.lock().iter().rfind(|one| one.name == name).cloned();
        found.with_context(|| format!("DRA driver {name} is not registered"))
    }
}

impl Driver {
    /// Not by the generated client, which knows the path of one version only.
    async fn call<T: prost::Message + Default + 'static>(
        &self,
        method: &'static str,
        claim: &Claim,
    ) -> Result<T> {
        let connection = Connection::open(&self.endpoint)?;
        let mut client = tonic::client::Grpc::new(connection.channel());
        client.ready().await?;
        let path: http::uri::PathAndQuery =
            format!("/k8s.io.kubelet.pkg.apis.dra.{}/{method}", self.service).parse()?;
        let request = tonic::Request::new(Claims { claims: vec![claim.clone()] });
        answer(client.unary(request, path, tonic_prost::ProstCodec::default())).await.context(method)
    }
}

impl Use {
    fn shares(&self, other: &Use) -> bool {
        self.driver == other.driver && self.claim == other.claim
    }
}

fn outcome<T>(mut by_uid: BTreeMap<String, T>, claim: &Claim) -> Result<T> {
    by_uid.remove(&claim.uid).context("the driver's response does not include the claim")
}

/// Of all the pod's ResourceClaims, with the one that the scheduler made for extended resources (KEP-5004).
fn claim_names(pod: &Pod) -> Result<BTreeSet<&str>> {
    let extended = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let mut names = BTreeSet::from_iter(extended.map(|one| one.resource_claim_name.as_str()));
    for entry in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
        names.extend(
            claim_name(pod, &entry.name)
                .with_context(|| format!("the ResourceClaim for {} is not created yet", entry.name))?,
        );
    }
    Ok(names)
}

/// The object behind an entry of `spec.resourceClaims`. `None`: not known yet; `Some(None)`: it needs none.
fn claim_name<'a>(pod: &'a Pod, entry: &str) -> Option<Option<&'a str>> {
    let stated = pod.spec.as_ref()?.resource_claims.as_ref()?.iter().find(|one| one.name == entry)?;
    if let Some(name) = &stated.resource_claim_name {
        return Some(Some(name));
    }
    let made = pod.status.as_ref()?.resource_claim_statuses.as_ref()?.iter().find(|one| one.name == entry)?;
    Some(made.resource_claim_name.as_deref())
}

/// The empty request is the whole claim. A driver may name a subrequest, as `request/subrequest`.
fn serves(device: &Device, request: &str) -> bool {
    let names = &device.request_names;
    request.is_empty() || names.is_empty() || names.iter().any(|name| name.split('/').next() == Some(request))
}
