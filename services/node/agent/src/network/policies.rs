//! What the enforcer of NetworkPolicies is told. Pods and namespaces are watched only while there is a policy.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::Tasks;
use futures::FutureExt;
use k8s_openapi::api::core::v1::{ContainerPort, Namespace, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Api, ResourceExt};
use node_kubelet::OnAddresses;
use node_policy::model::{Cluster, Group, Identity, Listing, LocalPod, StandIn};

use super::watch::{Heard, follow};
use super::{Network, admin_policies};

/// How long a new pod waits for its policies before the kubelet says so and tries again.
const PROTECTED_WITHIN: Duration = Duration::from_secs(20);

pub fn start(network: &Network, api_at: SocketAddr, dns_at: SocketAddr, tasks: &Tasks) {
    let Network { config, reader, enforcer, .. } = network.clone();
    enforcer.update(|cluster| {
        let api = StandIn {
            listener: api_at,
            protocol: "TCP",
            known_at: vec![(config.cluster.api_service, 443).into()],
            identity: None,
        };
        let dns = |protocol, port_name| kube_dns(dns_at, config.cluster.dns_service, protocol, port_name);
        cluster.cluster_cidrs = vec![config.cluster.pod_cidr, config.cluster.ipv6.pod_cidr];
        cluster.stand_ins = vec![api, dns("UDP", "dns"), dns("TCP", "dns-tcp")];
        true
    });
    admin_policies::start(network, tasks);
    tasks.spawn(pods_and_namespaces(network.clone()));
    tasks.spawn(async move {
        let policies = follow::<NetworkPolicy>(reader.either(Api::all), None, |heard| {
            enforcer.update(|cluster| {
                hear(&mut cluster.policies, &heard, |policy| Some(policy.spec.clone().unwrap_or_default()))
            });
        });
        tokio::join!(policies, enforcer.run());
    });
}

impl Network {
    /// What the kubelet waits for between a pod's sandbox and its first container.
    pub fn on_addresses(&self) -> Option<OnAddresses> {
        let enforcer = self.config.network.policies.then(|| self.enforcer.clone())?;
        Some(Arc::new(move |pod: &Pod, addresses| {
            let why = "NetworkPolicies are not in force yet: the node cannot read them, or nft refuses them";
            let protected = tokio::time::timeout(PROTECTED_WITHIN, enforcer.protect(pod, addresses));
            protected.map(|result| result.map_err(|_| why.to_owned())).boxed()
        }))
    }
}

/// Slices hold the pods of other nodes, and the endpoints by which policies name the API server.
pub fn hear_slice(cluster: &mut Cluster, heard: &Heard<'_, EndpointSlice>) -> bool {
    match (heard, cluster.stand_ins.iter_mut().find(|one| one.identity.is_none())) {
        (Heard::Is((namespace, name), slice), Some(api))
            if namespace == "default" && name == "kubernetes" =>
        {
            api.known_at.truncate(1);
            for port in slice.ports.iter().flatten().filter_map(|port| port.port?.try_into().ok()) {
                let addresses =
                    slice.endpoints.iter().flatten().filter_map(|one| one.addresses.first()?.parse().ok());
                api.known_at.extend(addresses.map(|address| SocketAddr::new(address, port)));
            }
            true
        }
        _ => hear(&mut cluster.groups, heard, Group::of) | admin_policies::hear_slice(cluster, heard),
    }
}

async fn pods_and_namespaces(Network { config, reader, enforcer, .. }: Network) {
    loop {
        enforcer.until(|cluster| cluster.has_policies()).await;
        let here = Some(format!("spec.nodeName={}", config.name));
        let pods = follow::<Pod>(vec![Api::all(reader.as_node.clone())], here, |heard| {
            enforcer.update(|cluster| {
                let before = cluster.sandboxes.len();
                if let Heard::Gone(_, pod) = heard {
                    cluster.sandboxes.retain(|sandbox| Some(&sandbox.uid) != pod.metadata.uid.as_ref());
                }
                hear(&mut cluster.pods, &heard, LocalPod::of) || cluster.sandboxes.len() != before
            });
        });
        let namespaces = follow::<Namespace>(reader.either(Api::all), None, |heard| {
            enforcer
                .update(|cluster| hear(&mut cluster.namespaces, &heard, |one| Some(one.labels().clone())));
        });
        tokio::select! {
            _ = futures::future::join(pods, namespaces) => {}
            () = enforcer.until(|cluster| !cluster.has_policies()) => {}
        }
        enforcer.update(|cluster| {
            (cluster.pods, cluster.namespaces) = Default::default();
            true
        });
    }
}

/// True if `listing` may have changed.
pub fn hear<K, T: PartialEq>(
    listing: &mut Listing<T>,
    heard: &Heard<'_, K>,
    reduce: impl Fn(&K) -> Option<T>,
) -> bool {
    match heard {
        Heard::Is(key, object) => listing.set(key.clone(), reduce(object)),
        Heard::Gone(key, _) => listing.set(key.clone(), None),
        Heard::Complete(present) => {
            listing.complete(present);
            true
        }
    }
}

/// The node's DNS as the pod that policies written for other clusters allow.
fn kube_dns(listener: SocketAddr, service: IpAddr, protocol: &'static str, port_name: &str) -> StandIn {
    let port = ContainerPort {
        name: Some(port_name.to_owned()),
        protocol: Some(protocol.to_owned()),
        container_port: 53,
        ..ContainerPort::default()
    };
    let labels = [("k8s-app".to_owned(), "kube-dns".to_owned())].into();
    let identity = Some(Identity { namespace: "kube-system".to_owned(), labels, ports: vec![port] });
    StandIn { listener, protocol, known_at: vec![(service, 53).into()], identity }
}
