use super::*;
use crate::catalog::res::NODES;
use crate::test_fixture::ControllerFixture;

#[test]
fn never_allocates_a_cidr_twice_or_leaks_one() {
    let mut fixture = ControllerFixture::new(ranges(&[("10.0.0.0/22", 24)]));
    fixture.put(NODES, "own", json!({"spec": {"podCIDR": "10.0.0.0/23"}}));
    ["a", "b", "c"].iter().for_each(|name| fixture.put(NODES, name, json!({})));
    fixture.reject_next("patch", NODES);
    let rounds = ["a", "b", "b", "c", "a"].map(|name| fixture.reconcile_without_sync(NODES, name));
    assert_eq!(rounds, ["patch nodes a, failed 403", "patch nodes b", "", "", "patch nodes a"]);
    assert_eq!(fixture.events, ["CIDRNotAvailable: Node c status is now: CIDRNotAvailable"]);
    fixture.remove(NODES, "own");
    fixture.reconcile_until_idle();
    let ranges = ["a", "b", "c"].map(|name| fixture.read(NODES, name)["spec"]["podCIDR"].clone());
    assert_eq!(ranges, ["10.0.2.0/24", "10.0.3.0/24", "10.0.0.0/24"]);
}

#[test]
fn a_node_that_registers_again_gets_its_previous_cidr_if_it_is_free() {
    for (previous, taken, expected) in [
        ("10.0.2.0/24", "10.0.3.0/24", "10.0.2.0/24"),
        ("10.0.2.0/24", "10.0.2.0/23", "10.0.0.0/24"),
        ("10.0.2.0/24", "10.0.2.128/25", "10.0.0.0/24"),
        ("192.168.0.0/24", "10.0.3.0/24", "10.0.0.0/24"),
    ] {
        let mut fixture = ControllerFixture::new(ranges(&[("10.0.0.0/22", 24)]));
        fixture.put(NODES, "a", json!({"spec": {"podCIDR": previous}}));
        fixture.reconcile_until_idle();
        fixture.remove(NODES, "a");
        fixture.put(NODES, "other", json!({"spec": {"podCIDR": taken}}));
        fixture.reconcile_until_idle();

        fixture.put(NODES, "a", json!({}));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.read(NODES, "a")["spec"]["podCIDR"], expected, "{previous} {taken}");
    }
}

#[test]
fn allocates_nothing_if_node_cidr_is_larger_than_range() {
    assert_eq!(ranges(&[("10.0.0.0/24", 16)]).next_free(), None);
}

#[test]
fn a_node_gets_a_block_of_each_family_or_none() {
    for (others, expected) in [
        (json!(["192.168.0.0/24"]), json!(["10.0.0.0/24", "fd00::/64"])),
        (json!(["10.0.0.0/24"]), json!(["10.0.1.0/24", "fd00::/64"])),
        (json!(["10.0.1.0/24", "fd00::/63"]), json!(["10.0.0.0/24", "fd00:0:0:2::/64"])),
        (json!(["fd00::5:0/112", "10.0.0.128/25"]), json!(["10.0.1.0/24", "fd00:0:0:1::/64"])),
        (json!(["10.0.0.0/24", "::/0"]), json!(null)),
    ] {
        let mut fixture = ControllerFixture::new(ranges(&[("10.0.0.0/22", 24), ("fd00::/62", 64)]));
        fixture.put(NODES, "other", json!({"spec": {"podCIDR": others[0], "podCIDRs": others}}));
        fixture.put(NODES, "new", json!({}));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.read(NODES, "new")["spec"]["podCIDRs"], expected, "{others}");
    }
}

fn ranges(cidrs: &[(&str, u8)]) -> NodeIpamController {
    NodeIpamController::new(cidrs.iter().map(|(cidr, bits)| (cidr.parse().unwrap(), *bits)).collect())
}
