//! Follows AdminNetworkPolicies and the baseline, in clusters that have their definitions.
//!
//! The control plane says so by an empty EndpointSlice per kind (`tenant/controllers`, `endpoints/peers`). Nodes
//! watch slices anyway, so other clusters pay for no further watch.

use base_net::tasks::Tasks;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};
use node_policy::admin::{AdminPolicy, Machine, Tier};
use node_policy::model::{Cluster, Listing};

use super::policies::hear;
use super::watch::{Heard, Key, POLICY_GROUP, follow};
use super::{Network, nodes};

struct Kind {
    name: &'static str,
    plural: &'static str,
    tier: fn(&mut Cluster) -> &mut Tier,
}

const KINDS: [Kind; 2] = [
    Kind { name: "AdminNetworkPolicy", plural: "adminnetworkpolicies", tier: |cluster| &mut cluster.admin },
    Kind {
        name: "BaselineAdminNetworkPolicy",
        plural: "baselineadminnetworkpolicies",
        tier: |cluster| &mut cluster.baseline,
    },
];

pub fn start(network: &Network, tasks: &Tasks) {
    for kind in KINDS {
        tasks.spawn(policies(network.clone(), kind));
    }
    tasks.spawn(machines(network.clone()));
}

/// True if a definition has come or gone. Its slice has its name.
pub fn hear_slice(cluster: &mut Cluster, heard: &Heard<'_, EndpointSlice>) -> bool {
    let mut changed = false;
    for kind in KINDS {
        let is_sign = |(namespace, name): &Key| {
            namespace == "kube-system" && name.split_once('.') == Some((kind.plural, POLICY_GROUP))
        };
        let defined = match heard {
            Heard::Is(key, _) if is_sign(key) => true,
            Heard::Gone(key, _) if is_sign(key) => false,
            Heard::Complete(present) => present.iter().any(is_sign),
            Heard::Is(..) | Heard::Gone(..) => continue,
        };
        changed |= std::mem::replace(&mut (kind.tier)(cluster).defined, defined) != defined;
    }
    changed
}

async fn policies(Network { reader, enforcer, .. }: Network, Kind { name, plural, tier }: Kind) {
    let resource =
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(POLICY_GROUP, "v1alpha1", name), plural);
    loop {
        enforcer.until(|cluster| tier(cluster).defined).await;
        let watch = follow::<DynamicObject>(
            reader.either(|client| Api::all_with(client, &resource)),
            None,
            |heard| {
                enforcer.update(|cluster| {
                    hear(&mut tier(cluster).policies, &heard, |one| AdminPolicy::of(&one.data["spec"]))
                });
            },
        );
        // Policies go before their definition does. Deleting the slice alone must not lift them.
        let is_over = |cluster: &mut Cluster| !tier(cluster).defined && tier(cluster).policies.is_empty();
        tokio::select! {
            () = watch => {}
            () = enforcer.until(is_over) => {}
        }
        enforcer.update(|cluster| {
            tier(cluster).policies = Listing::default();
            true
        });
    }
}

async fn machines(Network { reader, enforcer, .. }: Network) {
    let machine = |node: &Node| {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        Some(Machine {
            labels: node.labels().clone(),
            addresses: addresses.filter_map(|one| one.address.parse().ok()).collect(),
            pod_cidrs: nodes::peer(node).pod_cidrs,
        })
    };
    loop {
        enforcer.until(|cluster| cluster.has_admin_policies()).await;
        let watch = follow::<Node>(reader.either(Api::all), None, |heard| {
            enforcer.update(|cluster| hear(&mut cluster.nodes, &heard, machine));
        });
        tokio::select! {
            () = watch => {}
            () = enforcer.until(|cluster| !cluster.has_admin_policies()) => {}
        }
        enforcer.update(|cluster| {
            cluster.nodes = Listing::default();
            true
        });
    }
}
