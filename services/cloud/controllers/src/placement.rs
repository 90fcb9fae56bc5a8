//! Pure functions that choose the type, the zone and the capacity type of a new machine.

use std::collections::BTreeMap;

use cloud_interface::{CapacityType, CloudError, ProviderDescription};

use crate::model::NodePoolSpec;

/// One way to buy a machine for a pool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineChoice {
    /// Never empty.
    pub machine_type: String,
    /// Empty if the provider has no zones.
    pub zone: String,
    pub spot: bool,
}

/// Returns the choices that both the pool and the provider allow, best first: spot before on-demand, then the zone with
/// the fewest machines according to `zone_sizes`, then the order of the pool's types.
///
/// # Errors
/// `Invalid` if there is none.
pub(crate) fn offered_choices(
    pool: &NodePoolSpec,
    description: &ProviderDescription,
    zone_sizes: &BTreeMap<&str, usize>,
) -> Result<Vec<MachineChoice>, CloudError> {
    let config = &pool.config;
    let requested = || std::iter::once(&pool.machine_type).chain(&config.additional_machine_types);
    let types: Vec<&String> =
        requested().filter_map(|name| description.machine_type(name)).map(|item| &item.name).collect();
    if types.is_empty() {
        let offered: Vec<&String> = description.machine_types.iter().map(|item| &item.name).collect();
        let name = &pool.machine_type;
        return Err(CloudError::Invalid(format!(
            "unknown machine type {name:?}; available types: {offered:?}"
        )));
    }

    let mut zones: Vec<&str> = match (config.zones.is_empty(), description.zones.is_empty()) {
        (true, true) => vec![""],
        (true, false) => description.zones.iter().map(String::as_str).collect(),
        (false, _) => {
            config.zones.iter().filter(|zone| description.zones.contains(zone)).map(String::as_str).collect()
        }
    };
    if zones.is_empty() {
        let requested = &config.zones;
        let offered = &description.zones;
        return Err(CloudError::Invalid(format!(
            "unknown zones {requested:?}; available zones: {offered:?}"
        )));
    }
    zones.sort_by_key(|zone| zone_sizes.get(zone).copied().unwrap_or(0));

    let capacity_types = match (config.capacity_type.unwrap_or_default(), description.capabilities.spot) {
        (CapacityType::OnDemand, _) | (CapacityType::SpotOrOnDemand, false) => vec![false],
        (CapacityType::SpotOrOnDemand, true) => vec![true, false],
        (CapacityType::Spot, true) => vec![true],
        (CapacityType::Spot, false) => return Err(CloudError::Invalid("it has no spot machines".to_owned())),
    };

    let mut choices = Vec::new();
    for spot in capacity_types {
        for zone in &zones {
            let choice = |name: &&String| MachineChoice {
                machine_type: (*name).clone(),
                zone: (*zone).to_owned(),
                spot,
            };
            choices.extend(types.iter().map(choice));
        }
    }
    Ok(choices)
}

#[cfg(test)]
mod tests {
    use cloud_interface::CloudProvider;
    use cloud_interface::fake::FakeProvider;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn choices_are_ordered_by_capacity_type_zone_and_type() {
        let description = FakeProvider::with_all_features().describe().await.unwrap();
        for (config, expected) in [
            (json!({}), "small nowhere-2, small nowhere-1"),
            (
                json!({"additional_machine_types": ["gone", "large"]}),
                "small nowhere-2, large nowhere-2, small nowhere-1, large nowhere-1",
            ),
            (
                json!({"zones": ["gone", "nowhere-1"], "capacity_type": "spot_or_on_demand"}),
                "small nowhere-1 spot, small nowhere-1",
            ),
            (json!({"zones": ["gone"]}), "InvalidRequest"),
        ] {
            let pool = json!({
                "id": base_ids::NodePoolId::generate(), "name": "p", "size": 1, "machine_type": "", "labels": {},
                "taints": [], "deleting": false, "provider": "", "config": config,
            });
            let pool: NodePoolSpec = serde_json::from_value(pool).unwrap();
            let describe = |choice: &MachineChoice| {
                format!("{} {}{}", choice.machine_type, choice.zone, if choice.spot { " spot" } else { "" })
            };

            let actual = match offered_choices(&pool, &description, &[("nowhere-1", 1)].into()) {
                Ok(choices) => choices.iter().map(describe).collect::<Vec<_>>().join(", "),
                Err(error) => error.reason().to_owned(),
            };
            assert_eq!(actual, expected, "{config}");
        }
    }
}
