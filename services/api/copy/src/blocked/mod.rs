//! Names each workload that will not start in a copy, and says why.
//!
//! Give an [`Inventory`] the objects that the target will have, in any order and as they will be written. It keeps only
//! names, labels and references, so a caller can parse one object at a time.
//!
//! Not here: whether a pod fits on a node, and the pods that operators create from custom resources later.

#[cfg(test)]
mod tests;
mod webhooks;
mod workload;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use api_machinery::{Document, steps, truncate_text};
use serde_json::Value;

use self::webhooks::WebhookIndex;
use self::workload::{Need, Workload};
use crate::{BIND_COMPLETED, Hold, is_reserved, is_token_secret};

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";

/// The resources that [`Inventory::add`] reads.
pub const RESOURCES: &[&str] = &[
    "configmaps",
    "cronjobs",
    "csidrivers",
    "daemonsets",
    "deployments",
    "jobs",
    "mutatingwebhookconfigurations",
    "namespaces",
    "nodes",
    CLAIMS,
    VOLUMES,
    "pods",
    "priorityclasses",
    "replicasets",
    "replicationcontrollers",
    "runtimeclasses",
    "secrets",
    "serviceaccounts",
    "services",
    "statefulsets",
    "validatingwebhookconfigurations",
];

/// The longest chain of built-in owners has two steps. The limit ends a cycle.
const MAX_OWNER_DEPTH: usize = 4;
/// More causes would not fit on a few lines.
const MAX_CAUSES: usize = 3;
/// The names in a pod's spec are not all validated, so they can have any length.
const MAX_CAUSE_BYTES: usize = 400;

/// The kind of a [`Cause`]. A workload is listed under the first one that applies. The REST API shows these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockReason {
    Suspended,
    Gated,
    ClaimLost,
    ClaimReserved,
    MissingClaim,
    MissingSecret,
    MissingConfigMap,
    MissingServiceAccount,
    MissingPriorityClass,
    MissingRuntimeClass,
    MissingCsiDriver,
    MissingNode,
    NotConfined,
    WebhookDown,
    NoPool,
    NoNodes,
}

/// One thing that keeps a workload's pods from starting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cause {
    pub reason: BlockReason,
    /// A complete sentence.
    pub message: String,
}

impl Cause {
    pub fn new(reason: BlockReason, message: impl Into<String>) -> Cause {
        Cause { reason, message: truncate_text(&message.into(), MAX_CAUSE_BYTES).into_owned() }
    }
}

/// A workload whose pods will not start. It has the causes of the workloads that it owns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocked {
    /// The plural name, such as `deployments`.
    pub resource: String,
    pub namespace: String,
    pub name: String,
    pub reason: BlockReason,
    pub message: String,
}

/// Identifies an object. The order of the fields is that of the result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ObjectName {
    namespace: String,
    resource: &'static str,
    name: String,
}

impl ObjectName {
    fn new(resource: &'static str, namespace: &str, name: &str) -> ObjectName {
        ObjectName { namespace: namespace.to_owned(), resource, name: name.to_owned() }
    }

    /// Returns `None` if `resource` is not one of [`RESOURCES`].
    fn parse(resource: &str, namespace: &str, name: &str) -> Option<ObjectName> {
        let resource = RESOURCES.iter().copied().find(|known| *known == resource)?;
        Some(ObjectName::new(resource, namespace, name))
    }
}

struct Claim {
    hold: Option<Hold>,
    volume: String,
    is_bound: bool,
}

struct Volume {
    is_reserved: bool,
    driver: Option<String>,
}

/// The objects that a copy's target will have.
#[derive(Default)]
pub struct Inventory {
    /// Has the keys of a Secret or a ConfigMap, if they are known.
    objects: HashMap<ObjectName, Option<HashSet<String>>>,
    workloads: BTreeMap<ObjectName, Workload>,
    claims: HashMap<ObjectName, Claim>,
    volumes: HashMap<String, Volume>,
    webhooks: WebhookIndex,
    other_causes: Vec<(ObjectName, Cause)>,
    has_nodes: bool,
}

impl Inventory {
    /// Adds an object of the built-in resource with this plural name. Other resources than [`RESOURCES`] are ignored.
    pub fn add(&mut self, resource: &str, object: &Document) {
        let Some(name) = ObjectName::parse(resource, object.namespace(), object.name()) else { return };
        // Other objects stay usable until they are gone, but no new pod may mount such a claim.
        if object.is_deleting() && name.resource == CLAIMS {
            return;
        }

        let mut keys = None;
        match name.resource {
            // The data of a token Secret is filled in after the copy.
            "configmaps" | "secrets" if !is_token_secret(object) => {
                let maps = ["data", "binaryData", "stringData"]
                    .map(|path| object.get(path).and_then(Value::as_object));
                keys = Some(maps.into_iter().flatten().flat_map(|map| map.keys().cloned()).collect());
            }
            "nodes" => {
                self.add_name("nodes", "", object.label("kubernetes.io/hostname").unwrap_or(object.name()));
            }
            CLAIMS => {
                let claim = Claim {
                    hold: Hold::of(object),
                    volume: object.get_str("spec.volumeName").unwrap_or_default().to_owned(),
                    is_bound: object.annotation(BIND_COMPLETED).is_some(),
                };
                self.claims.insert(name.clone(), claim);
            }
            VOLUMES => {
                let driver = object.get_str("spec.csi.driver").map(str::to_owned);
                self.volumes.insert(name.name.clone(), Volume { is_reserved: is_reserved(object), driver });
            }
            _ => {
                self.webhooks.add(&name, object);
                self.workloads.extend(Workload::read(object).map(|workload| (name.clone(), workload)));
            }
        }
        self.objects.insert(name, keys);
    }

    /// Adds an object of which only the name is known. `namespace` is empty for a cluster-scoped one.
    pub fn add_name(&mut self, resource: &str, namespace: &str, name: &str) {
        self.has_nodes |= resource == "nodes";
        self.objects.extend(ObjectName::parse(resource, namespace, name).map(|name| (name, None)));
    }

    /// Adds a cause that the caller has found, for a workload or for all workloads that use a claim.
    pub fn block(&mut self, resource: &str, namespace: &str, name: &str, cause: Cause) {
        self.other_causes.extend(ObjectName::parse(resource, namespace, name).map(|name| (name, cause)));
    }

    /// Records that the target will get nodes whose names are not known yet.
    pub fn expect_nodes(&mut self) {
        self.has_nodes = true;
    }

    /// Returns the workloads that will not start, sorted by namespace. Each is listed once, as its top owner.
    pub fn into_blocked(self) -> Vec<Blocked> {
        let mut causes = self.direct_causes();
        self.webhooks.add_causes(&self.workloads, &self.objects, &mut causes);

        let mut by_owner: BTreeMap<&ObjectName, BTreeSet<Cause>> = BTreeMap::new();
        for (name, workload) in &self.workloads {
            steps::charge(1);
            let own_causes = causes.remove(name).unwrap_or_default();
            if !own_causes.is_empty() || (workload.is_due && !self.has_nodes) {
                by_owner.entry(self.top_owner(name)).or_default().extend(own_causes);
            }
        }

        // The planner of a fork's pools also knows the pods that operators will create.
        for (name, cause) in &self.other_causes {
            if cause.reason == BlockReason::NoPool && !self.workloads.contains_key(name) {
                by_owner.entry(name).or_default().insert(cause.clone());
            }
        }
        by_owner.into_iter().map(|(name, causes)| to_blocked(name, &causes)).collect()
    }

    /// Returns the causes that do not depend on other workloads.
    fn direct_causes(&self) -> HashMap<&ObjectName, Vec<Cause>> {
        let mut causes: HashMap<&ObjectName, Vec<Cause>> = HashMap::new();
        let mut claim_causes: HashMap<&ObjectName, Cause> = self
            .claims
            .iter()
            .filter_map(|(name, claim)| Some((name, self.claim_cause(name, claim)?)))
            .collect();
        for (name, cause) in &self.other_causes {
            if name.resource == CLAIMS {
                claim_causes.insert(name, cause.clone());
            } else if self.workloads.get(name).is_some_and(|workload| workload.is_due || workload.is_replica)
            {
                causes.entry(name).or_default().push(cause.clone());
            }
        }

        // The claims of a StatefulSet are found by their prefix, because it can have any number of replicas.
        let mut by_prefix: HashMap<(&str, &str), Vec<(i64, &Cause)>> = HashMap::new();
        for (name, cause) in &claim_causes {
            if let Some((prefix, ordinal)) = name.name.rsplit_once('-')
                && let Ok(ordinal) = ordinal.parse::<i64>()
            {
                by_prefix.entry((name.namespace.as_str(), prefix)).or_default().push((ordinal, cause));
            }
        }

        for (name, workload) in self.workloads.iter().filter(|(_, workload)| workload.is_due) {
            steps::charge(1 + workload.needs.len());
            let mut found = workload.holds.clone();
            for need in &workload.needs {
                found.extend(claim_causes.get(&need.object).cloned().or_else(|| self.missing(need)));
            }
            for prefix in &workload.claim_prefixes {
                let claims = by_prefix.get(&(name.namespace.as_str(), prefix.as_str())).into_iter().flatten();
                let used = claims.filter(|(ordinal, _)| workload.ordinals.contains(ordinal));
                found.extend(used.map(|&(_, cause)| cause.clone()));
            }

            if !found.is_empty() {
                causes.entry(name).or_default().extend(found);
            }
        }
        causes
    }

    fn claim_cause(&self, name: &ObjectName, claim: &Claim) -> Option<Cause> {
        steps::charge(1);
        let volume = self.volumes.get(&claim.volume);
        let has_volume = self.objects.contains_key(&ObjectName::new(VOLUMES, "", &claim.volume));
        let name = &name.name;

        if claim.hold == Some(Hold::LostVolume) || (claim.is_bound && !has_volume) {
            let message = format!("The data of claim {name} is gone, or is not copied.");
            return Some(Cause::new(BlockReason::ClaimLost, message));
        }
        if claim.hold == Some(Hold::SharedVolume) || volume.is_some_and(|volume| volume.is_reserved) {
            let message = format!("Claim {name} stays unbound, because another cluster uses its storage.");
            return Some(Cause::new(BlockReason::ClaimReserved, message));
        }
        self.missing(&Need::driver(volume?.driver.as_deref()?))
    }

    fn missing(&self, need: &Need) -> Option<Cause> {
        let object = format!("{} {}", need.kind, need.object.name);
        let message = match (self.objects.get(&need.object), &need.key) {
            (None, _) => format!("{object} does not exist."),
            (Some(Some(keys)), Some(key)) if !keys.contains(key) => format!("{object} has no key {key}."),
            _ => return None,
        };
        Some(Cause::new(need.reason, message))
    }

    fn top_owner<'a>(&'a self, mut name: &'a ObjectName) -> &'a ObjectName {
        for _ in 0..MAX_OWNER_DEPTH {
            match self.workloads.get(name).and_then(|workload| workload.owner.as_ref()) {
                Some(owner) if self.workloads.contains_key(owner) => name = owner,
                _ => break,
            }
        }
        name
    }
}

/// A workload without a cause only lacks a node.
fn to_blocked(name: &ObjectName, causes: &BTreeSet<Cause>) -> Blocked {
    let sentences: Vec<&str> = causes.iter().take(MAX_CAUSES).map(|cause| cause.message.as_str()).collect();
    let message = match causes.len() {
        0 => "The cluster has no nodes.".to_owned(),
        1..=MAX_CAUSES => sentences.join(" "),
        count => format!("{} Further causes: {}.", sentences.join(" "), count - MAX_CAUSES),
    };
    Blocked {
        resource: name.resource.to_owned(),
        namespace: name.namespace.clone(),
        name: name.name.clone(),
        reason: causes.first().map_or(BlockReason::NoNodes, |cause| cause.reason),
        message,
    }
}
