//! Test fixture: the Service `web` and its pods, whose target port belongs to a sidecar.

use serde_json::json;

use crate::catalog::res;
use crate::controller::Controller;
use crate::test_fixture::ControllerFixture;

pub(super) fn service<C: Controller>(controller: C, pods: usize) -> ControllerFixture<C> {
    let mut fixture = ControllerFixture::new(controller);
    let sidecar = json!({"restartPolicy": "Always", "ports": [{"name": "http", "containerPort": 8080}]});
    for index in 0..pods {
        let status =
            json!({"podIP": format!("10.0.0.{index}"), "conditions": [{"type": "Ready", "status": "True"}]});
        let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"initContainers": [sidecar]}, "status": status});
        fixture.put_without_sync(res::PODS, &format!("p{index}"), pod);
    }
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]});
    fixture.put(res::SERVICES, "web", json!({"spec": spec}));
    fixture
}
