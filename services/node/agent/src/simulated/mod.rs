//! A simulated node, for machines that cannot run containers. Start with [`start`].
//!
//! The node joins and renews its certificates like any other, so a real agent can later continue with its data
//! directory. `node` maintains the Node object, and `pods` the status of pods. The tunnel refuses each connection with
//! the reason, which thereby reaches the users of logs, exec, port-forward and webhooks. Links get it too.
//!
//! No command and no field of a [`NodeConfig`] leads here: only `roadstead up` and its provider call this module.

mod node;
mod pods;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::TaskGroup;
use base_tunnel::{ClientConfig, TunnelClient};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use node_client::watch::{EventHandler, ObjectEvent, ObjectKey, run_watch};
use node_client::{ApiConnector, RotatingIdentity};
use node_links::{CarrierConfig, LinkCarrier};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::config::{AgentError, NodeConfig};
use crate::{certificates, join};

/// Tells a tenant what a simulated node lacks. The tunnel passes on at most 256 characters.
pub const NOTICE: &str = "simulated: no container runs. Logs, exec, port-forward, volumes and load balancers need \
    real nodes. To get them, start the fleet with `cargo xtask up --sudo` on a machine that allows containers";

/// The file in the data directory with the node's [`NodeConfig`]. It exists until the node has become a real one.
pub const CONFIG_FILE: &str = "simulated.yaml";

const LABEL: &str = "roadstead.dev/simulated";

/// Delay after a failed request.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The latest state of some watched objects.
type ObjectCache = watch::Receiver<BTreeMap<ObjectKey, DynamicObject>>;

struct SimulatedNode {
    config: NodeConfig,
    address: IpAddr,
    client: kube::Client,
    /// Differs at each start, by which a node pool recognizes the end of a reboot.
    boot_id: String,
    /// Holds only this node.
    nodes: ObjectCache,
}

/// Joins the cluster, and returns once the Node is Ready. The node runs until `tasks` is stopped. Nothing listens on
/// `address`.
///
/// # Errors
/// Fails if the node cannot get an identity, for example because another node has its name.
pub fn start(
    config: NodeConfig,
    address: IpAddr,
    tasks: &TaskGroup,
) -> BoxFuture<'_, Result<(), AgentError>> {
    Box::pin(async move {
        base_net::tls::install_crypto_provider();
        config.write(&config.data_dir.join(CONFIG_FILE))?;

        let target = config.server_target()?;
        let credentials = join::load_or_bootstrap(&config, &target).await?;
        let identity = Arc::new(RotatingIdentity::default());
        identity.set(&credentials.client)?;
        let connector = ApiConnector::with_ca(target, &credentials.ca_pem, Some(identity.clone()))?;
        let client = connector.client(None)?;
        certificates::maintain(&config, address, credentials, identity, &connector, &client, tasks);

        let name = &config.name;
        let nodes = watch_objects(api::<Node>(&client, None), format!("metadata.name={name}"), tasks);
        let pods = watch_objects(api::<Pod>(&client, None), format!("spec.nodeName={name}"), tasks);
        let boot_id = format!("{:032x}", rand::random::<u128>());
        let node = Arc::new(SimulatedNode { config, address, client, boot_id, nodes });
        while let Err(error) = node.register().await {
            warn!(node = node.config.name, error = %base_error::chain(&error), "failed to register node; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }

        let carrier = CarrierConfig {
            node_name: node.config.name.clone(),
            connector: connector.clone(),
            state_dir: None,
            pods: None,
        };
        tasks.spawn(LinkCarrier::default().run(carrier, CancellationToken::new()));
        start_tunnel(&node, connector, tasks);
        tasks.spawn(node.clone().maintain_node());
        tasks.spawn(node.maintain_pods(pods));
        Ok(())
    })
}

/// Removes the label from the Node of a real agent whose data directory was that of a simulated node.
pub(crate) async fn remove_label(config: NodeConfig, client: kube::Client) {
    let marker = config.data_dir.join(CONFIG_FILE);
    if !marker.exists() {
        return;
    }

    let nodes = api::<Node>(&client, None);
    let patch = Patch::Merge(json!({"metadata": {"labels": {LABEL: null}}}));
    while let Err(error) = nodes.patch(&config.name, &PatchParams::default(), &patch).await {
        warn!(error = %base_error::chain(&error), "failed to remove the label {LABEL}; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    // If the file stays, the next start only repeats the request.
    let _ = std::fs::remove_file(marker);
}

fn start_tunnel(node: &SimulatedNode, connector: ApiConnector, tasks: &TaskGroup) {
    let settings = ClientConfig {
        authority: connector.target().authority(),
        instance: node.boot_id.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let connect = move || {
        let connector = connector.clone();
        async move { connector.connect_h2().await }
    };

    let tunnel = TunnelClient::refusing(settings, connect, NOTICE);
    let stop = tasks.stopping();
    tasks.spawn(async move { tunnel.run(stop).await });
}

fn watch_objects(api: Api<DynamicObject>, fields: String, tasks: &TaskGroup) -> ObjectCache {
    let (sender, cache): (_, ObjectCache) = watch::channel(BTreeMap::new());
    let on_event: EventHandler<DynamicObject> = Box::new(move |event| {
        sender.send_modify(|objects| match event {
            ObjectEvent::Applied(key, object) => drop(objects.insert(key, object.clone())),
            ObjectEvent::Deleted(key, _) => drop(objects.remove(&key)),
            ObjectEvent::Synced(present) => objects.retain(|key, _| present.contains(key)),
        });
    });
    tasks.spawn(run_watch(vec![api], Some(fields), on_event));
    cache
}

/// Returns an untyped API for the kind `K`, because the shared pod logic works on JSON.
fn api<K: kube::Resource<DynamicType = ()>>(
    client: &kube::Client,
    namespace: Option<&str>,
) -> Api<DynamicObject> {
    let resource = ApiResource::erase::<K>(&());
    match namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
        None => Api::all_with(client.clone(), &resource),
    }
}

/// Creates `object`, unless one with its name exists.
async fn create_if_missing(api: &Api<DynamicObject>, object: Value) -> kube::Result<()> {
    let object = serde_json::from_value(object).map_err(kube::Error::SerdeError)?;
    match api.create(&Default::default(), &object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        result => result.map(drop),
    }
}
