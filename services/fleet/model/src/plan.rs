//! Plans, which limit what an organization may use, and the rules for comparing usage with them.
//!
//! Not here: the fields of a price list, and statements (`billing`).

use base_ids::Slug;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::billing::PriceList;
use crate::shard::ShardName;
use crate::store::UpdateStorage;
use crate::{FieldProblem, MachineType};

/// The built-in plan of the organizations that sign up by themselves. It has a value for every limit.
pub const SIGN_UP_PLAN: &str = "sign-up";

/// The built-in plan without limits. Organizations that the operator creates start with it.
pub const UNLIMITED_PLAN: &str = "unlimited";

/// The largest value of a limit. It fits into the 32-bit integers of generated clients.
const MAX_LIMIT: u32 = 1_000_000_000;

/// The smallest and the usual share of one cluster, in MiB. A new cluster works with the first. The second is the
/// cells' default.
const MEMORY_SHARE_MIB: (u32, u32) = (UpdateStorage::MIN_MEMORY_MIB, 1024);
const STORAGE_SHARE_MIB: (u32, u32) = (1, 512);
const BACKUP_SHARE_MIB: (u32, u32) = (1, 8192);
/// The same for cloud volumes and snapshots, in GiB. A cluster works without any.
const VOLUME_SHARE_GIB: (u32, u32) = (0, 1024);

/// A named set of limits and prices that the operator assigns to organizations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BillingPlan {
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub name: Slug,
    #[serde(default)]
    pub limits: PlanLimits,
    /// The shard to which an organization moves when it gets this plan. With null, it stays where it is. A change does
    /// not move the organizations that have the plan already.
    #[serde(default)]
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub shard: Option<ShardName>,
    /// The plan's latest prices, which may not have started yet. With null, the default prices apply.
    // They are stored in the plan's price history, so a plan that is read from the database has none.
    #[serde(default)]
    pub prices: Option<PriceList>,
}

/// Changes to a plan, as a JSON merge patch (RFC 7396).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct UpdateBillingPlan {
    pub limits: Option<PlanLimits>,
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub shard: Option<ShardName>,
    pub prices: Option<PriceList>,
}

/// The limits of one organization. Null means no limit, except for `allow_public_links`.
///
/// Each cluster reserves an equal share of the memory, storage and backup limits: the limit divided by `clusters`.
/// Without a limit on clusters, the share is the cells' default, or the whole limit if that is less. A change that raises
/// `clusters` also raises those of these limits that it does not name, so that each cluster keeps its share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PlanLimits {
    /// Clusters, including forks. Deleted clusters do not count.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub clusters: Option<u32>,
    /// Control plane replicas of all clusters.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub replicas: Option<u32>,
    /// Memory budgets of all control planes, in MiB. A cluster counts once, however many replicas it has.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub memory_mib: Option<u32>,
    /// Storage for the Kubernetes objects of all clusters, in MiB.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub storage_mib: Option<u32>,
    /// Backup space of all clusters, in MiB. A cluster that fills its share loses its oldest restore points.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub backup_mib: Option<u32>,
    /// Sum of the sizes of all node pools.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub machines: Option<u32>,
    /// Virtual CPUs of those machines.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub vcpus: Option<u32>,
    /// Load balancers for the Services of all clusters.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub load_balancers: Option<u32>,
    /// Cloud volumes and snapshots of all clusters, in GiB. Each cluster reserves a share, as for storage.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub volume_gib: Option<u32>,
    /// Requests about the organization to the management API, for each manager.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 1_000_000_000)]
    pub requests_per_minute: Option<u32>,
    /// Those requests that create or change something, for each manager. Deletions do not count.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 1_000_000_000)]
    pub changes_per_hour: Option<u32>,
    /// Deleted clusters that are not purged yet. At the limit, no cluster can be created.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub deleted_clusters: Option<u32>,
    /// Dedicated cells, including those for quarantines. It replaces the fleet's limit for each organization.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub dedicated_cells: Option<u32>,
    /// Members, including invited ones.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub members: Option<u32>,
    /// API tokens, including expired ones and those of service accounts.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub api_tokens: Option<u32>,
    /// Service accounts.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub service_accounts: Option<u32>,
    /// Links of all clusters, including those of forks.
    #[serde(deserialize_with = "crate::whole_number")]
    #[schema(maximum = 1_000_000_000)]
    pub max_links: Option<u32>,
    /// Allows links that anyone can open without signing in. Null forbids them, as false does.
    pub allow_public_links: Option<bool>,
}

/// An organization's plan, and whether it is suspended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Subscription {
    /// Name of the plan. In a patch, null selects the built-in plan `unlimited`.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub plan: Slug,
    /// While true, the organization's clusters are hibernated, and its members can only read and delete.
    #[schema(value_type = Option<bool>)]
    pub suspended: bool,
    /// The reason for the suspension. The organization's members and the clusters' clients see it.
    #[schema(max_length = 200, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]*$")]
    pub suspension_reason: Option<String>,
}

impl Subscription {
    /// Returns the subscription of an organization that has just signed up.
    pub fn sign_up() -> Subscription {
        Subscription { plan: built_in_name(SIGN_UP_PLAN), ..Subscription::default() }
    }

    pub fn is_sign_up(&self) -> bool {
        self.plan.as_str() == SIGN_UP_PLAN
    }
}

/// The subscription of an organization that has no stored one. Only the operator can create such an organization.
impl Default for Subscription {
    fn default() -> Subscription {
        Subscription { plan: built_in_name(UNLIMITED_PLAN), suspended: false, suspension_reason: None }
    }
}

impl BillingPlan {
    /// Returns the plan `name` as it applies, given the operator's `stored` plan of that name. A built-in plan exists
    /// without a stored one. The operator can change the limits of `sign-up`, but cannot remove any.
    pub fn effective(name: &str, stored: Option<BillingPlan>) -> Option<BillingPlan> {
        let (limits, shard) = match name {
            UNLIMITED_PLAN => (PlanLimits::unlimited(), None),
            SIGN_UP_PLAN => {
                let (limits, shard) = stored.map(|plan| (plan.limits, plan.shard)).unwrap_or_default();
                (limits.or_sign_up_limits(), shard)
            }
            _ => return stored,
        };
        Some(BillingPlan { name: built_in_name(name), limits, shard, prices: None })
    }
}

fn built_in_name(name: &str) -> Slug {
    name.parse().expect("the built-in plans have valid names")
}

/// One limit of an organization's plan, and its usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OrganizationQuota {
    /// The field of the plan's limits.
    pub name: String,
    /// Null if there is no limit.
    pub limit: Option<u32>,
    /// For memory, storage and backups, the sum of the clusters' shares. Null if it is not counted.
    pub used: Option<u64>,
}

/// The part of an organization's limits that the cells enforce for one cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterLimits {
    pub memory_mib: Option<u32>,
    pub storage_mib: Option<u32>,
    pub backup_mib: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_gib: Option<u32>,
    /// The limit of the whole organization.
    pub load_balancers: Option<u32>,
    /// The number of those that this cluster may have.
    pub granted_load_balancers: u32,
}

/// The resources that an organization has requested.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OrganizationUsage {
    pub clusters: u64,
    /// Clusters in their retention period. They keep their shares of storage, backup space and volumes.
    pub deleted_clusters: u64,
    pub replicas: u64,
    pub machines: u64,
    pub cpu_millis: u64,
    /// Machines whose provider does not describe their type. They are missing from `cpu_millis`.
    pub machines_of_unknown_size: u64,
    pub load_balancers: u64,
    /// The size of the volumes and snapshots that purged clusters have left in the operator's accounts.
    pub retained_bytes: u64,
    /// Replicas of the clusters that have requested dedicated cells or use them.
    pub dedicated_cells: u64,
    pub members: u64,
    pub api_tokens: u64,
    pub service_accounts: u64,
    /// The links of clusters that are not deleted.
    pub links: u64,
    /// Those of them that an admin has made public.
    pub public_links: u64,
}

impl PlanLimits {
    /// Returns the limits of the built-in plan `unlimited`.
    pub fn unlimited() -> PlanLimits {
        PlanLimits { allow_public_links: Some(true), ..PlanLimits::default() }
    }

    /// A plan must say so, because a public link publishes a tenant's pages under the operator's domain.
    pub fn allows_public_links(&self) -> bool {
        self.allow_public_links == Some(true)
    }

    /// Returns the number of links that an organization with `usage` can still add.
    pub fn free_links(&self, usage: OrganizationUsage) -> usize {
        self.max_links.map_or(usize::MAX, |limit| u64::from(limit).saturating_sub(usage.links) as usize)
    }

    /// Gives each unset limit its built-in value: enough to try the service, and too little to harm the fleet.
    fn or_sign_up_limits(self) -> PlanLimits {
        PlanLimits {
            clusters: self.clusters.or(Some(3)),
            replicas: self.replicas.or(Some(9)),
            memory_mib: self.memory_mib.or(Some(3 * 512)),
            storage_mib: self.storage_mib.or(Some(3 * 128)),
            backup_mib: self.backup_mib.or(Some(3 * 1024)),
            machines: self.machines.or(Some(0)),
            vcpus: self.vcpus.or(Some(0)),
            load_balancers: self.load_balancers.or(Some(0)),
            volume_gib: self.volume_gib.or(Some(0)),
            requests_per_minute: self.requests_per_minute.or(Some(6000)),
            changes_per_hour: self.changes_per_hour.or(Some(300)),
            deleted_clusters: self.deleted_clusters.or(Some(3)),
            dedicated_cells: self.dedicated_cells.or(Some(0)),
            members: self.members.or(Some(10)),
            api_tokens: self.api_tokens.or(Some(50)),
            service_accounts: self.service_accounts.or(Some(10)),
            max_links: self.max_links.or(Some(10)),
            allow_public_links: self.allow_public_links,
        }
    }

    /// Returns one problem for each value that is out of range, with a pointer such as `/limits/clusters`.
    pub fn validate(&self) -> Vec<FieldProblem> {
        let check = |OrganizationQuota { name, limit, .. }| {
            let min = u32::from(name == "requests_per_minute" || name == "changes_per_hour");
            let detail = format!("must be between {min} and {MAX_LIMIT}");
            (!(min..=MAX_LIMIT).contains(&limit?))
                .then(|| FieldProblem::new(format!("/limits/{name}"), detail))
        };
        self.quotas(OrganizationUsage::default()).into_iter().filter_map(check).collect()
    }

    /// Returns the limits of a cluster that was granted `granted_load_balancers`.
    pub fn for_cluster(&self, granted_load_balancers: u32) -> ClusterLimits {
        let share = |limit: Option<u32>, (min, usual): (u32, u32)| {
            let limit = limit?;
            Some(self.clusters.map_or(limit.min(usual), |clusters| limit / clusters.max(1)).max(min))
        };
        ClusterLimits {
            memory_mib: share(self.memory_mib, MEMORY_SHARE_MIB),
            storage_mib: share(self.storage_mib, STORAGE_SHARE_MIB),
            backup_mib: share(self.backup_mib, BACKUP_SHARE_MIB),
            volume_gib: share(self.volume_gib, VOLUME_SHARE_GIB),
            load_balancers: self.load_balancers,
            granted_load_balancers: granted_load_balancers.min(self.load_balancers.unwrap_or(0)),
        }
    }

    /// Raises the shared limits that a higher `clusters` would spread thinner than in `before`. `after` has the limits
    /// that would apply with `self`. A limit for which `is_named` holds has been chosen, and stays.
    pub fn keep_shares(&mut self, before: &PlanLimits, after: &PlanLimits, is_named: impl Fn(&str) -> bool) {
        let Some(clusters) = after.clusters.filter(|_| after.clusters > before.clusters) else { return };
        let limits =
            [&mut self.memory_mib, &mut self.storage_mib, &mut self.backup_mib, &mut self.volume_gib];
        for (limit, ((name, old), (_, new))) in
            limits.into_iter().zip(before.shares().into_iter().zip(after.shares()))
        {
            if let Some(share) = old.filter(|old| new.is_some_and(|new| new < *old) && !is_named(name)) {
                *limit = Some(share.saturating_mul(clusters).min(MAX_LIMIT));
            }
        }
    }

    /// Returns one cluster's share of each shared limit.
    fn shares(&self) -> [(&'static str, Option<u32>); 4] {
        let shares = self.for_cluster(0);
        [
            ("memory_mib", shares.memory_mib),
            ("storage_mib", shares.storage_mib),
            ("backup_mib", shares.backup_mib),
            ("volume_gib", shares.volume_gib),
        ]
    }

    /// Returns a sentence for each limit, and each cluster's share of one, that is lower in `after`.
    pub fn reductions(&self, after: &PlanLimits) -> Vec<String> {
        let describe = |subject: String, old: Option<u32>, new: Option<u32>| match (old, new?) {
            (None, new) => Some(format!("{subject} falls from unlimited to {new}.")),
            (Some(old), new) => (new < old).then(|| format!("{subject} falls from {old} to {new}.")),
        };

        let unused = OrganizationUsage::default();
        let limits = self.quotas(unused).into_iter().zip(after.quotas(unused));
        let limits =
            limits.filter_map(|(old, new)| describe(format!("The limit {}", old.name), old.limit, new.limit));
        let shares = self.shares().into_iter().zip(after.shares());
        let shares = shares.filter_map(|((name, old), (_, new))| {
            describe(format!("Each cluster's share of {name}"), old, new)
        });
        limits.chain(shares).collect()
    }

    /// Returns every limit with its usage.
    pub fn quotas(&self, usage: OrganizationUsage) -> Vec<OrganizationQuota> {
        let shares = self.for_cluster(0);
        let reserved = |share: Option<u32>| Some(u64::from(share?) * usage.clusters);
        let stored = |share: Option<u32>| Some(u64::from(share?) * (usage.clusters + usage.deleted_clusters));
        let retained_gib = usage.retained_bytes.div_ceil(1 << 30);
        let quotas = [
            ("clusters", self.clusters, Some(usage.clusters)),
            ("replicas", self.replicas, Some(usage.replicas)),
            ("memory_mib", self.memory_mib, reserved(shares.memory_mib)),
            ("storage_mib", self.storage_mib, stored(shares.storage_mib)),
            ("backup_mib", self.backup_mib, stored(shares.backup_mib)),
            ("machines", self.machines, Some(usage.machines)),
            ("vcpus", self.vcpus, Some(usage.cpu_millis.div_ceil(1000))),
            ("load_balancers", self.load_balancers, Some(usage.load_balancers)),
            ("volume_gib", self.volume_gib, stored(shares.volume_gib).map(|gib| gib + retained_gib)),
            ("requests_per_minute", self.requests_per_minute, None),
            ("changes_per_hour", self.changes_per_hour, None),
            ("deleted_clusters", self.deleted_clusters, Some(usage.deleted_clusters)),
            ("dedicated_cells", self.dedicated_cells, Some(usage.dedicated_cells)),
            ("members", self.members, Some(usage.members)),
            ("api_tokens", self.api_tokens, Some(usage.api_tokens)),
            ("service_accounts", self.service_accounts, Some(usage.service_accounts)),
            ("max_links", self.max_links, Some(usage.links)),
        ];
        quotas.map(|(name, limit, used)| OrganizationQuota { name: name.to_owned(), limit, used }).into()
    }

    /// Decides whether a change from `before` to `after` is allowed. An organization that is above a limit may still
    /// make every change that does not add to it.
    ///
    /// # Errors
    /// Returns a message with the first exceeded limit and its usage.
    pub fn check(&self, before: OrganizationUsage, after: OrganizationUsage) -> Result<(), String> {
        // A deletion is never refused, because machines cost money. This limit stops the next creation instead.
        let deleted = before.deleted_clusters;
        let adds_cluster = after.clusters + after.deleted_clusters > before.clusters + deleted;
        if let Some(limit) = self.deleted_clusters
            && adds_cluster
            && deleted >= u64::from(limit.max(1))
        {
            return Err(format!(
                "exceeded quota for deleted_clusters: limit {limit}, used {deleted}; purge a deleted cluster, or ask \
                 the operator for a larger plan"
            ));
        }

        let has_deleted = after.deleted_clusters > 0;
        let has_retained = after.retained_bytes > 0;
        for (before, after) in self.quotas(before).into_iter().zip(self.quotas(after)) {
            if let (Some(limit), Some(used), Some(desired)) = (before.limit, before.used, after.used)
                && desired > used.max(limit.into())
            {
                let counts_deleted = has_deleted
                    && matches!(before.name.as_str(), "storage_mib" | "backup_mib" | "volume_gib");
                let advice = if counts_deleted { "purge a deleted cluster" } else { "free some" };
                let counts_retained = has_retained && before.name == "volume_gib";
                let advice = if counts_retained { "delete a retained volume" } else { advice };
                return Err(format!(
                    "exceeded quota for {}: limit {limit}, used {used}, requested {}; {advice}, or ask the \
                     operator for a larger plan",
                    before.name,
                    desired - used
                ));
            }
        }
        if self.vcpus.is_some() && after.machines_of_unknown_size > before.machines_of_unknown_size {
            return Err("the plan limits vcpus, and the size of this machine type is unknown".to_owned());
        }
        Ok(())
    }
}

/// Finds a machine type. An empty `provider` matches every provider, and an empty `name` the default type.
pub fn find_machine_type<'a>(
    types: &'a [MachineType],
    provider: &str,
    name: &str,
) -> Option<&'a MachineType> {
    types.iter().find(|offered| {
        (provider.is_empty() || offered.provider == provider)
            && (offered.name == name || (name.is_empty() && offered.default))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_plan_sign_up_has_every_limit_whatever_is_stored() {
        let raised = json!({"name": SIGN_UP_PLAN, "limits": {"clusters": 5, "storage_mib": null}});
        for (stored, clusters) in [(None, 3), (Some(serde_json::from_value(raised).unwrap()), 5)] {
            let limits = BillingPlan::effective(SIGN_UP_PLAN, stored).unwrap().limits;
            assert_eq!(limits.clusters, Some(clusters));

            let mut fields = serde_json::to_value(limits).unwrap();
            let fields = fields.as_object_mut().unwrap();
            fields.remove("allow_public_links").unwrap();
            assert!(fields.values().all(serde_json::Value::is_number), "{fields:?}");
            assert_eq!(limits.quotas(OrganizationUsage::default()).len(), fields.len());
        }
    }

    #[test]
    fn only_a_plan_that_says_so_allows_public_links() {
        for (name, stored_limits, expected) in [
            (UNLIMITED_PLAN, None, true),
            (SIGN_UP_PLAN, None, false),
            (SIGN_UP_PLAN, Some(json!({"clusters": 5})), false),
            (SIGN_UP_PLAN, Some(json!({"allow_public_links": true})), true),
            ("team", Some(json!({"clusters": 5})), false),
            ("team", Some(json!({"allow_public_links": false})), false),
            ("team", Some(json!({"allow_public_links": true})), true),
        ] {
            let stored = stored_limits.as_ref().map(|limits| json!({"name": name, "limits": limits}));
            let stored = stored.map(|plan| serde_json::from_value(plan).unwrap());
            let limits = BillingPlan::effective(name, stored).unwrap().limits;
            assert_eq!(limits.allows_public_links(), expected, "{name}: {stored_limits:?}");
        }
    }

    #[test]
    fn only_growth_beyond_a_limit_is_refused() {
        let clusters = |clusters| OrganizationUsage { clusters, ..OrganizationUsage::default() };
        let cpus = |cpu_millis| OrganizationUsage { cpu_millis, ..OrganizationUsage::default() };
        let one_deleted = |live| OrganizationUsage { deleted_clusters: 1, ..clusters(live) };
        let retained = |live| OrganizationUsage { retained_bytes: 1, ..clusters(live) };
        let links = |links| OrganizationUsage { links, ..OrganizationUsage::default() };
        let unknown = OrganizationUsage { machines_of_unknown_size: 1, ..OrganizationUsage::default() };

        for (limits, before, after, expected) in [
            (json!({}), clusters(0), clusters(9), "allowed"),
            (json!({"clusters": 2}), clusters(1), clusters(2), "allowed"),
            (json!({"clusters": 2}), clusters(2), clusters(3), "clusters: limit 2, used 2, requested 1"),
            (json!({"clusters": 2}), clusters(5), clusters(5), "allowed"),
            (json!({"clusters": 4, "memory_mib": 100}), clusters(3), clusters(4), "allowed"),
            (
                json!({"clusters": 9, "memory_mib": 32}),
                clusters(2),
                clusters(3),
                "memory_mib: limit 32, used 32",
            ),
            (json!({"storage_mib": 10}), clusters(0), clusters(1), "allowed"),
            (json!({"storage_mib": 1024}), clusters(2), clusters(3), "storage_mib: limit 1024, used 1024"),
            (json!({"clusters": 2, "memory_mib": 100}), one_deleted(1), one_deleted(2), "allowed"),
            (json!({"clusters": 2, "storage_mib": 10}), one_deleted(1), one_deleted(2), "purge a deleted"),
            (json!({"clusters": 2, "backup_mib": 10}), one_deleted(1), one_deleted(2), "limit 10, used 10"),
            (json!({"clusters": 2, "storage_mib": 10}), one_deleted(1), clusters(2), "allowed"),
            (json!({"deleted_clusters": 2}), one_deleted(1), one_deleted(2), "allowed"),
            (json!({"deleted_clusters": 1}), one_deleted(1), one_deleted(2), "deleted_clusters: limit 1"),
            (json!({"deleted_clusters": 0}), one_deleted(1), clusters(2), "allowed"),
            (json!({"deleted_clusters": 0}), clusters(1), clusters(2), "allowed"),
            (json!({"volume_gib": 0}), clusters(1), clusters(2), "allowed"),
            (json!({"volume_gib": 2048}), clusters(2), clusters(3), "volume_gib: limit 2048, used 2048"),
            (json!({"clusters": 2, "volume_gib": 10}), one_deleted(1), one_deleted(2), "purge a deleted"),
            (json!({"clusters": 2, "volume_gib": 10}), retained(0), retained(1), "allowed"),
            (json!({"clusters": 2, "volume_gib": 10}), retained(1), retained(2), "delete a retained"),
            (json!({"vcpus": 2}), cpus(2000), cpus(2500), "vcpus: limit 2, used 2, requested 1"),
            (json!({"vcpus": 2}), cpus(0), unknown, "is unknown"),
            (json!({"max_links": 2}), links(1), links(2), "allowed"),
            (json!({"max_links": 2}), links(1), links(3), "max_links: limit 2, used 1, requested 2"),
        ] {
            let limits: PlanLimits = serde_json::from_value(limits).unwrap();
            let actual = limits.check(before, after).err().unwrap_or_else(|| "allowed".to_owned());
            assert!(actual.contains(expected), "{limits:?}: {actual}");
        }
    }
}
