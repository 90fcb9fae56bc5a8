//! Tests of planning, one sync at a time.

use super::*;
use crate::lifecycle::backoff::RetryBackoff;
use crate::lifecycle::observed::{ContainerExit, ObservedState};
use crate::lifecycle::worker_state::{HookState, ImageState, PodTermination, ProbeResults, RetryableFailure};
use crate::pod::spec_hash;
use crate::resources::resize::ResizeInProgress;
use serde_json::{Value, json};

/// The inputs of one plan: the Pod, the runtime's state and the worker's state.
struct PlanFixture {
    pod: Pod,
    observed: ObservedPod,
    worker_state: WorkerState,
    now: i64,
}

fn at(s: i64) -> Timestamp {
    Timestamp::from_second(s).unwrap()
}

/// Returns a pod with this `spec`, a ready sandbox and mounted volumes, at second 100.
fn fixture(spec: Value) -> PlanFixture {
    let pod = serde_json::from_value(json!({
        "metadata": { "name": "web", "namespace": "blue", "uid": "u1" },
        "spec": spec,
    }));
    let sandbox = ObservedSandbox {
        id: "s0".into(),
        attempt: 0,
        ready: true,
        created_ns: 1,
        ips: vec!["10.244.0.2".into()],
    };
    let worker_state =
        WorkerState { volumes: VolumesState::Ready { refresh_at: None }, ..WorkerState::default() };
    PlanFixture {
        pod: pod.unwrap(),
        observed: ObservedPod { sandboxes: vec![sandbox], containers: vec![] },
        worker_state,
        now: 100,
    }
}

fn single_container(policy: &str) -> Value {
    json!({ "restartPolicy": policy, "terminationGracePeriodSeconds": 30, "containers": [{ "name": "main", "image": "i" }] })
}

impl PlanFixture {
    fn fresh(mut self) -> PlanFixture {
        self.observed.sandboxes.clear();
        self.worker_state.volumes = VolumesState::Missing;
        self
    }
    fn mounted(mut self) -> PlanFixture {
        self.worker_state.volumes = VolumesState::Ready { refresh_at: None };
        self
    }
    fn sandbox_died(mut self) -> PlanFixture {
        self.observed.sandboxes[0].ready = false;
        self
    }
    fn with_container(mut self, name: &str, attempt: u32, state: ObservedState) -> PlanFixture {
        let container = self
            .pod
            .all_containers()
            .into_iter()
            .find(|(_, candidate)| candidate.name == name)
            .unwrap()
            .1
            .into_owned();
        let created_ns = self.observed.containers.len() as i64 + 10;
        self.observed.containers.insert(
            0,
            ObservedContainer {
                id: format!("{name}-{attempt}"),
                name: name.into(),
                sandbox: "s0".into(),
                attempt,
                run: 0,
                spec_hash: spec_hash(&container),
                image: "i".into(),
                image_ref: "sha256:1".into(),
                user: None,
                created_ns,
                state,
            },
        );
        self
    }
    fn runs(self, name: &str, attempt: u32) -> PlanFixture {
        self.with_container(name, attempt, ObservedState::Running { started: at(50) })
    }
    fn exited(self, name: &str, attempt: u32, code: i32, finished: i64) -> PlanFixture {
        let exit = ContainerExit {
            started: None,
            finished: at(finished),
            code,
            reason: "Error".into(),
            message: String::new(),
        };
        self.with_container(name, attempt, ObservedState::Exited(exit))
    }
    /// Sets the run of the most recently added container.
    fn in_run(mut self, run: u32) -> PlanFixture {
        self.observed.containers[0].run = run;
        self
    }
    fn deleted(mut self, grace_s: i64) -> PlanFixture {
        self.pod.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(100)));
        self.pod.metadata.deletion_grace_period_seconds = Some(grace_s);
        self
    }
    fn with_state(mut self, change: impl FnOnce(&mut WorkerState)) -> PlanFixture {
        change(&mut self.worker_state);
        self
    }
    fn with_status(mut self, status: Value) -> PlanFixture {
        self.pod.status = Some(serde_json::from_value(status).unwrap());
        self
    }
    /// Adds the containers that exist only in the status to the observed state.
    fn recover_from_status(mut self) -> PlanFixture {
        if let Some(reported) = &self.pod.status {
            crate::lifecycle::recovery::recover_lost_containers(&mut self.observed, reported, at(self.now));
        }
        self
    }
    fn at(mut self, now: i64) -> PlanFixture {
        self.now = now;
        self
    }

    /// Checks the plan, formatted as one line: actions, waiting reasons, then the resync time.
    fn check(self, expected: &str) {
        let plan = plan(&self.pod, &self.observed, &self.worker_state, at(self.now));
        let mut line: Vec<String> = plan
            .actions
            .iter()
            .map(|action| match action {
                PodSyncAction::MountVolumes => "mount".into(),
                PodSyncAction::RefreshVolumes => "refresh".into(),
                PodSyncAction::CreateSandbox { attempt } => format!("sandbox#{attempt}"),
                PodSyncAction::StopSandbox { id } => format!("stop-sandbox {id}"),
                PodSyncAction::RemoveSandbox { id } => format!("remove-sandbox {id}"),
                PodSyncAction::Start { name, attempt, .. } => format!("start {name}#{attempt}"),
                PodSyncAction::Stop { id, grace_s, .. } => format!("stop {id} {grace_s}s"),
                PodSyncAction::PreStop { id } => format!("hook {id}"),
                PodSyncAction::Resize => "resize".into(),
                PodSyncAction::RemoveContainer { id } => format!("remove {id}"),
                PodSyncAction::Release => "release".into(),
                PodSyncAction::ConfirmDeletion => "confirm".into(),
            })
            .collect();
        line.extend(plan.waiting.iter().map(|(name, (reason, _))| format!("{name}:{reason}")));
        line.extend(plan.resync_at.map(|resync_at| format!("@{}", resync_at.as_second())));
        assert_eq!(line.join(", "), expected);
    }
}

#[test]
fn a_pod_comes_up_step_by_step() {
    fixture(single_container("Always")).fresh().check("mount");
    fixture(single_container("Always")).fresh().mounted().check("sandbox#0");
    fixture(single_container("Always")).check("start main#0");
    fixture(single_container("Always")).runs("main", 0).check("");
    fixture(single_container("Always"))
        .with_container("main", 0, ObservedState::Created)
        .check("remove main-0, start main#0");
}

#[test]
fn init_containers_run_first_and_sidecars_keep_running() {
    let spec = json!({
        "restartPolicy": "Always",
        "initContainers": [{ "name": "a" }, { "name": "side", "restartPolicy": "Always", "startupProbe": {} }, { "name": "b" }],
        "containers": [{ "name": "main" }, { "name": "other" }],
    });
    let base = || fixture(spec.clone());
    let started = |worker_state: &mut WorkerState| {
        worker_state
            .probes
            .insert("side-0".into(), ProbeResults { startup: Some(true), ..ProbeResults::default() });
    };

    base().check("start a#0");
    base().runs("a", 0).check("");
    base().exited("a", 0, 0, 90).check("start side#0");
    base().exited("a", 0, 0, 90).runs("side", 0).check("");
    base().exited("a", 0, 0, 90).runs("side", 0).with_state(started).check("start b#0");
    base().exited("a", 0, 0, 90).runs("side", 0).runs("b", 0).with_state(started).check("");
    base()
        .exited("a", 0, 0, 90)
        .runs("side", 0)
        .exited("b", 0, 0, 95)
        .with_state(started)
        .check("start main#0, start other#0");

    // A failed init container is retried with backoff.
    base().exited("a", 0, 1, 90).check("start a#1");
    base()
        .exited("a", 0, 1, 99)
        .with_state(|worker_state| {
            worker_state.restarts.insert("a".into(), RetryBackoff::default().after_failure(at(80)));
        })
        .check("a:CrashLoopBackOff, @109");

    // After initialization, an exited sidecar is restarted and init containers do not rerun.
    base().exited("side", 0, 0, 90).runs("main", 0).runs("other", 0).check("start side#1");
    base().runs("side", 0).runs("main", 0).runs("other", 0).check("");
}

#[test]
fn exits_follow_the_restart_policy() {
    for (policy, code, expected) in [
        ("Always", 0, "start main#1"),
        ("Always", 1, "start main#1"),
        ("OnFailure", 1, "start main#1"),
        ("OnFailure", 0, "stop-sandbox s0"),
        ("Never", 0, "stop-sandbox s0"),
        ("Never", 1, "stop-sandbox s0"),
    ] {
        fixture(single_container(policy)).exited("main", 0, code, 90).check(expected);
    }

    let backoff = RetryBackoff::default().after_failure(at(50));
    let crash = |base: PlanFixture| {
        base.with_state(|worker_state| {
            worker_state.restarts.insert("main".into(), backoff);
        })
    };
    crash(fixture(single_container("Always")).exited("main", 1, 1, 95)).check("main:CrashLoopBackOff, @105");
    crash(fixture(single_container("Always")).exited("main", 1, 1, 95)).at(105).check("start main#2");

    let spec = json!({ "restartPolicy": "Never", "initContainers": [{ "name": "a" }], "containers": [{ "name": "main" }] });
    fixture(spec).exited("a", 0, 1, 90).check("stop-sandbox s0");

    fixture(single_container("Never")).exited("main", 0, 0, 90).sandbox_died().check("release");
    fixture(single_container("Never"))
        .exited("main", 0, 0, 90)
        .sandbox_died()
        .with_state(|worker_state| worker_state.released = true)
        .check("");
}

#[test]
fn unhealthy_or_changed_containers_are_restarted() {
    let spec = json!({ "terminationGracePeriodSeconds": 30, "containers": [
        { "name": "main", "image": "i", "livenessProbe": { "terminationGracePeriodSeconds": 3 }, "startupProbe": {} } ] });
    let probed = |probed: ProbeResults| {
        move |worker_state: &mut WorkerState| {
            worker_state.probes.insert("main-0".into(), probed);
        }
    };
    let base = || fixture(spec.clone()).runs("main", 0);

    base()
        .with_state(probed(ProbeResults {
            startup: Some(true),
            liveness: Some(true),
            readiness: Some(false),
        }))
        .check("");
    base()
        .with_state(probed(ProbeResults { liveness: Some(false), startup: Some(true), readiness: None }))
        .check("stop main-0 3s");
    base()
        .with_state(probed(ProbeResults { startup: Some(false), ..ProbeResults::default() }))
        .check("stop main-0 30s");
    base()
        .with_state(|worker_state| {
            worker_state.hooks.insert("main-0".into(), HookState::Failed("no".into()));
        })
        .check("stop main-0 30s");

    // After it has stopped, its status shows the reason, and then it is restarted.
    let hook_failed = |worker_state: &mut WorkerState| {
        worker_state.hooks.insert("main-0".into(), HookState::Failed("no".into()));
    };
    fixture(spec.clone())
        .exited("main", 0, 0, 99)
        .with_state(hook_failed)
        .check("main:PostStartHookError, @101");
    fixture(spec.clone()).exited("main", 0, 0, 99).with_state(hook_failed).at(101).check("start main#1");

    let mut changed = base();
    changed.pod.spec.as_mut().unwrap().containers[0].image = Some("j".into());
    changed.check("stop main-0 30s");

    // A stop in progress is not repeated, unless the new deadline is earlier.
    let stopping = |until: i64| {
        move |worker_state: &mut WorkerState| {
            worker_state.stopping.insert("main-0".into(), at(until));
        }
    };
    let dead = ProbeResults { liveness: Some(false), startup: Some(true), readiness: None };
    base().with_state(probed(dead)).with_state(stopping(103)).check("");
    base().with_state(probed(dead)).with_state(stopping(130)).check("stop main-0 3s");
}

#[test]
fn deleted_pod_is_terminated_in_order() {
    let spec = json!({ "terminationGracePeriodSeconds": 30,
        "initContainers": [{ "name": "s1", "restartPolicy": "Always" }, { "name": "s2", "restartPolicy": "Always" }],
        "containers": [{ "name": "main" }, { "name": "other" }] });
    let base = || fixture(spec.clone());
    let since = |worker_state: &mut WorkerState| worker_state.terminating_since = Some(at(90));

    base()
        .runs("s1", 0)
        .runs("s2", 0)
        .runs("main", 0)
        .runs("other", 0)
        .deleted(20)
        .check("stop other-0 20s, stop main-0 20s, @120");
    base()
        .runs("s1", 0)
        .runs("s2", 0)
        .exited("main", 0, 0, 95)
        .deleted(20)
        .with_state(since)
        .check("stop s2-0 10s, @110");
    base()
        .runs("s1", 0)
        .runs("s2", 0)
        .deleted(20)
        .with_state(since)
        .at(110)
        .check("stop s1-0 2s, stop s2-0 2s");
    base().runs("s1", 0).exited("s2", 0, 0, 96).deleted(20).with_state(since).check("stop s1-0 10s");

    base().exited("main", 0, 0, 95).deleted(20).check("stop-sandbox s0");
    base().exited("main", 0, 0, 95).deleted(20).sandbox_died().check("release");
    base()
        .deleted(20)
        .sandbox_died()
        .with_state(|worker_state| worker_state.released = true)
        .check("confirm");
    base().fresh().deleted(0).check("release");

    let termination = PodTermination::new("DeadlineExceeded", "");
    base()
        .runs("main", 0)
        .with_state(|worker_state| worker_state.termination = Some(termination))
        .check("stop main-0 30s");
}

#[test]
fn dead_sandbox_is_recreated_with_its_containers() {
    fixture(single_container("Always")).runs("main", 0).sandbox_died().check("stop main-0 30s");
    fixture(single_container("Always")).exited("main", 0, 0, 90).sandbox_died().check("sandbox#1");
    let mut addressless = fixture(single_container("Always"));
    addressless.observed.sandboxes[0].ips.clear();
    addressless.check("stop-sandbox s0, sandbox#1");
    let mut renewed = fixture(single_container("Always")).exited("main", 0, 137, 90);
    renewed.observed.sandboxes.insert(
        0,
        ObservedSandbox { id: "s1".into(), attempt: 1, ready: true, created_ns: 99, ips: vec!["x".into()] },
    );
    renewed.observed.sandboxes[1].ready = false;
    renewed.check("start main#1");
    fixture(single_container("Always"))
        .fresh()
        .mounted()
        .with_state(|worker_state| {
            worker_state.sandbox_failure = Some(RetryableFailure {
                reason: String::new(),
                message: String::new(),
                failed_at: at(99),
                retry_at: at(101),
            });
        })
        .check("@101");
}

#[test]
fn start_waits_for_images_volumes_and_hooks() {
    let failure = |reason: &str, at_s: i64, until: i64| RetryableFailure {
        reason: reason.into(),
        message: "m".into(),
        failed_at: at(at_s),
        retry_at: at(until),
    };
    let image = |failure: RetryableFailure| {
        move |worker_state: &mut WorkerState| {
            drop(
                worker_state
                    .images
                    .insert("main".into(), ImageState::Failed { failure, backoff: RetryBackoff::default() }),
            );
        }
    };

    fixture(single_container("Always"))
        .with_state(|worker_state| {
            worker_state.images.insert("main".into(), ImageState::Pulling);
        })
        .check("");
    fixture(single_container("Always"))
        .with_state(image(failure("ErrImagePull", 99, 110)))
        .check("main:ErrImagePull, @101");
    fixture(single_container("Always"))
        .with_state(image(failure("ErrImagePull", 95, 110)))
        .check("main:ImagePullBackOff, @110");
    fixture(single_container("Always"))
        .with_state(image(failure("ErrImagePull", 95, 100)))
        .check("start main#0");
    fixture(single_container("Always"))
        .with_state(image(failure("ErrImageNeverPull", 95, 110)))
        .check("main:ErrImageNeverPull, @110");

    let failed = failure("CreateContainerConfigError", 99, 101);
    fixture(single_container("Always"))
        .with_state(|worker_state| {
            worker_state.failed_starts.insert("main".into(), failed.clone());
        })
        .check("main:CreateContainerConfigError, @101");

    let backoff = crate::lifecycle::backoff::RetryBackoff::new(crate::lifecycle::backoff::MOUNT_BACKOFF);
    let volumes = VolumesState::Failed { failure: failure("FailedMount", 99, 101), backoff };
    fixture(single_container("Always"))
        .fresh()
        .with_state(|worker_state| worker_state.volumes = volumes.clone())
        .check("@101");
    fixture(single_container("Always"))
        .fresh()
        .with_state(|worker_state| worker_state.volumes = volumes.clone())
        .at(101)
        .check("mount");

    fixture(single_container("Always"))
        .runs("main", 0)
        .with_state(|worker_state| worker_state.volumes = VolumesState::Ready { refresh_at: Some(at(100)) })
        .check("mount");
    fixture(single_container("Always"))
        .runs("main", 0)
        .with_state(|worker_state| worker_state.volumes = VolumesState::Ready { refresh_at: Some(at(160)) })
        .check("@160");

    // The next container waits for a hook.
    let spec = json!({ "containers": [{ "name": "main" }, { "name": "other" }] });
    fixture(spec)
        .runs("main", 0)
        .with_state(|worker_state| {
            worker_state.hooks.insert("main-0".into(), HookState::Running);
        })
        .check("");
}

#[test]
fn old_containers_are_removed_and_restart_counts_continue() {
    fixture(single_container("Always"))
        .exited("main", 0, 1, 10)
        .exited("main", 1, 1, 20)
        .exited("main", 2, 1, 30)
        .runs("main", 3)
        .check("remove main-1, remove main-0");
    // If the runtime has lost its containers, the count continues from the status.
    let status = json!({ "containerStatuses": [{ "name": "main", "image": "i", "imageID": "", "ready": true, "restartCount": 4, "containerID": "containerd://x" }] });
    fixture(single_container("Always")).with_status(status).check("start main#5");
    let deadline = json!({ "activeDeadlineSeconds": 60, "containers": [{ "name": "main" }] });
    fixture(deadline)
        .runs("main", 0)
        .with_status(json!({ "startTime": "1970-01-01T00:01:00Z" }))
        .check("@120");
}

#[test]
fn lost_containers_are_recovered_from_status() {
    let reported = |state: Value, last: Value| {
        json!({ "containerStatuses": [{
            "name": "main", "image": "i", "imageID": "sha256:1", "ready": true, "restartCount": 2,
            "containerID": "containerd://c2", "state": state, "lastState": last,
        }]})
    };
    let ran = json!({ "running": { "startedAt": "2026-11-30T21:00:00Z" } });
    let ended =
        |code: i32| json!({ "terminated": { "exitCode": code, "finishedAt": "1970-01-01T00:01:30Z" } });
    let waits = json!({ "waiting": { "reason": "ContainerCreating" } });
    let lost = |policy: &str, status: Value| {
        fixture(single_container(policy)).with_status(status).recover_from_status()
    };

    // A container that must not rerun counts as exited, regardless of its last state.
    for state in [ran.clone(), ended(0), ended(1)] {
        lost("Never", reported(state, json!({}))).check("stop-sandbox s0");
    }
    lost("OnFailure", reported(ended(0), json!({}))).check("stop-sandbox s0");

    // The others restart and continue their count.
    lost("Always", reported(ran.clone(), json!({}))).check("start main#3");
    lost("Always", reported(ended(0), json!({}))).check("start main#3");
    lost("OnFailure", reported(ran, json!({}))).check("start main#3");
    lost("Always", reported(waits.clone(), ended(1))).check("start main#3");

    // A container that never ran is started.
    let fresh = json!({ "containerStatuses": [{
        "name": "main", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": waits,
    }]});
    lost("Never", fresh).check("start main#0");

    // If the runtime has the container, the runtime's state takes precedence.
    let status = reported(json!({ "running": {} }), json!({}));
    fixture(single_container("Never")).runs("main", 2).with_status(status).recover_from_status().check("");

    // It may have run, so it is not started a second time.
    fixture(single_container("Never"))
        .with_container("main", 0, ObservedState::Unknown)
        .check("stop main-0 0s");

    // It is also not restarted until there is a last state that explains the restart.
    fixture(single_container("Always"))
        .with_container("main", 0, ObservedState::Unknown)
        .check("stop main-0 0s");
}

#[test]
fn a_containers_own_policy_and_rules_come_before_the_pods() {
    let rule = |operator: &str| json!([{ "action": "Restart", "exitCodes": { "operator": operator, "values": [42] } }]);
    for (pod_policy, container_policy, rules, code, expected) in [
        ("Always", "Never", json!([]), 1, "stop-sandbox s0"),
        ("Never", "OnFailure", json!([]), 1, "start main#1"),
        ("Never", "Never", rule("In"), 42, "start main#1"),
        ("Never", "Never", rule("In"), 1, "stop-sandbox s0"),
        ("Never", "Never", rule("NotIn"), 1, "start main#1"),
    ] {
        let main = json!({ "name": "main", "restartPolicy": container_policy, "restartPolicyRules": rules });
        fixture(json!({ "restartPolicy": pod_policy, "containers": [main] }))
            .exited("main", 0, code, 90)
            .check(expected);
        let as_init = json!({ "restartPolicy": pod_policy, "initContainers": [main], "containers": [{ "name": "next" }] });
        fixture(as_init).exited("main", 0, code, 90).check(expected);
    }
    // A container stopped by its liveness probe has not succeeded.
    let replaced = |worker_state: &mut WorkerState| worker_state.replaced.extend(["main-0".to_owned()]);
    fixture(single_container("OnFailure"))
        .exited("main", 0, 0, 90)
        .with_state(replaced)
        .check("start main#1");
}

#[test]
fn restart_all_containers_rule_reruns_from_first_init_container() {
    let rules =
        json!([{ "action": "RestartAllContainers", "exitCodes": { "operator": "In", "values": [88] } }]);
    let spec = json!({ "restartPolicy": "Never", "initContainers": [{ "name": "a" }],
        "containers": [{ "name": "main", "restartPolicy": "Never", "restartPolicyRules": rules }, { "name": "other" }] });
    let after = |code| fixture(spec.clone()).exited("a", 0, 0, 10).exited("main", 0, code, 90);
    after(1).runs("other", 0).check("");
    after(88).runs("other", 0).check("stop other-0 0s");
    let killed = || after(88).exited("other", 0, 137, 91);
    killed().check("start a#1");
    killed().runs("a", 1).in_run(1).check("");
    killed().exited("a", 1, 0, 92).in_run(1).check("start main#1, start other#1");
    killed().exited("a", 1, 1, 92).in_run(1).check("stop-sandbox s0");
}

#[test]
fn resize_restarts_only_for_resources_with_restart_policy() {
    let spec = json!({ "containers": [{ "name": "main", "resources": { "limits": { "cpu": "2", "memory": "2Mi" } },
        "resizePolicy": [{ "resourceName": "memory", "restartPolicy": "RestartContainer" }] }] });
    let from = |cpu: &str, bytes: &str, failure: Option<RetryableFailure>| {
        fixture(spec.clone()).with_state(|worker_state| {
            let applied = json!({ "limits": { "cpu": cpu, "memory": bytes } });
            worker_state.applied_resources.insert("main-0".into(), serde_json::from_value(applied).unwrap());
            worker_state.resize_in_progress = Some(ResizeInProgress { generation: None, failure });
        })
    };
    from("1", "2048Ki", None).runs("main", 0).check("resize");
    from("2", "1Mi", None).runs("main", 0).check("stop main-0 30s");
    from("2", "1Mi", None).exited("main", 0, 0, 99).check("resize, start main#1");
    let failure = RetryableFailure {
        reason: "Error".into(),
        message: String::new(),
        failed_at: at(99),
        retry_at: at(101),
    };
    from("1", "2Mi", Some(failure)).runs("main", 0).check("@101");
}

#[test]
fn resize_of_a_pod_level_limit_restarts_the_containers_that_inherit_it() {
    let policy = json!([{ "resourceName": "cpu", "restartPolicy": "RestartContainer" }]);
    let own_limit = json!({ "limits": { "cpu": "1" } });
    let spec = json!({ "resources": { "limits": { "cpu": "3" } }, "containers": [
        { "name": "a", "resizePolicy": policy },
        { "name": "b", "resizePolicy": policy },
        { "name": "c", "resizePolicy": policy, "resources": own_limit },
    ] });
    let resizing = || {
        fixture(spec.clone()).runs("c", 0).with_state(|worker_state| {
            for (id, applied) in [("a-0", json!({})), ("b-0", json!({})), ("c-0", own_limit.clone())] {
                worker_state.applied_resources.insert(id.into(), serde_json::from_value(applied).unwrap());
            }
            worker_state.applied_pod_resources =
                serde_json::from_value(json!({ "limits": { "cpu": "2" } })).ok();
            worker_state.resize_in_progress = Some(ResizeInProgress::default());
        })
    };
    resizing().runs("a", 0).runs("b", 0).check("stop a-0 30s, stop b-0 30s");
    // The pod's cgroup still has the old limit, so `a` cannot start yet.
    resizing().exited("a", 0, 0, 99).runs("b", 0).check("stop b-0 30s");
    resizing().exited("a", 0, 0, 99).exited("b", 0, 0, 99).check("resize, start a#1, start b#1");

    // A container that already has the new limit keeps running while the resize is retried.
    let mut restarted = resizing().runs("a", 1).runs("b", 1);
    for (_, container) in restarted.pod.containers() {
        let id = format!("{}-1", container.name);
        restarted.worker_state.record_created(&id, &restarted.pod, container, None);
    }
    restarted.check("resize");
}

#[test]
fn ephemeral_container_starts_immediately_and_runs_once() {
    let spec = json!({ "initContainers": [{ "name": "a" }], "containers": [{ "name": "main" }],
        "ephemeralContainers": [{ "name": "debug" }] });
    fixture(spec.clone()).runs("a", 0).check("start debug#0");
    fixture(spec).runs("a", 0).exited("debug", 0, 1, 90).check("");
}

#[test]
fn hooks_run_in_order() {
    let spec = json!({
        "initContainers": [{ "name": "side", "restartPolicy": "Always", "lifecycle": { "preStop": {} } }],
        "containers": [{ "name": "main", "lifecycle": { "postStart": {} } }, { "name": "other" }] });
    let base = || fixture(spec.clone()).runs("side", 0);
    base().check("start main#0");
    base().runs("main", 0).check("start other#0");
    base().runs("main", 0).deleted(20).check("hook side-0, stop main-0 20s, @120");
    base().runs("main", 0).deleted(0).check("stop main-0 0s, stop side-0 0s");
    base()
        .deleted(20)
        .with_state(|worker_state| worker_state.terminating_since = Some(at(70)))
        .check("hook side-0, stop side-0 2s");
}

#[test]
fn clock_set_back_does_not_extend_backoff() {
    for (now, expected) in [(5001, "main:CrashLoopBackOff, @5009"), (1401, "start main#2")] {
        let one_second_later = |worker_state: &mut WorkerState| {
            worker_state.restarts.insert("main".into(), RetryBackoff::default().after_failure(at(4990)));
            worker_state.handle_clock_jump(at(5000), std::time::Duration::ZERO);
            worker_state.handle_clock_jump(at(now), std::time::Duration::from_secs(1));
        };
        fixture(single_container("Always"))
            .exited("main", 1, 1, 4999)
            .with_state(one_second_later)
            .at(now)
            .check(expected);
    }
}

#[test]
fn backoff_message_includes_failed_hook() {
    let mut inputs = fixture(single_container("Always")).exited("main", 1, 0, 95);
    inputs.worker_state.restarts.insert("main".into(), RetryBackoff::default().after_failure(at(90)));
    inputs.worker_state.hooks.insert("main-1".into(), HookState::Failed("no".into()));
    let (reason, message) =
        &plan(&inputs.pod, &inputs.observed, &inputs.worker_state, at(100)).waiting["main"];
    assert!(reason == "CrashLoopBackOff" && message.ends_with("PostStartHookError: no"), "{message}");
}

#[test]
fn a_shorter_grace_period_replaces_a_stop_in_progress() {
    for (grace_s, expected) in [(60, ""), (5, "stop main-0 5s"), (0, "stop main-0 0s")] {
        let mut inputs = fixture(single_container("Always")).runs("main", 0).deleted(grace_s);
        inputs.worker_state.stopping.insert("main-0".into(), at(150));
        inputs.check(expected);
    }
}

#[test]
fn volumes_are_refreshed_until_the_last_container_has_exited() {
    let ready = |second: i64| VolumesState::Ready { refresh_at: Some(at(second)) };
    for (volumes, expected) in [
        (ready(160), "stop main-0 900s, @160"),
        (ready(100), "stop main-0 900s, refresh"),
        // The kubelet has restarted.
        (VolumesState::Missing, "stop main-0 900s, refresh"),
    ] {
        let base = || {
            fixture(single_container("Always"))
                .deleted(900)
                .with_state(|worker_state| worker_state.volumes = volumes.clone())
        };
        base().runs("main", 0).check(expected);
        base().exited("main", 0, 0, 95).check("stop-sandbox s0");
    }
}

#[test]
fn a_second_termination_can_only_shorten_the_grace_period() {
    for (first_s, second_s, expected) in [
        (None, Some(1), "stop main-0 1s"),
        (Some(20), Some(1), "stop main-0 1s"),
        (Some(1), Some(20), "stop main-0 1s"),
        (Some(20), None, "stop main-0 20s"),
    ] {
        let mut inputs = fixture(single_container("Always")).runs("main", 0);
        for grace_s in [first_s, second_s] {
            inputs.worker_state.terminate(PodTermination { grace_s, ..PodTermination::new("Evicted", "") });
        }
        inputs.check(expected);
    }
}
