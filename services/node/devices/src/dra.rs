//! Dynamic Resource Allocation drivers. A pod's ResourceClaims are prepared before its sandbox is created,
//! and unprepared when the last pod on this node that uses them has terminated.
//!
//! Each use of a claim is checkpointed before the driver is called, and removed last. Both calls are
//! idempotent, so nothing needs to be reconstructed after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base_net::tasks::TaskGroup;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use kube::Api;
use kube::api::{DeleteParams, ListParams};
use node_csi::PluginConnection;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use crate::health::{HealthCache, HealthTable};
use crate::proto::dra::{Claim, Claims, Device, PreparedClaims, UnpreparedClaims};
use crate::{Checkpoint, call_with_timeout};

/// The file in the kubelet's directory that lists the prepared claims.
const CHECKPOINT_FILE: &str = "resource-claims.json";

/// Supported gRPC services, in order of preference.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];

/// The ResourceSlices of a driver that is unregistered or unreachable for this long are deleted, so that no
/// more pods are scheduled here. Matches upstream.
const SLICE_WIPE_DELAY: Duration = Duration::from_secs(30);

/// Interval between checks of a driver's socket. It is short compared with [`SLICE_WIPE_DELAY`].
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for reading a claim from the API server.
const CLAIM_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks a node's DRA drivers and the claims they have prepared.
///
/// Upstream: `pkg/kubelet/cm/dra`.
pub struct DraManager {
    node_name: String,
    client: kube::Client,
    /// In order of registration. A driver appears twice during a rolling update.
    registered: Mutex<Vec<DraDriver>>,
    uses: Checkpoint<Vec<ClaimUse>>,
    health: Arc<HealthCache>,
    tasks: TaskGroup,
}

#[derive(Clone)]
struct DraDriver {
    name: String,
    registration: PathBuf,
    endpoint: PathBuf,
    service: &'static str,
    /// Prevents one pod from unpreparing a claim while another pod prepares it.
    operation_lock: Arc<tokio::sync::Mutex<()>>,
    /// The result of the last check of `endpoint`.
    is_reachable: Arc<AtomicBool>,
    /// Dropping the last copy stops the task that follows the driver's socket and health reports.
    _health_watcher: Arc<oneshot::Sender<()>>,
}

/// A prepared device that a container requests.
pub struct ContainerDevice {
    /// The container's entry in `resources.claims`, as `name` or `name/request`. `None` for a device that
    /// provides an extended resource.
    pub entry: Option<String>,
    /// The name of the ResourceClaim.
    pub claim: String,
    pub driver: String,
    pub device: Device,
}

/// One pod's use of one driver's part of a claim.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct ClaimUse {
    pod: String,
    driver: String,
    claim: Claim,
    devices: Vec<Device>,
}

impl DraManager {
    /// Loads the checkpoint of prepared claims from `root`, the kubelet's directory.
    pub fn open(
        root: &Path,
        node_name: &str,
        client: kube::Client,
        tasks: &TaskGroup,
    ) -> Result<Arc<DraManager>> {
        let uses = Checkpoint::open(root.join(CHECKPOINT_FILE))?;
        let manager = Arc::new(DraManager {
            node_name: node_name.to_owned(),
            client,
            registered: Mutex::default(),
            uses,
            health: Arc::default(),
            tasks: tasks.clone(),
        });
        tasks.spawn(manager.clone().wipe_slices_of_missing_drivers());
        Ok(manager)
    }

    /// Returns true if the checkpoint was damaged, so that the devices of existing pods are unknown.
    pub fn has_lost_claims(&self) -> bool {
        self.uses.was_lost()
    }

    /// Adds a driver that registered on the socket `registration`.
    ///
    /// # Errors
    /// Fails if none of `services` is supported.
    pub fn add(
        self: &Arc<Self>,
        registration: &Path,
        name: &str,
        endpoint: PathBuf,
        services: &[String],
    ) -> Result<()> {
        let service =
            SERVICES.into_iter().find(|supported| services.iter().any(|offered| offered == supported));
        let service = service.with_context(|| format!("driver {name} supports none of {SERVICES:?}"))?;

        let operation_lock = self.driver(name).map(|older| older.operation_lock).unwrap_or_default();
        let (watcher, removed) = oneshot::channel();
        let is_reachable = Arc::new(AtomicBool::new(true));
        let manager = self.clone();
        let driver = name.to_owned();
        let socket = endpoint.clone();
        let flag = is_reachable.clone();
        self.tasks.spawn(async move {
            let follow = futures::future::join(
                manager.health.follow(&driver, &socket),
                manager.follow_socket(&driver, &socket, &flag),
            );
            tokio::select! {
                _ = removed => manager.health.forget(&driver),
                _ = follow => {}
            }
        });

        self.registered.lock().push(DraDriver {
            name: name.to_owned(),
            registration: registration.to_owned(),
            endpoint,
            service,
            operation_lock,
            is_reachable,
            _health_watcher: Arc::new(watcher),
        });
        Ok(())
    }

    /// Removes the driver that registered on the socket `registration`, if there is one.
    pub fn remove(self: &Arc<Self>, registration: &Path) {
        for removed in self.registered.lock().extract_if(.., |driver| driver.registration == registration) {
            self.tasks.spawn(self.clone().wipe_slices(removed.name));
        }
    }

    /// Prepares all ResourceClaims of the pod.
    ///
    /// # Errors
    /// Fails if a claim is missing, not allocated or not reserved for the pod, if an earlier claim with its
    /// name is still prepared, or if its driver is not registered or returns an error.
    pub fn prepare<'a>(&'a self, pod: &'a Pod) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            for name in claim_names(pod)? {
                let api = Api::<ResourceClaim>::namespaced(self.client.clone(), namespace);
                let read =
                    async { anyhow::Ok(tokio::time::timeout(CLAIM_READ_TIMEOUT, api.get(name)).await??) };
                let resource_claim =
                    read.await.with_context(|| format!("failed to read ResourceClaim {name}"))?;

                let status = resource_claim.status.unwrap_or_default();
                ensure!(
                    status.reserved_for.iter().flatten().any(|entry| entry.uid == uid),
                    "ResourceClaim {name} is not reserved for this pod"
                );
                let allocation =
                    status.allocation.with_context(|| format!("ResourceClaim {name} is not allocated"))?;
                let results = allocation.devices.and_then(|devices| devices.results).unwrap_or_default();

                let claim = Claim {
                    namespace: namespace.to_owned(),
                    uid: resource_claim.metadata.uid.unwrap_or_default(),
                    name: name.to_owned(),
                };
                check_no_predecessor(&self.uses.read(), &claim)?;
                for driver in BTreeSet::from_iter(results.into_iter().map(|entry| entry.driver)) {
                    let claim_use =
                        ClaimUse { pod: uid.to_owned(), driver, claim: claim.clone(), devices: Vec::new() };
                    self.prepare_one(claim_use).await.with_context(|| format!("ResourceClaim {name}"))?;
                }
            }
            Ok(())
        })
    }

    /// Returns the CDI names of the prepared devices that this container requests.
    pub fn cdi_devices(&self, pod: &Pod, container: &Container) -> BTreeSet<String> {
        self.devices(pod, container).into_iter().flat_map(|prepared| prepared.device.cdi_device_ids).collect()
    }

    /// Returns the prepared devices that this container requests. A device appears once for each entry that
    /// requests it.
    pub fn devices(&self, pod: &Pod, container: &Container) -> Vec<ContainerDevice> {
        let claims = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten());
        let mut requested = Vec::from_iter(claims.filter_map(|entry| {
            let request = entry.request.as_deref().unwrap_or_default();
            let name =
                if request.is_empty() { entry.name.clone() } else { format!("{}/{request}", entry.name) };
            Some((Some(name), claim_name(pod, &entry.name)??, request))
        }));

        if let Some(extended) =
            pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref())
        {
            let mappings =
                extended.request_mappings.iter().filter(|entry| entry.container_name == container.name);
            requested.extend(
                mappings
                    .map(|entry| (None, extended.resource_claim_name.as_str(), entry.request_name.as_str())),
            );
        }

        let mut found = Vec::new();
        for claim_use in self.uses.read().iter().filter(|entry| pod.metadata.uid.as_ref() == Some(&entry.pod))
        {
            for (entry, _, request) in requested.iter().filter(|(_, claim, _)| *claim == claim_use.claim.name)
            {
                let devices = claim_use.devices.iter().filter(|device| matches_request(device, request));
                found.extend(devices.map(|device| ContainerDevice {
                    entry: entry.clone(),
                    claim: claim_use.claim.name.clone(),
                    driver: claim_use.driver.clone(),
                    device: device.clone(),
                }));
            }
        }
        found
    }

    /// Releases a pod's claims, and unprepares those that no other pod uses. All of its containers must have
    /// stopped.
    pub fn unprepare<'a>(&'a self, pod_uid: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let pod_uses =
                Vec::from_iter(self.uses.read().iter().filter(|entry| entry.pod == pod_uid).cloned());
            for claim_use in pod_uses {
                let driver = self.driver(&claim_use.driver)?;
                let _guard = driver.operation_lock.lock().await;
                let is_shared = self
                    .uses
                    .read()
                    .iter()
                    .any(|other| other.is_same_claim(&claim_use) && other.pod != pod_uid);
                if !is_shared {
                    let response: UnpreparedClaims =
                        driver.call("NodeUnprepareResources", &claim_use.claim).await?;
                    let error = claim_result(response.by_uid, &claim_use.claim)?.error;
                    ensure!(error.is_empty(), "NodeUnprepareResources: {error}");
                }
                self.uses.update(|uses| uses.retain(|other| *other != claim_use))?;
            }
            Ok(())
        })
    }

    /// Returns the UIDs of the pods that have claims to unprepare.
    pub fn pods(&self) -> BTreeSet<String> {
        self.uses.read().iter().map(|claim_use| claim_use.pod.clone()).collect()
    }

    /// Returns true if the pod has claims to unprepare.
    pub fn has_claims(&self, pod_uid: &str) -> bool {
        self.uses.read().iter().any(|claim_use| claim_use.pod == pod_uid)
    }

    /// Returns the device's entry for a container's `allocatedResourcesStatus`.
    pub fn health_of(&self, device: &ContainerDevice) -> ResourceHealth {
        self.health.status_of(&device.driver, &device.device)
    }

    /// Returns a receiver that is notified whenever [`DraManager::health_of`] may have changed.
    pub fn health_changes(&self) -> watch::Receiver<HealthTable> {
        self.health.changes()
    }

    async fn prepare_one(&self, claim_use: ClaimUse) -> Result<()> {
        let driver = self.driver(&claim_use.driver)?;
        let _guard = driver.operation_lock.lock().await;
        let record = |devices| {
            self.uses.update(|uses| {
                uses.retain(|other| !(other.is_same_claim(&claim_use) && other.pod == claim_use.pod));
                uses.push(ClaimUse { devices, ..claim_use.clone() });
            })
        };
        record(Vec::new())?;
        let response: PreparedClaims = driver.call("NodePrepareResources", &claim_use.claim).await?;
        let prepared = claim_result(response.by_uid, &claim_use.claim)?;
        ensure!(prepared.error.is_empty(), "NodePrepareResources: {}", prepared.error);
        record(prepared.devices)
    }

    /// Keeps `is_reachable` up to date. A driver that was killed stays registered, because its socket files
    /// remain. Never returns.
    async fn follow_socket(self: &Arc<Self>, driver: &str, endpoint: &Path, is_reachable: &AtomicBool) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let is_listening = PluginConnection::is_listening(endpoint).await;
            if is_reachable.swap(is_listening, Ordering::Relaxed) && !is_listening {
                self.tasks.spawn(self.clone().wipe_slices(driver.to_owned()));
            }
        }
    }

    /// Deletes the ResourceSlices of the drivers that were removed while the kubelet was down.
    async fn wipe_slices_of_missing_drivers(self: Arc<Self>) {
        let api = Api::<ResourceSlice>::all(self.client.clone());
        let selector = ListParams::default().fields(&format!("spec.nodeName={}", self.node_name));
        let slices = loop {
            match api.list(&selector).await {
                Ok(list) => break list.items,
                Err(kube::Error::Api(response)) if response.code == 404 => return,
                Err(error) => tracing::debug!(
                    error = %base_error::chain(&error),
                    "failed to list the node's ResourceSlices; will retry"
                ),
            }
            tokio::time::sleep(SLICE_WIPE_DELAY).await;
        };
        for driver in BTreeSet::from_iter(slices.into_iter().map(|slice| slice.spec.driver)) {
            self.tasks.spawn(self.clone().wipe_slices(driver));
        }
    }

    async fn wipe_slices(self: Arc<Self>, driver: String) {
        let slices = Api::<ResourceSlice>::all(self.client.clone());
        let selector =
            ListParams::default().fields(&format!("spec.nodeName={},spec.driver={driver}", self.node_name));
        loop {
            tokio::time::sleep(SLICE_WIPE_DELAY).await;
            if self.driver(&driver).is_ok_and(|instance| instance.is_reachable.load(Ordering::Relaxed)) {
                return;
            }
            let Err(error) = slices.delete_collection(&DeleteParams::default(), &selector).await else {
                return;
            };
            tracing::warn!(
                driver,
                error = %base_error::chain(&error),
                "failed to delete the ResourceSlices of a missing driver; will retry"
            );
        }
    }

    fn driver(&self, name: &str) -> Result<DraDriver> {
        let instance = choose_instance(&self.registered.lock(), name).cloned();
        instance.with_context(|| format!("DRA driver {name} is not registered"))
    }
}

impl DraDriver {
    /// Calls `method` directly, because the generated client only knows the path of one API version.
    async fn call<T: prost::Message + Default + 'static>(
        &self,
        method: &'static str,
        claim: &Claim,
    ) -> Result<T> {
        let connection = PluginConnection::open(&self.endpoint)?;
        let mut client = tonic::client::Grpc::new(connection.channel());
        client.ready().await?;
        let path: http::uri::PathAndQuery =
            format!("/k8s.io.kubelet.pkg.apis.dra.{}/{method}", self.service).parse()?;
        let request = tonic::Request::new(Claims { claims: vec![claim.clone()] });
        call_with_timeout(client.unary(request, path, tonic_prost::ProstCodec::default()))
            .await
            .context(method)
    }
}

impl ClaimUse {
    fn is_same_claim(&self, other: &ClaimUse) -> bool {
        self.driver == other.driver && self.claim == other.claim
    }
}

/// Returns the driver's newest instance that is reachable, or else its newest.
fn choose_instance<'a>(registered: &'a [DraDriver], name: &str) -> Option<&'a DraDriver> {
    let instances = registered.iter().filter(|driver| driver.name == name);
    instances.max_by_key(|driver| driver.is_reachable.load(Ordering::Relaxed))
}

/// Fails while a deleted claim with the same name is still prepared. The scheduler considers its devices free,
/// so the new claim is likely to have the same ones.
fn check_no_predecessor(uses: &[ClaimUse], claim: &Claim) -> Result<()> {
    let mut prepared = uses.iter().map(|claim_use| &claim_use.claim);
    match prepared
        .find(|old| old.namespace == claim.namespace && old.name == claim.name && old.uid != claim.uid)
    {
        Some(old) => {
            bail!("old ResourceClaim with same name {} and different UID {} still exists", old.name, old.uid)
        }
        None => Ok(()),
    }
}

fn claim_result<T>(mut by_uid: BTreeMap<String, T>, claim: &Claim) -> Result<T> {
    by_uid.remove(&claim.uid).context("the driver's response does not include the claim")
}

/// Returns the names of the pod's ResourceClaims, including the one that the scheduler created for extended
/// resources (KEP-5004).
fn claim_names(pod: &Pod) -> Result<BTreeSet<&str>> {
    let extended = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let mut names =
        BTreeSet::from_iter(extended.map(|claim_status| claim_status.resource_claim_name.as_str()));
    for entry in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
        names.extend(
            claim_name(pod, &entry.name)
                .with_context(|| format!("the ResourceClaim for {} is not created yet", entry.name))?,
        );
    }
    Ok(names)
}

/// Returns the name of the ResourceClaim for an entry of `spec.resourceClaims`. `None` means that it is not
/// known yet, and `Some(None)` that the entry needs no claim.
fn claim_name<'a>(pod: &'a Pod, entry: &str) -> Option<Option<&'a str>> {
    let spec_entry =
        pod.spec.as_ref()?.resource_claims.as_ref()?.iter().find(|candidate| candidate.name == entry)?;
    if let Some(name) = &spec_entry.resource_claim_name {
        return Some(Some(name));
    }
    let status_entry = pod
        .status
        .as_ref()?
        .resource_claim_statuses
        .as_ref()?
        .iter()
        .find(|candidate| candidate.name == entry)?;
    Some(status_entry.resource_claim_name.as_deref())
}

/// Returns true if `device` was allocated for `request`. An empty request matches the whole claim. A driver
/// may name a subrequest as `request/subrequest`.
fn matches_request(device: &Device, request: &str) -> bool {
    let names = &device.request_names;
    request.is_empty() || names.is_empty() || names.iter().any(|name| name.split('/').next() == Some(request))
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[test]
    fn a_reachable_instance_is_preferred_to_a_newer_one() {
        for (reachable, expected) in [([true, true], "1"), ([true, false], "0"), ([false, false], "1")] {
            let registered = [0, 1].map(|index: usize| DraDriver {
                name: "x.io".to_owned(),
                registration: PathBuf::new(),
                endpoint: PathBuf::from(index.to_string()),
                service: SERVICES[0],
                operation_lock: Arc::default(),
                is_reachable: Arc::new(AtomicBool::new(reachable[index])),
                _health_watcher: Arc::new(oneshot::channel().0),
            });
            assert_eq!(choose_instance(&registered, "x.io").unwrap().endpoint.to_str(), Some(expected));
            assert!(choose_instance(&registered, "y.io").is_none());
        }
    }

    #[tokio::test]
    async fn a_socket_file_without_a_listener_is_not_reachable() {
        let dir = tempfile::tempdir().unwrap();
        let live = dir.path().join("live.sock");
        let stale = dir.path().join("stale.sock");
        let _listener = tokio::net::UnixListener::bind(&live).unwrap();
        tokio::net::UnixSocket::new_stream().unwrap().bind(&stale).unwrap();
        assert!(PluginConnection::is_listening(&live).await);
        assert!(!PluginConnection::is_listening(&stale).await);
        assert!(!PluginConnection::is_listening(&dir.path().join("absent.sock")).await);
    }

    #[test]
    fn a_claim_waits_for_its_predecessor_to_be_unprepared() {
        let claim = |namespace: &str, uid: &str| Claim {
            namespace: namespace.into(),
            uid: uid.into(),
            name: "gpus".into(),
        };
        let uses = [ClaimUse {
            pod: "p".into(),
            driver: "x.io".into(),
            claim: claim("a", "1"),
            devices: Vec::new(),
        }];
        assert!(check_no_predecessor(&uses, &claim("a", "1")).is_ok());
        assert!(check_no_predecessor(&uses, &claim("b", "2")).is_ok());
        let error = check_no_predecessor(&uses, &claim("a", "2")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "old ResourceClaim with same name gpus and different UID 1 still exists"
        );
    }

    #[test]
    fn samples_of_the_checkpoint_keep_their_values() {
        for sample in NodeSample::all() {
            let file = sample.kubelet_dir().join(CHECKPOINT_FILE);
            let uses = Checkpoint::<Vec<ClaimUse>>::open(file.clone()).unwrap();
            sample.assert_fields_kept(&file, &serde_json::json!(*uses.read()));
        }
    }
}
