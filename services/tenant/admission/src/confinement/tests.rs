use std::sync::Arc;

use serde_json::json;

use super::*;
use crate::AdmissionSettings;
use crate::attributes::AdmissionOperation::{Create, Update};
use crate::testing::{FakeCluster, assert_outcome, request};

/// Returns a cluster with the nodes `new` and `old`, and with a claim and a volume of each kind.
fn cluster(require_confined_pods: bool) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.settings = Some(Arc::new(AdmissionSettings { require_confined_pods, ..Default::default() }));
    cluster.put("v1/nodes", json!({"metadata": {"name": "new", "annotations": {CONFINES_PODS: "true"}}}));
    cluster.put("v1/nodes", json!({"metadata": {"name": "old"}}));

    for (name, annotations, spec) in [
        ("cloud", json!({}), json!({"csi": {"driver": CLOUD_DRIVER}})),
        ("local", json!({LOCAL_PATH_NODE: "new"}), json!({"hostPath": {}})),
        ("nfs", json!({}), json!({"nfs": {}})),
        ("p-scratch", json!({}), json!({"csi": {"driver": "efs.csi.aws.com"}})),
        ("shared", json!({SHARED_VOLUME_ANNOTATION: "true"}), json!({"nfs": {}})),
    ] {
        let claim = json!({"metadata": {"name": name, "namespace": "a"}, "spec": {"volumeName": name}});
        cluster.put("v1/persistentvolumeclaims", claim);
        cluster.put(
            "v1/persistentvolumes",
            json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec}),
        );
    }
    cluster
}

fn document(name: &str, field: &str, value: Value) -> Document {
    Document::from_value(json!({"metadata": {"name": name, "namespace": "a"}, field: value})).unwrap()
}

#[tokio::test]
async fn a_pod_that_could_escape_can_be_created_but_gets_no_node() {
    let container = |field: &str, value: Value| json!({"containers": [{"name": "c", field: value}]});
    let adds =
        |capability: &str| container("securityContext", json!({"capabilities": {"add": [capability]}}));
    let volume = |kind: &str, source: Value| json!({"volumes": [{"name": "scratch", kind: source}]});
    let claim = |name: &str| volume("persistentVolumeClaim", json!({"claimName": name}));

    for (spec, node, expected) in [
        (json!({"hostNetwork": false}), "new", ""),
        (json!({}), "old", r#"node "old" does not confine"#),
        (json!({}), "missing", r#"node "missing" does not confine"#),
        (json!({"hostNetwork": true}), "new", "it uses hostNetwork"),
        (json!({"hostPID": true}), "new", "it uses hostPID"),
        (
            json!({"initContainers": [{"name": "i", "securityContext": {"privileged": true}}]}),
            "new",
            r#""i" is privileged"#,
        ),
        (adds("cap_net_bind_service"), "new", ""),
        (adds("NET_ADMIN"), "new", "capability NET_ADMIN"),
        (adds("ALL"), "new", "capability ALL"),
        (container("readinessProbe", json!({"httpGet": {"port": 80}})), "new", ""),
        (container("livenessProbe", json!({"tcpSocket": {"host": "db.example"}})), "new", "db.example"),
        (container("lifecycle", json!({"preStop": {"httpGet": {"host": "192.0.2.1"}}})), "new", "192.0.2.1"),
        (volume("emptyDir", json!({})), "new", ""),
        (volume("hostPath", json!({"path": "/"})), "new", "type hostPath"),
        (volume("nfs", json!({})), "new", "type nfs"),
        (volume("csi", json!({})), "new", "type csi"),
        (volume("ephemeral", json!({})), "new", r#"claim "p-scratch" may be outside"#),
        (claim("cloud"), "new", ""),
        (claim("local"), "new", ""),
        (claim("shared"), "new", ""),
        (claim("nfs"), "new", r#"claim "nfs" may be outside"#),
        (claim("later"), "new", "has no volume yet"),
    ] {
        let pod = document("p", "spec", spec.clone());
        let mut assigned = pod.clone();
        assigned.set("spec.nodeName", node);
        let binding = document("p", "target", json!({"name": node}));

        for is_confined in [true, false] {
            let mut cluster = cluster(is_confined);
            cluster.put("v1/pods", pod.clone().into_value());
            let expected = if is_confined { expected } else { "" };

            for (resource, subresource, object, expected) in [
                ("v1/pods", "", &pod, ""),
                ("v1/pods", "", &assigned, expected),
                ("v1/pods", "binding", &binding, expected),
                ("v1/bindings", "", &binding, expected),
            ] {
                let request = request(&cluster, Create, resource, subresource, "a", "p");
                let outcome = PodConfinement.validate(&request.attributes(), Some(object), None).await;
                assert_outcome(outcome, expected, &format!("{resource}/{subresource} {spec}"));
            }
        }
    }
}

#[tokio::test]
async fn only_a_new_ephemeral_container_is_checked() {
    let cluster = cluster(true);
    let request = request(&cluster, Update, "v1/pods", "ephemeralcontainers", "a", "p");
    let privileged = json!({"name": "root", "securityContext": {"privileged": true}});
    let plain = json!({"name": "shell"});

    for (old, new, expected) in [
        (json!([plain]), json!([plain, privileged]), "confinement.allow_unconfined_pods"),
        (json!([privileged]), json!([privileged, plain]), ""),
    ] {
        let [old, new] = [old, new].map(|list| document("p", "spec", json!({"ephemeralContainers": list})));
        let outcome = PodConfinement.validate(&request.attributes(), Some(&new), Some(&old)).await;
        assert_outcome(outcome, expected, expected);
    }
}

#[tokio::test]
async fn only_the_control_plane_changes_the_settings_of_nodes() {
    let cluster = cluster(true);
    for (name, is_internal, value, expected) in [
        ("roadstead-network", false, "false", "change those instead"),
        ("roadstead-network", false, "true", ""),
        ("roadstead-network", true, "false", ""),
        ("other", false, "false", ""),
    ] {
        let mut request = request(&cluster, Update, "v1/configmaps", "", "kube-system", name);
        request.internal = is_internal;
        let [old, new] = ["true", value].map(|value| document(name, "data", json!({"blockOutbound": value})));
        let outcome = PodConfinement.validate(&request.attributes(), Some(&new), Some(&old)).await;
        assert_outcome(outcome, expected, &format!("{name} {is_internal} {value}"));
    }
}
