//! Lists all resources of an account that carry the fleet's ID, and deletes those that the operator confirms.
//!
//! Both read AWS directly, without the caches. Not here: deciding which resources are orphans (`manager-server`).

use aws_sdk_ec2::primitives::DateTime;
use aws_sdk_ec2::types::InstanceStateName;
use cloud_interface::{CallScope, CloudError, InventoryItem, ResourceTags};

use crate::errors::SdkResultExt;
use crate::machines::{filter, from_tags, tag_filter, timestamp_from_aws};
use crate::{AwsProvider, names};

impl AwsProvider {
    pub(crate) async fn inventory(&self) -> Result<Vec<InventoryItem>, CloudError> {
        let fleet =
            self.scope.fleet.ok_or_else(|| CloudError::Invalid("the call names no fleet".to_owned()))?;
        let of_fleet = tag_filter(names::FLEET, &fleet.to_string());

        let mut items = Vec::new();
        for instance in self.describe_instances(Vec::new()).await? {
            let state = instance.state().and_then(|state| state.name());
            if !matches!(state, Some(InstanceStateName::ShuttingDown | InstanceStateName::Terminated)) {
                let tags = from_tags(instance.tags());
                items.extend(
                    instance.instance_id().map(|id| item("machine", id, &tags, instance.launch_time())),
                );
            }
        }

        for group in self.all_groups().await? {
            let network_id = names::network(group.cluster);
            if group.is_for_balancer() {
                items.push(item("load-balancer", &group.name, &group.tags, None));
            } else if group.is_for_network() && items.iter().all(|item| item.id != network_id) {
                items.push(item("network", &network_id, &group.tags, None));
            }
        }

        let pages = self.ec2.describe_volumes().filters(of_fleet.clone()).into_paginator();
        for volume in pages.items().send().try_collect().await.or_cloud_error("failed to list volumes")? {
            let tags = from_tags(volume.tags());
            // A root disk has no token. It is a part of its machine while it is attached.
            if tags.contains_key(names::TOKEN) || volume.attachments().is_empty() {
                items.extend(volume.volume_id().map(|id| item("volume", id, &tags, volume.create_time())));
            }
        }

        let pages = self.ec2.describe_snapshots().filters(of_fleet).into_paginator();
        for snapshot in pages.items().send().try_collect().await.or_cloud_error("failed to list snapshots")? {
            let tags = from_tags(snapshot.tags());
            items.extend(snapshot.snapshot_id().map(|id| item("snapshot", id, &tags, snapshot.start_time())));
        }

        for vpc in self.find_vpcs(filter("tag-key", names::VPC_OWNER)).await? {
            if self.find_groups(filter("vpc-id", &vpc.id)).await?.is_empty() {
                items.push(item("vpc", &vpc.id, &vpc.tags, None));
            }
        }

        Ok(items)
    }

    pub(crate) async fn delete_from_inventory(&self, item: &InventoryItem) -> Result<(), CloudError> {
        let owner = self.with_scope(CallScope { organization: item.organization, ..self.scope.clone() });
        // No cluster may start to use the VPC between the check and the deletion.
        let _guard = if item.kind == "vpc" { Some(owner.lock_organization().await) } else { None };
        let is_same = |other: &InventoryItem| {
            (&other.kind, &other.id, other.cluster, other.organization)
                == (&item.kind, &item.id, item.cluster, item.organization)
        };
        if !Box::pin(self.inventory()).await?.iter().any(is_same) {
            return Ok(());
        }

        let id = item.id.as_str();
        match (item.kind.as_str(), item.cluster) {
            ("machine", _) => self.terminate(id).await,
            ("load-balancer", Some(cluster)) => Box::pin(owner.delete_nlb(cluster, id)).await,
            ("network", Some(cluster)) => Box::pin(owner.delete_network(cluster, id)).await,
            ("vpc", _) => Box::pin(owner.delete_vpc(id)).await,
            ("volume", _) => {
                let deleted = self.ec2.delete_volume().volume_id(id).send().await;
                deleted.or_cloud_error(&format!("failed to delete {id}")).map(drop)
            }
            ("snapshot", _) => {
                let deleted = self.ec2.delete_snapshot().snapshot_id(id).send().await;
                deleted.or_cloud_error(&format!("failed to delete {id}")).map(drop)
            }
            (kind, _) => Err(CloudError::Invalid(format!("cannot delete a resource of kind {kind:?}"))),
        }
    }
}

fn item(kind: &str, id: &str, tags: &ResourceTags, created: Option<&DateTime>) -> InventoryItem {
    InventoryItem {
        kind: kind.to_owned(),
        id: id.to_owned(),
        cluster: tags.get(names::CLUSTER).and_then(|id| id.parse().ok()),
        organization: tags.get(names::ORGANIZATION).and_then(|id| id.parse().ok()),
        retained: tags.get("roadstead-retain").is_some_and(|value| value == "true"),
        created_at: created.map(|time| timestamp_from_aws(*time)).or_else(|| names::created_at(tags)),
    }
}
