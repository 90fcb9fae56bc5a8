//! Derives from the injected faults what the fleet must still do, and what its status must say.
//!
//! The model knows nothing about leaders, timeouts or routes, so that it cannot share a mistake with the product.

use std::collections::BTreeMap;

use crate::production::lab::machines;

pub type Machine = &'static str;

/// A fault of the packets in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    Drop,
    /// 20 % of the packets are lost.
    Loss,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineFault {
    /// The process gets SIGSTOP. Its kernel still accepts connections.
    Pause,
    /// Each packet to or from the machine takes 200 ms.
    Delay,
    /// Writes to the machine's disk block.
    Freeze,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    Link { kind: LinkFault, from: Vec<Machine>, to: Vec<Machine> },
    Machine(MachineFault, Machine),
}

/// A fault is named by a problem with one of these alerts, whose message has all names of one of these subjects.
#[derive(Debug, PartialEq, Eq)]
pub struct Naming {
    pub alerts: &'static [&'static str],
    pub subjects: Vec<Vec<Machine>>,
}

#[derive(Debug)]
pub struct FleetModel {
    /// The cells of each cluster.
    pub replicas: BTreeMap<&'static str, Vec<Machine>>,
    pub faults: Vec<Fault>,
}

impl FleetModel {
    /// Returns true if a majority of the cluster's replicas can write and reach each other, and `gateway` reaches one
    /// of them. Loss and delay excuse nothing.
    pub fn must_serve(&self, cluster: &str, gateway: Machine) -> bool {
        let cells = self.replicas[cluster].iter().copied();
        let writable: Vec<Machine> = cells.filter(|cell| !self.has(MachineFault::Freeze, cell)).collect();

        // Clusters have three replicas here, so any two are a majority.
        writable.iter().any(|cell| {
            self.connects(gateway, cell)
                && writable.iter().any(|peer| peer != cell && self.connects(cell, peer))
        })
    }

    /// Returns the managers that must respond promptly. Those whose links work come first.
    pub fn responsive_managers(&self) -> Vec<Machine> {
        let is_responsive = |manager: &Machine| {
            !self.has(MachineFault::Pause, manager) && !self.has(MachineFault::Delay, manager)
        };
        let mut managers: Vec<Machine> = machines("manager").filter(is_responsive).collect();
        managers.sort_by_key(|manager| machines("cell").filter(|cell| !self.connects(manager, cell)).count());
        managers
    }

    /// Returns what the status must name in any case: each drop, pause and frozen disk that no other fault hides, and
    /// each cluster that nobody can use.
    pub fn required_namings(&self) -> Vec<Naming> {
        let mut namings = Vec::new();
        for fault in &self.faults {
            let (alerts, subjects): (&'static [&'static str], _) = match *fault {
                Fault::Link { kind: LinkFault::Drop, ref from, ref to } => {
                    let mut ends = from.iter().chain(to).copied();
                    match ends.find(|machine| self.is_isolated_gateway(machine)) {
                        Some(gateway) => (&["RoadsteadGatewayIsolated"], vec![vec![gateway]]),
                        None => (&["RoadsteadLinkDown"], self.observable_links(from, to)),
                    }
                }
                Fault::Machine(MachineFault::Pause, cell) if cell.starts_with("cell") => {
                    (&["RoadsteadCellUnreachable"], vec![vec![cell]])
                }
                Fault::Machine(MachineFault::Pause, machine) => {
                    (&["RoadsteadMemberOffline"], vec![vec![machine]])
                }
                Fault::Machine(MachineFault::Freeze, machine) if !self.has(MachineFault::Pause, machine) => {
                    (&["RoadsteadDiskStalled"], vec![vec![machine]])
                }
                Fault::Link { .. } | Fault::Machine(..) => continue,
            };
            namings.extend((!subjects.is_empty()).then_some(Naming { alerts, subjects }));
        }

        for cluster in self.replicas.keys() {
            if !machines("gateway").any(|gateway| self.must_serve(cluster, gateway)) {
                namings.push(Naming {
                    alerts: &["RoadsteadClustersUnavailable"],
                    subjects: vec![vec![cluster]],
                });
            }
        }
        namings
    }

    /// Returns what the status must name if loss or delay makes requests fail.
    pub fn naming_of_loss_and_delay(&self) -> Option<Naming> {
        let subjects = self.faults.iter().flat_map(|fault| match fault {
            Fault::Link { kind: LinkFault::Loss, from, to } => self.observable_links(from, to),
            Fault::Machine(MachineFault::Delay, machine) => vec![vec![*machine]],
            Fault::Link { .. } | Fault::Machine(..) => Vec::new(),
        });
        let subjects: Vec<_> = subjects.collect();
        let alerts = &["RoadsteadLinkDegraded", "RoadsteadLinkDown"];
        (!subjects.is_empty()).then_some(Naming { alerts, subjects })
    }

    pub fn has_only_loss_and_delay(&self) -> bool {
        self.faults.iter().all(|fault| {
            matches!(
                fault,
                Fault::Link { kind: LinkFault::Loss, .. } | Fault::Machine(MachineFault::Delay, _)
            )
        })
    }

    fn has(&self, kind: MachineFault, machine: Machine) -> bool {
        self.faults.contains(&Fault::Machine(kind, machine))
    }

    /// Returns true if the processes can exchange messages. TCP needs both directions.
    fn connects(&self, a: Machine, b: Machine) -> bool {
        !self.faults.iter().any(|fault| match fault {
            Fault::Link { kind: LinkFault::Drop, from, to } => {
                (from.contains(&a) && to.contains(&b)) || (from.contains(&b) && to.contains(&a))
            }
            Fault::Machine(MachineFault::Pause, machine) => [a, b].contains(machine),
            Fault::Link { .. } | Fault::Machine(..) => false,
        })
    }

    fn is_isolated_gateway(&self, machine: Machine) -> bool {
        machine.starts_with("gateway")
            && !self.has(MachineFault::Pause, machine)
            && !machines("cell").any(|cell| self.connects(machine, cell))
    }

    /// Returns the ends of the links between two groups that are in use, and whose ends are not down anyway.
    fn observable_links(&self, from: &[Machine], to: &[Machine]) -> Vec<Vec<Machine>> {
        let is_cell = |machine: Machine| machine.starts_with("cell");
        let is_down = |machine: Machine| {
            self.has(MachineFault::Pause, machine)
                || (is_cell(machine) && self.has(MachineFault::Freeze, machine))
        };
        let is_used = |a: Machine, b: Machine| {
            is_cell(a) != is_cell(b)
                || self.replicas.values().any(|cells| cells.contains(&a) && cells.contains(&b))
        };

        let links = from.iter().flat_map(|a| to.iter().map(move |b| (*a, *b)));
        links.filter(|(a, b)| is_used(a, b) && !is_down(a) && !is_down(b)).map(|(a, b)| vec![a, b]).collect()
    }
}

#[test]
fn the_model_says_who_must_be_served_and_what_must_be_named() {
    use MachineFault::{Delay, Freeze, Pause};

    let drop = |from: &[Machine], to: &[Machine]| Fault::Link {
        kind: LinkFault::Drop,
        from: from.to_vec(),
        to: to.to_vec(),
    };
    let check = |faults: &[Fault], must_serve: bool, alerts: &str| {
        let replicas = BTreeMap::from([("shop", vec!["cell-1", "cell-3", "cell-5"])]);
        let model = FleetModel { replicas, faults: faults.to_vec() };
        let actual: Vec<&str> = model.required_namings().iter().map(|naming| naming.alerts[0]).collect();
        assert_eq!(model.must_serve("shop", "gateway-1"), must_serve, "{faults:?}");
        assert_eq!(actual.join(" ").replace("Roadstead", ""), alerts, "{faults:?}");
    };
    let on = Fault::Machine;

    check(&[on(Delay, "cell-1"), on(Delay, "cell-3")], true, "");
    check(&[on(Pause, "gateway-1")], false, "MemberOffline");
    check(&[on(Freeze, "gateway-1")], true, "DiskStalled");
    check(&[on(Pause, "cell-1"), on(Freeze, "cell-1")], true, "CellUnreachable");
    check(
        &[on(Pause, "cell-1"), on(Freeze, "cell-3")],
        false,
        "CellUnreachable DiskStalled ClustersUnavailable",
    );
    check(&[drop(&["cell-1"], &["cell-3"]), on(Pause, "cell-3")], true, "CellUnreachable");
    check(
        &[drop(&["cell-1"], &["cell-3"]), on(Freeze, "cell-5")],
        false,
        "LinkDown DiskStalled ClustersUnavailable",
    );
    check(&[drop(&["cell-2"], &["cell-3"])], true, "");
    check(&[drop(&machines("cell").collect::<Vec<_>>(), &["gateway-1"])], false, "GatewayIsolated");

    // The gateway reaches only cell-1, which is part of a majority until it loses its last peer.
    check(
        &[drop(&["cell-3", "cell-5"], &["gateway-1"]), drop(&["cell-3"], &["cell-1"])],
        true,
        "LinkDown LinkDown",
    );
    check(&[drop(&["cell-3", "cell-5"], &["gateway-1", "cell-1"])], false, "LinkDown");
}
