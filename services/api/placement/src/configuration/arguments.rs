//! The arguments of plug-ins: `profiles[].pluginConfig[].args`.

use std::time::Duration;

use api_machinery::{Field, go};
use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::Deserialize;
use serde_json::Value;

use super::{LONGEST_WAIT, Refuse, parse, range};
use crate::model::{Constraint, Labels};
use crate::plugins::Plugin;
use crate::plugins::node_affinity::Drawn;
use crate::plugins::resources_fit::{Amount, Strategy};
use crate::profile::Profile;

/// Each is a pass over all nodes for every pod.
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
    resources: Vec<Weighed>,
    requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Weighed {
    name: String,
    weight: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ratio {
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
    resources: Vec<Weighed>,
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
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct DynamicResourcesArgs {
    filter_timeout: Option<String>,
    binding_timeout: Option<String>,
}

/// Puts `args` into the profile. The error is one of decoding; what is decoded and wrong is `refuse`d.
pub(super) fn apply(
    profile: &mut Profile,
    plugin: Plugin,
    args: &Value,
    path: &Field,
    refuse: Refuse<'_>,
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
        Plugin::NodeResourcesFit => fit(profile, parse(&args)?, path, refuse),
        Plugin::NodeResourcesBalancedAllocation => {
            let args: BalancedArgs = parse(&args)?;
            for (at, one) in args.resources.iter().enumerate().filter(|(_, one)| one.weight.unwrap_or(1) != 1)
            {
                let path = path.child("resources").index(at).child("weight");
                refuse(path.invalid(one.weight.unwrap_or(1), "must be 1"));
            }
            if !args.resources.is_empty() {
                profile.balanced_resources =
                    args.resources.iter().map(|one| Amount::named(&one.name)).collect();
            }
        }
        Plugin::NodeAffinity => {
            let args: NodeAffinityArgs = parse(&args)?;
            if let Some(affinity) = &args.added_affinity {
                added_affinity(affinity, &path.child("addedAffinity"), refuse);
            }
            profile.added = args.added_affinity.as_ref().map(Drawn::by);
        }
        Plugin::InterPodAffinity => {
            let args: InterPodAffinityArgs = parse(&args)?;
            let (path, weight) = (path.child("hardPodAffinityWeight"), args.hard_pod_affinity_weight);
            range(&path, weight, 0..=100, "not in valid range [0, 100]", refuse);
            profile.hard_affinity_weight = weight.unwrap_or(1);
            profile.ignores_preferences_of_others = args.ignore_preferred_terms_of_existing_pods;
        }
        Plugin::PodTopologySpread => spread(profile, parse(&args)?, path, refuse),
        Plugin::DefaultPreemption => {
            let args: PreemptionArgs = parse(&args)?;
            let (percent, least) = (args.min_candidate_nodes_percentage, args.min_candidate_nodes_absolute);
            let at = |name: &str| path.child(name);
            range(
                &at("minCandidateNodesPercentage"),
                percent,
                0..=100,
                "not in valid range [0, 100]",
                refuse,
            );
            range(
                &at("minCandidateNodesAbsolute"),
                least,
                0..=i64::MAX,
                "not in valid range [0, inf)",
                refuse,
            );
            if (percent, least) == (Some(0), Some(0)) {
                let why = "cannot be zero at the same time as minCandidateNodesAbsolute";
                refuse(at("minCandidateNodesPercentage").invalid(0, why));
            }
            let number =
                |value: Option<i64>, otherwise: i64| usize::try_from(value.unwrap_or(otherwise)).unwrap_or(0);
            profile.candidates = (number(percent, 10), number(least, 100));
        }
        Plugin::VolumeBinding => {
            let seconds = parse::<VolumeBindingArgs>(&args)?.bind_timeout_seconds;
            let why = "invalid BindTimeoutSeconds, should not be a negative value";
            range(&path.child("bindTimeoutSeconds"), seconds, 0..=i64::MAX, why, refuse);
            if let Some(seconds) = seconds {
                profile.volumes_timeout = Duration::from_secs(seconds.unsigned_abs()).min(LONGEST_WAIT);
            }
        }
        Plugin::DynamicResources => devices(profile, parse(&args)?, path, refuse),
        // The others have none.
        _ => {}
    }
    Ok(())
}

fn devices(profile: &mut Profile, args: DynamicResourcesArgs, path: &Field, refuse: Refuse<'_>) {
    let mut duration = |name: &str, text: Option<String>, least: Duration| {
        let text = text?;
        let nanoseconds = go::duration(&text).ok().and_then(|signed| u64::try_from(signed).ok());
        let read = nanoseconds.map(Duration::from_nanos).filter(|read| *read >= least);
        if read.is_none() {
            refuse(
                path.child(name)
                    .invalid(text, format!("must be a duration of at least {}s", least.as_secs())),
            );
        }
        read.map(|read| read.min(LONGEST_WAIT))
    };
    // The search reads no clock: a step stands for 100 ns. Zero, upstream's "no limit", leaves ours.
    if let Some(limit) =
        duration("filterTimeout", args.filter_timeout, Duration::ZERO).filter(|it| !it.is_zero())
    {
        profile.device_steps = (limit.as_nanos() / 100).min(profile.device_steps as u128) as usize;
    }
    if let Some(limit) = duration("bindingTimeout", args.binding_timeout, Duration::from_secs(1)) {
        profile.devices_timeout = limit;
    }
}

/// A requirement that cannot be understood would match no node, and no pod would be placed any more.
fn added_affinity(affinity: &NodeAffinity, path: &Field, refuse: Refuse<'_>) {
    let required = affinity.required_during_scheduling_ignored_during_execution.iter();
    let preferred = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
    let terms = required.flat_map(|one| &one.node_selector_terms).chain(preferred.map(|one| &one.preference));
    for one in terms.flat_map(|term| term.match_expressions.iter().chain(&term.match_fields).flatten()) {
        let why = match (one.operator.as_str(), one.values.as_deref().unwrap_or_default()) {
            ("In" | "NotIn", [_, ..]) | ("Exists" | "DoesNotExist", []) => continue,
            ("Gt" | "Lt", [value]) if value.parse::<i64>().is_ok() => continue,
            ("In" | "NotIn", _) => "needs values",
            ("Exists" | "DoesNotExist", _) => "takes no values",
            ("Gt" | "Lt", _) => "needs exactly one value, an integer",
            _ => "is not a valid selector operator",
        };
        refuse(path.invalid(one.key.clone(), format!("{:?} {why}", one.operator)));
    }
}

fn fit(profile: &mut Profile, args: FitArgs, path: &Field, refuse: Refuse<'_>) {
    for (at, group) in
        args.ignored_resource_groups.iter().enumerate().filter(|(_, group)| group.contains('/'))
    {
        let path = path.child("ignoredResourceGroups").index(at);
        refuse(path.invalid(group.clone(), "resource group name can't contain '/'"));
    }
    profile.ignored_resources = args.ignored_resources;
    profile.ignored_groups = args.ignored_resource_groups;
    let Some(strategy) = args.scoring_strategy else { return };
    let path = path.child("scoringStrategy");
    for (at, one) in strategy.resources.iter().enumerate() {
        let why = format!("resource weight of {} not in valid range (0, 100]", one.name);
        let weight = one.weight.filter(|weight| *weight != 0);
        range(&path.child("resources").index(at).child("weight"), weight, 1..=100, &why, refuse);
    }
    if !strategy.resources.is_empty() {
        let weigh =
            |one: &Weighed| (Amount::named(&one.name), one.weight.filter(|weight| *weight != 0).unwrap_or(1));
        profile.fit_resources = strategy.resources.iter().map(weigh).collect();
    }
    let ratio = strategy.requested_to_capacity_ratio;
    profile.fit = match strategy.kind.as_str() {
        "LeastAllocated" => Strategy::LeastAllocated,
        "MostAllocated" => Strategy::MostAllocated,
        "RequestedToCapacityRatio" => {
            let path = path.child("requestedToCapacityRatio");
            let Some(ratio) = ratio else {
                refuse(path.required("must be specified when type is RequestedToCapacityRatio"));
                return;
            };
            shape(&ratio.shape, &path.child("shape"), refuse);
            Strategy::RequestedToCapacityRatio(
                ratio.shape.iter().map(|point| (point.utilization, point.score.saturating_mul(10))).collect(),
            )
        }
        other => {
            let supported = ["LeastAllocated", "MostAllocated", "RequestedToCapacityRatio"];
            refuse(path.child("type").not_supported(other, &supported));
            return;
        }
    };
}

fn shape(points: &[ShapePoint], path: &Field, refuse: Refuse<'_>) {
    if points.is_empty() {
        refuse(path.required("at least one point must be specified"));
    }
    let falling = points.windows(2).position(|pair| pair[0].utilization >= pair[1].utilization);
    if let Some(at) = falling.map(|at| at + 1) {
        let path = path.index(at).child("utilization");
        refuse(path.invalid(points[at].utilization, "values must be sorted in increasing order"));
    }
    for (at, point) in points.iter().enumerate() {
        let path = path.index(at);
        range(
            &path.child("utilization"),
            Some(point.utilization),
            0..=100,
            "not in valid range [0, 100]",
            refuse,
        );
        range(&path.child("score"), Some(point.score), 0..=10, "not in valid range [0, 10]", refuse);
    }
}

fn spread(profile: &mut Profile, args: SpreadArgs, path: &Field, refuse: Refuse<'_>) {
    let kind = args.defaulting_type.as_deref().unwrap_or("System");
    let type_path = path.child("defaultingType");
    match kind {
        "List" => {}
        "System" if args.default_constraints.is_empty() => {}
        "System" => refuse(type_path.invalid(kind, "when .defaultConstraints are not empty")),
        _ => refuse(type_path.not_supported(kind, &["System", "List"])),
    }
    if args.default_constraints.len() > MAX_DEFAULT_CONSTRAINTS {
        let count = args.default_constraints.len();
        return refuse(path.child("defaultConstraints").too_many(count, MAX_DEFAULT_CONSTRAINTS));
    }
    for (at, one) in args.default_constraints.iter().enumerate() {
        let path = path.child("defaultConstraints").index(at);
        let skew = Some(i64::from(one.max_skew));
        range(&path.child("maxSkew"), skew, 1..=i64::MAX, "not in valid range (0, inf)", refuse);
        if one.topology_key.is_empty() {
            refuse(path.child("topologyKey").required("can not be empty"));
        }
        let actions = ["DoNotSchedule", "ScheduleAnyway"];
        if !actions.contains(&one.when_unsatisfiable.as_str()) {
            refuse(path.child("whenUnsatisfiable").not_supported(one.when_unsatisfiable.clone(), &actions));
        }
        let (key, action) = (&one.topology_key, &one.when_unsatisfiable);
        let mut earlier = args.default_constraints[..at].iter();
        if earlier.any(|other| other.topology_key == *key && other.when_unsatisfiable == *action) {
            refuse(path.duplicate(format!("{{{key}, {action}}}")));
        }
        if one.label_selector.is_some() {
            let why = "constraint must not define a selector, as they deduced for each pod";
            refuse(path.child("labelSelector").forbidden(why));
        }
    }
    if kind == "List" {
        let nobody = Labels::new();
        profile.spread =
            Some(args.default_constraints.iter().map(|one| Constraint::of(one, &nobody)).collect());
    }
}
