//! Device plug-ins: tracks their registrations and devices, and makes the calls needed to start a container.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_net::tasks::TaskGroup;
use futures::future::BoxFuture;
use node_csi::PluginConnection;
use node_pinning::{DeviceTopology, IdSet};
use tokio::sync::{oneshot, watch};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::proto::plugin::device_plugin_client::DevicePluginClient;
use crate::proto::plugin::registration_server::{Registration, RegistrationServer};
use crate::proto::plugin::{
    Allocation, Choice, Choices, Device, DeviceIds, Empty, IdsByContainer, Options, RegisterRequest,
};
use crate::{Checkpoint, call_with_timeout};

/// Maximum number of resources. Each needs an entry in the Node's status and a connection.
const MAX_RESOURCES: usize = 256;

/// A disconnected plug-in keeps its capacity for this long, with nothing allocatable. Matches upstream.
const CAPACITY_GRACE_PERIOD: Duration = Duration::from_secs(300);

/// Maximum time a new pod waits for a disconnected plug-in. All plug-ins are disconnected just after the
/// kubelet starts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Some plug-ins register before they listen, so connecting is retried for ten seconds.
const MAX_DIAL_ATTEMPTS: u32 = 50;
const DIAL_INTERVAL: Duration = Duration::from_millis(200);
/// Others serve only after their registration has been answered, so it waits no longer than this for them.
const FIRST_DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Tracks a node's device plug-ins and their devices.
///
/// Upstream: `pkg/kubelet/cm/devicemanager`.
pub struct DevicePluginManager {
    dir: PathBuf,
    resources: watch::Sender<BTreeMap<String, DeviceResource>>,
    /// Names of all resources ever registered. Without this checkpoint, a pod that arrives before its plug-in
    /// reconnects would start without its devices.
    names: Checkpoint<BTreeSet<String>>,
    tasks: TaskGroup,
}

/// The state of the resource that one plug-in provides.
#[derive(Default)]
pub struct DeviceResource {
    capacity: usize,
    /// NUMA nodes by device ID. `None` while the plug-in is disconnected.
    healthy: Option<BTreeMap<String, IdSet>>,
    /// The plug-in's last known socket and options.
    plugin: Option<(PathBuf, Options)>,
    /// Dropping this stops the task that watches the plug-in.
    watcher: Option<oneshot::Sender<()>>,
}

impl DevicePluginManager {
    /// Serves plug-in registrations under `root`, the kubelet's directory, until `tasks` is stopped.
    pub fn start(root: &Path, tasks: &TaskGroup) -> Result<Arc<DevicePluginManager>> {
        let dir = root.join("device-plugins");
        let names = Checkpoint::<BTreeSet<String>>::open(root.join("device-resources.json"))?;
        let resources = watch::Sender::new(
            names.read().iter().map(|name| (name.clone(), DeviceResource::default())).collect(),
        );
        let plugins = Arc::new(DevicePluginManager { dir, resources, names, tasks: tasks.clone() });
        let routes = Routes::new(RegistrationServer::new(RegistrationService(plugins.clone())));
        crate::socket::start(plugins.dir.clone(), "kubelet.sock", routes, tasks);
        Ok(plugins)
    }

    /// Starts watching the plug-in at `socket`, replacing any earlier plug-in of the same resource.
    pub fn add(self: &Arc<Self>, resource: &str, socket: PathBuf, versions: &[String]) -> Result<()> {
        self.add_connected(resource, socket, versions, None)
    }

    /// Like [`DevicePluginManager::add`], and uses `connected` if the caller has already reached the plug-in.
    fn add_connected(
        self: &Arc<Self>,
        resource: &str,
        socket: PathBuf,
        versions: &[String],
        connected: Option<(PluginConnection, Options)>,
    ) -> Result<()> {
        ensure!(
            versions.iter().any(|version| version == "v1beta1"),
            "only version v1beta1 of the device plug-in API is supported"
        );
        ensure!(is_extended_resource(resource), "the ResourceName {resource:?} is invalid");
        ensure!(self.has_resource(resource) || self.names.read().len() < MAX_RESOURCES, "too many resources");

        self.names.update(|names| names.extend([resource.to_owned()]))?;
        let (watcher, replaced) = oneshot::channel();
        self.update(resource, |state| state.watcher = Some(watcher));

        let plugins = self.clone();
        let resource = resource.to_owned();
        self.tasks.spawn(async move {
            let watch_then_expire = async {
                let error = plugins
                    .watch_plugin(&resource, &socket, connected)
                    .await
                    .err()
                    .map(|error| format!("{error:#}"));
                tracing::warn!(resource, error, "device plug-in disconnected");
                plugins.update(&resource, |state| state.healthy = None);
                tokio::time::sleep(CAPACITY_GRACE_PERIOD).await;
                plugins.update(&resource, |state| state.capacity = 0);
            };

            tokio::select! {
                biased;
                _ = replaced => {}
                () = watch_then_expire => {}
            }
        });
        Ok(())
    }

    /// Returns true if a plug-in has ever registered this resource on this node.
    pub fn has_resource(&self, resource: &str) -> bool {
        self.resources.borrow().contains_key(resource)
    }

    /// Returns (name, capacity, allocatable) for each resource.
    pub fn counts(&self) -> Vec<(String, usize, usize)> {
        let count = |(name, resource): (&String, &DeviceResource)| {
            (name.clone(), resource.capacity, resource.healthy.as_ref().map_or(0, BTreeMap::len))
        };
        self.resources.borrow().iter().map(count).collect()
    }

    /// Returns a receiver that is notified whenever [`DevicePluginManager::counts`] may have changed.
    pub fn changes(&self) -> watch::Receiver<BTreeMap<String, DeviceResource>> {
        self.resources.subscribe()
    }

    /// Returns the healthy devices of all connected plug-ins.
    pub fn topology(&self) -> DeviceTopology {
        let resources = self.resources.borrow();
        resources.iter().filter_map(|(name, state)| Some((name.clone(), state.healthy.clone()?))).collect()
    }

    /// Returns a device's health for a pod's status. It is `Unknown` while the plug-in is disconnected.
    pub fn health(&self, resource: &str, id: &str) -> &'static str {
        let resources = self.resources.borrow();
        match resources.get(resource).and_then(|state| state.healthy.as_ref()) {
            Some(healthy) if healthy.contains_key(id) => "Healthy",
            Some(_) => "Unhealthy",
            None => "Unknown",
        }
    }

    /// Returns the healthy devices of these resources. Waits up to 30 seconds for disconnected plug-ins.
    pub fn healthy_devices<'a>(&'a self, resources: &'a [&'a String]) -> BoxFuture<'a, DeviceTopology> {
        Box::pin(async move {
            let healthy_in = |states: &BTreeMap<String, DeviceResource>| -> DeviceTopology {
                resources
                    .iter()
                    .filter_map(|&name| Some((name.clone(), states.get(name)?.healthy.clone()?)))
                    .collect()
            };
            // A plug-in that has not reconnected by the timeout contributes no devices.
            let _ = tokio::time::timeout(
                RECONNECT_TIMEOUT,
                self.changes().wait_for(|states| healthy_in(states).len() == resources.len()),
            )
            .await;
            healthy_in(&self.resources.borrow())
        })
    }

    /// Returns the `count` devices that the plug-in prefers: all of `must_include` and some of `others`.
    /// Empty if it has no preference.
    pub fn preferred_devices<'a>(
        &'a self,
        resource: &'a str,
        count: usize,
        must_include: Vec<String>,
        others: Vec<String>,
    ) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            let (socket, options) = self.plugin(resource)?;
            if !options.has_preferences || others.is_empty() {
                return Ok(Vec::new());
            }
            let choice = Choice {
                available: [&must_include[..], &others].concat(),
                must_include,
                size: count.try_into()?,
            };
            let connection = PluginConnection::open(&socket)?;
            let request = Choices { containers: vec![choice] };
            let mut response = call_with_timeout(
                DevicePluginClient::new(connection.channel()).get_preferred_allocation(request),
            )
            .await?;
            Ok(response.containers.pop().unwrap_or_default().ids)
        })
    }

    /// Allocates these devices to one container, and returns the configuration needed to use them.
    pub fn allocate<'a>(&'a self, resource: &'a str, ids: &'a [String]) -> BoxFuture<'a, Result<Allocation>> {
        Box::pin(async move {
            let connection = PluginConnection::open(&self.plugin(resource)?.0)?;
            let request = IdsByContainer { containers: vec![DeviceIds { ids: ids.to_vec() }] };
            let mut response =
                call_with_timeout(DevicePluginClient::new(connection.channel()).allocate(request)).await?;
            response
                .containers
                .pop()
                .with_context(|| format!("empty response from the device plug-in of {resource}"))
        })
    }

    /// Runs before each container start, and calls `PreStartContainer` if the plug-in requires it. Fails
    /// until the plug-in has connected to this kubelet, because after a reboot its devices may not work
    /// before then.
    pub fn pre_start<'a>(&'a self, resource: &'a str, ids: &'a [String]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (socket, options) = self.plugin(resource)?;
            if options.pre_start_required {
                let connection = PluginConnection::open(&socket)?;
                let request = DeviceIds { ids: ids.to_vec() };
                call_with_timeout(DevicePluginClient::new(connection.channel()).pre_start_container(request))
                    .await
                    .context("PreStartContainer")?;
            }
            Ok(())
        })
    }

    async fn watch_plugin(
        &self,
        resource: &str,
        socket: &Path,
        connected: Option<(PluginConnection, Options)>,
    ) -> Result<()> {
        let mut dial_result = match connected {
            Some(connected) => Ok(connected),
            None => dial(socket).await,
        };
        for _ in 1..MAX_DIAL_ATTEMPTS {
            if dial_result.is_ok() {
                break;
            }
            tokio::time::sleep(DIAL_INTERVAL).await;
            dial_result = dial(socket).await;
        }
        let (connection, options) = dial_result?;

        let mut client = DevicePluginClient::new(connection.channel());
        let mut lists = client.list_and_watch(Empty {}).await?.into_inner();
        while let Some(list) = lists.message().await? {
            let capacity = BTreeSet::from_iter(list.devices.iter().map(|device| &device.id)).len();
            let with_numa_nodes = |device: Device| {
                let nodes = device.topology.unwrap_or_default().nodes;
                (device.id, nodes.iter().filter_map(|node| node.id.try_into().ok()).collect())
            };

            self.update(resource, |state| {
                state.capacity = capacity;
                state.healthy = Some(
                    list.devices
                        .into_iter()
                        .filter(|device| device.health == "Healthy")
                        .map(with_numa_nodes)
                        .collect(),
                );
                state.plugin = Some((socket.to_owned(), options));
            });
        }
        Ok(())
    }

    fn plugin(&self, resource: &str) -> Result<(PathBuf, Options)> {
        let plugin = self.resources.borrow().get(resource).and_then(|state| state.plugin.clone());
        plugin.with_context(|| format!("no device plug-in is registered for {resource}"))
    }

    fn update(&self, resource: &str, change: impl FnOnce(&mut DeviceResource)) {
        self.resources.send_modify(|states| change(states.entry(resource.to_owned()).or_default()));
    }
}

struct RegistrationService(Arc<DevicePluginManager>);

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(&self, request: Request<RegisterRequest>) -> tonic::Result<Response<Empty>> {
        let RegisterRequest { version, endpoint, resource_name } = request.into_inner();
        if endpoint.contains('/') {
            return Err(Status::invalid_argument(
                "the endpoint must be the name of a socket in the kubelet's device plug-in directory",
            ));
        }
        let socket = self.0.dir.join(endpoint);
        let connected = dial_at_registration(&socket).await?;
        let added = self.0.add_connected(&resource_name, socket, &[version], connected);
        added
            .map(|()| Response::new(Empty {}))
            .map_err(|error| Status::invalid_argument(format!("{error:#}")))
    }
}

/// Returns `None` if the plug-in does not serve yet, and an error if it answers with one.
async fn dial_at_registration(socket: &Path) -> tonic::Result<Option<(PluginConnection, Options)>> {
    let Ok(connection) = PluginConnection::open(socket) else { return Ok(None) };
    let mut client = DevicePluginClient::new(connection.channel());
    match tokio::time::timeout(FIRST_DIAL_TIMEOUT, client.get_device_plugin_options(Empty {})).await {
        Ok(Ok(options)) => Ok(Some((connection, options.into_inner()))),
        // Only a failure of the transport has a source.
        Ok(Err(status)) if std::error::Error::source(&status).is_none() => {
            Err(Status::unknown(format!("failed to get device plugin options: {}", status.message())))
        }
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}

async fn dial(socket: &Path) -> Result<(PluginConnection, Options)> {
    let connection = PluginConnection::open(socket)?;
    let options =
        call_with_timeout(DevicePluginClient::new(connection.channel()).get_device_plugin_options(Empty {}))
            .await?;
    Ok((connection, options))
}

/// Returns true for a qualified name outside the `kubernetes.io` domain, so that no plug-in can provide
/// `cpu`.
fn is_extended_resource(resource: &str) -> bool {
    let is_valid_part = |part: &str, max_len: usize| {
        let is_alphanumeric = |character: char| character.is_ascii_alphanumeric();
        part.len() <= max_len
            && part.starts_with(is_alphanumeric)
            && part.ends_with(is_alphanumeric)
            && part.chars().all(|character| is_alphanumeric(character) || "-_.".contains(character))
    };
    resource.split_once('/').is_some_and(|(domain, name)| {
        is_valid_part(domain, 244)
            && is_valid_part(name, 63)
            && !domain.ends_with("kubernetes.io")
            && !domain.starts_with("requests.")
    })
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[test]
    fn plugins_offer_extended_resources_only() {
        assert!(is_extended_resource("nvidia.com/mig-1g.5gb"));
        for name in ["cpu", "kubernetes.io/gpu", "requests.a.com/gpu", "a.com/", "a.com/b/c"] {
            assert!(!is_extended_resource(name), "{name}");
        }
    }

    #[tokio::test]
    async fn samples_of_the_checkpoint_name_their_resource() {
        for sample in NodeSample::all() {
            let plugins = DevicePluginManager::start(&sample.kubelet_dir(), &TaskGroup::new()).unwrap();
            assert!(plugins.has_resource("example.com/gpu"));
        }
    }
}
