//! Updates the NetworkPolicy enforcer. Pods and namespaces are watched only while a policy exists.
//!
//! A custom pod network enforces policies itself. Our rules depend on our addresses and links, and are removed.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::TaskGroup;
use k8s_openapi::api::core::v1::{ContainerPort, Namespace, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicySpec};
use kube::{Api, ResourceExt};
use node_client::watch::{ObjectEvent, run_watch};
use node_kubelet::PodAddressHook;
use node_policy::PolicyEnforcer;
use node_policy::model::{LocalPod, NodeLocalService, PodGroup, PodIdentity, PolicyInputs, WatchedObjects};

use super::settings::NetworkSettings;
use super::{NetworkComponents, admin_policies, confinement, rejections, remove_built_in};

/// Maximum time a new pod waits for its policies before the kubelet reports an error and retries.
const POLICY_APPLY_TIMEOUT: Duration = Duration::from_secs(20);

pub fn start(
    network: &NetworkComponents,
    api_listener: SocketAddr,
    dns_listener: SocketAddr,
    tasks: &TaskGroup,
) {
    let NetworkComponents { config, settings, watch_clients, enforcer, .. } = network.clone();
    enforcer.update(|inputs| {
        let api = NodeLocalService {
            listener: api_listener,
            protocol: "TCP",
            virtual_addresses: vec![(config.cluster.api_service, 443).into()],
            identity: None,
        };
        let dns =
            |protocol, port_name| kube_dns(dns_listener, config.cluster.dns_service, protocol, port_name);
        inputs.cluster_cidrs = vec![config.cluster.pod_cidr, config.cluster.ipv6.pod_cidr];
        inputs.local_services = vec![api, dns("UDP", "dns"), dns("TCP", "dns-tcp")];
        true
    });

    admin_policies::start(network, tasks);
    tasks.spawn(watch_pods_and_namespaces(network.clone()));
    tasks.spawn(rejections::report(network.clone(), &rejections::POLICIES, enforcer.rejected_policies()));
    tasks.spawn(async move {
        let policies = run_watch::<NetworkPolicy>(watch_clients.apis(Api::all), None, |event| {
            enforcer.update(|inputs| apply_policy_event(inputs, event));
        });
        tokio::join!(policies, enforce_unless_replaced(&enforcer, &settings));
    });
}

fn apply_policy_event(inputs: &mut PolicyInputs, event: ObjectEvent<'_, NetworkPolicy>) -> bool {
    match event {
        ObjectEvent::Applied(key, policy) => {
            inputs.set_policy(key, Some(policy.spec.as_ref().unwrap_or(&NetworkPolicySpec::default())))
        }
        ObjectEvent::Deleted(key, _) => inputs.set_policy(key, None),
        ObjectEvent::Synced(present) => {
            inputs.mark_policies_synced(present);
            true
        }
    }
}

async fn enforce_unless_replaced(enforcer: &PolicyEnforcer, settings: &NetworkSettings) {
    loop {
        tokio::select! {
            biased;
            () = settings.wait_until(|custom| custom.pod_network) => {}
            () = enforcer.run() => {}
        }
        remove_built_in(settings, "NetworkPolicy rules", PolicyEnforcer::remove).await;
    }
}

impl NetworkComponents {
    /// Returns the hook that the kubelet awaits between creating a pod's sandbox and starting its first
    /// container.
    pub fn pod_address_hook(&self) -> PodAddressHook {
        let enforcer = self.config.network.policies.then(|| self.enforcer.clone());
        let settings = self.settings.clone();
        Arc::new(move |pod: &Pod, addresses| {
            let settings = settings.clone();
            let enforcer = enforcer.as_ref().filter(|_| !settings.custom().pod_network);
            let protected = enforcer.map(|enforcer| enforcer.protect(pod, addresses));
            Box::pin(async move {
                if let Some(protected) = protected {
                    let reason = "NetworkPolicies are not enforced yet: the node cannot read them, or nft rejects them";
                    tokio::time::timeout(POLICY_APPLY_TIMEOUT, protected)
                        .await
                        .map_err(|_| reason.to_owned())?;
                }
                confinement::wait_for_rules(&settings).await
            })
        })
    }
}

/// Handles a slice event. Slices carry the pods of other nodes, and the endpoints by which policies refer to
/// the API server.
pub fn apply_slice_event(inputs: &mut PolicyInputs, event: &ObjectEvent<'_, EndpointSlice>) -> bool {
    match (event, inputs.local_services.iter_mut().find(|item| item.identity.is_none())) {
        (ObjectEvent::Applied((namespace, name), slice), Some(api))
            if namespace == "default" && name == "kubernetes" =>
        {
            api.virtual_addresses.truncate(1);
            for port in slice.ports.iter().flatten().filter_map(|port| port.port?.try_into().ok()) {
                let addresses =
                    slice.endpoints.iter().flatten().filter_map(|item| item.addresses.first()?.parse().ok());
                api.virtual_addresses.extend(addresses.map(|address| SocketAddr::new(address, port)));
            }
            true
        }
        _ => {
            apply_event(&mut inputs.groups, event, PodGroup::from_slice)
                | admin_policies::apply_slice_event(inputs, event)
        }
    }
}

async fn watch_pods_and_namespaces(
    NetworkComponents { config, watch_clients, enforcer, .. }: NetworkComponents,
) {
    loop {
        enforcer.wait_until(|inputs| inputs.has_policies()).await;
        let node_selector = Some(format!("spec.nodeName={}", config.name));
        let pods = run_watch::<Pod>(vec![Api::all(watch_clients.as_node.clone())], node_selector, |event| {
            enforcer.update(|inputs| {
                let sandbox_count = inputs.sandboxes.len();
                if let ObjectEvent::Deleted(_, pod) = event {
                    inputs.sandboxes.retain(|sandbox| Some(&sandbox.uid) != pod.metadata.uid.as_ref());
                }
                apply_event(&mut inputs.pods, &event, LocalPod::from_pod)
                    || inputs.sandboxes.len() != sandbox_count
            });
        });
        let namespaces = run_watch::<Namespace>(watch_clients.apis(Api::all), None, |event| {
            enforcer.update(|inputs| {
                apply_event(&mut inputs.namespaces, &event, |namespace| Some(namespace.labels().clone()))
            });
        });
        tokio::select! {
            _ = futures::future::join(pods, namespaces) => {}
            () = enforcer.wait_until(|inputs| !inputs.has_policies()) => {}
        }
        enforcer.update(|inputs| {
            (inputs.pods, inputs.namespaces) = Default::default();
            true
        });
    }
}

/// Applies a watch event to `listing`. Returns true if it may have changed.
pub fn apply_event<K, T: PartialEq>(
    listing: &mut WatchedObjects<T>,
    event: &ObjectEvent<'_, K>,
    reduce: impl Fn(&K) -> Option<T>,
) -> bool {
    match event {
        ObjectEvent::Applied(key, object) => listing.set(key.clone(), reduce(object)),
        ObjectEvent::Deleted(key, _) => listing.set(key.clone(), None),
        ObjectEvent::Synced(present) => {
            listing.mark_synced(present);
            true
        }
    }
}

/// Represents the node's DNS server as a `kube-dns` pod, so that policies written for other clusters allow
/// it.
fn kube_dns(
    listener: SocketAddr,
    service: IpAddr,
    protocol: &'static str,
    port_name: &str,
) -> NodeLocalService {
    let port = ContainerPort {
        name: Some(port_name.to_owned()),
        protocol: Some(protocol.to_owned()),
        container_port: 53,
        ..ContainerPort::default()
    };
    let labels = [("k8s-app".to_owned(), "kube-dns".to_owned())].into();
    let identity = Some(PodIdentity { namespace: "kube-system".to_owned(), labels, ports: vec![port] });
    NodeLocalService { listener, protocol, virtual_addresses: vec![(service, 53).into()], identity }
}
