//! NodeResourcesFit: what a pod requests must be free; which node is best is the profile's strategy.

use std::collections::BTreeMap;

use api_machinery::Quantity;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use crate::change::Change;
use crate::model::{NodeFacts, NodeInfo, PodInfo};
use crate::plugins::{Ask, Refusal, Verdict};
use crate::profile::Profile;

/// Amounts of everything that is accounted for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    pub milli_cpu: i64,
    pub memory: i64,
    pub ephemeral_storage: i64,
    pub pods: i64,
    /// Extended resources and huge pages.
    pub others: BTreeMap<String, i64>,
}

/// A resource that scores look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Amount {
    Cpu,
    Memory,
    EphemeralStorage,
    Other(String),
}

impl Amount {
    pub fn named(name: &str) -> Amount {
        match name {
            "cpu" => Amount::Cpu,
            "memory" => Amount::Memory,
            "ephemeral-storage" => Amount::EphemeralStorage,
            other => Amount::Other(other.to_owned()),
        }
    }
}

/// Which nodes are best.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Strategy {
    LeastAllocated,
    MostAllocated,
    /// Points of utilisation in percent and score up to 100, in rising utilisation.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

type List = BTreeMap<String, Text>;

/// What a container without requests counts as when nodes are scored (never when they are filtered).
const SCORED_MILLI_CPU: i64 = 100;
const SCORED_MEMORY: i64 = 200 * 1024 * 1024;

impl Resources {
    pub fn from_list(list: &BTreeMap<String, Text>) -> Resources {
        let mut resources = Resources::default();
        for (name, Text(text)) in list {
            // What cannot be read was refused by validation; counting it as nothing harms nobody.
            let Ok(quantity) = Quantity::parse(text) else { continue };
            match name.as_str() {
                "cpu" => resources.milli_cpu = quantity.milli(),
                "memory" => resources.memory = quantity.value(),
                "ephemeral-storage" => resources.ephemeral_storage = quantity.value(),
                "pods" => resources.pods = quantity.value(),
                _ => drop(resources.others.insert(name.clone(), quantity.value())),
            }
        }
        resources
    }

    pub fn add(&mut self, other: &Resources) {
        self.merge(other, i64::saturating_add);
    }
    pub fn subtract(&mut self, other: &Resources) {
        self.merge(other, i64::saturating_sub);
    }
    fn at_least(&mut self, other: &Resources) {
        self.merge(other, i64::max);
    }
    fn merge(&mut self, other: &Resources, with: fn(i64, i64) -> i64) {
        self.milli_cpu = with(self.milli_cpu, other.milli_cpu);
        self.memory = with(self.memory, other.memory);
        self.ephemeral_storage = with(self.ephemeral_storage, other.ephemeral_storage);
        self.pods = with(self.pods, other.pods);
        for (name, amount) in &other.others {
            let slot = self.others.entry(name.clone()).or_default();
            *slot = with(*slot, *amount);
        }
    }

    pub(crate) fn of(&self, amount: &Amount) -> i64 {
        match amount {
            Amount::Cpu => self.milli_cpu,
            Amount::Memory => self.memory,
            Amount::EphemeralStorage => self.ephemeral_storage,
            Amount::Other(name) => self.others.get(name).copied().unwrap_or(0),
        }
    }

    /// What a pod asks of a node: containers and sidecars together, or the hungriest moment of its start.
    pub fn requested_by(pod: &Pod, spec: &PodSpec) -> Resources {
        pod_requests(pod, spec, Resources::from_list)
    }
    /// The same for scoring, where a container that doesn't speak of CPU or memory still counts for something.
    pub fn scored_for(pod: &Pod, spec: &PodSpec) -> Resources {
        pod_requests(pod, spec, |list| {
            let mut requests = Resources::from_list(list);
            if !list.contains_key("cpu") {
                requests.milli_cpu = SCORED_MILLI_CPU;
            }
            if !list.contains_key("memory") {
                requests.memory = SCORED_MEMORY;
            }
            requests
        })
    }
}

fn pod_requests(pod: &Pod, spec: &PodSpec, read: impl Fn(&List) -> Resources) -> Resources {
    let resizing = Resizing::of(pod);
    let mut total = Resources::default();
    for container in &spec.containers {
        total.add(&resizing.requests(container, &read));
    }
    let (mut sidecars, mut starting) = (Resources::default(), Resources::default());
    for container in spec.init_containers.iter().flatten() {
        if container.restart_policy.as_deref() == Some("Always") {
            let requests = resizing.requests(container, &read);
            sidecars.add(&requests);
            total.add(&requests);
            starting.at_least(&sidecars);
        } else {
            let mut moment = sidecars.clone();
            moment.add(&read(requests_of(container).unwrap_or(&List::new())));
            starting.at_least(&moment);
        }
    }
    total.at_least(&starting);
    if let Some(whole) = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()) {
        total.replace(whole, &resizing.whole_pod(whole));
    }
    if let Some(overhead) = &spec.overhead {
        total.add(&Resources::from_list(overhead));
    }
    total
}

impl Resources {
    /// Requests of the pod as a whole take the place of its containers' for the resources they name.
    fn replace(&mut self, named: &List, whole: &Resources) {
        for name in named.keys() {
            match name.as_str() {
                "cpu" => self.milli_cpu = whole.milli_cpu,
                "memory" => self.memory = whole.memory,
                name if name.starts_with("hugepages-") => {
                    self.others.insert(name.to_owned(), whole.others.get(name).copied().unwrap_or(0));
                }
                _ => {}
            }
        }
    }
}

fn requests_of(container: &Container) -> Option<&List> {
    container.resources.as_ref()?.requests.as_ref()
}

/// A pod that is resized in place holds the most of what it asks for, was promised and has; what its node can
/// never give doesn't count.
struct Resizing<'a> {
    pod: &'a Pod,
    infeasible: bool,
}

impl Resizing<'_> {
    fn of(pod: &Pod) -> Resizing<'_> {
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let pending = conditions.find(|condition| condition.type_ == "PodResizePending");
        let infeasible = pending.is_some_and(|pending| pending.reason.as_deref() == Some("Infeasible"));
        Resizing { pod, infeasible }
    }
    fn requests(&self, container: &Container, read: impl Fn(&List) -> Resources) -> Resources {
        let none = List::new();
        let asked = requests_of(container).unwrap_or(&none);
        let Some(status) = self.status(&container.name) else { return read(asked) };
        let Some(resources) = &status.resources else { return read(asked) };
        // One list of the most of each, so that a resource nobody names stays unnamed.
        let lists = [
            Some(asked).filter(|_| !self.infeasible),
            resources.requests.as_ref(),
            status.allocated_resources.as_ref(),
        ];
        read(&most(lists))
    }
    fn whole_pod(&self, asked: &List) -> Resources {
        let status = self.pod.status.as_ref();
        let Some(actual) = status.and_then(|status| status.resources.as_ref()) else {
            return Resources::from_list(asked);
        };
        let promised = status.and_then(|status| status.allocated_resources.as_ref());
        let lists = [Some(asked).filter(|_| !self.infeasible), actual.requests.as_ref(), promised];
        Resources::from_list(&most(lists))
    }
    fn status(&self, container: &str) -> Option<&ContainerStatus> {
        let status = self.pod.status.as_ref()?;
        let mut all =
            status.container_statuses.iter().flatten().chain(status.init_container_statuses.iter().flatten());
        all.find(|one| one.name == container)
    }
}

fn most<'a>(lists: impl IntoIterator<Item = Option<&'a List>>) -> List {
    let mut most = List::new();
    for (name, amount) in lists.into_iter().flatten().flatten() {
        let more = match most.get(name) {
            Some(known) => Quantity::parse(&amount.0).ok() > Quantity::parse(&known.0).ok(),
            None => true,
        };
        if more {
            most.insert(name.clone(), amount.clone());
        }
    }
    most
}

/// Everything the node has too little of.
pub(crate) fn filter(ask: &Ask<'_>, node: &NodeInfo) -> Verdict {
    let taken = i64::try_from(node.pods.len()).unwrap_or(i64::MAX);
    lacking(ask.pod, ask.profile, &node.facts, &node.requested, taken)
}

fn lacking(pod: &PodInfo, profile: &Profile, node: &NodeFacts, used: &Resources, pods: i64) -> Verdict {
    let (asked, have) = (&pod.needs.requests, &node.allocatable);
    let mut lacking = Refusal { reasons: Vec::new(), for_good: false };
    if pods >= have.pods {
        lacking.reasons.push("Too many pods".into());
    }
    let mut check = |name: &str, asked: i64, have: i64, used: i64| {
        if asked > 0 && asked > have.saturating_sub(used) {
            lacking.reasons.push(match name {
                "cpu" => "Insufficient cpu".into(),
                "memory" => "Insufficient memory".into(),
                _ => format!("Insufficient {name}").into(),
            });
            // Even an empty node would be too small.
            lacking.for_good |= asked > have;
        }
    };
    check("cpu", asked.milli_cpu, have.milli_cpu, used.milli_cpu);
    check("memory", asked.memory, have.memory, used.memory);
    check("ephemeral-storage", asked.ephemeral_storage, have.ephemeral_storage, used.ephemeral_storage);
    for (name, asked) in asked.others.iter().filter(|(name, _)| !is_ignored(profile, name)) {
        let of = |resources: &Resources| resources.others.get(name).copied().unwrap_or(0);
        check(name, *asked, of(have), of(used));
    }
    if lacking.reasons.is_empty() { Ok(()) } else { Err(lacking) }
}

fn is_ignored(profile: &Profile, name: &str) -> bool {
    let group = name.split('/').next().unwrap_or(name);
    profile.ignored_resources.iter().any(|one| one == name)
        || profile.ignored_groups.iter().any(|one| one == group)
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>, profile: &Profile) -> bool {
    let fits = |node: &NodeFacts| lacking(pod, profile, node, &Resources::default(), 0).is_ok();
    let asked = &pod.needs.requests;
    let more = |before: &Resources, after: &Resources| {
        let grown = |asked: i64, before: i64, after: i64| asked > 0 && after > before;
        grown(asked.milli_cpu, before.milli_cpu, after.milli_cpu)
            || grown(asked.memory, before.memory, after.memory)
            || grown(asked.ephemeral_storage, before.ephemeral_storage, after.ephemeral_storage)
            || asked.others.iter().any(|(name, asked)| {
                let of = |resources: &Resources| resources.others.get(name).copied().unwrap_or(0);
                grown(*asked, of(before), of(after))
            })
    };
    match change {
        Change::NodeAdded(node) => fits(node),
        Change::NodeChanged(before, after) => {
            let (before, now) = (&before.allocatable, &after.allocatable);
            fits(after) && (now.pods > before.pods || more(before, now))
        }
        Change::PodGone(_) => true,
        Change::PodChanged(before, after) => more(&after.needs.requests, &before.needs.requests),
        _ => false,
    }
}

/// 0 to 100, by the profile's strategy.
pub(crate) fn score(ask: &Ask<'_>, node: &NodeInfo) -> i64 {
    let (mut sum, mut weights) = (0, 0);
    for (amount, weight) in &ask.profile.fit_resources {
        let (have, asked) = (node.allocatable.of(amount), ask.pod.needs.scored.of(amount));
        // An extended resource counts only for pods that ask for it.
        if have == 0 || (asked == 0 && matches!(amount, Amount::Other(_))) {
            continue;
        }
        let used = node.scored.of(amount).saturating_add(asked);
        let score = one_score(&ask.profile.fit, used, have);
        if score > 0 || !matches!(ask.profile.fit, Strategy::RequestedToCapacityRatio(_)) {
            sum += score * weight;
            weights += weight;
        }
    }
    match ask.profile.fit {
        _ if weights == 0 => 0,
        Strategy::RequestedToCapacityRatio(_) => (sum as f64 / weights as f64).round() as i64,
        _ => sum / weights,
    }
}

fn one_score(strategy: &Strategy, used: i64, have: i64) -> i64 {
    let percent = |part: i64| i64::try_from(i128::from(part) * 100 / i128::from(have.max(1))).unwrap_or(0);
    match strategy {
        Strategy::LeastAllocated if used > have => 0,
        Strategy::LeastAllocated => percent(have - used),
        Strategy::MostAllocated => percent(used.min(have)),
        Strategy::RequestedToCapacityRatio(shape) => along(shape, percent(used).min(100)),
    }
}

/// On the broken line through the points.
fn along(shape: &[(i64, i64)], at: i64) -> i64 {
    let Some(next) = shape.iter().position(|(utilization, _)| at <= *utilization) else {
        return shape.last().map_or(0, |(_, score)| *score);
    };
    let (x1, y1) = shape[next];
    if next == 0 {
        return y1;
    }
    let (x0, y0) = shape[next - 1];
    y0 + (y1 - y0) * (at - x0) / (x1 - x0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::{refused, refused_by, with_ask};
    use serde_json::json;

    #[test]
    fn what_does_not_fit_is_named() {
        let node =
            || node("n", json!({"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "2", "x.io/gpu": "1"}}));
        for (requests, used, wanted) in [
            (json!({}), json!({"cpu": "1"}), ""),
            (json!({"cpu": "1"}), json!({}), ""),
            (json!({"cpu": "1"}), json!({"cpu": "1m"}), "Insufficient cpu"),
            (json!({"cpu": "2", "memory": "2Gi"}), json!({}), "Insufficient cpu, Insufficient memory!"),
            (json!({"x.io/gpu": "1"}), json!({"x.io/gpu": "1"}), "Insufficient x.io/gpu"),
            (json!({"y.io/gpu": "1"}), json!({}), "Insufficient y.io/gpu!"),
            (json!({"z.io/gpu": "1"}), json!({}), ""),
        ] {
            let mut node = node();
            node.add(requesting(&used).into());
            let profile = Profile { ignored_groups: vec!["z.io".to_owned()], ..Profile::default() };
            let got = refused_by(&requesting(&requests), &node, &profile);
            let got = got.strip_prefix("NodeResourcesFit: ").unwrap_or(&got);
            assert_eq!(got, wanted, "{requests} beside {used}");
        }
        let mut full = node();
        full.add(requesting(&json!({})).into());
        full.add(requesting(&json!({})).into());
        assert_eq!(refused(&requesting(&json!({})), &full), "NodeResourcesFit: Too many pods");
    }
    fn requesting(requests: &serde_json::Value) -> PodInfo {
        pod("p", json!({"containers": [{"name": "c", "resources": {"requests": requests}}]}))
    }

    #[test]
    fn a_pod_asks_for_its_hungriest_moment() {
        for (spec, wanted) in [
            (json!({"containers": [cpu("1", ""), cpu("2", "")]}), 3000),
            (json!({"containers": [cpu("1", "")], "initContainers": [cpu("5", "")]}), 5000),
            (
                json!({"containers": [cpu("1", "")], "initContainers": [cpu("1", "Always"), cpu("3", "")]}),
                4000,
            ),
            (
                json!({"containers": [cpu("4", "")], "initContainers": [cpu("1", "Always"), cpu("3", "")]}),
                5000,
            ),
            (json!({"containers": [cpu("1", "")], "overhead": {"cpu": "250m"}}), 1250),
            (json!({"containers": [cpu("1", "")], "resources": {"requests": {"cpu": "3"}}}), 3000),
        ] {
            assert_eq!(pod("p", spec.clone()).needs.requests.milli_cpu, wanted, "{spec}");
        }
    }
    fn cpu(amount: &str, restart: &str) -> serde_json::Value {
        let mut container = json!({"name": "c", "resources": {"requests": {"cpu": amount}}});
        if !restart.is_empty() {
            container["restartPolicy"] = json!(restart);
        }
        container
    }

    #[test]
    fn a_resize_counts_with_the_most_it_may_take() {
        let status = |allocated: &str, actual: &str, why: &str| {
            json!({"containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                "allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": actual}}}],
                "conditions": [{"type": "PodResizePending", "status": "True", "reason": why}]})
        };
        for (allocated, actual, why, wanted) in [
            ("1", "1", "Deferred", 2000),
            ("1", "3", "Deferred", 3000),
            ("1", "1", "Infeasible", 1000),
            ("4", "1", "", 4000),
        ] {
            let spec = json!({"containers": [cpu("2", "")], "status": status(allocated, actual, why)});
            let got = pod("p", spec).needs.requests.milli_cpu;
            assert_eq!(got, wanted, "{allocated} allocated, {actual} actual, {why}");
        }
    }

    #[test]
    fn strategies_differ() {
        let empty = node("n", json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}}));
        let mut busy = empty.clone();
        let big = requesting(&json!({"cpu": "2", "memory": "1Gi"}));
        busy.add(big.clone().into());
        let ratio = Strategy::RequestedToCapacityRatio(vec![(0, 0), (50, 100), (100, 50)]);
        for (strategy, on_empty, on_busy) in [
            (Strategy::LeastAllocated, (50 + 87) / 2, 75 / 2),
            (Strategy::MostAllocated, (50 + 12) / 2, (100 + 25) / 2),
            (ratio, (100 + 24) / 2, (50 + 50) / 2),
        ] {
            let profile = Profile { fit: strategy, ..Profile::default() };
            let got = with_ask(&big, &profile, vec![], |ask| (score(ask, &empty), score(ask, &busy)));
            assert_eq!(got, (on_empty, on_busy), "{:?}", profile.fit);
        }
    }

    #[test]
    fn only_more_room_helps() {
        let small = node("n", json!({"allocatable": {"cpu": "1", "pods": "10"}}));
        let big = node("n", json!({"allocatable": {"cpu": "4", "pods": "10"}}));
        let (two, one) = (requesting(&json!({"cpu": "2"})), requesting(&json!({"cpu": "1"})));
        for (change, wanted) in [
            (Change::NodeAdded(&small), false),
            (Change::NodeAdded(&big), true),
            (Change::NodeChanged(&small, &big), true),
            (Change::NodeChanged(&big, &big), false),
            (Change::PodPlaced(&one), false),
            (Change::PodGone(&one), true),
            (Change::PodChanged(&two, &one), true),
            (Change::PodChanged(&one, &two), false),
        ] {
            assert_eq!(helped_by(&two, &change, &Profile::default()), wanted, "{change:?}");
        }
    }
}
