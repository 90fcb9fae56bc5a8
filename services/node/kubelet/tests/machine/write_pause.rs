//! Tests the pause of a pod's writes. The tests play the volume controller.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use api_helpers::write_pause::{
    MAX_PAUSE, PauseRequest, PauseState, PauseStatus, REQUEST_ANNOTATION, STATUS_ANNOTATION,
};
use serde_json::json;

use crate::machine::rig::{DEFAULT, NODE, NodeRig, condition, pod};

pub async fn a_pause_stops_writes_and_fails_no_probe(rig: &NodeRig) {
    let writer = Writer::start(rig, "patient").await;
    let ready = condition(&rig.field(&pod("patient"), "/status").await, "Ready");

    // Nobody ends this pause, as if the node had lost its API server.
    let forgotten = pause(rig, "forgotten", &writer.uid).await;
    let elapsed = writer.time_until_next_write(rig).await;
    assert!(elapsed > MAX_PAUSE / 2 && elapsed < MAX_PAUSE * 2, "{elapsed:?}");
    wait_for_failure(rig, &forgotten, "the controller did not end it within 15 s").await;

    let mut request = pause(rig, "ended", &writer.uid).await;
    request.end = true;
    send(rig, &request).await;
    wait_for_state(rig, &request, PauseState::Completed).await;
    writer.time_until_next_write(rig).await;

    let events = format!("{DEFAULT}/events?fieldSelector=involvedObject.name=patient");
    let has_event = async || rig.field(&events, "/items").await.to_string().contains("of its volumes\"");
    rig.eventually("an Event has the length of the pause", has_event).await;
    let events = rig.field(&events, "/items").await.to_string();
    assert!(!events.contains("Liveness probe"), "{events}");

    let status = rig.field(&pod("patient"), "/status").await;
    assert_eq!(status["containerStatuses"][0]["restartCount"], 0);
    assert_eq!(condition(&status, "Ready"), ready);
    rig.delete_pod("patient").await;
}

pub async fn a_deletion_ends_the_pause(rig: &NodeRig) {
    let writer = Writer::start(rig, "deleted").await;
    let request = pause(rig, "deletion", &writer.uid).await;

    rig.delete_pod("deleted").await;
    wait_for_failure(rig, &request, "a pod is terminating").await;
}

pub async fn an_unknown_pod_is_refused(rig: &NodeRig) {
    let request = request_pause(rig, "unknown", "u1").await;
    wait_for_failure(rig, &request, "the node does not know the pod u1").await;
}

pub async fn a_pause_does_not_outlive_the_kubelet(rig: &mut NodeRig) {
    let writer = Writer::start(rig, "survivor").await;
    let request = pause(rig, "orphaned", &writer.uid).await;

    // This drops the kubelet's tasks. As after SIGKILL, none of its code thaws the pod.
    rig.kubelet.stop(Duration::from_secs(60)).await;
    let elapsed = writer.time_until_next_write(rig).await;
    assert!(elapsed < MAX_PAUSE / 2, "{elapsed:?}");

    rig.restart(json!({})).await;
    wait_for_failure(rig, &request, "the node's agent restarted").await;
    let elapsed = writer.time_until_next_write(rig).await;
    assert!(elapsed < MAX_PAUSE / 2, "the request was repeated: {elapsed:?}");
    rig.delete_pod("survivor").await;
}

/// A pod that keeps appending to a file, and that one failed probe restarts.
struct Writer {
    uid: String,
    file: PathBuf,
}

impl Writer {
    async fn start(rig: &NodeRig, name: &str) -> Writer {
        let dir = rig.host_dir(name);
        let http = json!({ "path": "/", "port": 8080 });
        let container = json!({
            "securityContext": { "runAsUser": 0 },
            "volumeMounts": [{ "name": "v", "mountPath": "/v" }],
            "startupProbe": { "httpGet": http, "periodSeconds": 1, "failureThreshold": 60 },
            "livenessProbe": { "httpGet": http, "periodSeconds": 1, "timeoutSeconds": 3, "failureThreshold": 1 },
            "readinessProbe": {
                "exec": { "command": ["sh", "-c", "exit 0"] },
                "periodSeconds": 1, "timeoutSeconds": 5, "failureThreshold": 1,
            },
        });
        let spec = json!({ "volumes": [{ "name": "v", "hostPath": { "path": dir } }] });
        let uid = rig.create_pod(name, spec, container).await;
        let is_ready =
            async || condition(&rig.field(&pod(name), "/status").await, "Ready")["status"] == "True";
        rig.eventually("the writer is ready", is_ready).await;

        rig.sh(name, "(while :; do echo >> /v/log; sleep 0.05; done) > /dev/null 2>&1 &").await;
        let writer = Writer { uid, file: dir.join("log") };
        writer.time_until_next_write(rig).await;
        writer
    }

    async fn time_until_next_write(&self, rig: &NodeRig) -> Duration {
        let size = || self.file.metadata().map_or(0, |metadata| metadata.len());
        let before = size();
        let started = Instant::now();
        rig.eventually("the pod writes", async || size() > before).await;
        started.elapsed()
    }
}

async fn pause(rig: &NodeRig, id: &str, uid: &str) -> PauseRequest {
    let request = request_pause(rig, id, uid).await;
    wait_for_state(rig, &request, PauseState::Paused).await;
    request
}

async fn request_pause(rig: &NodeRig, id: &str, uid: &str) -> PauseRequest {
    rig.eventually("the node can pause", async || !read_status(rig).await.token.is_empty()).await;
    let token = read_status(rig).await.token;

    let request =
        PauseRequest { id: id.to_owned(), token, pods: BTreeSet::from([uid.to_owned()]), end: false };
    send(rig, &request).await;
    request
}

async fn send(rig: &NodeRig, request: &PauseRequest) {
    let annotations = json!({ REQUEST_ANNOTATION: json!(request).to_string() });
    rig.patch(NODE, json!({ "metadata": { "annotations": annotations } })).await;
}

async fn read_status(rig: &NodeRig) -> PauseStatus {
    let annotations = rig.field(NODE, "/metadata/annotations").await;
    serde_json::from_str(annotations[STATUS_ANNOTATION].as_str().unwrap_or("{}")).unwrap()
}

async fn wait_for_state(rig: &NodeRig, request: &PauseRequest, expected: PauseState) {
    let has_state = async || {
        let status = read_status(rig).await;
        status.request == request.id && status.state == expected
    };
    rig.eventually(&format!("the pause {} is {expected:?}", request.id), has_state).await;
}

async fn wait_for_failure(rig: &NodeRig, request: &PauseRequest, reason: &str) {
    wait_for_state(rig, request, PauseState::Failed(reason.to_owned())).await;
}
