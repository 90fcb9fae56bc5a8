//! Test support: the Service `web`, and pods behind it whose port is a sidecar's.

use serde_json::json;

use crate::catalog::res;
use crate::controller::Controller;
use crate::scene::Scene;

pub(super) fn service<C: Controller>(controller: C, pods: usize) -> Scene<C> {
    let mut scene = Scene::new(controller);
    let sidecar = json!({"restartPolicy": "Always", "ports": [{"name": "http", "containerPort": 8080}]});
    for at in 0..pods {
        let status =
            json!({"podIP": format!("10.0.0.{at}"), "conditions": [{"type": "Ready", "status": "True"}]});
        let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"initContainers": [sidecar]}, "status": status});
        scene.put_unseen(res::PODS, &format!("p{at}"), pod);
    }
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]});
    scene.put(res::SERVICES, "web", json!({"spec": spec}));
    scene
}
