//! Test support: a workload called `web`, and the part of scheduler and kubelet in a [`Scene`].

use base_clock::rfc3339;
use futures::FutureExt;
use serde_json::{Value, json};
use tenant_client::{Api, DeleteOptions, Propagation};

use crate::catalog::{ResourceId, res};
use crate::controller::Controller;
use crate::scene::{Scene, merged};

/// With `spec` merged into a selector and a template of the image `one`.
pub(crate) fn workload(spec: Value) -> Value {
    let usual = json!({"spec": {"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}}}});
    merged(merged(usual, image("one")), json!({"spec": spec}))
}

/// The patch that gives a workload another template.
pub(crate) fn image(name: &str) -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": name}]}}}})
}

impl<C: Controller> Scene<C> {
    pub fn with_workload(controller: C, of: ResourceId, spec: Value) -> Scene<C> {
        let mut scene = Scene::new(controller);
        scene.put(of, "web", workload(spec));
        scene
    }
    /// Pods that have neither ended nor been deleted.
    pub fn active_pods(&self) -> Vec<String> {
        let active = self
            .world
            .all(res::PODS)
            .filter(|pod| !self.world.is_deleting(pod) && !self.world.state(pod).is_over());
        active.map(|pod| pod.header.name.to_string()).collect()
    }
    /// Binds a pod, to `n0` unless it is pinned, and makes it ready.
    pub fn start_pod(&mut self, name: &str) {
        let pod = self.read(res::PODS, name);
        let required =
            &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        let node = required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0].as_str().unwrap_or("n0");
        let ready =
            json!({"type": "Ready", "status": "True", "lastTransitionTime": rfc3339(self.now().wall)});
        if pod["status"]["phase"] == "Pending" {
            let patch =
                json!({"spec": {"nodeName": node}, "status": {"phase": "Running", "conditions": [ready]}});
            self.edit(res::PODS, name, patch);
        }
    }
    pub fn end_pod(&mut self, name: &str, exit_code: i64) {
        let container = json!({"name": "c", "state": {"terminated": {"exitCode": exit_code}}});
        let phase = if exit_code == 0 { "Succeeded" } else { "Failed" };
        self.edit(
            res::PODS,
            name,
            json!({"status": {"phase": phase, "conditions": [], "containerStatuses": [container]}}),
        );
    }
    /// Starts a pod, or finishes its deletion.
    pub fn tend_pod(&mut self, name: &str) {
        let metadata = &self.read(res::PODS, name)["metadata"];
        if metadata["deletionTimestamp"].is_null() {
            self.start_pod(name);
        } else if metadata["finalizers"][0].is_null() {
            self.remove(res::PODS, name);
        }
    }
    /// Lets controller and kubelets work until nothing changes any more.
    pub fn run_pods(&mut self) {
        for _ in 0..200 {
            let before = self.api.revision();
            self.settle();
            self.names(res::PODS).iter().for_each(|name| self.tend_pod(name));
            if self.api.revision() == before {
                return;
            }
        }
        panic!("pods are created and deleted without converging");
    }
    /// As a user would: finalizers and grace periods hold.
    pub fn delete(&mut self, of: ResourceId, name: &str, propagation: Propagation) {
        let (key, options) =
            (self.key(of, name), DeleteOptions { propagation: Some(propagation), ..Default::default() });
        let gvr = &self.world.catalog().get(of).gvr;
        let delete =
            || self.api.delete(gvr, Some(&key.namespace), &key.name, options.clone()).now_or_never().unwrap();
        while let Err(status) = delete() {
            assert_eq!(status.message, "refused", "only a rejection injected for the controller is expected");
        }
        self.sync();
    }
    /// `status reason: message`; empty if there is no such condition.
    pub fn condition_of(&self, of: ResourceId, name: &str, kind: &str) -> String {
        let object = self.read(of, name);
        let found =
            object["status"]["conditions"].as_array().into_iter().flatten().find(|one| one["type"] == kind);
        let words = found
            .map(|one| ["status", "reason", "message"].map(|field| one[field].as_str().unwrap_or_default()));
        words.map(|[status, reason, message]| format!("{status} {reason}: {message}")).unwrap_or_default()
    }
    #[track_caller]
    pub fn assert_said(&self, start: &str) {
        assert!(self.events.iter().any(|event| event.starts_with(start)), "{start:?} in {:#?}", self.events);
    }
}
