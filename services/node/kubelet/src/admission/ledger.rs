//! What the node has promised to its pods: resources and host ports.
//!
//! A question and the entry that follows from it are one step, so that of two pods that come together only one gets
//! the last of anything. The ledger is in memory; after a restart the pods' statuses fill it again.

use std::collections::BTreeMap;

use api_machinery::Quantity as Amount;
use k8s_openapi::api::core::v1::Pod;
use node_runtime::cri::PortMapping;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::lifecycle::memory::End;
use crate::pod::PodExt;
use crate::resources::amounts::{Amounts, pod_requests};
use crate::resources::qos::qos_class;
use crate::resources::resize::Pending;
use crate::translate::sandbox;

#[derive(Default)]
pub struct Ledger {
    /// By the pod's uid.
    claims: Mutex<BTreeMap<String, Claim>>,
    changed: watch::Sender<()>,
}

struct Claim {
    requests: Amounts,
    ports: Vec<PortMapping>,
    class: &'static str,
    critical: bool,
}

/// Of one resource; cpu is counted in thousandths.
struct Shortage {
    resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Ledger {
    /// Enters a pod if it fits into `room`. Gives the uids of the pods that must go for it, if it is critical.
    pub fn admit(&self, pod: &Pod, room: &Amounts) -> Result<Vec<String>, End> {
        let claim = Claim::of(pod);
        let mut claims = self.claims.lock();
        if claims
            .values()
            .flat_map(|other| &other.ports)
            .any(|taken| claim.ports.iter().any(|port| collide(port, taken)))
        {
            let message =
                "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
            return Err(End::new("NodePorts", message));
        }
        // All that could go are taken out, and put back from the best class down for as long as the pod still fits.
        let (mut spare, staying): (Vec<_>, Vec<_>) =
            claims.iter().partition(|(_, other)| claim.critical && !other.critical);
        let mut staying: Vec<&Claim> = staying.into_iter().map(|(_, other)| other).collect();
        if let Some(short) = shortage(&claim.requests, &staying, room) {
            return Err(End::new(format!("OutOf{}", short.resource), short.message()));
        }
        spare.sort_by_key(|(_, other)| (other.class != "Guaranteed", other.class != "Burstable"));
        let mut victims = Vec::new();
        for (uid, other) in spare {
            staying.push(other);
            if shortage(&claim.requests, &staying, room).is_some() {
                staying.pop();
                victims.push(uid.clone());
            }
        }
        claims.retain(|uid, _| !victims.contains(uid));
        claims.insert(pod.uid().to_owned(), claim);
        Ok(victims)
    }

    /// Enters a pod that an earlier kubelet admitted.
    pub fn restore(&self, pod: &Pod) {
        self.claims.lock().insert(pod.uid().to_owned(), Claim::of(pod));
    }

    /// Changes a pod's entry to what its spec says now, if there is room for what grows.
    pub fn resize(&self, pod: &Pod, room: &Amounts) -> Result<(), Pending> {
        let claim = Claim::of(pod);
        let mut claims = self.claims.lock();
        let Some(old) = claims.get(pod.uid()) else { return Ok(()) };
        let mut growing = claim.requests.clone();
        growing.retain(|name, amount| old.requests.get(name) < Some(&*amount));
        if let Some(Shortage { resource, requested, capacity, .. }) = shortage(&growing, &[], room) {
            let message = format!(
                "Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}"
            );
            return Err(Pending { reason: "Infeasible", message });
        }
        let others: Vec<&Claim> =
            claims.iter().filter(|(uid, _)| *uid != pod.uid()).map(|(_, other)| other).collect();
        if let Some(short) = shortage(&growing, &others, room) {
            return Err(Pending { reason: "Deferred", message: short.message() });
        }
        claims.insert(pod.uid().to_owned(), claim);
        self.changed.send_replace(());
        Ok(())
    }

    /// The pod needs nothing any more.
    pub fn release(&self, uid: &str) {
        if self.claims.lock().remove(uid).is_some() {
            self.changed.send_replace(());
        }
    }

    /// Changes whenever there may be more room.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// What all Burstable pods request together.
    pub fn burstable_cpu_millis(&self) -> i64 {
        let claims = self.claims.lock();
        let burstable = claims.values().filter(|claim| claim.class == "Burstable");
        burstable.map(|claim| count(&claim.requests, "cpu")).fold(0, i64::saturating_add)
    }
}

impl Claim {
    fn of(pod: &Pod) -> Claim {
        let mut requests = pod_requests(pod);
        requests.insert("pods".to_owned(), Amount::whole(1));
        Claim { requests, ports: sandbox::ports(pod), class: qos_class(pod), critical: pod.is_critical() }
    }
}

impl Shortage {
    fn message(&self) -> String {
        let Shortage { resource, requested, used, capacity } = self;
        format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        )
    }
}

fn shortage(requests: &Amounts, others: &[&Claim], room: &Amounts) -> Option<Shortage> {
    // An extended resource that the node does not list is the cluster's, and counted by a scheduler's extender.
    requests.keys().filter(|name| !name.contains('/') || room.contains_key(*name)).find_map(|name| {
        let (requested, capacity) = (count(requests, name), count(room, name));
        let used = others.iter().map(|other| count(&other.requests, name)).fold(0, i64::saturating_add);
        (requested.saturating_add(used) > capacity).then(|| Shortage {
            resource: name.clone(),
            requested,
            used,
            capacity,
        })
    })
}

fn count(amounts: &Amounts, resource: &str) -> i64 {
    amounts.get(resource).map_or(0, if resource == "cpu" { Amount::milli } else { Amount::value })
}

fn collide(one: &PortMapping, other: &PortMapping) -> bool {
    let everywhere = |port: &PortMapping| matches!(port.host_ip.as_str(), "" | "0.0.0.0");
    (one.host_port, one.protocol) == (other.host_port, other.protocol)
        && (one.host_ip == other.host_ip || everywhere(one) || everywhere(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(uid: &str, container: Value) -> Pod {
        let priority = if uid.starts_with("critical") { 2_000_000_000 } else { 0 };
        let spec = json!({ "priority": priority, "containers": [container] });
        serde_json::from_value(json!({ "metadata": { "uid": uid }, "spec": spec })).unwrap()
    }

    fn cpu(amount: &str) -> Value {
        json!({ "resources": { "requests": { "cpu": amount } } })
    }

    fn room() -> Amounts {
        [("cpu", 4), ("memory", 100), ("pods", 5)]
            .map(|(name, all)| (name.to_owned(), Amount::whole(all)))
            .into()
    }

    #[test]
    fn pods_are_admitted_while_there_is_room_and_critical_ones_make_it() {
        let port = |ip: &str, protocol: &str| json!({ "ports": [{ "hostPort": 80, "hostIP": ip, "protocol": protocol }] });
        let ledger = Ledger::default();
        for (uid, container, expected) in [
            ("burstable", cpu("2"), "in"),
            ("guaranteed", json!({ "resources": { "limits": { "cpu": "2", "memory": "1" } } }), "in"),
            ("late", cpu("1m"), "OutOfcpu"),
            ("p1", port("127.0.0.1", "TCP"), "in"),
            ("p2", port("", "TCP"), "NodePorts"),
            ("p3", port("127.0.0.2", "TCP"), "in"),
            ("p4", port("", "UDP"), "in"),
            ("sixth", json!({}), "OutOfpods"),
            ("critical-1", cpu("1"), "in burstable"),
            ("critical-2", json!({}), "in p4"),
            ("critical-3", cpu("4"), "OutOfcpu"),
        ] {
            let found = ledger.admit(&pod(uid, container), &room());
            let found = found.map_or_else(|end| end.reason, |victims| format!("in {}", victims.join(" ")));
            assert_eq!(found.trim(), expected, "{uid}");
        }
    }

    #[test]
    fn a_resize_waits_for_room_and_shrinking_never_does() {
        let ledger = Ledger::default();
        ledger.restore(&pod("a", cpu("3")));
        ledger.restore(&pod("b", cpu("3")));
        let resize = |to: &str| ledger.resize(&pod("a", cpu(to)), &room()).map_err(|pending| pending.reason);
        assert_eq!([resize("2"), resize("3"), resize("5")], [Ok(()), Err("Deferred"), Err("Infeasible")]);
        assert_eq!(ledger.burstable_cpu_millis(), 5000);
        ledger.release("b");
        assert_eq!(resize("4"), Ok(()));
    }
}
