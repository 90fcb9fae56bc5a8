//! Warns in a plan about the machines and the data that a change would take. Start at [`warning`].
//!
//! The manager's dry run supplies the sentences. A plan never fails because of it.

use std::time::Duration;

use fleet_model::dry_run::DryRun;
use fleet_model::{ClusterRef, UpdateCluster, UpdateNodePool, merge_patch};
use serde_json::json;

use super::{access_entry, addon, cluster, cluster_settings, node_pool, switches};
use crate::diagnostic::Diagnostic;
use crate::resource::RequestContext;
use crate::value::AttributeMap;

/// The manager gives up on a cluster after 6 s, and on a cloud provider after 5 s.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The arguments whose values cannot disrupt anything, so that it does not matter if they are unknown.
const HARMLESS: [&str; 3] = ["labels", "timeouts", "wait_for_ready"];

/// The planned change of one resource. A replacement is a `Destroy`, because Terraform plans its creation separately.
#[derive(Clone, Copy)]
pub enum ResourceChange<'a> {
    Create(&'a AttributeMap),
    Update { state: &'a AttributeMap, planned: &'a AttributeMap },
    Destroy(&'a AttributeMap),
}

impl<'a> ResourceChange<'a> {
    /// Returns the attributes that identify the resource now.
    fn object(self) -> &'a AttributeMap {
        match self {
            ResourceChange::Create(object)
            | ResourceChange::Update { state: object, .. }
            | ResourceChange::Destroy(object) => object,
        }
    }
}

/// Returns the warning about a change, unless it is harmless. `config` is empty for a destroy.
pub async fn warning(
    ctx: &RequestContext,
    type_name: &str,
    change: ResourceChange<'_>,
    config: &AttributeMap,
) -> Option<Diagnostic> {
    let object = change.object();
    let cluster = cluster_of(type_name, object)?;
    let organization = ctx.organization(object).ok()?;

    let mut messages = Vec::new();
    for dry_run in dry_runs(type_name, change) {
        let outcome =
            tokio::time::timeout(TIMEOUT, ctx.client().dry_run(&organization, cluster.clone(), &dry_run))
                .await;
        let reason = match outcome {
            Ok(Ok(impact)) => {
                messages.extend(impact.messages.into_iter().filter(|_| impact.needs_confirmation));
                continue;
            }
            // The cluster does not exist yet, or the resource no longer does.
            Ok(Err(error)) if error.is_not_found() && !matches!(change, ResourceChange::Update { .. }) => {
                continue;
            }
            Ok(Err(error)) => base_error::chain(&error).to_string(),
            Err(_) => "the manager did not respond in time".to_owned(),
        };
        let reason = reason.trim_end_matches('.');
        messages
            .push(format!("The effects of this change are unknown, because its dry run failed: {reason}."));
    }

    let is_unknown = |name: &&str| !config.get(name).is_known() && !HARMLESS.contains(name);
    let unknown: Vec<&str> = config.0.keys().map(String::as_str).filter(is_unknown).collect();
    if matches!(change, ResourceChange::Update { .. }) && !unknown.is_empty() {
        messages.push(format!(
            "The effects of these arguments are unknown until the apply: {}.",
            unknown.join(", ")
        ));
    }

    (!messages.is_empty()).then(|| Diagnostic::warning(summary(type_name, change), messages.join("\n")))
}

/// Names the resource, because Terraform shows only one of the warnings that have the same summary.
fn summary(type_name: &str, change: ResourceChange<'_>) -> String {
    let verb = match change {
        ResourceChange::Create(_) => "creating",
        ResourceChange::Update { .. } => "updating",
        ResourceChange::Destroy(_) => "destroying",
    };
    let object = change.object();
    let name = object.text("name").map(|name| format!(" {name}")).unwrap_or_default();
    let cluster = object.text("cluster_name").or(object.text("cluster"));
    let owner = cluster.map(|cluster| format!(" of cluster {cluster}")).unwrap_or_default();
    format!("Effects of {verb} the {type_name}{name}{owner}")
}

/// Returns `None` for a type that has no dry runs, and while the cluster is unknown.
fn cluster_of(type_name: &str, object: &AttributeMap) -> Option<ClusterRef> {
    let reference = match type_name {
        cluster::TYPE => object.text("id"),
        node_pool::TYPE => object.text("cluster_id"),
        cluster_settings::TYPE | access_entry::TYPE | addon::TYPE | switches::HIBERNATION_TYPE => {
            object.text("cluster")
        }
        _ => None,
    };
    reference?.parse().ok()
}

/// Returns the dry runs of the requests that the apply would send. An unknown value counts as unchanged.
fn dry_runs(type_name: &str, change: ResourceChange<'_>) -> Vec<DryRun> {
    let empty = AttributeMap::default();
    let (state, planned) = match change {
        ResourceChange::Destroy(state) => return destruction(type_name, state).into_iter().collect(),
        ResourceChange::Create(planned) => (&empty, planned),
        ResourceChange::Update { state, planned } => (state, planned),
    };
    let mut planned = planned.clone();
    for (name, value) in planned.0.iter_mut().filter(|(_, value)| !value.is_known()) {
        *value = state.get(name).clone();
    }

    let is_new = matches!(change, ResourceChange::Create(_));
    let dry_run = match type_name {
        cluster::TYPE => return cluster_update(state, &planned),
        node_pool::TYPE => pool_update(state, &planned),
        cluster_settings::TYPE => settings_update(state, &planned),
        access_entry::TYPE => {
            let [old, new] = [state, &planned].map(|object| access_entry::RESOURCE.body(object));
            let entry = (old != new).then(|| serde_json::from_value(new).ok()).flatten();
            entry.map(|entry| DryRun::SetAccessEntry { entry })
        }
        switches::HIBERNATION_TYPE if is_new => Some(DryRun::HibernateCluster {}),
        _ => None,
    };
    dry_run.into_iter().collect()
}

fn destruction(type_name: &str, state: &AttributeMap) -> Option<DryRun> {
    let text = |name: &str| state.text(name).map(str::to_owned);
    match type_name {
        cluster::TYPE => {
            Some(DryRun::DeleteCluster { purge: state.bool("purge_on_destroy").unwrap_or_default() })
        }
        node_pool::TYPE => Some(DryRun::DeleteNodePool { node_pool: text("id")? }),
        cluster_settings::TYPE => settings_update(state, &cluster_settings::RESOURCE.kept_on_destroy(state)),
        access_entry::TYPE => Some(DryRun::DeleteAccessEntry { name: text("name")? }),
        addon::TYPE => Some(DryRun::DeleteAddon { name: text("name")? }),
        // Destroying a hibernation wakes the cluster, which takes nothing away.
        _ => None,
    }
}

fn cluster_update(state: &AttributeMap, planned: &AttributeMap) -> Vec<DryRun> {
    let change =
        cluster::update_request(state, planned).ok().filter(|change| *change != UpdateCluster::default());
    let update = change.map(|change| DryRun::UpdateCluster { patch: json!(change) });

    // A rollback has no dry run. Like an upgrade, it replaces no machine.
    let version = |object: &AttributeMap| {
        fleet_model::cluster_upgrade::KubernetesVersion::of_release(object.text("kubernetes_version")?)
    };
    let newer = version(planned).filter(|desired| version(state).is_some_and(|current| current < *desired));
    let upgrade = newer.map(|version| DryRun::UpgradeCluster { version: Some(version.to_string()) });
    update.into_iter().chain(upgrade).collect()
}

fn pool_update(state: &AttributeMap, planned: &AttributeMap) -> Option<DryRun> {
    let change = node_pool::update_request(state, planned)
        .ok()
        .filter(|change| *change != UpdateNodePool::default())?;
    Some(DryRun::UpdateNodePool { node_pool: state.text("id")?.to_owned(), patch: json!(change) })
}

fn settings_update(state: &AttributeMap, planned: &AttributeMap) -> Option<DryRun> {
    let [old, new] = [state, planned].map(|object| cluster_settings::RESOURCE.body(object));
    (old != new).then(|| DryRun::UpdateSettings { patch: merge_patch::between(&old, &new) })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::value::TerraformValue;

    /// Converts an object, in which `?` stands for an unknown value.
    fn attributes(object: &Value) -> AttributeMap {
        let convert = |value: &Value| match value == "?" {
            true => TerraformValue::Unknown,
            false => TerraformValue::from_json(value.to_string().as_bytes()).unwrap(),
        };
        AttributeMap(
            object.as_object().unwrap().iter().map(|(name, value)| (name.clone(), convert(value))).collect(),
        )
    }

    #[test]
    fn a_plan_examines_the_requests_of_its_apply() {
        let pool = |size: Value, max_pods: u32| json!({"id": "p", "name": "a", "size": size, "node": {"max_pods": max_pods}});
        let cluster = |version: &str, is_protected: bool| json!({"name": "a", "kubernetes_version": version, "deletion_protection": is_protected});
        let entry = json!({"name": "a", "principal": "role:viewer", "policy": "view", "namespaces": []});
        let expiring = json!({"time_to_live_seconds": 60});
        let none = Value::Null;

        for (type_name, state, planned, expected) in [
            ("node_pool", &pool(3.into(), 20), &pool(3.into(), 20), json!([])),
            (
                "node_pool",
                &pool(3.into(), 20),
                &pool("?".into(), 30),
                json!([{"change": "update_node_pool", "node_pool": "p", "patch": {"config": {"node": {"max_pods": 30}}}}]),
            ),
            (
                "node_pool",
                &pool(3.into(), 20),
                &none,
                json!([{"change": "delete_node_pool", "node_pool": "p"}]),
            ),
            (
                "cluster",
                &cluster("v1.35.0", true),
                &cluster("1.36", false),
                json!([
                    {"change": "update_cluster", "patch": {"deletion_protection": false}},
                    {"change": "upgrade_cluster", "version": "v1.36.0"},
                ]),
            ),
            ("cluster", &cluster("v1.36.0", true), &cluster("1.35", true), json!([])),
            (
                "cluster",
                &json!({"purge_on_destroy": true}),
                &none,
                json!([{"change": "delete_cluster", "purge": true}]),
            ),
            ("cluster_settings", &none, &expiring, json!([{"change": "update_settings", "patch": expiring}])),
            (
                "cluster_settings",
                &expiring,
                &none,
                json!([{"change": "update_settings", "patch": {"time_to_live_seconds": null}}]),
            ),
            ("cluster_settings", &json!({"confinement": {"block_outbound": true}}), &none, json!([])),
            ("cluster_hibernation", &none, &json!({}), json!([{"change": "hibernate_cluster"}])),
            ("cluster_hibernation", &json!({"reason": "a"}), &json!({"reason": "b"}), json!([])),
            ("access_entry", &none, &entry, json!([{"change": "set_access_entry", "entry": entry}])),
            ("access_entry", &entry, &entry, json!([])),
            ("access_entry", &entry, &none, json!([{"change": "delete_access_entry", "name": "a"}])),
            ("addon", &json!({"name": "a"}), &none, json!([{"change": "delete_addon", "name": "a"}])),
        ] {
            let objects = [state, planned].map(|object| object.is_object().then(|| attributes(object)));
            let change = match &objects {
                [Some(state), Some(planned)] => ResourceChange::Update { state, planned },
                [Some(state), None] => ResourceChange::Destroy(state),
                [None, planned] => ResourceChange::Create(planned.as_ref().unwrap()),
            };
            assert_eq!(
                json!(dry_runs(&format!("roadstead_{type_name}"), change)),
                expected,
                "{state} {planned}"
            );
        }
    }
}
