//! Watches AdminNetworkPolicies and the BaselineAdminNetworkPolicy in clusters that have their CRDs.
//!
//! The control plane signals each CRD with an empty EndpointSlice (`tenant/controllers`, `endpoints/peers`).
//! Nodes already watch slices, so other clusters need no additional watch.

use base_net::tasks::TaskGroup;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};
use node_client::watch::{ObjectEvent, ObjectKey, POLICY_GROUP, run_watch};
use node_policy::admin::{AdminPolicy, NodeInfo, PolicyTier};
use node_policy::model::{PolicyInputs, WatchedObjects};

use super::policies::apply_event;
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
        tier: |inputs| &mut inputs.admin,
    },
    AdminPolicyKind {
        name: "BaselineAdminNetworkPolicy",
        plural: "baselineadminnetworkpolicies",
        tier: |inputs| &mut inputs.baseline,
    },
];

pub fn start(network: &NetworkComponents, tasks: &TaskGroup) {
    for kind in KINDS {
        tasks.spawn(watch_policies(network.clone(), kind));
    }
    tasks.spawn(watch_nodes(network.clone()));
}

/// Handles a slice event. Returns true if a CRD was added or removed. Its marker slice has the CRD's name.
pub fn apply_slice_event(inputs: &mut PolicyInputs, event: &ObjectEvent<'_, EndpointSlice>) -> bool {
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
        changed |= std::mem::replace(&mut (kind.tier)(inputs).defined, defined) != defined;
    }
    changed
}

async fn watch_policies(
    NetworkComponents { watch_clients, enforcer, .. }: NetworkComponents,
    AdminPolicyKind { name, plural, tier }: AdminPolicyKind,
) {
    let resource =
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(POLICY_GROUP, "v1alpha1", name), plural);
    loop {
        enforcer.wait_until(|inputs| tier(inputs).defined).await;
        let watch = run_watch::<DynamicObject>(
            watch_clients.apis(|client| Api::all_with(client, &resource)),
            None,
            |event| {
                enforcer.update(|inputs| {
                    apply_event(&mut tier(inputs).policies, &event, |policy| {
                        AdminPolicy::from_spec(&policy.data["spec"])
                    })
                });
            },
        );
        // Policies are deleted before their CRD. Deleting only the slice must not disable them.
        let is_unused = |inputs: &mut PolicyInputs| !tier(inputs).defined && tier(inputs).policies.is_empty();
        tokio::select! {
            () = watch => {}
            () = enforcer.wait_until(is_unused) => {}
        }
        enforcer.update(|inputs| {
            tier(inputs).policies = WatchedObjects::default();
            true
        });
    }
}

async fn watch_nodes(NetworkComponents { watch_clients, enforcer, .. }: NetworkComponents) {
    let node_info = |node: &Node| {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        Some(NodeInfo {
            labels: node.labels().clone(),
            addresses: addresses.filter_map(|entry| entry.address.parse().ok()).collect(),
            pod_cidrs: nodes::peer_from_node(node).pod_cidrs,
        })
    };
    loop {
        enforcer.wait_until(|inputs| inputs.has_admin_policies()).await;
        let watch = run_watch::<Node>(watch_clients.apis(Api::all), None, |event| {
            enforcer.update(|inputs| apply_event(&mut inputs.nodes, &event, node_info));
        });
        tokio::select! {
            () = watch => {}
            () = enforcer.wait_until(|inputs| !inputs.has_admin_policies()) => {}
        }
        enforcer.update(|inputs| {
            inputs.nodes = WatchedObjects::default();
            true
        });
    }
}
