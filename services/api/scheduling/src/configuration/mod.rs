//! Parses and validates a KubeSchedulerConfiguration (`kubescheduler.config.k8s.io/v1`): profiles with their
//! plug-ins and arguments.
//!
//! Settings for a standalone process (client connection, leader election, addresses) are accepted and
//! ignored. Plug-ins can be disabled and weighted, but not reordered.

mod arguments;

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::{FieldError, FieldPath, Object};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::plugins::points::ExtensionPoint;
use crate::plugins::{PluginSet, SchedulerPlugin};
use crate::profile::SchedulerProfile;

/// Maximum number of profiles. They are searched linearly for every pending pod on every event.
const MAX_PROFILES: usize = 64;
/// Maximum configuration size, because its lists are scanned for every node. A configuration that spells out
/// all defaults is 3 KiB.
const MAX_BYTES: usize = 64 * 1024;
/// Longer backoffs and timeouts are clamped to this value, so that time arithmetic cannot overflow.
const MAX_WAIT: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, PartialEq)]
pub struct SchedulerConfiguration {
    pub profiles: Vec<SchedulerProfile>,
    /// The initial and maximum pod backoff, in seconds.
    pub backoff: (u64, u64),
}

impl Default for SchedulerConfiguration {
    fn default() -> SchedulerConfiguration {
        SchedulerConfiguration { profiles: vec![SchedulerProfile::default()], backoff: (1, 10) }
    }
}

impl SchedulerConfiguration {
    /// The namespace and name of the ConfigMap that holds a cluster's configuration.
    pub const CONFIG_MAP: (&'static str, &'static str) = ("kube-system", "kube-scheduler");

    /// Reads the ConfigMap's only entry with `parse_yaml`. Any key is accepted, because
    /// `kubectl create configmap --from-file` uses the file name.
    ///
    /// # Errors
    /// Returns a message that lists all errors.
    pub fn from_config_map<E: std::fmt::Display>(
        map: &Object,
        parse_yaml: impl FnOnce(&[u8]) -> Result<Value, E>,
    ) -> Result<SchedulerConfiguration, String> {
        let data = map.field("data").unwrap_or_default();
        let data: BTreeMap<String, String> = serde_json::from_value(data).unwrap_or_default();
        let (Some(text), 1) = (data.values().next(), data.len()) else {
            return Err(format!(
                "expected one entry with a KubeSchedulerConfiguration, found {}",
                data.len()
            ));
        };
        if text.len() > MAX_BYTES {
            return Err(format!(
                "the configuration is {} bytes, which exceeds the limit of {MAX_BYTES} bytes",
                text.len()
            ));
        }
        let document = parse_yaml(text.as_bytes()).map_err(|error| error.to_string())?;
        SchedulerConfiguration::read(&document).map_err(|errors| errors.join("; "))
    }

    /// Parses and validates a KubeSchedulerConfiguration document.
    ///
    /// # Errors
    /// Returns the decoding error or all validation errors, in upstream's wording.
    pub fn read(document: &Value) -> Result<SchedulerConfiguration, Vec<String>> {
        let api_version = document["apiVersion"].as_str().unwrap_or_default();
        let kind = document["kind"].as_str().unwrap_or_default();
        if (api_version, kind) != ("kubescheduler.config.k8s.io/v1", "KubeSchedulerConfiguration") {
            return Err(vec![format!(
                "no kind {kind:?} is registered for version {api_version:?}: use KubeSchedulerConfiguration of kubescheduler.config.k8s.io/v1"
            )]);
        }
        let raw: RawConfiguration = parse(document).map_err(|error| vec![error])?;
        let mut errors = Vec::new();
        let configuration = raw.validate(&mut errors);
        if errors.is_empty() { Ok(configuration) } else { Err(errors) }
    }
    pub fn profile(&self, scheduler: &str) -> Option<&SchedulerProfile> {
        self.profiles.iter().find(|profile| profile.scheduler == scheduler)
    }
}

fn parse<T: DeserializeOwned>(value: &Value) -> Result<T, String> {
    T::deserialize(value).map_err(|error| format!("strict decoding error: {error}"))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RawConfiguration {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    parallelism: Option<i64>,
    #[serde(default)]
    profiles: Vec<RawProfile>,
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
struct RawProfile {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<i64>,
    #[serde(default)]
    plugins: BTreeMap<ExtensionPoint, RawPluginSet>,
    #[serde(default)]
    plugin_config: Vec<PluginConfig>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawPluginSet {
    enabled: Vec<RawPlugin>,
    disabled: Vec<RawPlugin>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPlugin {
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

impl RawPluginSet {
    fn disables(&self, plugin: SchedulerPlugin) -> bool {
        self.disabled.iter().any(|entry| entry.name == "*" || entry.name == plugin.name())
    }
    fn enabled(&self, plugin: SchedulerPlugin) -> Option<&RawPlugin> {
        self.enabled.iter().find(|entry| entry.name == plugin.name())
    }
}

impl RawConfiguration {
    fn validate(self, errors: &mut Vec<String>) -> SchedulerConfiguration {
        let mut report = |error: FieldError| errors.push(error.to_string());
        let root_path = FieldPath::new;

        if let Some(parallelism) = self.parallelism.filter(|value| *value <= 0) {
            let reason = "should be an integer value greater than zero";
            report(root_path("parallelism").invalid(parallelism, reason));
        }
        validate_percentage(
            &root_path("percentageOfNodesToScore"),
            self.percentage_of_nodes_to_score,
            &mut report,
        );

        let initial_backoff = self.pod_initial_backoff_seconds.unwrap_or(1);
        let max_backoff = self.pod_max_backoff_seconds.unwrap_or(10);
        if initial_backoff <= 0 {
            report(root_path("podInitialBackoffSeconds").invalid(initial_backoff, "must be greater than 0"));
        }
        if max_backoff < initial_backoff {
            let reason = "must be greater than or equal to PodInitialBackoffSeconds";
            report(root_path("podMaxBackoffSeconds").invalid(max_backoff, reason));
        }

        if !self.extenders.is_empty() {
            report(root_path("extenders").forbidden(
                "the hosted scheduler does not support extenders; run your own scheduler instead",
            ));
        }
        if self.profiles.len() > MAX_PROFILES {
            report(root_path("profiles").too_many(self.profiles.len(), MAX_PROFILES));
        }

        let single_profile = self.profiles.len() <= 1;
        let raw = if self.profiles.is_empty() { vec![RawProfile::default()] } else { self.profiles };
        let mut profiles: Vec<SchedulerProfile> = Vec::new();
        for (index, profile) in raw.into_iter().take(MAX_PROFILES).enumerate() {
            let path = root_path("profiles").index(index);
            let default = single_profile.then(|| SchedulerProfile::default().scheduler);
            let name = profile.scheduler_name.clone().filter(|name| !name.is_empty()).or(default);
            if name.is_none() {
                report(path.child("schedulerName").required(""));
            }
            let name = name.unwrap_or_default();
            if let Some(other) = profiles.iter().position(|existing| existing.scheduler == name) {
                report(path.child("schedulerName").duplicate(format!("profiles[{other}].schedulerName")));
            }

            validate_percentage(
                &path.child("percentageOfNodesToScore"),
                profile.percentage_of_nodes_to_score,
                &mut report,
            );
            let percentage = profile.percentage_of_nodes_to_score.or(self.percentage_of_nodes_to_score);
            let percentage_to_score = usize::try_from(percentage.unwrap_or(0)).unwrap_or(0);
            profiles
                .push(SchedulerProfile { percentage_to_score, ..profile.validate(&path, name, &mut report) });
        }

        let seconds = |number: i64| u64::try_from(number).unwrap_or(1).min(MAX_WAIT.as_secs());
        SchedulerConfiguration { profiles, backoff: (seconds(initial_backoff), seconds(max_backoff)) }
    }
}

type ErrorSink<'a> = &'a mut dyn FnMut(FieldError);

fn validate_percentage(path: &FieldPath, value: Option<i64>, report: ErrorSink<'_>) {
    validate_range(path, value, 0..=100, "not in valid range [0-100]", report);
}
fn validate_range(
    path: &FieldPath,
    value: Option<i64>,
    valid: std::ops::RangeInclusive<i64>,
    reason: &str,
    report: ErrorSink<'_>,
) {
    if let Some(value) = value.filter(|value| !valid.contains(value)) {
        report(path.invalid(value, reason));
    }
}

impl RawProfile {
    fn validate(&self, path: &FieldPath, scheduler: String, report: ErrorSink<'_>) -> SchedulerProfile {
        self.validate_plugins(&path.child("plugins"), report);
        let enabled_at = |points: &[ExtensionPoint]| -> PluginSet {
            let is_enabled =
                |plugin: &SchedulerPlugin| points.iter().all(|point| self.is_enabled(*plugin, *point));
            SchedulerPlugin::ALL.into_iter().filter(is_enabled).collect()
        };

        let mut profile = SchedulerProfile {
            scheduler,
            pre_enqueue: enabled_at(&[ExtensionPoint::PreEnqueue]),
            // The state that a filter or score needs is always prepared, even if its preFilter or preScore is
            // disabled.
            filters: enabled_at(&[ExtensionPoint::Filter]),
            post_filters: enabled_at(&[ExtensionPoint::PostFilter]),
            pre_binds: enabled_at(&[ExtensionPoint::Reserve, ExtensionPoint::PreBind]),
            ..SchedulerProfile::default()
        };

        // A plug-in that does not score has weight 0, and a configured weight does not change that.
        for (plugin, weight) in SchedulerPlugin::ALL
            .into_iter()
            .zip(&mut profile.weights)
            .filter(|(_, default_weight)| **default_weight != 0)
        {
            if !self.is_enabled(plugin, ExtensionPoint::Score) {
                *weight = 0;
            } else if let Some(entry) = self
                .enabled_entry(plugin, ExtensionPoint::Score)
                .or(self.enabled_entry(plugin, ExtensionPoint::Multi))
            {
                *weight = entry.weight.filter(|value| *value != 0).map_or(1, i64::from);
            }
        }

        let mut configured = PluginSet::default();
        for (index, config) in self.plugin_config.iter().enumerate() {
            let path = path.child("pluginConfig").index(index);
            let Some(plugin) = SchedulerPlugin::from_name(&config.name) else {
                report(path.child("name").not_found(config.name.clone()));
                continue;
            };
            if configured.contains(plugin) {
                report(path.duplicate(config.name.clone()));
            }
            configured.insert(plugin);

            if let Err(error) =
                arguments::apply(&mut profile, plugin, &config.args, &path.child("args"), report)
            {
                report(path.child("args").invalid_without_value(error));
            }
        }

        profile
    }

    fn validate_plugins(&self, path: &FieldPath, report: ErrorSink<'_>) {
        for (point, set) in &self.plugins {
            let mut seen = PluginSet::default();
            for RawPlugin { name, .. } in &set.enabled {
                match SchedulerPlugin::from_name(name) {
                    None => report(path.not_found(name.clone())),
                    Some(plugin) if seen.contains(plugin) => report(path.duplicate(name.clone())),
                    Some(plugin) if plugin.extends(*point) => seen.insert(plugin),
                    Some(_) => report(path.invalid(name.clone(), format!("does not extend {point:?}Plugin"))),
                }
            }
        }
        if !self.is_enabled(SchedulerPlugin::PrioritySort, ExtensionPoint::QueueSort) {
            report(path.child("queueSort").required("one queue sort plugin is needed: enable PrioritySort"));
        }
        if !self.is_enabled(SchedulerPlugin::DefaultBinder, ExtensionPoint::Bind) {
            report(path.child("bind").required("at least one bind plugin is needed: enable DefaultBinder"));
        }
    }

    /// The extension point's own setting takes precedence over `multiPoint`. All plug-ins are enabled by
    /// default.
    fn is_enabled(&self, plugin: SchedulerPlugin, point: ExtensionPoint) -> bool {
        let mut sets =
            [point, ExtensionPoint::Multi].into_iter().filter_map(|point| self.plugins.get(&point));
        let deciding = sets.find(|set| set.enabled(plugin).is_some() || set.disables(plugin));
        deciding.is_none_or(|set| set.enabled(plugin).is_some())
    }
    fn enabled_entry(&self, plugin: SchedulerPlugin, point: ExtensionPoint) -> Option<&RawPlugin> {
        self.plugins.get(&point)?.enabled(plugin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plugins::resources_fit::{FitStrategy, ScoredResource};
    use serde_json::json;

    fn read(extra_fields: Value) -> Result<SchedulerConfiguration, Vec<String>> {
        let mut document =
            json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration"});
        document.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
        SchedulerConfiguration::read(&document)
    }
    fn parse_profile(profile: Value) -> SchedulerProfile {
        read(json!({"profiles": [profile]})).unwrap().profiles.remove(0)
    }

    #[test]
    fn empty_configuration_is_the_default() {
        assert_eq!(read(json!({})), Ok(SchedulerConfiguration::default()));
        assert_eq!(
            read(json!({"leaderElection": {"leaderElect": false}, "profiles": [{}]})),
            Ok(SchedulerConfiguration::default())
        );
    }

    #[test]
    fn plugins_can_be_disabled_and_weighted() {
        let filter_and_weight = |profile: &SchedulerProfile, plugin: SchedulerPlugin| {
            (profile.filters.contains(plugin), profile.weight(plugin))
        };

        for (plugins, plugin, expected) in [
            (json!({}), SchedulerPlugin::NodeAffinity, (true, 2)),
            (
                json!({"score": {"enabled": [{"name": "NodeAffinity"}]}}),
                SchedulerPlugin::NodeAffinity,
                (true, 1),
            ),
            (
                json!({"preFilter": {"disabled": [{"name": "*"}]}}),
                SchedulerPlugin::TaintToleration,
                (true, 3),
            ),
            (
                json!({"score": {"disabled": [{"name": "NodeAffinity"}]}}),
                SchedulerPlugin::NodeAffinity,
                (true, 0),
            ),
            (
                json!({"filter": {"disabled": [{"name": "NodeAffinity"}]}}),
                SchedulerPlugin::NodeAffinity,
                (false, 2),
            ),
            (
                json!({"multiPoint": {"disabled": [{"name": "NodeAffinity"}]}}),
                SchedulerPlugin::NodeAffinity,
                (false, 0),
            ),
            (
                json!({"multiPoint": {"disabled": [{"name": "*"}], "enabled":
                    [{"name": "NodeAffinity", "weight": 7}, {"name": "PrioritySort"}, {"name": "DefaultBinder"}]}}),
                SchedulerPlugin::NodeAffinity,
                (true, 7),
            ),
            (
                json!({"score": {"disabled": [{"name": "*"}], "enabled": [{"name": "ImageLocality", "weight": 5}]}}),
                SchedulerPlugin::ImageLocality,
                (true, 5),
            ),
        ] {
            assert_eq!(
                filter_and_weight(&parse_profile(json!({"plugins": plugins})), plugin),
                expected,
                "{plugins}"
            );
        }

        assert!(
            !parse_profile(json!({"plugins": {"postFilter": {"disabled": [{"name": "DefaultPreemption"}]}}}))
                .post_filters
                .contains(SchedulerPlugin::DefaultPreemption)
        );
    }

    #[test]
    fn arguments_reach_their_plugins() {
        let with_args =
            |name: &str, args: Value| parse_profile(json!({"pluginConfig": [{"name": name, "args": args}]}));

        let strategy = json!({"type": "RequestedToCapacityRatio", "resources": [{"name": "x.io/gpu", "weight": 3}],
            "requestedToCapacityRatio": {"shape": [{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]}});
        let profile = with_args(
            "NodeResourcesFit",
            json!({"scoringStrategy": strategy, "ignoredResourceGroups": ["y.io"]}),
        );
        assert_eq!(profile.fit, FitStrategy::RequestedToCapacityRatio(vec![(0, 0), (100, 100)]));
        assert_eq!(profile.fit_resources, [(ScoredResource::Other("x.io/gpu".to_owned()), 3)]);
        assert_eq!(profile.ignored_groups, ["y.io"]);

        let profile = with_args(
            "PodTopologySpread",
            json!({"defaultingType": "List", "defaultConstraints":
            [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}]}),
        );
        assert_eq!(profile.default_spread_constraints.map(|spread| spread.len()), Some(1));

        assert_eq!(
            with_args("DefaultPreemption", json!({"minCandidateNodesAbsolute": 7})).min_candidates,
            (10, 7)
        );
        assert_eq!(
            with_args("InterPodAffinity", json!({"hardPodAffinityWeight": 7})).hard_affinity_weight,
            7
        );
        assert_eq!(with_args("VolumeBinding", json!({"bindTimeoutSeconds": 7})).volumes_timeout.as_secs(), 7);

        let profile =
            with_args("DynamicResources", json!({"filterTimeout": "1ms", "bindingTimeout": "1m30s"}));
        assert_eq!((profile.device_steps, profile.devices_timeout.as_secs()), (10_000, 90));
        assert_eq!(
            with_args("DynamicResources", json!({"filterTimeout": "1h"})),
            SchedulerProfile::default()
        );

        assert_eq!(with_args("NodeResourcesFit", Value::Null), SchedulerProfile::default());
        assert_eq!(read(json!({"podMaxBackoffSeconds": i64::MAX})).unwrap().backoff, (1, 86_400));
    }

    #[test]
    fn reports_validation_errors() {
        let args =
            |name: &str, args: Value| json!({"profiles": [{"pluginConfig": [{"name": name, "args": args}]}]});
        let plugins = |plugins: Value| json!({"profiles": [{"plugins": plugins}]});
        let ports = json!({"name": "NodePorts"});
        let added = json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            {"nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "Is"}]}]}}});

        for (document, expected) in [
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
            assert!(errors.contains(expected), "{document}: {errors}");
        }
    }
}
