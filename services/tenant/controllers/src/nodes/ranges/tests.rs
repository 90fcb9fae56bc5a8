use super::*;
use crate::catalog::res::NODES;
use crate::scene::Scene;

#[test]
fn no_address_is_given_twice_and_none_is_lost() {
    let mut scene = Scene::new(ranges(&[("10.0.0.0/22", 24)]));
    scene.put(NODES, "own", json!({"spec": {"podCIDR": "10.0.0.0/23"}}));
    ["a", "b", "c"].iter().for_each(|name| scene.put(NODES, name, json!({})));
    scene.refuse("patch", NODES);
    let rounds = ["a", "b", "b", "c", "a"].map(|name| scene.round_unseen(NODES, name));
    assert_eq!(rounds, ["patch nodes a, failed 403", "patch nodes b", "", "", "patch nodes a"]);
    assert_eq!(scene.events, ["CIDRNotAvailable: Node c status is now: CIDRNotAvailable"]);
    scene.remove(NODES, "own");
    scene.settle();
    let ranges = ["a", "b", "c"].map(|name| scene.read(NODES, name)["spec"]["podCIDR"].clone());
    assert_eq!(ranges, ["10.0.2.0/24", "10.0.3.0/24", "10.0.0.0/24"]);
}

#[test]
fn a_block_larger_than_the_range_leaves_none() {
    assert_eq!(ranges(&[("10.0.0.0/24", 16)]).free(), None);
}

#[test]
fn a_node_gets_a_block_of_each_family_or_none() {
    for (others, wanted) in [
        (json!(["192.168.0.0/24"]), json!(["10.0.0.0/24", "fd00::/64"])),
        (json!(["10.0.0.0/24"]), json!(["10.0.1.0/24", "fd00::/64"])),
        (json!(["10.0.1.0/24", "fd00::/63"]), json!(["10.0.0.0/24", "fd00:0:0:2::/64"])),
        (json!(["fd00::5:0/112", "10.0.0.128/25"]), json!(["10.0.1.0/24", "fd00:0:0:1::/64"])),
        (json!(["10.0.0.0/24", "::/0"]), json!(null)),
    ] {
        let mut scene = Scene::new(ranges(&[("10.0.0.0/22", 24), ("fd00::/62", 64)]));
        scene.put(NODES, "other", json!({"spec": {"podCIDR": others[0], "podCIDRs": others}}));
        scene.put(NODES, "new", json!({}));
        scene.settle();
        assert_eq!(scene.read(NODES, "new")["spec"]["podCIDRs"], wanted, "{others}");
    }
}

fn ranges(cidrs: &[(&str, u8)]) -> PodRanges {
    PodRanges::new(cidrs.iter().map(|(cidr, bits)| (cidr.parse().unwrap(), *bits)).collect())
}
