//! Lists all resources of a project that carry the fleet's ID, and deletes those that the operator confirms.
//!
//! Not here: deciding which resources are orphans (`manager-lifecycle`).

use std::collections::BTreeSet;

use cloud_interface::{CallScope, CloudError, InventoryItem, LoadBalancerState, MachineState};

use crate::OpenStackProvider;
use crate::machines::{SERVERS, Server};
use crate::networks::{FLOATING_IPS, GROUPS, NETWORKS, ROUTERS, network_id};
use crate::tags::{self, ResourceOwner};
use crate::volumes::{SNAPSHOTS, VOLUMES};

/// An organization's network, with its subnet and its router.
const ORGANIZATION_NETWORK: &str = "organization-network";
/// A floating IP whose load balancer is gone.
const FLOATING_IP: &str = "floating-ip";

impl OpenStackProvider {
    pub(crate) async fn inventory(&self) -> Result<Vec<InventoryItem>, CloudError> {
        let fleet =
            self.scope.fleet.ok_or_else(|| CloudError::Invalid("the call names no fleet".to_owned()))?;
        let of_fleet = tags::fleet_tag(fleet);
        let mut items = Vec::new();

        let filter = tags::to_pairs(&of_fleet).concat();
        for server in self.list::<Server>(SERVERS.list().query("tags", filter)).await? {
            if server.state() != MachineState::Deleting {
                items.extend(self.item(
                    "machine",
                    &server.id,
                    &ResourceOwner::parse(&server.metadata),
                    &server.created,
                ));
            }
        }

        let mut balancer_owners = Vec::new();
        for balancer in self.find_load_balancers(&of_fleet).await? {
            let owner = ResourceOwner::parse(&balancer.tags());
            if balancer.state() != LoadBalancerState::Deleting {
                items.extend(self.item("load-balancer", &balancer.id, &owner, &balancer.created_at));
            }
            balancer_owners.push(owner);
        }
        for address in self.list_summaries(FLOATING_IPS).await? {
            let owner = ResourceOwner::parse_description(&address.description);
            if !balancer_owners.contains(&owner) {
                items.extend(self.item(FLOATING_IP, &address.id, &owner, &address.created_at));
            }
        }

        // A hidden volume is a part of its snapshots.
        let snapshots = self.find_storage(SNAPSHOTS, &of_fleet).await?;
        let mut volumes = self.find_storage(VOLUMES, &of_fleet).await?;
        volumes.retain(|volume| {
            !volume.is_hidden() || snapshots.iter().all(|other| other.volume_id != volume.id)
        });
        for (kind, resources) in [("volume", volumes), ("snapshot", snapshots)] {
            for resource in resources.iter().filter(|resource| resource.status != "deleting") {
                let item = self.item(
                    kind,
                    &resource.id,
                    &ResourceOwner::parse(&resource.metadata),
                    &resource.created_at,
                );
                let retained = resource.is_retained() && !resource.is_hidden();
                items.extend(item.map(|item| InventoryItem { retained, ..item }));
            }
        }

        items.extend(self.network_inventory().await?);
        Ok(items)
    }

    /// Returns the networks of clusters, and those of organizations that no cluster uses.
    async fn network_inventory(&self) -> Result<Vec<InventoryItem>, CloudError> {
        let mut items = Vec::new();
        for group in self.list_summaries(GROUPS).await? {
            let owner = ResourceOwner::parse_description(&group.description);
            if let Some((cluster, _)) = &owner.cluster {
                items.extend(self.item("network", &network_id(*cluster), &owner, &group.created_at));
            }
        }

        let mut covered: BTreeSet<_> = items.iter().map(|item| item.organization).collect();
        for collection in [NETWORKS, ROUTERS] {
            for part in self.list_summaries(collection).await? {
                let owner = ResourceOwner::parse_description(&part.description);
                let item = self.item(ORGANIZATION_NETWORK, &part.id, &owner, &part.created_at);
                items.extend(item.filter(|item| covered.insert(item.organization)));
            }
        }
        Ok(items)
    }

    /// Returns `None` unless `owner` names the scope's fleet, and a cluster if the kind has one.
    fn item(&self, kind: &str, id: &str, owner: &ResourceOwner, created_at: &str) -> Option<InventoryItem> {
        let is_valid =
            owner.fleet == self.scope.fleet && owner.cluster.is_none() == (kind == ORGANIZATION_NETWORK);
        is_valid.then(|| InventoryItem {
            kind: kind.to_owned(),
            id: id.to_owned(),
            cluster: owner.cluster.as_ref().map(|(cluster, _)| *cluster),
            organization: owner.organization,
            retained: false,
            created_at: Some(tags::parse_time(created_at)),
        })
    }

    pub(crate) async fn delete_from_inventory(&self, item: &InventoryItem) -> Result<(), CloudError> {
        let owner = self.with_scope(CallScope { organization: item.organization, ..self.scope.clone() });
        // No cluster may start to use the network between the check and the deletion.
        let _guard =
            if item.kind == ORGANIZATION_NETWORK { Some(owner.lock_organization().await) } else { None };
        let is_same = |other: &InventoryItem| {
            (&other.kind, &other.id, other.cluster, other.organization)
                == (&item.kind, &item.id, item.cluster, item.organization)
        };
        if !self.inventory().await?.iter().any(is_same) {
            return Ok(());
        }

        let id = item.id.as_str();
        match (item.kind.as_str(), item.cluster) {
            ("machine", Some(cluster)) => owner.delete_server(cluster, id).await,
            ("load-balancer", Some(cluster)) => owner.delete_load_balancer(cluster, id).await,
            ("network", Some(cluster)) => owner.delete_network(cluster, id).await,
            ("volume", Some(cluster)) => owner.delete_volume(cluster, id).await,
            ("snapshot", Some(cluster)) => owner.delete_snapshot(cluster, id).await,
            (FLOATING_IP, _) => owner.send_if_exists(FLOATING_IPS.delete(id)).await.map(drop),
            (ORGANIZATION_NETWORK, _) if owner.delete_organization_network().await? => Ok(()),
            (ORGANIZATION_NETWORK, _) => Err(CloudError::Unavailable(format!(
                "the network {id} has ports that Roadstead did not create"
            ))),
            (kind, _) => Err(CloudError::Invalid(format!("cannot delete a resource of kind {kind:?}"))),
        }
    }
}
