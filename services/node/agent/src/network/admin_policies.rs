//! Watches AdminNetworkPolicies and the BaselineAdminNetworkPolicy in clusters that have their CRDs.
//!
//! The control plane signals each CRD with an empty EndpointSlice (`tenant/controllers`, `endpoints/peers`).
//! Nodes already watch slices, so other clusters need no additional watch.

use base_net::tasks::TaskGroup;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};
use node_policy::admin::{AdminPolicy, NodeInfo, PolicyTier};
use node_policy::model::{PolicyInputs, WatchedObjects};

use super::policies::apply_event;
use super::watch::{ObjectEvent, ObjectKey, POLICY_GROUP, run_watch};
use super::{NetworkComponents, nodes};

struct AdminPolicyKind {
    name: &'static str,
    plural: &'static str,
    tier: fn(&mut PolicyInputs) -> &mut PolicyTier,
}

const KINDS: [AdminPolicyKind; 2] = [
    AdminPolicyKind {
        name: "AdminNetworkPolicy",
        plural: "adminnetworkpolicies",
        tier: |cluster| &mut cluster.admin,
    },
    AdminPolicyKind {
        name: "BaselineAdminNetworkPolicy",
        plural: "baselineadminnetworkpolicies",
        tier: |cluster| &mut cluster.baseline,
    },
];

pub fn start(network: &NetworkComponents, tasks: &TaskGroup) {
    for kind in KINDS {
        tasks.spawn(policies(network.clone(), kind));
    }
    tasks.spawn(machines(network.clone()));
}

/// Handles a slice event. Returns true if a CRD was added or removed. Its marker slice has the CRD's name.
pub fn apply_slice_event(cluster: &mut PolicyInputs, event: &ObjectEvent<'_, EndpointSlice>) -> bool {
    let mut changed = false;
    for kind in KINDS {
        let is_marker = |(namespace, name): &ObjectKey| {
            namespace == "kube-system" && name.split_once('.') == Some((kind.plural, POLICY_GROUP))
        };
        let defined = match event {
            ObjectEvent::Applied(key, _) if is_marker(key) => true,
            ObjectEvent::Deleted(key, _) if is_marker(key) => false,
            ObjectEvent::Synced(present) => present.iter().any(is_marker),
            ObjectEvent::Applied(..) | ObjectEvent::Deleted(..) => continue,
        };
        changed |= std::mem::replace(&mut (kind.tier)(cluster).defined, defined) != defined;
    }
    changed
}

async fn policies(
    NetworkComponents { reader, enforcer, .. }: NetworkComponents,
    AdminPolicyKind { name, plural, tier }: AdminPolicyKind,
) {
    let resource =
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(POLICY_GROUP, "v1alpha1", name), plural);
    loop {
        enforcer.wait_until(|cluster| tier(cluster).defined).await;
        let watch = run_watch::<DynamicObject>(
            reader.apis(|client| Api::all_with(client, &resource)),
            None,
            |event| {
                enforcer.update(|cluster| {
                    apply_event(&mut tier(cluster).policies, &event, |one| {
                        AdminPolicy::from_spec(&one.data["spec"])
                    })
                });
            },
        );
        // Policies are deleted before their CRD. Deleting only the slice must not disable them.
        let is_over =
            |cluster: &mut PolicyInputs| !tier(cluster).defined && tier(cluster).policies.is_empty();
        tokio::select! {
            () = watch => {}
            () = enforcer.wait_until(is_over) => {}
        }
        enforcer.update(|cluster| {
            tier(cluster).policies = WatchedObjects::default();
            true
        });
    }
}

async fn machines(NetworkComponents { reader, enforcer, .. }: NetworkComponents) {
    let machine = |node: &Node| {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        Some(NodeInfo {
            labels: node.labels().clone(),
            addresses: addresses.filter_map(|one| one.address.parse().ok()).collect(),
            pod_cidrs: nodes::peer(node).pod_cidrs,
        })
    };
    loop {
        enforcer.wait_until(|cluster| cluster.has_admin_policies()).await;
        let watch = run_watch::<Node>(reader.apis(Api::all), None, |event| {
            enforcer.update(|cluster| apply_event(&mut cluster.nodes, &event, machine));
        });
        tokio::select! {
            () = watch => {}
            () = enforcer.wait_until(|cluster| !cluster.has_admin_policies()) => {}
        }
        enforcer.update(|cluster| {
            cluster.nodes = WatchedObjects::default();
            true
        });
    }
}
