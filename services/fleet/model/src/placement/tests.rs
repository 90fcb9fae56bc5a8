//! Tables and property tests for the placement rule and all of its users.

use proptest::prelude::*;

use super::explain::explain;
use super::rebalance::{overloaded_cells, plan_rebalance, plan_repair};
use super::*;
use crate::replication::{ClusterReplicas, MembershipChange, plan, plan_move, plan_resize};

const GIB: u64 = 1 << 30;

pub(crate) fn id(index: usize) -> CellId {
    format!("00000000-0000-0000-0000-{index:012}").parse().unwrap()
}

fn resources(memory_free_percent: u64, disk_free_percent: u64) -> Option<CellResources> {
    Some(CellResources {
        memory_total_bytes: 100 * GIB,
        memory_free_bytes: memory_free_percent * GIB,
        disk_total_bytes: 100 * GIB,
        disk_free_bytes: disk_free_percent * GIB,
        cpu_pressure_percent: None,
    })
}

/// One word per cell. A lowercase letter is its zone and a digit its host. Flags: `U` unreachable, `D`
/// draining, `X` lost, `F` at capacity, `M` no memory, `S` no disk space, `P` under pressure, `H` half free,
/// `L` loaded with ten replicas, `I` dedicated, `Z` stalled disk, `O` in another shard.
pub(crate) fn fleet(cells: &str) -> ObservedCells {
    let cell = |(index, word): (usize, &str)| {
        let has = |flag: char| word.contains(flag);
        let cell = ObservedCell {
            name: format!("cell-{index}").parse().unwrap(),
            zone: word.chars().filter(char::is_ascii_lowercase).collect(),
            host: word.chars().filter(char::is_ascii_digit).collect(),
            dedicated: has('I'),
            state: match (has('D'), has('X')) {
                (true, _) => CellState::Draining,
                (_, true) => CellState::Lost,
                _ => CellState::Active,
            },
            reachable: !has('U') && !has('X') && !has('Z'),
            disk_stalled: has('Z'),
            dead: false,
            full: false,
            replicas: 1000 * u32::from(has('F')) + 10 * u32::from(has('L')),
            capacity: 1000,
            recent: 0,
            resources: match word.chars().find(|flag| "MSPH".contains(*flag)) {
                Some('M') => resources(0, 90),
                Some('S') => resources(90, 0),
                Some('P') => resources(90, 7),
                Some(_) => resources(45, 90),
                None => resources(90, 90),
            },
            shard: if has('O') { "other".parse().unwrap() } else { ShardName::default() },
        };
        (id(index), cell)
    };

    cells.split_whitespace().enumerate().map(cell).collect()
}

fn cluster(members: &[usize], desired: u8) -> ClusterReplicas {
    ClusterReplicas { desired, members: members.iter().copied().map(id).collect(), ..Default::default() }
}

fn apply(change: &MembershipChange, cluster: &mut ClusterReplicas, fleet: &mut ObservedCells) {
    cluster.members.retain(|cell| !change.leave.contains(cell));
    cluster.members.extend(&change.join);
    for (id, cell) in fleet {
        cell.replicas += u32::from(change.join.contains(id));
        cell.replicas = cell.replicas.saturating_sub(u32::from(change.leave.contains(id)));
    }
}

/// Places `count` clusters one after the other.
fn create(fleet: &mut ObservedCells, count: usize, desired: u8) -> Vec<ClusterReplicas> {
    let create_one = |_| {
        let mut created = cluster(&[], desired);
        let join = place(fleet, desired).unwrap();
        apply(&MembershipChange { join, leave: Vec::new() }, &mut created, fleet);
        created
    };
    (0..count).map(create_one).collect()
}

/// Applies rebalancing moves until none is left, and returns their number.
fn rebalance(clusters: &mut [ClusterReplicas], fleet: &mut ObservedCells) -> usize {
    for moves in 0..10_000 {
        let next = overloaded_cells(fleet).into_iter().find_map(|from| {
            let mut candidates = clusters.iter().enumerate();
            candidates.find_map(|(index, cluster)| Some((index, plan_rebalance(cluster, fleet, from)?)))
        });
        let Some((index, change)) = next else { return moves };
        apply(&change, &mut clusters[index], fleet);
    }
    panic!("replicas move back and forth");
}

fn counts(fleet: &ObservedCells) -> Vec<u32> {
    fleet.values().map(|cell| cell.replicas).collect()
}

#[test]
fn new_clusters_are_placed_by_zone_host_and_room() {
    for (cells, replicas, expected) in [
        ("", 1, "NoCells"),
        (". .", 3, "TooFewCells { replicas: 3, cells: 2 }"),
        (". . .", 3, "[0, 1, 2]"),
        ("L . .", 1, "[1]"),
        ("H .", 1, "[1]"),
        ("P L", 1, "[1]"),
        ("U D X F M S P", 1, "[6]"),
        ("U F M S", 1, "NoRoom { needed: 1, found: 0, unreachable: 1, full: 3 }"),
        ("1 1 2 3L", 3, "[0, 2, 3]"),
        ("1 1 2", 3, "TooFewHosts { replicas: 3, possible: 2 }"),
        ("a a a bL", 3, "[0, 1, 3]"),
        ("a a b b cL", 3, "[0, 2, 4]"),
        ("a a b b cU", 3, "[0, 2]"),
        ("a a b b cD", 3, "[0, 2]"),
        ("a a b b cX", 3, "[0, 1, 2]"),
        ("a a bU cU", 3, "NoRoom { needed: 2, found: 1, unreachable: 2, full: 0 }"),
        ("a a a b b cL", 5, "[0, 1, 3, 4, 5]"),
        ("a a a b b cU", 5, "[0, 1, 3, 4]"),
        ("a a a b c", 5, "TooFewHosts { replicas: 5, possible: 4 }"),
        ("I", 1, "NoCells"),
        ("I L", 1, "[1]"),
        (". I I", 3, "TooFewCells { replicas: 3, cells: 1 }"),
        ("F IU IL", 1, "NoRoom { needed: 1, found: 0, unreachable: 0, full: 1 }"),
        ("a a b cI", 3, "[0, 1, 2]"),
    ] {
        let actual = match place(&fleet(cells), replicas) {
            Ok(chosen) => format!("{:?}", (0..9).filter(|n| chosen.contains(&id(*n))).collect::<Vec<_>>()),
            Err(error) => format!("{error:?}"),
        };
        assert_eq!(actual, expected, "{replicas} on {cells}");
    }
}

#[test]
fn three_replicas_are_the_default_where_the_fleet_has_three_hosts() {
    for (cells, expected) in [
        ("", 1),
        (". .", 1),
        (". . .", 3),
        ("1 1 2", 1),
        ("a b cU", 3),
        ("a b cD", 3),
        ("a b cX", 1),
        ("1 2I 3I", 1),
    ] {
        assert_eq!(default_replicas(&fleet(cells)), expected, "{cells}");
    }
}

#[test]
fn isolation_is_possible_with_unused_dedicated_cells_or_on_demand() {
    for (cells, own, replicas, on_demand, expected) in [
        ("1", None, 1, false, 0),
        ("1", None, 1, true, 1),
        ("1", None, 3, true, 1),
        ("1 1IU", None, 1, false, 1),
        ("1 1IL 1ID", None, 1, false, 0),
        ("1 1IL 2I 2I", Some(1), 3, false, 2),
        ("a1 b2 c3 a1I a4I b2I", None, 3, false, 2),
    ] {
        let own: Vec<CellId> = own.into_iter().map(id).collect();
        assert_eq!(
            possible_dedicated_replicas(&fleet(cells), replicas, &own, on_demand),
            expected,
            "{cells}"
        );
    }
}

#[test]
fn a_burst_is_spread_although_the_reports_do_not_change() {
    let mut fleet = fleet(". H H");
    fleet.values_mut().skip(1).for_each(|cell| cell.replicas = 500);
    for _ in 0..48 {
        let chosen = place(&fleet, 1).unwrap()[0];
        fleet.get_mut(&chosen).unwrap().recent += 1;
    }
    assert_eq!(fleet.values().map(|cell| cell.recent).collect::<Vec<_>>(), [16, 16, 16]);
}

#[test]
fn a_fleet_of_300_cells_fills_evenly_and_quickly() {
    let mut fleet = fleet(&"a b c ".repeat(100));
    let started = std::time::Instant::now();
    create(&mut fleet, 200, 3);
    assert_eq!(counts(&fleet), [2; 300]);
    // Generous, for unoptimized code on a busy machine. Quadratic work per placement would exceed it.
    assert!(started.elapsed().as_secs() < 20, "{:?}", started.elapsed());
}

#[test]
fn rebalancing_fills_a_new_cell_and_ignores_small_differences() {
    for (before, added, clusters, replicas, expected) in [
        ("a b c", "a", 100, 3, vec![53, 100, 100, 47]),
        ("a b c", "a", 3, 3, vec![3, 3, 3, 0]),
        ("a b c", "aP", 100, 3, vec![100, 100, 100, 0]),
        ("a b c", "aU", 100, 3, vec![100, 100, 100, 0]),
        ("a a b", "a", 30, 3, vec![21, 21, 30, 18]),
        ("P", ".", 2, 1, vec![0, 2]),
        ("P", "I", 2, 1, vec![2, 0]),
    ] {
        let mut cells = fleet(before);
        let mut clusters = create(&mut cells, clusters, replicas);
        cells.extend(fleet(&format!("{before} {added}")).pop_last());
        rebalance(&mut clusters, &mut cells);
        assert_eq!(counts(&cells), expected, "{before} + {added}");
    }
}

#[test]
fn misplaced_replicas_are_repaired_where_a_cell_has_room() {
    for (cells, expected) in [
        ("a b c a", "0 moves"),
        ("a a b c", "1 moves"),
        ("a a a b c", "2 moves"),
        ("1 1 2 3", "1 moves"),
        ("a a b b", "0 moves"),
        ("a a b cU", "NoRoom { needed: 1, found: 0 }"),
        ("aU aU b c", "NoQuorum"),
    ] {
        let mut fleet = fleet(cells);
        let mut cluster = cluster(&[0, 1, 2], 3);
        let mut moves = 0;
        let actual = loop {
            match plan_repair(&cluster, &fleet) {
                Ok(change) if change.is_empty() || moves > 5 => break format!("{moves} moves"),
                Ok(change) => apply(&change, &mut cluster, &mut fleet),
                Err(error) => break format!("{error:?}"),
            }
            moves += 1;
        };
        assert_eq!(actual, expected, "{cells}");
    }
}

#[test]
fn every_cell_gets_a_verdict() {
    let render = |cells, members: &[usize]| {
        let placement = explain(&cluster(members, 3), &fleet(cells));
        let line = |verdict: &explain::CellVerdict| {
            let position = verdict.role.clone().or(verdict.rank.map(|rank| rank.to_string()));
            format!("{} {}: {}", verdict.cell, position.unwrap_or("no".to_owned()), verdict.reason)
        };
        placement.cells.iter().map(line).chain(placement.blocked).collect::<Vec<_>>()
    };

    assert_eq!(
        render("a b cD aL b cM", &[0, 1, 2]),
        [
            "cell-0 member: ",
            "cell-1 member: ",
            "cell-2 member: the cell is draining",
            "cell-4 1: can replace cell-1; 0 of 1000 replicas, 90% free",
            "cell-3 2: can replace cell-0; 10 of 1000 replicas, 90% free",
            "cell-5 no: the cell has too little free memory",
            "the change needs 1 more cells that can take a replica, but only 0 can",
        ]
    );

    assert_eq!(
        render("a1 b a c1 c", &[0, 1])[2..],
        [
            "cell-4 1: can take a missing replica; 0 of 1000 replicas, 90% free",
            "cell-2 no: a majority of the replicas would be in one zone",
            "cell-3 no: another replica is on the same host",
        ]
    );
}

/// States the rule a second time, independently of its implementation.
fn is_spread(cells: &[CellId], desired: u8, fleet: &ObservedCells) -> bool {
    let remaining = fleet.values().filter(|cell| cell.state != CellState::Lost);
    let zones: BTreeSet<&str> = remaining.map(|cell| cell.zone.as_str()).collect();
    let hosts: BTreeSet<&str> = cells.iter().map(|cell| fleet[cell].host.as_str()).collect();
    let in_zone = |cell: &CellId| cells.iter().filter(|other| fleet[*other].zone == fleet[cell].zone).count();
    let has_quorum_in_zone = cells.iter().any(|cell| in_zone(cell) > usize::from(desired) / 2);
    hosts.len() == cells.len() && !(desired > 1 && zones.len() >= 3 && has_quorum_in_zone)
}

/// Up to 14 cells on 12 hosts in up to 4 zones. Each host is in one zone.
fn any_fleet(flags: &'static [&'static str]) -> impl Strategy<Value = ObservedCells> {
    let cells = prop::collection::vec((0..12_u8, prop::sample::select(flags)), 1..15);
    (1..5_u8, cells).prop_map(|(zones, cells)| {
        let word = |(host, flag): &(u8, &str)| format!("{}{host}{flag} ", char::from(b'a' + host % zones));
        fleet(&cells.iter().map(word).collect::<String>())
    })
}

const ALL_FLAGS: &[&str] = &["", "", "", "", "", "L", "H", "P", "U", "D", "X", "F", "M", "S"];

fn any_size() -> impl Strategy<Value = u8> {
    prop::sample::select(&[1, 3, 5][..])
}

proptest! {
    #[test]
    fn creation_obeys_the_rule_and_places_all_that_fit(fleet in any_fleet(ALL_FLAGS), desired in any_size()) {
        let Ok(chosen) = place(&fleet, desired) else { return Ok(()) };
        prop_assert!(is_spread(&chosen, desired, &fleet));
        prop_assert!(chosen.len() * 2 > usize::from(desired) && chosen.len() <= usize::from(desired));
        for (id, cell) in &fleet {
            let is_available = cell.check_available().is_ok();
            prop_assert!(is_available || !chosen.contains(id));
            let fits = is_available && is_spread(&[&chosen[..], &[*id]].concat(), desired, &fleet);
            prop_assert!(!fits || chosen.len() == usize::from(desired));
        }
    }

    #[test]
    fn no_change_breaks_the_rule(
        mut fleet in any_fleet(&["", "", "L", "H"]),
        desired in any_size(),
        steps in prop::collection::vec((0..4_u8, 0..14_usize, 0..14_usize, any_size()), 1..12),
    ) {
        let Ok(members) = place(&fleet, desired) else { return Ok(()) };
        let mut cluster = ClusterReplicas { desired, members, ..Default::default() };
        for (kind, first, second, size) in steps {
            let from = cluster.members[first % cluster.members.len()];
            let to = id(second % fleet.len());
            let mut next = cluster.clone();
            let change = match kind {
                0 => {
                    next.desired = size;
                    plan_resize(&next, &fleet).ok()
                }
                1 => plan_move(&next, &fleet, from, Some(to)).ok(),
                2 => plan_rebalance(&next, &fleet, from),
                _ => {
                    fleet.get_mut(&from).unwrap().state = CellState::Draining;
                    plan(&next, &fleet).ok()
                }
            };
            let Some(change) = change else { continue };
            apply(&change, &mut next, &mut fleet);
            cluster = next;
            prop_assert_eq!(cluster.members.len(), usize::from(cluster.desired));
            prop_assert!(is_spread(&cluster.members, cluster.desired, &fleet), "step {}: {:?}", kind, change);
        }
    }

    #[test]
    fn rebalancing_ends_and_obeys_the_rule(mut fleet in any_fleet(&["", "H", "P"]), first_cells in 1..8_usize) {
        let mut added = fleet.split_off(&id(first_cells));
        let desired = default_replicas(&fleet);
        let mut clusters = create(&mut fleet, 20, desired);
        fleet.append(&mut added);
        let was_spread: Vec<bool> = clusters.iter().map(|one| is_spread(&one.members, desired, &fleet)).collect();
        prop_assert!(rebalance(&mut clusters, &mut fleet) <= 2 * 20 * usize::from(desired));
        for (cluster, was_spread) in clusters.iter().zip(was_spread) {
            prop_assert!(!was_spread || is_spread(&cluster.members, desired, &fleet));
        }
    }
}
