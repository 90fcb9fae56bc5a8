//! Tests of the status that is reported for a pod.

use super::*;
use crate::lifecycle::observed::ObservedSandbox;
use crate::lifecycle::plan::plan;
use crate::pod::spec_hash;
use serde_json::{Value, json};

fn at(s: i64) -> Timestamp {
    Timestamp::from_second(s).unwrap()
}

struct StatusFixture {
    pod: Pod,
    observed: ObservedPod,
    worker_state: WorkerState,
}

fn case(spec: Value) -> StatusFixture {
    let pod = json!({ "metadata": { "name": "web", "namespace": "blue", "uid": "u1", "generation": 3 }, "spec": spec });
    let sandbox = ObservedSandbox {
        id: "s0".into(),
        attempt: 0,
        ready: true,
        created_ns: 1,
        ips: vec!["10.244.0.2".into()],
    };
    StatusFixture {
        pod: serde_json::from_value(pod).unwrap(),
        observed: ObservedPod { sandboxes: vec![sandbox], containers: vec![] },
        worker_state: WorkerState {
            volumes: crate::lifecycle::worker_state::VolumesState::Ready { refresh_at: None },
            ..WorkerState::default()
        },
    }
}

impl StatusFixture {
    fn with_container(mut self, name: &str, attempt: u32, state: ObservedState) -> StatusFixture {
        let container = self
            .pod
            .all_containers()
            .into_iter()
            .find(|(_, candidate)| candidate.name == name)
            .unwrap()
            .1
            .into_owned();
        self.observed.containers.insert(
            0,
            ObservedContainer {
                id: format!("{name}-{attempt}"),
                name: name.into(),
                sandbox: "s0".into(),
                attempt,
                run: 0,
                spec_hash: spec_hash(&container),
                image: "roadstead.local/demo:1".into(),
                image_ref: "sha256:1".into(),
                user: None,
                created_ns: 10,
                state,
            },
        );
        self
    }
    fn runs(self, name: &str) -> StatusFixture {
        self.with_container(name, 0, ObservedState::Running { started: at(50) })
    }
    fn exited(self, name: &str, code: i32) -> StatusFixture {
        let exit = ContainerExit {
            started: Some(at(50)),
            finished: at(90),
            code,
            reason: "Error".into(),
            message: "bye".into(),
        };
        self.with_container(name, 0, ObservedState::Exited(exit))
    }
    fn compute_status(&self) -> PodStatus {
        let plan = plan(&self.pod, &self.observed, &self.worker_state, at(100));
        let context = StatusContext { host_ips: vec!["192.0.2.1".into()], now: at(100) };
        status(&self.pod, &self.observed, &self.worker_state, &plan, &context)
    }

    /// `phase | conditions that are not True | name:state:ready`
    fn check(self, expected: &str) {
        let status = self.compute_status();
        let conditions = status.conditions.clone().unwrap_or_default();
        let not_true: Vec<String> = conditions
            .iter()
            .filter(|entry| entry.status != "True")
            .map(|entry| entry.type_.clone())
            .collect();

        let lists = [&status.init_container_statuses, &status.container_statuses];
        let containers: Vec<String> = lists
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| {
                let state = entry.state.clone().unwrap_or_default();
                let state_name = match (state.waiting, state.running, state.terminated) {
                    (Some(waiting), ..) => waiting.reason.unwrap_or_default(),
                    (_, Some(_), _) => "running".into(),
                    (.., Some(ended)) => format!("ended({})", ended.exit_code),
                    _ => "nothing".into(),
                };
                format!("{}:{state_name}:{}", entry.name, entry.ready)
            })
            .collect();

        let line = format!(
            "{} | {} | {}",
            status.phase.unwrap_or_default(),
            not_true.join(" "),
            containers.join(" ")
        );
        assert_eq!(line, expected);
    }
}

#[test]
fn phases_and_conditions_follow_the_containers() {
    let single_container =
        |policy: &str| json!({ "restartPolicy": policy, "containers": [{ "name": "main" }] });
    let mut fresh = case(single_container("Always"));
    fresh.observed.sandboxes.clear();
    fresh.check("Pending | PodReadyToStartContainers Ready ContainersReady | main:ContainerCreating:false");
    case(single_container("Always")).check("Pending | Ready ContainersReady | main:ContainerCreating:false");
    case(single_container("Always")).runs("main").check("Running |  | main:running:true");
    case(single_container("Never"))
        .exited("main", 0)
        .check("Succeeded | Ready ContainersReady | main:ended(0):false");
    case(single_container("Never"))
        .exited("main", 2)
        .check("Failed | Ready ContainersReady | main:ended(2):false");
    case(single_container("OnFailure"))
        .exited("main", 0)
        .check("Succeeded | Ready ContainersReady | main:ended(0):false");

    case(single_container("Always"))
        .exited("main", 1)
        .check("Running | Ready ContainersReady | main:ended(1):false");
    let mut crashing = case(single_container("Always")).exited("main", 1);
    let failing =
        crate::lifecycle::backoff::RetryBackoff::default().after_failure(at(70)).after_failure(at(80));
    crashing.worker_state.restarts.insert("main".into(), failing);
    crashing.check("Running | Ready ContainersReady | main:CrashLoopBackOff:false");

    let inits = json!({ "restartPolicy": "Never", "initContainers": [{ "name": "a" }], "containers": [{ "name": "main" }] });
    case(inits.clone())
        .runs("a")
        .check("Pending | Initialized Ready ContainersReady | a:running:false main:PodInitializing:false");
    case(inits.clone())
        .exited("a", 0)
        .check("Pending | Ready ContainersReady | a:ended(0):true main:PodInitializing:false");
    case(inits.clone())
        .exited("a", 1)
        .check("Failed | Initialized Ready ContainersReady | a:ended(1):false main:PodInitializing:false");
    case(inits).exited("a", 0).runs("main").check("Running |  | a:ended(0):true main:running:true");
}

#[test]
fn only_init_containers_keep_the_order_of_the_spec() {
    let spec = json!({
        "initContainers": [{ "name": "z" }, { "name": "y" }],
        "containers": [{ "name": "b" }, { "name": "a" }],
    });
    case(spec)
        .exited("z", 0)
        .exited("y", 0)
        .runs("b")
        .runs("a")
        .check("Running |  | z:ended(0):true y:ended(0):true a:running:true b:running:true");
}

#[test]
fn probes_and_gates_decide_on_readiness() {
    let spec = json!({ "containers": [{ "name": "main", "readinessProbe": {} }] });
    case(spec.clone()).runs("main").check("Running | Ready ContainersReady | main:running:false");
    let mut probed = case(spec).runs("main");
    probed.worker_state.probes.insert(
        "main-0".into(),
        crate::lifecycle::worker_state::ProbeResults { readiness: Some(true), ..Default::default() },
    );
    probed.check("Running |  | main:running:true");

    let gated = json!({ "readinessGates": [{ "conditionType": "example.org/up" }], "containers": [{ "name": "main" }] });
    case(gated.clone()).runs("main").check("Running | Ready | main:running:true");
    let mut open = case(gated).runs("main");
    open.pod.status = Some(
        serde_json::from_value(json!({ "conditions": [{ "type": "example.org/up", "status": "True" }] }))
            .unwrap(),
    );
    open.check("Running |  | main:running:true");
}

#[test]
fn a_deleted_pod_ends_in_a_final_phase() {
    for (policy, code, phase) in
        [("Always", 0, "Succeeded"), ("Always", 137, "Failed"), ("Never", 0, "Succeeded")]
    {
        let mut ended =
            case(json!({ "restartPolicy": policy, "containers": [{ "name": "main" }] })).exited("main", code);
        ended.pod.metadata.deletion_timestamp = Some(Time(at(80)));
        ended.observed.sandboxes[0].ready = false;
        assert_eq!(ended.compute_status().phase.as_deref(), Some(phase), "{policy} {code}");
    }
}

#[test]
fn status_fields_match_upstream() {
    let spec = json!({ "containers": [{ "name": "main", "image": "roadstead.local/demo:1", "resources": { "requests": { "cpu": "100m" } } }] });
    let status = case(spec.clone())
        .exited("main", 1)
        .with_container("main", 1, ObservedState::Running { started: at(95) })
        .compute_status();

    let actual = serde_json::to_value(&status).unwrap();
    for (path, expected) in [
        ("/podIP", json!("10.244.0.2")),
        ("/podIPs/0/ip", json!("10.244.0.2")),
        ("/hostIP", json!("192.0.2.1")),
        ("/qosClass", json!("Burstable")),
        ("/observedGeneration", json!(3)),
        ("/conditions/0/observedGeneration", json!(3)),
        ("/startTime", json!("1970-01-01T00:01:40Z")),
        ("/containerStatuses/0/restartCount", json!(1)),
        ("/containerStatuses/0/containerID", json!("containerd://main-1")),
        ("/containerStatuses/0/image", json!("roadstead.local/demo:1")),
        ("/containerStatuses/0/imageID", json!("sha256:1")),
        ("/containerStatuses/0/started", json!(true)),
        ("/containerStatuses/0/lastState/terminated/exitCode", json!(1)),
        ("/containerStatuses/0/lastState/terminated/message", json!("bye")),
        ("/containerStatuses/0/state/running/startedAt", json!("1970-01-01T00:01:35Z")),
    ] {
        assert_eq!(actual.pointer(path), Some(&expected), "{path}");
    }

    // An unchanged condition keeps its transition time, and conditions of other writers are preserved.
    let mut resynced = case(spec).runs("main");
    resynced.pod.status = Some(
        serde_json::from_value(json!({ "conditions": [
        { "type": "Ready", "status": "True", "lastTransitionTime": "1970-01-01T00:00:07Z" },
        { "type": "PodScheduled", "status": "True", "lastTransitionTime": "1970-01-01T00:00:05Z" },
        { "type": "DisruptionTarget", "status": "True" },
    ] }))
        .unwrap(),
    );

    let conditions = resynced.compute_status().conditions.unwrap();
    let transition_time = |kind: &str| {
        conditions
            .iter()
            .find(|condition| condition.type_ == kind)
            .and_then(|condition| condition.last_transition_time.clone())
    };
    assert_eq!(transition_time("Ready"), Some(Time(at(7))));
    assert_eq!(transition_time("PodScheduled"), Some(Time(at(5))));
    assert_eq!(transition_time("ContainersReady"), Some(Time(at(100))));
    assert!(conditions.iter().any(|condition| condition.type_ == "DisruptionTarget"));
}

#[test]
fn lost_container_is_terminated_with_unknown_status() {
    let reported = json!({ "phase": "Running", "containerStatuses": [{
        "name": "main", "image": "i", "imageID": "sha256:1", "ready": true, "restartCount": 2,
        "containerID": "containerd://c2", "state": { "running": { "startedAt": "2026-11-30T21:00:00Z" } },
        "lastState": {},
    }]});

    for (policy, phase) in [("Never", "Failed"), ("Always", "Running")] {
        let mut case =
            case(json!({ "restartPolicy": policy, "containers": [{ "name": "main", "image": "i" }] }));
        case.pod.status = Some(serde_json::from_value(reported.clone()).unwrap());
        crate::lifecycle::recovery::recover_lost_containers(
            &mut case.observed,
            case.pod.status.as_ref().unwrap(),
            at(100),
        );

        let status = case.compute_status();
        let main = &status.container_statuses.as_ref().unwrap()[0];
        let ended = main.state.as_ref().unwrap().terminated.as_ref().expect("the container is terminated");
        assert_eq!((ended.exit_code, ended.reason.as_deref()), (137, Some("ContainerStatusUnknown")));
        assert_eq!((status.phase.as_deref(), main.restart_count), (Some(phase), 2), "{policy}");

        // The next sync, based on the status just reported, gives the same result.
        let mut next_observed =
            ObservedPod { sandboxes: case.observed.sandboxes.clone(), containers: vec![] };
        crate::lifecycle::recovery::recover_lost_containers(&mut next_observed, &status, at(200));
        assert_eq!(next_observed.containers[0].exit().map(|exit| exit.finished), Some(at(100)), "{policy}");
    }
}

#[test]
fn pod_succeeds_after_sidecars_exit_with_any_code() {
    let spec = json!({ "restartPolicy": "Never",
        "initContainers": [{ "name": "side", "restartPolicy": "Always" }], "containers": [{ "name": "main" }] });
    let done = || case(spec.clone()).exited("main", 0);
    done().runs("side").check("Running | Ready ContainersReady | side:running:true main:ended(0):false");
    done()
        .exited("side", 137)
        .check("Succeeded | Ready ContainersReady | side:ended(137):false main:ended(0):false");
}

#[test]
fn eviction_survives_kubelet_restart() {
    use crate::lifecycle::worker_state::PodTermination;
    let spec = json!({ "containers": [{ "name": "main" }] });
    let mut first = case(spec.clone()).runs("main");
    first.worker_state.termination =
        Some(PodTermination { disruption: true, ..PodTermination::new("Preempting", "for another") });
    let mut second = case(spec).exited("main", 0);
    second.pod.status = Some(first.compute_status());
    recovery::adopt(&second.pod, &second.observed, &mut second.worker_state);
    assert_eq!(second.worker_state.termination, first.worker_state.termination);
    second.check("Failed | Ready ContainersReady | main:ended(0):false");
}

#[test]
fn restarting_container_is_never_reported_as_terminated() {
    let mut changed =
        case(json!({ "restartPolicy": "Never", "containers": [{ "name": "main" }] })).exited("main", 0);
    changed.worker_state.replaced.insert("main-0".into());
    changed.check("Running | Ready ContainersReady | main:ContainerCreating:false");
}
