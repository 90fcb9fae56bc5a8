use super::*;
use crate::test_fixture::{ControllerFixture, merged};

fn pod(app: &str, address: &str) -> Value {
    let container = json!({"name": "main", "env": [{"name": "KEY", "value": "secret"}]});
    json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [container]}, "status": {"podIPs": [{"ip": address}]}})
}

/// `namespace/app addresses` of each slice.
fn published(fixture: &mut ControllerFixture<PolicyPeerController>) -> Vec<String> {
    fixture.reconcile_until_idle();
    let lines = fixture.names(res::SLICES).into_iter().map(|name| {
        let slice = fixture.read(res::SLICES, &format!("kube-system/{name}"));
        assert!(!slice.to_string().contains("secret"));
        let identity: Value =
            serde_json::from_str(slice["metadata"]["annotations"][IDENTITY].as_str().unwrap()).unwrap();
        let addresses = Vec::from_iter(
            slice["endpoints"].as_array().into_iter().flatten().map(|item| item["addresses"][0].to_string()),
        );
        format!("{}/{} {}", identity["namespace"], identity["labels"]["app"], addresses.join(" "))
            .replace('"', "")
    });
    Vec::from_iter(BTreeSet::from_iter(lines))
}

#[test]
fn pods_are_published_by_their_labels_while_there_is_a_policy() {
    let mut fixture = ControllerFixture::new(PolicyPeerController::default());
    fixture.put(res::PODS, "a", pod("web", "10.0.0.1"));
    assert!(published(&mut fixture).is_empty());
    fixture.put(res::NETWORK_POLICIES, "p", json!({}));
    fixture.put(res::PODS, "b", pod("web", "10.0.0.2"));
    fixture.put(res::PODS, "other/c", pod("web", "fd00::3"));
    fixture.put(res::PODS, "host", merged(pod("web", "192.0.2.1"), json!({"spec": {"hostNetwork": true}})));
    assert_eq!(published(&mut fixture), ["d/web 10.0.0.1 10.0.0.2", "other/web fd00::3"]);

    fixture.edit(res::PODS, "b", json!({"metadata": {"labels": {"app": "db"}}}));
    fixture.edit(res::PODS, "other/c", json!({"status": {"phase": "Succeeded"}}));
    // The new pod with the same address is observed before the old pod is deleted.
    fixture.put(res::PODS, "heir", pod("web", "10.0.0.1"));
    fixture.remove(res::PODS, "a");
    assert_eq!(published(&mut fixture), ["d/db 10.0.0.2", "d/web 10.0.0.1"]);

    let names = Vec::from_iter(fixture.names(res::SLICES).iter().map(|name| format!("kube-system/{name}")));
    fixture.remove(res::SLICES, &names[0]);
    fixture.edit(res::SLICES, &names[1], json!({"metadata": {"labels": null}, "endpoints": []}));
    assert_eq!(published(&mut fixture), ["d/db 10.0.0.2", "d/web 10.0.0.1"]);

    fixture.remove(res::NETWORK_POLICIES, "p");
    assert!(published(&mut fixture).is_empty());
}

#[test]
fn a_group_that_outgrows_its_slice_gets_another() {
    let mut fixture = ControllerFixture::new(PolicyPeerController::default());
    for index in 0..=MAX_ENDPOINTS {
        fixture.put_without_sync(
            res::PODS,
            &format!("p{index}"),
            pod("web", &format!("10.0.{}.{}", index / 250, index % 250)),
        );
    }
    fixture.put(res::NETWORK_POLICIES, "p", json!({}));
    let sizes = BTreeSet::from_iter(published(&mut fixture).iter().map(|line| line.matches(' ').count()));
    assert_eq!(sizes, [1, MAX_ENDPOINTS].into());
}
