//! Device plug-ins: which there are, what they offer, and the calls on a container's way.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_net::tasks::Tasks;
use node_csi::Connection;
use node_pinning::{Devices, Ids};
use tokio::sync::{oneshot, watch};

use crate::proto::plugin::device_plugin_client::DevicePluginClient;
use crate::proto::plugin::{Allocation, Choice, Choices, Device, DeviceIds, Empty, IdsByContainer, Options};
use crate::{Checkpoint, answer, registration};

/// Each is a line in the Node's status and a connection.
const RESOURCES_MAX: usize = 256;

/// A plug-in that is away keeps its capacity this long, though nothing of it is allocatable; upstream's figure.
const CAPACITY_LINGERS: Duration = Duration::from_secs(300);

/// How long a new pod waits for a plug-in that is away, as all are just after the kubelet's start.
const RETURNS_WITHIN: Duration = Duration::from_secs(30);

/// Some plug-ins register before they listen; they are tried for ten seconds.
const DIALS: u32 = 50;
const DIAL_EVERY: Duration = Duration::from_millis(200);

/// The device plug-ins of a node.
pub struct Plugins {
    pub(crate) folder: PathBuf,
    resources: watch::Sender<BTreeMap<String, Resource>>,
    /// Or a pod that came before its plug-in is back would be started without its devices.
    names: Checkpoint<BTreeSet<String>>,
    tasks: Tasks,
}

/// What one plug-in offers.
#[derive(Default)]
pub struct Resource {
    capacity: usize,
    /// `None` while the plug-in is away.
    healthy: Option<BTreeMap<String, Ids>>,
    /// As last heard.
    plugin: Option<(PathBuf, Options)>,
    /// Dropping it ends the task that follows the plug-in.
    follower: Option<oneshot::Sender<()>>,
}

impl Plugins {
    /// Takes registrations below `root`, the kubelet's folder, until `tasks` end.
    pub fn start(root: &Path, tasks: &Tasks) -> Result<Arc<Plugins>> {
        let folder = root.join("device-plugins");
        let names = Checkpoint::<BTreeSet<String>>::open(root.join("device-resources.json"))?;
        let resources =
            watch::Sender::new(names.read().iter().map(|name| (name.clone(), Resource::default())).collect());
        let plugins = Arc::new(Plugins { folder, resources, names, tasks: tasks.clone() });
        tasks.spawn(registration::serve(registration::listen(&plugins.folder), plugins.clone()));
        Ok(plugins)
    }

    /// Follows the plug-in at `socket`, in place of any earlier one of that resource.
    pub fn add(self: &Arc<Self>, resource: &str, socket: PathBuf, versions: &[String]) -> Result<()> {
        ensure!(
            versions.iter().any(|one| one == "v1beta1"),
            "only version v1beta1 of the device plug-in API is supported"
        );
        ensure!(is_extended(resource), "the ResourceName {resource:?} is invalid");
        ensure!(self.offers(resource) || self.names.read().len() < RESOURCES_MAX, "too many resources");
        self.names.change(|names| names.extend([resource.to_owned()]))?;
        let (follower, replaced) = oneshot::channel();
        self.update(resource, |known| known.follower = Some(follower));
        let (plugins, resource) = (self.clone(), resource.to_owned());
        self.tasks.spawn(async move {
            let life = async {
                let error = plugins.follow(&resource, &socket).await.err().map(|error| format!("{error:#}"));
                tracing::warn!(resource, error, "device plug-in disconnected");
                plugins.update(&resource, |known| known.healthy = None);
                tokio::time::sleep(CAPACITY_LINGERS).await;
                plugins.update(&resource, |known| known.capacity = 0);
            };
            tokio::select! {
                biased;
                _ = replaced => {}
                () = life => {}
            }
        });
        Ok(())
    }

    /// Whether a plug-in has ever registered this resource here.
    pub fn offers(&self, resource: &str) -> bool {
        self.resources.borrow().contains_key(resource)
    }

    /// Each resource with its capacity and its allocatable.
    pub fn counts(&self) -> Vec<(String, usize, usize)> {
        let count = |(name, one): (&String, &Resource)| {
            (name.clone(), one.capacity, one.healthy.as_ref().map_or(0, BTreeMap::len))
        };
        self.resources.borrow().iter().map(count).collect()
    }

    /// Changes whenever [`Plugins::counts`] may have.
    pub fn changes(&self) -> watch::Receiver<BTreeMap<String, Resource>> {
        self.resources.subscribe()
    }

    /// The healthy devices of these resources. Waits a while for plug-ins that are away.
    pub async fn healthy(&self, resources: &[&String]) -> Devices {
        let of = |all: &BTreeMap<String, Resource>| -> Devices {
            resources
                .iter()
                .filter_map(|&name| Some((name.clone(), all.get(name)?.healthy.clone()?)))
                .collect()
        };
        // Who is not back by then has no devices.
        let _ = tokio::time::timeout(
            RETURNS_WITHIN,
            self.changes().wait_for(|all| of(all).len() == resources.len()),
        )
        .await;
        of(&self.resources.borrow())
    }

    /// The `count` devices that the plug-in would choose, if it cares: all of `certain` and some of `others`.
    pub async fn preferred(
        &self,
        resource: &str,
        count: usize,
        certain: Vec<String>,
        others: Vec<String>,
    ) -> Result<Vec<String>> {
        let (socket, options) = self.plugin(resource)?;
        if !options.has_preferences || others.is_empty() {
            return Ok(Vec::new());
        }
        let choice = Choice {
            available: [&certain[..], &others].concat(),
            must_include: certain,
            size: count.try_into()?,
        };
        let (connection, request) = (Connection::open(&socket)?, Choices { containers: vec![choice] });
        let mut wishes =
            answer(DevicePluginClient::new(connection.channel()).get_preferred_allocation(request)).await?;
        Ok(wishes.containers.pop().unwrap_or_default().ids)
    }

    /// Tells the plug-in that one container gets these devices, and gives what it needs to use them.
    pub async fn allocate(&self, resource: &str, ids: &[String]) -> Result<Allocation> {
        let connection = Connection::open(&self.plugin(resource)?.0)?;
        let request = IdsByContainer { containers: vec![DeviceIds { ids: ids.to_vec() }] };
        let mut given = answer(DevicePluginClient::new(connection.channel()).allocate(request)).await?;
        given
            .containers
            .pop()
            .with_context(|| format!("empty response from the device plug-in of {resource}"))
    }

    /// Before each start of a container. Fails until the plug-in has shown itself to this kubelet: after a reboot,
    /// its devices may not work earlier.
    pub async fn pre_start(&self, resource: &str, ids: &[String]) -> Result<()> {
        let (socket, options) = self.plugin(resource)?;
        if options.pre_start_required {
            let (connection, request) = (Connection::open(&socket)?, DeviceIds { ids: ids.to_vec() });
            answer(DevicePluginClient::new(connection.channel()).pre_start_container(request))
                .await
                .context("PreStartContainer")?;
        }
        Ok(())
    }

    async fn follow(&self, resource: &str, socket: &Path) -> Result<()> {
        let mut dialled = dial(socket).await;
        for _ in 1..DIALS {
            if dialled.is_ok() {
                break;
            }
            tokio::time::sleep(DIAL_EVERY).await;
            dialled = dial(socket).await;
        }
        let (connection, options) = dialled?;
        let mut client = DevicePluginClient::new(connection.channel());
        let mut lists = client.list_and_watch(Empty {}).await?.into_inner();
        while let Some(list) = lists.message().await? {
            let capacity = BTreeSet::from_iter(list.devices.iter().map(|one| &one.id)).len();
            let placed = |one: Device| {
                let nodes = one.topology.unwrap_or_default().nodes;
                (one.id, nodes.iter().filter_map(|node| node.id.try_into().ok()).collect())
            };
            self.update(resource, |known| {
                known.capacity = capacity;
                known.healthy = Some(
                    list.devices.into_iter().filter(|one| one.health == "Healthy").map(placed).collect(),
                );
                known.plugin = Some((socket.to_owned(), options));
            });
        }
        Ok(())
    }

    fn plugin(&self, resource: &str) -> Result<(PathBuf, Options)> {
        let plugin = self.resources.borrow().get(resource).and_then(|known| known.plugin.clone());
        plugin.with_context(|| format!("no device plug-in is registered for {resource}"))
    }

    fn update(&self, resource: &str, change: impl FnOnce(&mut Resource)) {
        self.resources.send_modify(|all| change(all.entry(resource.to_owned()).or_default()));
    }
}

async fn dial(socket: &Path) -> Result<(Connection, Options)> {
    let connection = Connection::open(socket)?;
    let options =
        answer(DevicePluginClient::new(connection.channel()).get_device_plugin_options(Empty {})).await?;
    Ok((connection, options))
}

/// A qualified name outside Kubernetes' own domain: no plug-in speaks for `cpu`.
fn is_extended(resource: &str) -> bool {
    let is_word = |word: &str, longest: usize| {
        let is_plain = |one: char| one.is_ascii_alphanumeric();
        word.len() <= longest
            && word.starts_with(is_plain)
            && word.ends_with(is_plain)
            && word.chars().all(|one| is_plain(one) || "-_.".contains(one))
    };
    resource.split_once('/').is_some_and(|(domain, name)| {
        is_word(domain, 244)
            && is_word(name, 63)
            && !domain.ends_with("kubernetes.io")
            && !domain.starts_with("requests.")
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn plugins_offer_extended_resources_only() {
        assert!(super::is_extended("nvidia.com/mig-1g.5gb"));
        for name in ["cpu", "kubernetes.io/gpu", "requests.a.com/gpu", "a.com/", "a.com/b/c"] {
            assert!(!super::is_extended(name), "{name}");
        }
    }
}
