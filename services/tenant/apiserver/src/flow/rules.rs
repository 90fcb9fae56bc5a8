//! FlowSchemas and PriorityLevelConfigurations, compiled: which level a request belongs to, and what it may take.
//!
//! Pure. Nearly all clusters have the same objects, so [`Rules`] are shared between those whose objects are the
//! same bytes; a fresh cluster costs none.
//!
//! Facts: upstream's `apiserver/pkg/util/flowcontrol` (`rule.go`, `apf_controller.go`).

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock, Weak};

use api_machinery::Document;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use store_mvcc::Snapshot;
use tenant_client::UserInfo;
use tenant_registry::bootstrap;

use super::upkeep;
use crate::request::{RequestInfo, ResourcePath};

/// What all levels of a cluster share out: upstream's `--max-requests-inflight` and
/// `--max-mutating-requests-inflight` together.
pub const SEATS: f64 = 600.0;

/// Of a level's seats, what one request may take at most.
const WIDEST_PART: f64 = 0.15;

/// Schemas and levels that are looked at, the first by name. Every request is held against all schemas, and a cluster
/// has a dozen.
const LOOKED_AT: usize = 1000;

pub const SCHEMAS: &str = "flowschemas";
pub const LEVELS: &str = "prioritylevelconfigurations";

/// What one cluster's flow control is made of.
#[derive(Debug)]
pub struct Rules {
    /// The first that matches decides.
    schemas: Vec<Schema>,
    levels: Vec<Level>,
    /// Seats that levels lend one another.
    pub lendable: u32,
    /// Nothing that every cluster has is missing or changed.
    pub are_complete: bool,
    /// Names and bodies of schemas and of levels, which these rules are.
    source: [Vec<(Arc<str>, Bytes)>; 2],
}

#[derive(Debug)]
pub struct Schema {
    pub name: Arc<str>,
    precedence: i64,
    /// Requests of one flow wait in one queue. `None`: all of the schema's are one.
    flows: Option<Distinguisher>,
    rules: Vec<Rule>,
    level: usize,
}

#[derive(Debug)]
pub struct Level {
    pub name: Arc<str>,
    pub limits: Limits,
}

/// In seats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Needs no seat; counted all the same.
    pub exempt: bool,
    /// The level's share.
    pub nominal: u32,
    /// What it lends to nobody.
    pub least: u32,
    /// With what it may borrow.
    pub most: u32,
    /// Where requests wait; without it they are refused.
    pub queue: Option<Queue>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Queue {
    pub waiting: usize,
    pub waiting_per_flow: usize,
    /// The most that one request may take.
    pub widest: u32,
}

/// Where a request belongs.
#[derive(Debug, Clone, Copy)]
pub struct Class<'a> {
    pub schema: &'a Schema,
    pub level: &'a Level,
    /// Who shares a queue with it: a user, a namespace, or everybody.
    pub flow: &'a str,
}

impl Rules {
    /// The rules of these two collections: another cluster's if its objects are the same.
    pub fn shared(schemas: &Snapshot, levels: &Snapshot) -> Arc<Rules> {
        static SHARED: LazyLock<Mutex<HashMap<u64, Weak<Rules>>>> = LazyLock::new(Mutex::default);
        let source = [schemas, levels].map(|snapshot| {
            let entries = snapshot.entries.values().take(LOOKED_AT);
            entries.map(|entry| (entry.key.name.clone(), entry.value.body.clone())).collect::<Vec<_>>()
        });
        let mut hasher = DefaultHasher::new();
        source.hash(&mut hasher);
        let identity = hasher.finish();
        let known = SHARED.lock().get(&identity).and_then(Weak::upgrade);
        if let Some(rules) = known.filter(|rules| rules.source == source) {
            return rules;
        }
        let rules = Arc::new(Rules::compile(source));
        let mut shared = SHARED.lock();
        if shared.len() >= 1024 && shared.len().is_power_of_two() {
            shared.retain(|_, rules| rules.strong_count() > 0);
        }
        shared.insert(identity, Arc::downgrade(&rules));
        rules
    }

    fn compile(source: [Vec<(Arc<str>, Bytes)>; 2]) -> Rules {
        let [schemas, levels] = source.each_ref().map(|objects| {
            objects
                .iter()
                .filter_map(|(_, body)| serde_json::from_slice(body).ok())
                .collect::<Vec<Document>>()
        });
        let are_complete = upkeep::plan(&schemas, &levels).is_empty();
        let [mut schemas, mut levels] = source.clone();
        // Without these two, somebody's requests would belong nowhere: they are there even while they are not.
        for (objects, resource) in [(&mut schemas, SCHEMAS), (&mut levels, LEVELS)] {
            for (gvr, object) in bootstrap::flow_control() {
                let mandatory = bootstrap::MANDATORY_FLOWS.contains(&object.name());
                let lacks = || objects.iter().all(|(name, _)| **name != *object.name());
                if *gvr.resource == *resource && mandatory && lacks() {
                    objects.push((object.name().into(), object.to_stored().0));
                }
            }
        }
        let found: Vec<(Arc<str>, LevelSpec)> = specs(&levels).collect();
        let shares: f64 = found.iter().map(|(_, spec)| f64::from(spec.common().shares())).sum();
        let levels: Vec<Level> = found
            .iter()
            .map(|(name, spec)| Level { name: name.clone(), limits: spec.limits(shares) })
            .collect();
        let places: HashMap<&str, usize> =
            levels.iter().enumerate().map(|(at, level)| (&*level.name, at)).collect();
        let mut schemas: Vec<Schema> = specs::<SchemaSpec>(&schemas)
            .filter_map(|(name, spec)| {
                // One that refers to a level that isn't there does nothing; its status says so.
                let level = *places.get(&*spec.priority_level_configuration.name)?;
                let SchemaSpec { matching_precedence: precedence, distinguisher_method, rules, .. } = spec;
                let flows = distinguisher_method.map(|method| method.r#type);
                Some(Schema { name, precedence, flows, rules, level })
            })
            .collect();
        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        let lendable = levels.iter().map(|level| level.limits.nominal - level.limits.least).sum();
        Rules { schemas, levels, lendable, are_complete, source }
    }

    pub fn classify<'a>(&'a self, user: &'a UserInfo, info: &'a RequestInfo) -> Option<Class<'a>> {
        let matching = self.schemas.iter().find(|schema| schema.matches(user, info));
        // The last is for everybody, unless somebody without a group asks.
        let schema = matching.or(self.schemas.last())?;
        let flow = match schema.flows {
            None => "",
            Some(Distinguisher::ByUser) => &user.name,
            Some(Distinguisher::ByNamespace) => info.resource.as_ref().map_or("", |at| &at.namespace),
        };
        Some(Class { schema, level: self.levels.get(schema.level)?, flow })
    }

    pub fn levels(&self) -> &[Level] {
        &self.levels
    }
}

/// The specs of objects that have one; a broken one does nothing.
fn specs<T: DeserializeOwned>(objects: &[(Arc<str>, Bytes)]) -> impl Iterator<Item = (Arc<str>, T)> {
    #[derive(Deserialize)]
    struct Outer<T> {
        spec: T,
    }
    objects.iter().filter_map(|(name, body)| match serde_json::from_slice::<Outer<T>>(body) {
        Ok(Outer { spec }) => Some((name.clone(), spec)),
        Err(cause) => {
            tracing::warn!(%name, %cause, "failed to parse flow control object; ignoring it");
            None
        }
    })
}

// ---- schemas ----

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaSpec {
    priority_level_configuration: Named,
    #[serde(default)]
    matching_precedence: i64,
    #[serde(default)]
    distinguisher_method: Option<Method>,
    #[serde(default, deserialize_with = "nullable")]
    rules: Vec<Rule>,
}

#[derive(Debug, Deserialize)]
struct Named {
    #[serde(default)]
    name: String,
}

#[derive(Debug, Deserialize)]
struct Method {
    r#type: Distinguisher,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
enum Distinguisher {
    ByUser,
    ByNamespace,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Rule {
    #[serde(default, deserialize_with = "nullable")]
    subjects: Vec<Subject>,
    #[serde(default, deserialize_with = "nullable")]
    resource_rules: Vec<ResourceRule>,
    #[serde(default, deserialize_with = "nullable")]
    non_resource_rules: Vec<PathRule>,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "kind")]
enum Subject {
    User {
        user: Named,
    },
    Group {
        group: Named,
    },
    #[serde(rename_all = "camelCase")]
    ServiceAccount {
        service_account: Account,
    },
}

#[derive(Debug, Deserialize)]
struct Account {
    namespace: String,
    name: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ResourceRule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    namespaces: Vec<String>,
    #[serde(default)]
    cluster_scope: bool,
}

#[derive(Debug, Deserialize)]
struct PathRule {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    paths: Vec<String>,
}

fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

impl Schema {
    fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        self.rules.iter().any(|rule| {
            rule.subjects.iter().any(|subject| subject.is(user))
                && match &info.resource {
                    Some(at) => rule.resource_rules.iter().any(|rule| rule.matches(&info.verb, at)),
                    None => rule.non_resource_rules.iter().any(|rule| rule.matches(&info.verb, &info.path)),
                }
        })
    }
}

impl Subject {
    fn is(&self, user: &UserInfo) -> bool {
        match self {
            Subject::User { user: wanted } => wanted.name == "*" || wanted.name == user.name,
            Subject::Group { group } => group.name == "*" || user.is_in(&group.name),
            Subject::ServiceAccount { service_account: wanted } => {
                let account = user.name.strip_prefix("system:serviceaccount:");
                account.and_then(|account| account.split_once(':')).is_some_and(|(namespace, name)| {
                    namespace == wanted.namespace && (wanted.name == "*" || wanted.name == name)
                })
            }
        }
    }
}

impl ResourceRule {
    fn matches(&self, verb: &str, at: &ResourcePath) -> bool {
        let resource = |wanted: &String| match wanted.split_once('/') {
            None => at.subresource.is_empty() && *wanted == at.resource,
            Some((resource, subresource)) => resource == at.resource && subresource == at.subresource,
        };
        has(&self.verbs, verb)
            && (is_all(&self.resources) || self.resources.iter().any(resource))
            && has(&self.api_groups, &at.group)
            && if at.namespace.is_empty() { self.cluster_scope } else { has(&self.namespaces, &at.namespace) }
    }
}

impl PathRule {
    fn matches(&self, verb: &str, path: &str) -> bool {
        has(&self.verbs, verb)
            && self.paths.iter().any(|wanted| {
                // `/healthz` stands for what is below it as well.
                let above = wanted.trim_end_matches('*').trim_end_matches('/');
                wanted == "*"
                    || wanted == path
                    || path.strip_prefix(above).is_some_and(|below| below.starts_with('/'))
            })
    }
}

fn is_all(list: &[String]) -> bool {
    matches!(list, [only] if only == "*")
}

fn has(list: &[String], wanted: &str) -> bool {
    is_all(list) || list.iter().any(|one| one == wanted)
}

// ---- levels ----

#[derive(Debug, Deserialize)]
struct LevelSpec {
    #[serde(default)]
    limited: Option<Limited>,
    #[serde(default)]
    exempt: Option<Common>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Common {
    #[serde(default)]
    nominal_concurrency_shares: Option<u32>,
    #[serde(default)]
    lendable_percent: Option<u32>,
}

impl Common {
    fn shares(&self) -> u32 {
        self.nominal_concurrency_shares.unwrap_or_default()
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Limited {
    #[serde(flatten)]
    common: Common,
    #[serde(default)]
    borrowing_limit_percent: Option<u32>,
    #[serde(default)]
    limit_response: Option<LimitResponse>,
}

#[derive(Debug, Deserialize)]
struct LimitResponse {
    #[serde(default)]
    queuing: Option<Queuing>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Queuing {
    queues: u32,
    hand_size: u32,
    queue_length_limit: u32,
}

/// No level has more room to wait than this, whatever its object says: every request that waits is memory of a
/// process that others share.
const MOST_WAITING: usize = 10_000;

impl LevelSpec {
    fn common(&self) -> Common {
        self.limited.as_ref().map(|limited| limited.common).or(self.exempt).unwrap_or_default()
    }

    fn limits(&self, all_shares: f64) -> Limits {
        let common = self.common();
        // Casts: from 0 to SEATS, and percents are validated.
        let nominal = (SEATS * f64::from(common.shares()) / all_shares.max(1.0)).ceil();
        let part = |percent: u32| (nominal * f64::from(percent) / 100.0).round();
        let lendable = part(common.lendable_percent.unwrap_or_default().min(100));
        let Some(limited) = &self.limited else {
            let least = (nominal - lendable) as u32;
            return Limits { exempt: true, nominal: nominal as u32, least, most: u32::MAX, queue: None };
        };
        let borrowed = limited.borrowing_limit_percent.map_or(SEATS, part);
        let queuing = limited.limit_response.as_ref().and_then(|response| response.queuing.as_ref());
        let queue = queuing.map(|Queuing { queues, hand_size, queue_length_limit }| {
            let room = |queues: u32| {
                (queues as usize).saturating_mul(*queue_length_limit as usize).min(MOST_WAITING)
            };
            let part = (nominal * WIDEST_PART).ceil() as u32;
            let widest = part.min(nominal as u32 / (*hand_size).max(1)).max(1);
            Queue { waiting: room(*queues), waiting_per_flow: room(*hand_size), widest }
        });
        Limits {
            exempt: false,
            nominal: nominal as u32,
            least: (nominal - lendable) as u32,
            most: (nominal + borrowed) as u32,
            queue,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::query::Query;

    fn rules(schemas: &[(&str, Value)], levels: &[(&str, Value)]) -> Rules {
        let source = [(SCHEMAS, schemas), (LEVELS, levels)].map(|(resource, own)| {
            let own = own.iter().map(|(name, spec)| {
                (Arc::<str>::from(*name), Bytes::from(json!({"metadata": {}, "spec": spec}).to_string()))
            });
            let defaults = bootstrap::flow_control().iter().filter(|(gvr, _)| *gvr.resource == *resource);
            defaults.map(|(_, object)| (object.name().into(), object.to_stored().0)).chain(own).collect()
        });
        Rules::compile(source)
    }

    fn user(name: &str, groups: &[&str]) -> UserInfo {
        let groups = groups.iter().map(|&group| group.to_owned()).chain(["system:authenticated".to_owned()]);
        UserInfo { name: name.to_owned(), groups: groups.collect(), ..UserInfo::default() }
    }

    fn class(rules: &Rules, user: &UserInfo, method: &str, url: &str) -> String {
        let (path, query) = url.split_once('?').map_or((url, None), |(path, query)| (path, Some(query)));
        let info =
            RequestInfo::parse(&Method::from_bytes(method.as_bytes()).unwrap(), path, &Query::parse(query));
        let class = rules.classify(user, &info).unwrap();
        format!("{} {} {}", class.schema.name, class.level.name, class.flow).trim_end().to_owned()
    }

    #[test]
    fn default_objects_sort_requests_as_upstream_does() {
        let rules = rules(&[], &[]);
        let jane = user("jane", &["dev"]);
        let node = user("system:node:n1", &["system:nodes"]);
        let account = |namespace: &str, name: &str| UserInfo::service_account(namespace, name);
        let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
        for (user, method, url, wanted) in [
            (&user("root", &["system:masters"]), "GET", "/api/v1/pods", "exempt exempt"),
            (&jane, "GET", "/api/v1/pods", "global-default global-default jane"),
            (&jane, "GET", "/healthz", "probes exempt"),
            (&jane, "GET", "/readyz/ping?verbose", "probes exempt"),
            (&jane, "POST", "/healthz", "global-default global-default jane"),
            (&jane, "GET", "/healthzz", "global-default global-default jane"),
            (&node, "PATCH", "/api/v1/nodes/n1/status", "system-node-high node-high system:node:n1"),
            (&node, "PUT", leases, "system-node-high node-high system:node:n1"),
            (&node, "GET", "/api/v1/nodes/n1/proxy", "system-nodes system system:node:n1"),
            (&node, "GET", "/api/v1/namespaces/a/secrets/s", "system-nodes system system:node:n1"),
            (
                &account("kube-system", "c"),
                "PUT",
                &format!("{leases}/c"),
                "system-leader-election leader-election system:serviceaccount:kube-system:c",
            ),
            (
                &account("kube-system", "c"),
                "DELETE",
                &format!("{leases}/c"),
                "kube-system-service-accounts workload-high kube-system",
            ),
            (
                &account("kube-system", "c"),
                "GET",
                "/api/v1/pods",
                "kube-system-service-accounts workload-high",
            ),
            (
                &account("kube-system2", "c"),
                "GET",
                "/api/v1/pods",
                "service-accounts workload-low system:serviceaccount:kube-system2:c",
            ),
            (
                &user("system:kube-scheduler", &[]),
                "GET",
                "/api/v1/namespaces/a/pods",
                "kube-scheduler workload-high a",
            ),
            (
                &UserInfo { name: "nobody".to_owned(), ..UserInfo::default() },
                "GET",
                "/api",
                "catch-all catch-all nobody",
            ),
        ] {
            assert_eq!(class(&rules, user, method, url), wanted, "{} {method} {url}", user.name);
        }
    }

    #[test]
    fn own_schemas_go_by_precedence_and_need_a_level() {
        let schema = |level: &str, precedence: i64| {
            json!({"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence,
                "rules": [{"subjects": [{"kind": "User", "user": {"name": "jane"}}],
                    "resourceRules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["pods"],
                        "namespaces": ["blue"]}]}]})
        };
        let level = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": 5,
            "limitResponse": {"type": "Reject"}}});
        let rules = rules(
            &[("late", schema("mine", 900)), ("early", schema("mine", 800)), ("lost", schema("gone", 1))],
            &[("mine", level)],
        );
        let jane = user("jane", &[]);
        for (url, wanted) in [
            ("/api/v1/namespaces/blue/pods", "early mine"),
            ("/api/v1/namespaces/red/pods", "global-default global-default jane"),
            ("/api/v1/namespaces/blue/pods/a/status", "global-default global-default jane"),
            ("/api/v1/pods", "global-default global-default jane"),
        ] {
            assert_eq!(class(&rules, &jane, "GET", url), wanted, "{url}");
        }
    }

    #[test]
    fn seats_are_shared_out_as_upstream_does() {
        let rules = rules(&[], &[]);
        let shown: Vec<String> = rules
            .levels()
            .iter()
            .map(|Level { name, limits }| {
                let widest = limits.queue.map_or(0, |queue| queue.widest);
                format!("{name} {} {} {widest}", limits.nominal, limits.least)
            })
            .collect();
        // As `apiserver_flowcontrol_nominal_limit_seats` and `_lower_limit_seats` of a stock server say.
        for wanted in [
            "exempt 0 0 0",
            "catch-all 13 13 0",
            "system 74 50 12",
            "node-high 98 73 15",
            "leader-election 25 25 4",
            "workload-high 98 49 15",
            "workload-low 245 24 37",
            "global-default 49 24 8",
        ] {
            assert!(shown.iter().any(|one| one == wanted), "{wanted} in {shown:?}");
        }
    }

    #[test]
    fn somebody_always_decides() {
        let rules = Rules::compile([Vec::new(), Vec::new()]);
        for (user, wanted) in [
            (user("root", &["system:masters"]), "exempt exempt"),
            (user("jane", &[]), "catch-all catch-all jane"),
        ] {
            assert_eq!(class(&rules, &user, "GET", "/api/v1/pods"), wanted);
        }
    }
}
