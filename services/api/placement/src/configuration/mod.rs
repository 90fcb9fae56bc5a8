//! KubeSchedulerConfiguration (`kubescheduler.config.k8s.io/v1`): profiles with their plug-ins and arguments.
//!
//! What speaks of a process of its own (client connection, leader election, addresses) is read and has no
//! meaning here. Plug-ins can be turned off and weighed, not put in another order.

mod arguments;

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::{Field, FieldError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::plugins::points::Point;
use crate::plugins::{Plugin, Plugins};
use crate::profile::Profile;

/// They are looked through for every waiting pod at every event.
const MAX_PROFILES: usize = 64;
/// Longer backoffs and timeouts are taken as this, so that no sum of times overflows.
const LONGEST_WAIT: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, PartialEq)]
pub struct Configuration {
    pub profiles: Vec<Profile>,
    /// Seconds that a pod waits after its first failure, and at most.
    pub backoff: (u64, u64),
}

impl Default for Configuration {
    fn default() -> Configuration {
        Configuration { profiles: vec![Profile::default()], backoff: (1, 10) }
    }
}

impl Configuration {
    /// Everything that is wrong with it, in upstream's words, or what it means.
    pub fn read(document: &Value) -> Result<Configuration, Vec<String>> {
        let api_version = document["apiVersion"].as_str().unwrap_or_default();
        let kind = document["kind"].as_str().unwrap_or_default();
        if (api_version, kind) != ("kubescheduler.config.k8s.io/v1", "KubeSchedulerConfiguration") {
            return Err(vec![format!(
                "no kind {kind:?} is registered for version {api_version:?}: use KubeSchedulerConfiguration of kubescheduler.config.k8s.io/v1"
            )]);
        }
        let written: Written = parse(document).map_err(|error| vec![error])?;
        let mut errors = Vec::new();
        let configuration = written.check(&mut errors);
        if errors.is_empty() { Ok(configuration) } else { Err(errors) }
    }
    pub fn profile(&self, scheduler: &str) -> Option<&Profile> {
        self.profiles.iter().find(|profile| profile.scheduler == scheduler)
    }
}

fn parse<T: DeserializeOwned>(value: &Value) -> Result<T, String> {
    T::deserialize(value).map_err(|error| format!("strict decoding error: {error}"))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Written {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    parallelism: Option<i64>,
    #[serde(default)]
    profiles: Vec<WrittenProfile>,
    percentage_of_nodes_to_score: Option<i64>,
    pod_initial_backoff_seconds: Option<i64>,
    pod_max_backoff_seconds: Option<i64>,
    #[serde(default)]
    extenders: Vec<Value>,
    #[serde(rename = "leaderElection", default)]
    _leader_election: Value,
    #[serde(rename = "clientConnection", default)]
    _client_connection: Value,
    #[serde(rename = "enableProfiling", default)]
    _enable_profiling: Value,
    #[serde(rename = "enableContentionProfiling", default)]
    _enable_contention_profiling: Value,
    #[serde(rename = "delayCacheUntilActive", default)]
    _delay_cache_until_active: Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenProfile {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<i64>,
    #[serde(default)]
    plugins: BTreeMap<Point, Set>,
    #[serde(default)]
    plugin_config: Vec<PluginConfig>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Set {
    enabled: Vec<Named>,
    disabled: Vec<Named>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    name: String,
    weight: Option<i32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfig {
    name: String,
    #[serde(default)]
    args: Value,
}

impl Set {
    fn disables(&self, plugin: Plugin) -> bool {
        self.disabled.iter().any(|one| one.name == "*" || one.name == plugin.name())
    }
    fn enabled(&self, plugin: Plugin) -> Option<&Named> {
        self.enabled.iter().find(|one| one.name == plugin.name())
    }
}

impl Written {
    fn check(self, errors: &mut Vec<String>) -> Configuration {
        let mut refuse = |error: FieldError| errors.push(error.to_string());
        let top = Field::new;
        if let Some(parallelism) = self.parallelism.filter(|it| *it <= 0) {
            let why = "should be an integer value greater than zero";
            refuse(top("parallelism").invalid(parallelism, why));
        }
        percentage(&top("percentageOfNodesToScore"), self.percentage_of_nodes_to_score, &mut refuse);
        let first = self.pod_initial_backoff_seconds.unwrap_or(1);
        let most = self.pod_max_backoff_seconds.unwrap_or(10);
        if first <= 0 {
            refuse(top("podInitialBackoffSeconds").invalid(first, "must be greater than 0"));
        }
        if most < first {
            let why = "must be greater than or equal to PodInitialBackoffSeconds";
            refuse(top("podMaxBackoffSeconds").invalid(most, why));
        }
        if !self.extenders.is_empty() {
            refuse(top("extenders").forbidden(
                "the hosted scheduler does not support extenders; run your own scheduler instead",
            ));
        }
        if self.profiles.len() > MAX_PROFILES {
            refuse(top("profiles").too_many(self.profiles.len(), MAX_PROFILES));
        }
        let alone = self.profiles.len() <= 1;
        let written = if self.profiles.is_empty() { vec![WrittenProfile::default()] } else { self.profiles };
        let mut profiles: Vec<Profile> = Vec::new();
        for (at, profile) in written.into_iter().take(MAX_PROFILES).enumerate() {
            let path = top("profiles").index(at);
            let default = alone.then(|| Profile::default().scheduler);
            let name = profile.scheduler_name.clone().filter(|name| !name.is_empty()).or(default);
            if name.is_none() {
                refuse(path.child("schedulerName").required(""));
            }
            let name = name.unwrap_or_default();
            if let Some(other) = profiles.iter().position(|known| known.scheduler == name) {
                refuse(path.child("schedulerName").duplicate(format!("profiles[{other}].schedulerName")));
            }
            percentage(
                &path.child("percentageOfNodesToScore"),
                profile.percentage_of_nodes_to_score,
                &mut refuse,
            );
            let share = profile.percentage_of_nodes_to_score.or(self.percentage_of_nodes_to_score);
            let percentage_to_score = usize::try_from(share.unwrap_or(0)).unwrap_or(0);
            profiles.push(Profile { percentage_to_score, ..profile.check(&path, name, &mut refuse) });
        }
        let seconds = |number: i64| u64::try_from(number).unwrap_or(1).min(LONGEST_WAIT.as_secs());
        Configuration { profiles, backoff: (seconds(first), seconds(most)) }
    }
}

type Refuse<'a> = &'a mut dyn FnMut(FieldError);

fn percentage(path: &Field, value: Option<i64>, refuse: Refuse<'_>) {
    range(path, value, 0..=100, "not in valid range [0-100]", refuse);
}
fn range(
    path: &Field,
    value: Option<i64>,
    valid: std::ops::RangeInclusive<i64>,
    why: &str,
    refuse: Refuse<'_>,
) {
    if let Some(value) = value.filter(|value| !valid.contains(value)) {
        refuse(path.invalid(value, why));
    }
}

impl WrittenProfile {
    fn check(&self, path: &Field, scheduler: String, refuse: Refuse<'_>) -> Profile {
        self.check_plugins(&path.child("plugins"), refuse);
        let on_at = |points: &[Point]| -> Plugins {
            let is_on = |plugin: &Plugin| points.iter().all(|point| self.is_on(*plugin, *point));
            Plugin::ALL.into_iter().filter(is_on).collect()
        };
        let mut profile = Profile {
            scheduler,
            gates: on_at(&[Point::PreEnqueue]),
            // Whatever a filter or a score needs is prepared, be its first half turned on or not.
            filters: on_at(&[Point::Filter]),
            post_filters: on_at(&[Point::PostFilter]),
            pre_binds: on_at(&[Point::Reserve, Point::PreBind]),
            ..Profile::default()
        };
        // A plug-in without a score has weight 0, and none that is given gives it one.
        for (plugin, weight) in
            Plugin::ALL.into_iter().zip(&mut profile.weights).filter(|(_, one)| **one != 0)
        {
            if !self.is_on(plugin, Point::Score) {
                *weight = 0;
            } else if let Some(named) = self.named(plugin, Point::Score).or(self.named(plugin, Point::Multi))
            {
                *weight = named.weight.filter(|given| *given != 0).map_or(1, i64::from);
            }
        }
        let mut configured = Plugins::default();
        for (at, config) in self.plugin_config.iter().enumerate() {
            let path = path.child("pluginConfig").index(at);
            let Some(plugin) = Plugin::named(&config.name) else {
                refuse(path.child("name").not_found(config.name.clone()));
                continue;
            };
            if configured.contains(plugin) {
                refuse(path.duplicate(config.name.clone()));
            }
            configured.insert(plugin);
            if let Err(error) =
                arguments::apply(&mut profile, plugin, &config.args, &path.child("args"), refuse)
            {
                refuse(path.child("args").invalid_unshown(error));
            }
        }
        profile
    }

    fn check_plugins(&self, path: &Field, refuse: Refuse<'_>) {
        for (point, set) in &self.plugins {
            let mut seen = Plugins::default();
            for Named { name, .. } in &set.enabled {
                match Plugin::named(name) {
                    None => refuse(path.not_found(name.clone())),
                    Some(plugin) if seen.contains(plugin) => refuse(path.duplicate(name.clone())),
                    Some(plugin) if plugin.extends(*point) => seen.insert(plugin),
                    Some(_) => refuse(path.invalid(name.clone(), format!("does not extend {point:?}Plugin"))),
                }
            }
        }
        if !self.is_on(Plugin::PrioritySort, Point::QueueSort) {
            refuse(path.child("queueSort").required("one queue sort plugin is needed: enable PrioritySort"));
        }
        if !self.is_on(Plugin::DefaultBinder, Point::Bind) {
            refuse(path.child("bind").required("at least one bind plugin is needed: enable DefaultBinder"));
        }
    }

    /// The point's own word counts first, then that of `multiPoint`; by default all are on.
    fn is_on(&self, plugin: Plugin, point: Point) -> bool {
        let mut sets = [point, Point::Multi].into_iter().filter_map(|point| self.plugins.get(&point));
        let deciding = sets.find(|set| set.enabled(plugin).is_some() || set.disables(plugin));
        deciding.is_none_or(|set| set.enabled(plugin).is_some())
    }
    fn named(&self, plugin: Plugin, point: Point) -> Option<&Named> {
        self.plugins.get(&point)?.enabled(plugin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plugins::resources_fit::{Amount, Strategy};
    use serde_json::json;

    fn read(more: Value) -> Result<Configuration, Vec<String>> {
        let mut document =
            json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration"});
        document.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        Configuration::read(&document)
    }
    fn only(profile: Value) -> Profile {
        read(json!({"profiles": [profile]})).unwrap().profiles.remove(0)
    }

    #[test]
    fn an_empty_one_is_the_default() {
        assert_eq!(read(json!({})), Ok(Configuration::default()));
        assert_eq!(
            read(json!({"leaderElection": {"leaderElect": false}, "profiles": [{}]})),
            Ok(Configuration::default())
        );
    }

    #[test]
    fn plugins_are_turned_off_and_weighed() {
        let on =
            |profile: &Profile, plugin: Plugin| (profile.filters.contains(plugin), profile.weight(plugin));
        for (plugins, plugin, wanted) in [
            (json!({}), Plugin::NodeAffinity, (true, 2)),
            (json!({"score": {"enabled": [{"name": "NodeAffinity"}]}}), Plugin::NodeAffinity, (true, 1)),
            (json!({"preFilter": {"disabled": [{"name": "*"}]}}), Plugin::TaintToleration, (true, 3)),
            (json!({"score": {"disabled": [{"name": "NodeAffinity"}]}}), Plugin::NodeAffinity, (true, 0)),
            (json!({"filter": {"disabled": [{"name": "NodeAffinity"}]}}), Plugin::NodeAffinity, (false, 2)),
            (
                json!({"multiPoint": {"disabled": [{"name": "NodeAffinity"}]}}),
                Plugin::NodeAffinity,
                (false, 0),
            ),
            (
                json!({"multiPoint": {"disabled": [{"name": "*"}], "enabled":
                    [{"name": "NodeAffinity", "weight": 7}, {"name": "PrioritySort"}, {"name": "DefaultBinder"}]}}),
                Plugin::NodeAffinity,
                (true, 7),
            ),
            (
                json!({"score": {"disabled": [{"name": "*"}], "enabled": [{"name": "ImageLocality", "weight": 5}]}}),
                Plugin::ImageLocality,
                (true, 5),
            ),
        ] {
            assert_eq!(on(&only(json!({"plugins": plugins})), plugin), wanted, "{plugins}");
        }
        assert!(
            !only(json!({"plugins": {"postFilter": {"disabled": [{"name": "DefaultPreemption"}]}}}))
                .post_filters
                .contains(Plugin::DefaultPreemption)
        );
    }

    #[test]
    fn arguments_reach_their_plugins() {
        let with = |name: &str, args: Value| only(json!({"pluginConfig": [{"name": name, "args": args}]}));
        let strategy = json!({"type": "RequestedToCapacityRatio", "resources": [{"name": "x.io/gpu", "weight": 3}],
            "requestedToCapacityRatio": {"shape": [{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]}});
        let profile =
            with("NodeResourcesFit", json!({"scoringStrategy": strategy, "ignoredResourceGroups": ["y.io"]}));
        assert_eq!(profile.fit, Strategy::RequestedToCapacityRatio(vec![(0, 0), (100, 100)]));
        assert_eq!(profile.fit_resources, [(Amount::Other("x.io/gpu".to_owned()), 3)]);
        assert_eq!(profile.ignored_groups, ["y.io"]);
        let profile = with(
            "PodTopologySpread",
            json!({"defaultingType": "List", "defaultConstraints":
            [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}]}),
        );
        assert_eq!(profile.spread.map(|spread| spread.len()), Some(1));
        assert_eq!(with("DefaultPreemption", json!({"minCandidateNodesAbsolute": 7})).candidates, (10, 7));
        assert_eq!(with("InterPodAffinity", json!({"hardPodAffinityWeight": 7})).hard_affinity_weight, 7);
        assert_eq!(with("VolumeBinding", json!({"bindTimeoutSeconds": 7})).volumes_timeout.as_secs(), 7);
        let profile = with("DynamicResources", json!({"filterTimeout": "1ms", "bindingTimeout": "1m30s"}));
        assert_eq!((profile.device_steps, profile.devices_timeout.as_secs()), (10_000, 90));
        assert_eq!(with("DynamicResources", json!({"filterTimeout": "1h"})), Profile::default());
        assert_eq!(with("NodeResourcesFit", Value::Null), Profile::default());
        assert_eq!(read(json!({"podMaxBackoffSeconds": i64::MAX})).unwrap().backoff, (1, 86_400));
    }

    #[test]
    fn what_is_wrong_is_said() {
        let args =
            |name: &str, args: Value| json!({"profiles": [{"pluginConfig": [{"name": name, "args": args}]}]});
        let plugins = |plugins: Value| json!({"profiles": [{"plugins": plugins}]});
        let ports = json!({"name": "NodePorts"});
        let added = json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            {"nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "Is"}]}]}}});
        for (document, wanted) in [
            (plugins(json!({"permit": {"enabled": [ports]}})), "does not extend PermitPlugin"),
            (plugins(json!({"filter": {"enabled": [ports, ports]}})), "Duplicate value: \"NodePorts\""),
            (plugins(json!({"bind": {"disabled": [{"name": "*"}]}})), "enable DefaultBinder"),
            (plugins(json!({"multiPoint": {"disabled": [{"name": "*"}]}})), "enable PrioritySort"),
            (plugins(json!({"sieve": {}})), "unknown variant `sieve`"),
            (json!({"profiles": [{"pluginConfig": [ports, ports]}]}), "pluginConfig[1]: Duplicate value"),
            (json!({"profiles": vec![json!({}); 65]}), "profiles: Too many"),
            (args("NodeAffinity", added), "not a valid selector operator"),
            (args("VolumeBinding", json!({"bindTimeoutSeconds": -1})), "should not be a negative value"),
            (args("DynamicResources", json!({"filterTimeout": "-1s"})), "at least 0s"),
            (args("DynamicResources", json!({"bindingTimeout": "soon"})), "at least 1s"),
            (json!({"kind": "Pod"}), "no kind \"Pod\" is registered"),
            (
                json!({"podInitialBackoffSeconds": 0}),
                "podInitialBackoffSeconds: Invalid value: 0: must be greater than 0",
            ),
            (json!({"nonsense": 1}), "unknown field `nonsense`"),
            (json!({"extenders": [{}]}), "extenders: Forbidden"),
            (json!({"profiles": [{}, {"schedulerName": "b"}]}), "profiles[0].schedulerName: Required value"),
            (
                json!({"profiles": [{"schedulerName": "b"}, {"schedulerName": "b"}]}),
                "profiles[1].schedulerName: Duplicate value: \"profiles[0].schedulerName\"",
            ),
            (
                json!({"profiles": [{"plugins": {"score": {"enabled": [{"name": "X"}]}}}]}),
                "profiles[0].plugins: Not found: \"X\"",
            ),
            (
                args("NodeResourcesFit", json!({"scoringStrategy": {"type": "Best"}})),
                "profiles[0].pluginConfig[0].args.scoringStrategy.type: Unsupported value: \"Best\"",
            ),
            (
                args("DefaultPreemption", json!({"minCandidateNodesPercentage": 101})),
                "not in valid range [0, 100]",
            ),
            (args("NodeResourcesFit", json!({"x": 1})), "unknown field `x`"),
        ] {
            let errors = read(document.clone()).unwrap_err().join("; ");
            assert!(errors.contains(wanted), "{document}: {errors}");
        }
    }
}
