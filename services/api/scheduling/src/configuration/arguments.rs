//! The arguments of plug-ins: `profiles[].pluginConfig[].args`.

use std::time::Duration;

use api_machinery::{FieldPath, go};
use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::Deserialize;
use serde_json::Value;

use super::{ErrorSink, MAX_WAIT, parse, validate_range};
use crate::model::{Labels, SpreadConstraint};
use crate::plugins::SchedulerPlugin;
use crate::plugins::node_affinity::NodeAffinityMatcher;
use crate::plugins::resources_fit::{FitStrategy, ScoredResource};
use crate::profile::SchedulerProfile;

/// Maximum number of default constraints. Each costs a pass over all nodes for every pod.
const MAX_DEFAULT_CONSTRAINTS: usize = 16;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[derive(Default)]
struct FitArgs {
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: Option<ScoringStrategy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ScoringStrategy {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    resources: Vec<ResourceSpec>,
    requested_to_capacity_ratio: Option<RequestedToCapacityRatioParam>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResourceSpec {
    name: String,
    weight: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestedToCapacityRatioParam {
    #[serde(default)]
    shape: Vec<ShapePoint>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShapePoint {
    utilization: i64,
    score: i64,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct BalancedArgs {
    resources: Vec<ResourceSpec>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct NodeAffinityArgs {
    added_affinity: Option<NodeAffinity>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct InterPodAffinityArgs {
    hard_pod_affinity_weight: Option<i64>,
    ignore_preferred_terms_of_existing_pods: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct SpreadArgs {
    default_constraints: Vec<TopologySpreadConstraint>,
    defaulting_type: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct PreemptionArgs {
    min_candidate_nodes_percentage: Option<i64>,
    min_candidate_nodes_absolute: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct VolumeBindingArgs {
    bind_timeout_seconds: Option<i64>,
    shape: Vec<ShapePoint>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct DynamicResourcesArgs {
    filter_timeout: Option<String>,
    binding_timeout: Option<String>,
}

/// Applies `args` to the profile. Returns decoding errors, and passes validation errors to `report`.
pub(super) fn apply(
    profile: &mut SchedulerProfile,
    plugin: SchedulerPlugin,
    args: &Value,
    path: &FieldPath,
    report: ErrorSink<'_>,
) -> Result<(), String> {
    if args.is_null() {
        return Ok(());
    }

    let mut args = args.clone();
    if let Some(args) = args.as_object_mut() {
        args.remove("apiVersion");
        args.remove("kind");
    }

    match plugin {
        SchedulerPlugin::NodeResourcesFit => apply_fit_args(profile, parse(&args)?, path, report),
        SchedulerPlugin::NodeResourcesBalancedAllocation => {
            let args: BalancedArgs = parse(&args)?;
            for (field_path, resource) in
                args.resources.iter().enumerate().filter(|(_, resource)| resource.weight.unwrap_or(1) != 1)
            {
                let path = path.child("resources").index(field_path).child("weight");
                report(path.invalid(resource.weight.unwrap_or(1), "must be 1"));
            }

            if !args.resources.is_empty() {
                profile.balanced_resources =
                    args.resources.iter().map(|resource| ScoredResource::from_name(&resource.name)).collect();
            }
        }
        SchedulerPlugin::NodeAffinity => {
            let args: NodeAffinityArgs = parse(&args)?;
            if let Some(affinity) = &args.added_affinity {
                validate_added_affinity(affinity, &path.child("addedAffinity"), report);
            }
            profile.added_affinity = args.added_affinity.as_ref().map(NodeAffinityMatcher::from_affinity);
        }
        SchedulerPlugin::InterPodAffinity => {
            let args: InterPodAffinityArgs = parse(&args)?;
            let path = path.child("hardPodAffinityWeight");
            let weight = args.hard_pod_affinity_weight;
            validate_range(&path, weight, 0..=100, "not in valid range [0, 100]", report);
            profile.hard_affinity_weight = weight.unwrap_or(1);
            profile.ignores_preferred_terms_of_existing_pods = args.ignore_preferred_terms_of_existing_pods;
        }
        SchedulerPlugin::PodTopologySpread => apply_spread_args(profile, parse(&args)?, path, report),
        SchedulerPlugin::DefaultPreemption => {
            let args: PreemptionArgs = parse(&args)?;
            let percent = args.min_candidate_nodes_percentage;
            let min = args.min_candidate_nodes_absolute;
            let field_path = |name: &str| path.child(name);

            validate_range(
                &field_path("minCandidateNodesPercentage"),
                percent,
                0..=100,
                "not in valid range [0, 100]",
                report,
            );
            validate_range(
                &field_path("minCandidateNodesAbsolute"),
                min,
                0..=i64::MAX,
                "not in valid range [0, inf)",
                report,
            );
            if (percent, min) == (Some(0), Some(0)) {
                let reason = "cannot be zero at the same time as minCandidateNodesAbsolute";
                report(field_path("minCandidateNodesPercentage").invalid(0, reason));
            }

            let number =
                |value: Option<i64>, default: i64| usize::try_from(value.unwrap_or(default)).unwrap_or(0);
            profile.min_candidates = (number(percent, 10), number(min, 100));
        }
        SchedulerPlugin::VolumeBinding => {
            let VolumeBindingArgs { bind_timeout_seconds: seconds, shape } = parse(&args)?;
            if !shape.is_empty() {
                validate_shape(&shape, &path.child("shape"), report);
                profile.storage_shape = scale_shape(&shape);
            }

            let reason = "invalid BindTimeoutSeconds, should not be a negative value";
            validate_range(&path.child("bindTimeoutSeconds"), seconds, 0..=i64::MAX, reason, report);
            if let Some(seconds) = seconds {
                profile.volumes_timeout = Duration::from_secs(seconds.unsigned_abs()).min(MAX_WAIT);
            }
        }
        SchedulerPlugin::DynamicResources => {
            apply_dynamic_resources_args(profile, parse(&args)?, path, report)
        }
        // The other plug-ins have no arguments.
        _ => {}
    }

    Ok(())
}

fn apply_dynamic_resources_args(
    profile: &mut SchedulerProfile,
    args: DynamicResourcesArgs,
    path: &FieldPath,
    report: ErrorSink<'_>,
) {
    let mut duration = |name: &str, text: Option<String>, min: Duration| {
        let text = text?;
        let nanoseconds = go::parse_duration(&text).ok().and_then(|signed| u64::try_from(signed).ok());
        let parsed = nanoseconds.map(Duration::from_nanos).filter(|parsed| *parsed >= min);
        if parsed.is_none() {
            report(
                path.child(name).invalid(text, format!("must be a duration of at least {}s", min.as_secs())),
            );
        }
        parsed.map(|parsed| parsed.min(MAX_WAIT))
    };
    // The search has no clock, so one step counts as 100 ns. Zero means "no limit" upstream; here it keeps
    // the default limit.
    if let Some(limit) =
        duration("filterTimeout", args.filter_timeout, Duration::ZERO).filter(|timeout| !timeout.is_zero())
    {
        profile.device_steps = (limit.as_nanos() / 100).min(profile.device_steps as u128) as usize;
    }
    if let Some(limit) = duration("bindingTimeout", args.binding_timeout, Duration::from_secs(1)) {
        profile.devices_timeout = limit;
    }
}

/// Validates `addedAffinity`. An invalid requirement would match no node and block all scheduling.
fn validate_added_affinity(affinity: &NodeAffinity, path: &FieldPath, report: ErrorSink<'_>) {
    let required = affinity.required_during_scheduling_ignored_during_execution.iter();
    let preferred = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
    let terms =
        required.flat_map(|item| &item.node_selector_terms).chain(preferred.map(|item| &item.preference));
    for item in terms.flat_map(|term| term.match_expressions.iter().chain(&term.match_fields).flatten()) {
        let reason = match (item.operator.as_str(), item.values.as_deref().unwrap_or_default()) {
            ("In" | "NotIn", [_, ..]) | ("Exists" | "DoesNotExist", []) => continue,
            ("Gt" | "Lt", [value]) if value.parse::<i64>().is_ok() => continue,
            ("In" | "NotIn", _) => "needs values",
            ("Exists" | "DoesNotExist", _) => "takes no values",
            ("Gt" | "Lt", _) => "needs exactly one value, an integer",
            _ => "is not a valid selector operator",
        };
        report(path.invalid(item.key.clone(), format!("{:?} {reason}", item.operator)));
    }
}

fn apply_fit_args(profile: &mut SchedulerProfile, args: FitArgs, path: &FieldPath, report: ErrorSink<'_>) {
    for (index, group) in
        args.ignored_resource_groups.iter().enumerate().filter(|(_, group)| group.contains('/'))
    {
        let path = path.child("ignoredResourceGroups").index(index);
        report(path.invalid(group.clone(), "resource group name can't contain '/'"));
    }

    profile.ignored_resources = args.ignored_resources;
    profile.ignored_groups = args.ignored_resource_groups;

    let Some(strategy) = args.scoring_strategy else { return };
    let path = path.child("scoringStrategy");
    for (index, resource) in strategy.resources.iter().enumerate() {
        let reason = format!("resource weight of {} not in valid range (0, 100]", resource.name);
        let weight = resource.weight.filter(|weight| *weight != 0);
        validate_range(
            &path.child("resources").index(index).child("weight"),
            weight,
            1..=100,
            &reason,
            report,
        );
    }

    if !strategy.resources.is_empty() {
        let weigh = |resource: &ResourceSpec| {
            (
                ScoredResource::from_name(&resource.name),
                resource.weight.filter(|weight| *weight != 0).unwrap_or(1),
            )
        };
        profile.fit_resources = strategy.resources.iter().map(weigh).collect();
    }

    let ratio = strategy.requested_to_capacity_ratio;
    profile.fit = match strategy.kind.as_str() {
        "LeastAllocated" => FitStrategy::LeastAllocated,
        "MostAllocated" => FitStrategy::MostAllocated,
        "RequestedToCapacityRatio" => {
            let path = path.child("requestedToCapacityRatio");
            let Some(ratio) = ratio else {
                report(path.required("must be specified when type is RequestedToCapacityRatio"));
                return;
            };
            validate_shape(&ratio.shape, &path.child("shape"), report);
            FitStrategy::RequestedToCapacityRatio(scale_shape(&ratio.shape))
        }
        other => {
            let supported = ["LeastAllocated", "MostAllocated", "RequestedToCapacityRatio"];
            report(path.child("type").not_supported(other, &supported));
            return;
        }
    };
}

/// Converts scores of 0 to 10 to node scores.
fn scale_shape(points: &[ShapePoint]) -> Vec<(i64, i64)> {
    points.iter().map(|point| (point.utilization, point.score.saturating_mul(10))).collect()
}

fn validate_shape(points: &[ShapePoint], path: &FieldPath, report: ErrorSink<'_>) {
    if points.is_empty() {
        report(path.required("at least one point must be specified"));
    }
    let unsorted = points.windows(2).position(|pair| pair[0].utilization >= pair[1].utilization);
    if let Some(index) = unsorted.map(|index| index + 1) {
        let path = path.index(index).child("utilization");
        report(path.invalid(points[index].utilization, "values must be sorted in increasing order"));
    }
    for (index, point) in points.iter().enumerate() {
        let path = path.index(index);
        validate_range(
            &path.child("utilization"),
            Some(point.utilization),
            0..=100,
            "not in valid range [0, 100]",
            report,
        );
        validate_range(&path.child("score"), Some(point.score), 0..=10, "not in valid range [0, 10]", report);
    }
}

fn apply_spread_args(
    profile: &mut SchedulerProfile,
    args: SpreadArgs,
    path: &FieldPath,
    report: ErrorSink<'_>,
) {
    let kind = args.defaulting_type.as_deref().unwrap_or("System");
    let type_path = path.child("defaultingType");
    match kind {
        "List" => {}
        "System" if args.default_constraints.is_empty() => {}
        "System" => report(type_path.invalid(kind, "when .defaultConstraints are not empty")),
        _ => report(type_path.not_supported(kind, &["System", "List"])),
    }

    if args.default_constraints.len() > MAX_DEFAULT_CONSTRAINTS {
        let count = args.default_constraints.len();
        return report(path.child("defaultConstraints").too_many(count, MAX_DEFAULT_CONSTRAINTS));
    }

    for (index, constraint) in args.default_constraints.iter().enumerate() {
        let path = path.child("defaultConstraints").index(index);
        let skew = Some(i64::from(constraint.max_skew));
        validate_range(&path.child("maxSkew"), skew, 1..=i64::MAX, "not in valid range (0, inf)", report);
        if constraint.topology_key.is_empty() {
            report(path.child("topologyKey").required("can not be empty"));
        }

        let actions = ["DoNotSchedule", "ScheduleAnyway"];
        if !actions.contains(&constraint.when_unsatisfiable.as_str()) {
            report(
                path.child("whenUnsatisfiable")
                    .not_supported(constraint.when_unsatisfiable.clone(), &actions),
            );
        }

        let key = &constraint.topology_key;
        let action = &constraint.when_unsatisfiable;
        let mut earlier = args.default_constraints[..index].iter();
        if earlier.any(|other| other.topology_key == *key && other.when_unsatisfiable == *action) {
            report(path.duplicate(format!("{{{key}, {action}}}")));
        }

        if constraint.label_selector.is_some() {
            let reason = "constraint must not define a selector, as they deduced for each pod";
            report(path.child("labelSelector").forbidden(reason));
        }
    }

    if kind == "List" {
        let no_labels = Labels::new();
        profile.default_spread_constraints = Some(
            args.default_constraints
                .iter()
                .map(|constraint| SpreadConstraint::from_api(constraint, &no_labels))
                .collect(),
        );
    }
}
