//! ResourceQuotas: what a namespace uses of what it may.
//!
//! Admission adds to `used` as objects are made; this recounts, so that what is deleted is given back. It counts
//! what the API lists *after* the quota was read, and writes only if the quota is still that one. A count from the
//! watches could miss a pod whose charge it has seen, and hand out its share a second time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use api_machinery::{Quantity, Status};
use api_reconcile::{Action, Plan};
use serde_json::{Map, Value, json};

use crate::agenda::Timers;
use crate::catalog::{Catalog, ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, News, Now};
use crate::convert;
use crate::workloads::pods::burst;
use crate::world::World;

/// The pause after a count, for each object counted: some ten times what counting it takes.
const REST_PER_OBJECT: Duration = Duration::from_micros(300);

#[derive(Default)]
pub struct Quotas {
    counts: HashMap<Key, Count>,
    resting_until: HashMap<Key, Duration>,
}

#[derive(Default)]
struct Count {
    /// Of the quota when it was asked for.
    revision: u64,
    used: BTreeMap<String, Quantity>,
    objects: usize,
    /// Not asked about yet. Each question carries the quota, so a large one takes several rounds.
    left: BTreeSet<ResourceId>,
    /// Something changed meanwhile, so another has to follow.
    is_outdated: bool,
}

impl Controller for Quotas {
    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }
    /// Everything can be counted; kinds without a quota in their namespace are passed over below.
    fn resources(&self) -> &'static [ResourceId] {
        &[]
    }
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        Timers::Stored
    }
    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if change.of == res::QUOTAS {
            wake(Key::of(res::QUOTAS, change.object));
        }
        if world.count(res::QUOTAS) == 0 {
            return;
        }
        if change.of == res::DEFINITIONS {
            world.all(res::QUOTAS).for_each(|quota| wake(Key::of(res::QUOTAS, quota)));
        }
        let Some(namespace) = change.object.header.namespace.as_deref() else { return };
        // Numbers of objects change with their coming and going; amounts only where there are amounts.
        if change.kind == ChangeKind::Changed && ![res::PODS, res::SERVICES, res::CLAIMS].contains(&change.of)
        {
            return;
        }
        for quota in world.within(res::QUOTAS, namespace) {
            let key = Key::of(res::QUOTAS, quota);
            if let Some(count) = self.counts.get_mut(&key) {
                count.is_outdated = true;
            }
            wake(key);
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let count = self.counts.remove(key);
        let resource = world.catalog().get(res::QUOTAS);
        let Some(object) = world.at(key) else {
            self.resting_until.remove(key);
            return Plan::nothing();
        };
        let Some(mut quota) = convert::document(resource, object) else { return Plan::nothing() };
        let hard = quota.get("spec.hard").and_then(Value::as_object).cloned().unwrap_or_default();
        let counted: Vec<(&String, ResourceId)> =
            hard.keys().filter_map(|name| Some((name, resource_of(world.catalog(), name)?))).collect();
        if count.is_none()
            && !counted.is_empty()
            && let Some(until) = self.resting_until.get(key).filter(|until| **until > now.mono)
        {
            return Plan::after(*until - now.mono);
        }
        let mut count = count.unwrap_or_else(|| Count {
            revision: object.header.revision,
            left: counted.iter().map(|(_, of)| *of).collect(),
            ..Count::default()
        });
        if !count.left.is_empty() && count.revision == object.header.revision {
            let ask = |of| Action::Count { of: world.catalog().get(of).gvr.clone(), quota: quota.clone() };
            let questions =
                std::iter::from_fn(|| count.left.pop_first()).take(burst(object)).map(ask).collect();
            self.counts.insert(key.clone(), count);
            return Plan::of(questions);
        }
        let rest = REST_PER_OBJECT.saturating_mul(u32::try_from(count.objects).unwrap_or(u32::MAX));
        self.resting_until.insert(key.clone(), now.mono + rest);
        if count.revision != object.header.revision {
            return Plan::after(rest);
        }
        let mut plan = if count.is_outdated { Plan::after(rest) } else { Plan::nothing() };
        let amount = |name: &String| json!(count.used.get(name).copied().unwrap_or_default().to_string());
        let used: Map<String, Value> =
            counted.iter().map(|(name, _)| ((*name).clone(), amount(name))).collect();
        if !same_amounts(quota.get("status.hard"), &hard) || !same_amounts(quota.get("status.used"), &used) {
            quota.set("status", json!({"hard": hard, "used": used}));
            plan.push(Action::Update {
                of: resource.gvr.clone(),
                subresource: Some("status"),
                object: quota,
            });
        }
        plan
    }

    fn learn(&mut self, key: &Key, news: &News) {
        if let (News::Counted { used, objects }, Some(count)) = (news, self.counts.get_mut(key)) {
            count.used.extend(used.clone());
            count.objects += objects;
        }
    }
    /// Half a count is none.
    fn failed(&mut self, key: &Key, _status: &Status) {
        self.counts.remove(key);
    }
}

/// The resource whose objects use what a quota calls `name`.
fn resource_of(catalog: &Catalog, name: &str) -> Option<ResourceId> {
    let resource = match name {
        "cpu" | "memory" | "ephemeral-storage" => "pods",
        "services.nodeports" | "services.loadbalancers" => "services",
        _ if name == "requests.storage" || name.contains(".storageclass.storage.k8s.io/") => {
            "persistentvolumeclaims"
        }
        _ if ["requests.", "limits.", "hugepages-"].iter().any(|prefix| name.starts_with(prefix)) => "pods",
        _ => name.strip_prefix("count/").unwrap_or(name),
    };
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    catalog.ids().find(|id| {
        let known = catalog.get(*id);
        known.namespaced && known.gvr.resource == plural && known.gvr.group == group
    })
}

/// Admission may have written the same amount in another form.
fn same_amounts(known: Option<&Value>, wanted: &Map<String, Value>) -> bool {
    let Some(known) = known.and_then(Value::as_object) else { return wanted.is_empty() };
    let read = |amount: &Value| Quantity::from_json(amount).ok();
    known.len() == wanted.len()
        && wanted.iter().all(|(name, amount)| known.get(name).and_then(read) == read(amount))
}

#[cfg(test)]
mod tests;
