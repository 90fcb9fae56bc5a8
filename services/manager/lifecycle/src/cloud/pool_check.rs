//! Refuses the settings of a node pool that its provider's description shows to be impossible.
//!
//! The zones depend on the organization's account and subnets, so the manager asks the provider for each such change.
//!
//! Not here: unknown machine types, which `reports::ProviderCatalog` refuses even while the provider is down, and
//! settings that only a create call can judge, such as an unknown image. The pool's conditions report those.

use std::time::Duration;

use base_ids::OrgId;
use cloud_interface::ProviderDescription;
use fleet_model::{CapacityType, FieldProblem, NodePool};
use futures::future::BoxFuture;
use manager_core::problem::ApiError;

use super::{ProviderCalls, accounts};
use crate::LifecycleState;

/// A provider responds from memory, or after one or two calls to its cloud.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings that a request sets. The others are not checked again, so that they never block another change.
#[derive(Debug, Default, PartialEq, Eq)]
struct ChangedSettings<'a> {
    /// True if the pool may have more machines than before.
    grows: bool,
    /// The new zones, each with its index.
    zones: Vec<(usize, &'a String)>,
    requires_spot: bool,
    /// The fields with a new value that a provider with a fixed image cannot apply.
    image_fields: Vec<&'static str>,
    disk_gib: Option<u32>,
    /// The types whose size must be compared with the reserved resources. An empty name is the default type.
    machine_types: Vec<&'a String>,
}

impl<'a> ChangedSettings<'a> {
    fn between(before: Option<&NodePool>, after: &'a NodePool) -> ChangedSettings<'a> {
        let max_size = |pool: &NodePool| pool.config.size_limits(pool.size).1;
        let is_spot = |pool: &NodePool| pool.config.capacity_type == Some(CapacityType::Spot);
        let is_new_zone = |zone: &String| before.is_none_or(|pool| !pool.config.zones.contains(zone));
        let is_known_to_fit = |name: &String| {
            reserved(after) == (0, 0)
                || before.is_some_and(|pool| {
                    reserved(pool) == reserved(after) && machine_types(pool).any(|other| other == name)
                })
        };

        let machine = &after.config.machine;
        let earlier = before.map(|pool| pool.config.machine.clone()).unwrap_or_default();
        let image_fields = [
            ("image", &machine.image, &earlier.image),
            ("instance_profile", &machine.instance_profile, &earlier.instance_profile),
            ("user_data", &machine.user_data, &earlier.user_data),
        ];

        ChangedSettings {
            grows: max_size(after) > before.map_or(0, max_size),
            zones: after.config.zones.iter().enumerate().filter(|(_, zone)| is_new_zone(zone)).collect(),
            requires_spot: is_spot(after) && !before.is_some_and(is_spot),
            image_fields: image_fields
                .into_iter()
                .filter_map(|(field, new, old)| (new.is_some() && new != old).then_some(field))
                .collect(),
            disk_gib: machine.disk_gib.filter(|size| earlier.disk_gib != Some(*size)),
            machine_types: machine_types(after).filter(|name| !is_known_to_fit(name)).collect(),
        }
    }
}

fn machine_types(pool: &NodePool) -> impl Iterator<Item = &String> {
    std::iter::once(&pool.machine_type).chain(&pool.config.additional_machine_types)
}

/// Returns the CPU in millicores and the memory in MiB that a pool's nodes keep from their pods.
fn reserved(pool: &NodePool) -> (u32, u64) {
    let node = &pool.config.node;
    let memory = [node.reserved_memory_mib, node.eviction_memory_mib].into_iter().flatten().map(u64::from);
    (node.reserved_cpu_millis.unwrap_or(0), memory.sum())
}

/// Checks a new pool, or a change of the pool `before`. If the provider does not respond, the change is accepted, so
/// that its outage blocks no request.
///
/// # Errors
/// `Unusable`, with the valid values for each field.
pub fn admit<'a>(
    state: &'a LifecycleState,
    organization: OrgId,
    before: Option<&'a NodePool>,
    after: &'a NodePool,
) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let changed = ChangedSettings::between(before, after);
        if changed == ChangedSettings::default() {
            return Ok(());
        }

        let problems = match describe(state, organization, &after.provider).await? {
            Some(description) => find_problems(&description, after, &changed),
            None => Vec::new(),
        };
        if problems.is_empty() { Ok(()) } else { Err(ApiError::Unusable(problems)) }
    })
}

/// Returns what the provider offers in the organization's account, or `None` if it does not respond.
pub(crate) async fn describe(
    state: &LifecycleState,
    organization: OrgId,
    provider: &str,
) -> Result<Option<ProviderDescription>, ApiError> {
    let access = accounts::load(state, organization).await?.decrypt(state, organization)?.remove(provider);
    let account =
        accounts::provider_account(state, organization, provider, access.unwrap_or_default()).await?;
    let calls = ProviderCalls::new(state, DESCRIBE_TIMEOUT);
    let described = match calls.provider(&account) {
        Ok(cloud) => calls.run(cloud.describe()).await,
        Err(error) => Err(error),
    };

    if let Err(error) = &described {
        tracing::info!(provider, error = %base_error::chain(error), "failed to describe a cloud provider");
    }
    Ok(described.ok())
}

fn find_problems(
    description: &ProviderDescription,
    pool: &NodePool,
    changed: &ChangedSettings<'_>,
) -> Vec<FieldProblem> {
    let provider = &pool.provider;
    let mut problems = Vec::new();
    if changed.grows && !description.capabilities.machines {
        problems.push(FieldProblem::new("/provider", format!("provider {provider} cannot create machines")));
    }

    for (index, zone) in changed.zones.iter().filter(|(_, zone)| !description.zones.contains(zone)) {
        let detail = match description.zones.join(", ").as_str() {
            "" => format!("provider {provider} has no zones"),
            zones => format!("unknown zone {zone:?}; the zones of provider {provider} are: {zones}"),
        };
        problems.push(FieldProblem::new(format!("/config/zones/{index}"), detail));
    }

    if changed.requires_spot && !description.capabilities.spot {
        let detail = format!("provider {provider} has no spot machines; use on_demand or spot_or_on_demand");
        problems.push(FieldProblem::new("/config/capacity_type", detail));
    }

    for field in changed.image_fields.iter().filter(|_| description.capabilities.fixed_image) {
        let detail =
            format!("the machines of provider {provider} have no image, instance profile or user data");
        problems.push(FieldProblem::new(format!("/config/machine/{field}"), detail));
    }

    if let Some(max) = description.capabilities.max_disk_gib.filter(|max| changed.disk_gib > Some(*max)) {
        let detail = format!(
            "provider {provider} allows at most {max} GiB; use cloud volumes, or the organization's own account"
        );
        problems.push(FieldProblem::new("/config/machine/disk_gib", detail));
    }

    let (reserved_millis, reserved_mib) = reserved(pool);
    for machine_type in changed.machine_types.iter().filter_map(|name| description.machine_type(name)) {
        let name = &machine_type.name;
        let cpu_millis = machine_type.cpu_millis;
        if reserved_millis >= cpu_millis {
            let detail = format!("leaves no CPU for pods on the type {name}, which has {cpu_millis}m");
            problems.push(FieldProblem::new("/config/node/reserved_cpu_millis", detail));
        }

        let memory_mib = machine_type.memory_bytes >> 20;
        if reserved_mib >= memory_mib {
            let is_reserved = pool.config.node.reserved_memory_mib.is_some();
            let field = if is_reserved { "reserved_memory_mib" } else { "eviction_memory_mib" };
            let detail = format!(
                "the reserved memory and the eviction threshold take {reserved_mib} MiB, and leave nothing for pods on \
                 the type {name}, which has {memory_mib} MiB"
            );
            problems.push(FieldProblem::new(format!("/config/node/{field}"), detail));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use cloud_interface::CloudProvider;
    use cloud_interface::fake::FakeProvider;
    use serde_json::{Value, json};

    use super::*;

    fn pool(config: &Value) -> NodePool {
        let pool = json!({
            "id": base_ids::NodePoolId::generate(), "cluster": "c", "name": "p", "size": 1, "provider": "fake",
            "machine_type": "large", "labels": {}, "taints": [], "state": "ready", "machines": [], "ready": 0,
            "created_at": "2026-01-01T00:00:00Z", "config": config,
        });
        serde_json::from_value(pool).unwrap()
    }

    #[tokio::test]
    async fn only_changed_settings_are_compared_with_the_description() {
        let full = FakeProvider::with_all_features().describe().await.unwrap();
        let basic = FakeProvider::new().describe().await.unwrap();
        let mut without_machines = basic.clone();
        without_machines.capabilities.machines = false;
        let mut fixed_image = basic.clone();
        fixed_image.capabilities.fixed_image = true;
        let setting = |field: &str| json!({"machine": {field: "x"}});
        let disk = |size: u32| json!({"machine": {"disk_gib": size}});
        let spot = json!({"capacity_type": "spot"});
        let cpu = json!({"node": {"reserved_cpu_millis": 1000}});
        let cpu_on_small =
            json!({"node": {"reserved_cpu_millis": 1000}, "additional_machine_types": ["small"]});
        let memory =
            |reserved: u32| json!({"node": {"reserved_memory_mib": reserved, "eviction_memory_mib": 384}});

        for (description, before, after, expected) in [
            (&full, None, json!({"zones": ["nowhere-2"], "capacity_type": "spot"}), ""),
            (
                &full,
                None,
                json!({"zones": ["nowhere-1", "moon"]}),
                "/config/zones/1: unknown zone \"moon\"; the zones of provider fake are: nowhere-1, nowhere-2",
            ),
            (&full, Some(json!({})), json!({"zones": ["moon"]}), "/config/zones/0: unknown zone"),
            (&full, Some(json!({"zones": ["gone"]})), json!({"zones": ["gone", "nowhere-1"]}), ""),
            (&basic, None, json!({"zones": ["a"]}), "/config/zones/0: provider fake has no zones"),
            (&basic, None, spot.clone(), "/config/capacity_type: provider fake has no spot machines"),
            (&basic, Some(spot.clone()), spot, ""),
            (&basic, None, json!({"capacity_type": "spot_or_on_demand"}), ""),
            (&basic, None, cpu.clone(), ""),
            (&basic, Some(cpu), cpu_on_small.clone(), "/config/node/reserved_cpu_millis: leaves no CPU"),
            (&basic, Some(cpu_on_small.clone()), cpu_on_small, ""),
            (&basic, None, memory(15_999), ""),
            (&basic, Some(memory(15_999)), memory(16_000), "/config/node/reserved_memory_mib: "),
            (
                &basic,
                None,
                json!({"node": {"eviction_memory_mib": 20_000}}),
                "/config/node/eviction_memory_mib: ",
            ),
            (&basic, None, setting("image"), ""),
            (&fixed_image, None, setting("image"), "/config/machine/image: the machines of provider fake"),
            (&fixed_image, None, setting("instance_profile"), "/config/machine/instance_profile: "),
            (&fixed_image, Some(json!({})), setting("user_data"), "/config/machine/user_data: "),
            (&fixed_image, Some(setting("image")), setting("image"), ""),
            (&fixed_image, Some(setting("image")), json!({}), ""),
            (&basic, None, disk(1000), ""),
            (
                &basic,
                Some(disk(1000)),
                disk(1001),
                "/config/machine/disk_gib: provider fake allows at most 1000 GiB",
            ),
            (&basic, Some(disk(1001)), disk(1001), ""),
            (&without_machines, None, json!({}), "/provider: provider fake cannot create machines"),
            (&without_machines, Some(json!({"autoscaling": {}})), json!({}), ""),
        ] {
            let earlier = before.as_ref().map(pool);
            let desired = pool(&after);
            let changed = ChangedSettings::between(earlier.as_ref(), &desired);

            let problems = find_problems(description, &desired, &changed);
            assert_eq!(problems.len(), usize::from(!expected.is_empty()), "{after}: {problems:?}");
            assert!(problems.iter().all(|problem| problem.to_string().starts_with(expected)), "{problems:?}");
        }
    }
}
