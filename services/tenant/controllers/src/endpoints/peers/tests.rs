use super::*;
use crate::scene::{Scene, merged};

fn pod(app: &str, address: &str) -> Value {
    let container = json!({"name": "main", "env": [{"name": "KEY", "value": "secret"}]});
    json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [container]}, "status": {"podIPs": [{"ip": address}]}})
}

/// `namespace/app addresses` of each slice.
fn published(scene: &mut Scene<PolicyPeers>) -> Vec<String> {
    scene.settle();
    let lines = scene.names(res::SLICES).into_iter().map(|name| {
        let slice = scene.read(res::SLICES, &format!("kube-system/{name}"));
        assert!(!slice.to_string().contains("secret"));
        let identity: Value =
            serde_json::from_str(slice["metadata"]["annotations"][IDENTITY].as_str().unwrap()).unwrap();
        let addresses = Vec::from_iter(items(&slice["endpoints"]).map(|one| one["addresses"][0].to_string()));
        format!("{}/{} {}", identity["namespace"], identity["labels"]["app"], addresses.join(" "))
            .replace('"', "")
    });
    Vec::from_iter(BTreeSet::from_iter(lines))
}

#[test]
fn pods_are_published_by_their_labels_while_there_is_a_policy() {
    let mut scene = Scene::new(PolicyPeers::default());
    scene.put(res::PODS, "a", pod("web", "10.0.0.1"));
    assert!(published(&mut scene).is_empty());
    scene.put(res::NETWORK_POLICIES, "p", json!({}));
    scene.put(res::PODS, "b", pod("web", "10.0.0.2"));
    scene.put(res::PODS, "other/c", pod("web", "fd00::3"));
    scene.put(res::PODS, "host", merged(pod("web", "192.0.2.1"), json!({"spec": {"hostNetwork": true}})));
    assert_eq!(published(&mut scene), ["d/web 10.0.0.1 10.0.0.2", "other/web fd00::3"]);

    scene.edit(res::PODS, "b", json!({"metadata": {"labels": {"app": "db"}}}));
    scene.edit(res::PODS, "other/c", json!({"status": {"phase": "Succeeded"}}));
    // The heir of an address is seen before its last owner is gone.
    scene.put(res::PODS, "heir", pod("web", "10.0.0.1"));
    scene.remove(res::PODS, "a");
    assert_eq!(published(&mut scene), ["d/db 10.0.0.2", "d/web 10.0.0.1"]);

    let names = Vec::from_iter(scene.names(res::SLICES).iter().map(|name| format!("kube-system/{name}")));
    scene.remove(res::SLICES, &names[0]);
    scene.edit(res::SLICES, &names[1], json!({"metadata": {"labels": null}, "endpoints": []}));
    assert_eq!(published(&mut scene), ["d/db 10.0.0.2", "d/web 10.0.0.1"]);

    scene.remove(res::NETWORK_POLICIES, "p");
    assert!(published(&mut scene).is_empty());
}

#[test]
fn a_group_that_outgrows_its_slice_gets_another() {
    let mut scene = Scene::new(PolicyPeers::default());
    for at in 0..=ENDPOINTS_MAX {
        scene.put_unseen(
            res::PODS,
            &format!("p{at}"),
            pod("web", &format!("10.0.{}.{}", at / 250, at % 250)),
        );
    }
    scene.put(res::NETWORK_POLICIES, "p", json!({}));
    let sizes = BTreeSet::from_iter(published(&mut scene).iter().map(|line| line.matches(' ').count()));
    assert_eq!(sizes, [1, ENDPOINTS_MAX].into());
}
