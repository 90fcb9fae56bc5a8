use super::*;
use tenant_client::Propagation;

use crate::catalog::res::{JOBS, PODS};
use crate::scene::{Scene, merged};

fn scene(spec: Value) -> Scene<Jobs> {
    let mut scene = Scene::with_workload(
        Jobs::default(),
        JOBS,
        merged(json!({"completions": 3, "parallelism": 3}), spec),
    );
    scene.run_pods();
    scene
}
fn indexed(spec: Value) -> Scene<Jobs> {
    scene(merged(json!({"completionMode": "Indexed"}), spec))
}
fn status(scene: &Scene<Jobs>) -> Value {
    scene.read(JOBS, "web")["status"].clone()
}
fn pass(scene: &mut Scene<Jobs>, seconds: u64) {
    scene.settle();
    scene.advance(seconds);
    scene.round(JOBS, "web");
    scene.run_pods();
}
fn end_index(scene: &mut Scene<Jobs>, index: i64, code: i64) {
    let pod = scene.active_pods().into_iter().find(|name| name.starts_with(&format!("web-{index}-")));
    scene.end_pod(&pod.expect("the index has an active pod"), code);
}

#[test]
fn a_job_ends_as_its_policies_say() {
    let on_42 = |action| json!({"podFailurePolicy": {"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": [42]}}]}});
    let per_index = |limit, more| merged(json!({"backoffLimitPerIndex": limit}), more);
    let success = |rule| json!({"successPolicy": {"rules": [{"succeededCount": 3}, rule]}});
    let matched = "SuccessPolicy: Matched rules at index 1";
    // Indexes with their exit codes, the reason, and succeeded, failed, completedIndexes, failedIndexes.
    for (spec, ends, reason, counts) in [
        (json!({}), &[(0, 1), (0, 0), (1, 0), (2, 0)][..], "CompletionsReached", json!([3, 1, "0-2", null])),
        (json!({"backoffLimit": 0}), &[(0, 0), (1, 1)], "BackoffLimitExceeded", json!([1, 2, "0", null])),
        (
            on_42("FailJob"),
            &[(1, 42)],
            "PodFailurePolicy: Container c for pod d/web-1-",
            json!([null, 3, null, null]),
        ),
        (
            on_42("Ignore"),
            &[(0, 42), (0, 0), (1, 0), (2, 0)],
            "CompletionsReached",
            json!([3, null, "0-2", null]),
        ),
        (
            per_index(1, json!({})),
            &[(1, 1), (0, 0), (1, 1), (2, 0)],
            "FailedIndexes",
            json!([2, 2, "0,2", "1"]),
        ),
        (
            per_index(5, on_42("FailIndex")),
            &[(0, 42), (1, 0), (2, 0)],
            "FailedIndexes",
            json!([2, 1, "1,2", "0"]),
        ),
        (
            per_index(0, on_42("Ignore")),
            &[(0, 42), (0, 0), (1, 0), (2, 0)],
            "Completions",
            json!([3, null, "0-2", ""]),
        ),
        (
            per_index(0, json!({"maxFailedIndexes": 1})),
            &[(0, 1), (2, 1)],
            "MaxFailed",
            json!([null, 3, null, "0,2"]),
        ),
        (
            success(json!({"succeededIndexes": "0,2"})),
            &[(2, 0), (0, 0)],
            matched,
            json!([2, null, "0,2", null]),
        ),
        (success(json!({"succeededCount": 1})), &[(1, 0)], matched, json!([1, null, "1", null])),
        (
            success(json!({"succeededIndexes": "1-2", "succeededCount": 1})),
            &[(0, 0), (1, 0)],
            matched,
            json!([2, null, "0,1", null]),
        ),
    ] {
        let mut scene = indexed(spec.clone());
        for (index, code) in ends {
            end_index(&mut scene, *index, *code);
            pass(&mut scene, 600);
        }
        let end = ["Complete", "Failed"].map(|kind| scene.condition_of(JOBS, "web", kind)).concat();
        assert!(end.starts_with(&format!("True {reason}")), "{spec}: {end}");
        let found = ["succeeded", "failed", "completedIndexes", "failedIndexes"]
            .map(|field| status(&scene)[field].clone());
        assert_eq!(json!(found), counts, "{spec}");
        assert!(scene.world.all(PODS).all(|pod| !is_tracked(pod)));
    }
}

#[test]
fn a_pod_is_counted_once_whichever_step_fails() {
    let mut scene = scene(json!({}));
    let pod = scene.names(PODS).remove(0);
    scene.end_pod(&pod, 0);
    scene.delete(PODS, &pod, Propagation::Background);
    let both = format!("update jobs/status web, patch pods {pod}");
    scene.edit_unseen(JOBS, "web", json!({}));
    assert_eq!(scene.round(JOBS, "web"), format!("{both}, failed 409"));
    scene.refuse("patch", PODS);
    assert_eq!(scene.round(JOBS, "web"), format!("{both}, failed 403"));
    scene.controller = Jobs::default();
    scene.round_unseen(JOBS, "web");
    scene.round_unseen(JOBS, "web");
    scene.settle();
    assert_eq!((&status(&scene)["succeeded"], scene.names(PODS).len()), (&json!(1), 2));
}

#[test]
fn backoff_doubles_for_the_job_or_for_each_index() {
    for (spec, waits) in [(json!({}), [10, 20, 40]), (json!({"backoffLimitPerIndex": 5}), [10, 20, 10])] {
        let mut scene = indexed(spec);
        for (index, wait) in [0, 0, 1].into_iter().zip(waits) {
            end_index(&mut scene, index, 1);
            scene.refuse("update", JOBS);
            pass(&mut scene, wait - 1);
            assert_eq!(scene.active_pods().len(), 2);
            pass(&mut scene, 1);
            assert_eq!(scene.active_pods().len(), 3);
        }
    }
}

#[test]
fn suspension_fails_no_pod_and_starts_the_deadline_anew() {
    let mut scene = scene(json!({"backoffLimit": 0, "activeDeadlineSeconds": 30}));
    for (suspend, seconds, pods) in [(false, 29, 3), (true, 600, 0), (false, 29, 3), (false, 1, 0)] {
        assert_eq!(status(&scene)["failed"], Value::Null);
        scene.edit(JOBS, "web", json!({"spec": {"suspend": suspend}}));
        pass(&mut scene, seconds);
        assert_eq!(scene.names(PODS).len(), pods);
    }
    scene.assert_said("DeadlineExceeded: Job was active longer than specified deadline");
}

#[test]
fn a_terminating_pod_is_replaced_as_the_policy_says() {
    for (policy, active) in [("TerminatingOrFailed", 3), ("Failed", 2)] {
        let mut scene = scene(json!({"podReplacementPolicy": policy}));
        scene.delete(PODS, &scene.names(PODS)[0], Propagation::Background);
        pass(&mut scene, 10);
        assert_eq!(scene.active_pods().len(), active, "{policy}");
    }
}

#[test]
fn indexes_beyond_a_smaller_size_stop_and_count_no_more() {
    let mut scene = indexed(json!({}));
    end_index(&mut scene, 2, 0);
    scene.settle();
    scene.edit(JOBS, "web", json!({"spec": {"completions": 1, "parallelism": 1}}));
    scene.run_pods();
    assert!(matches!(&scene.active_pods()[..], [pod] if pod.starts_with("web-0-")));
    assert_eq!([&status(&scene)["succeeded"], &status(&scene)["failed"]], [&Value::Null; 2]);
}

#[test]
fn no_finalizer_outlives_its_job() {
    for propagation in [Propagation::Background, Propagation::Foreground, Propagation::Orphan] {
        let mut scene = scene(json!({}));
        scene.delete(JOBS, "web", propagation);
        scene.settle();
        assert_eq!(scene.world.all(PODS).filter(|pod| !is_tracked(pod)).count(), 3);
    }
}

#[test]
fn a_job_that_is_managed_by_another_is_left_alone() {
    assert!(scene(json!({"managedBy": "kueue.x-k8s.io/multikueue"})).api.writes().is_empty());
}

#[test]
fn a_stop_that_was_interrupted_leaves_no_pod_uncounted() {
    let mut scene = scene(json!({}));
    scene.edit(JOBS, "web", json!({"spec": {"suspend": true}}));
    scene.refuse("delete", PODS);
    assert!(scene.round(JOBS, "web").ends_with("delete 3 pods, failed 403"));
    scene.edit(JOBS, "web", json!({"spec": {"suspend": false}}));
    scene.run_pods();
    assert_eq!(scene.world.all(PODS).map(|pod| is_tracked(pod)).collect::<Vec<_>>(), [true; 3]);
}
