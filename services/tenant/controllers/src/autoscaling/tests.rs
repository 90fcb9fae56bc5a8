use serde_json::{Value, json};

use super::*;
use crate::scene::{Scene, at, merged};

/// A Deployment of ready pods `p0`, `p1`, … that request 100m each, and its autoscaler.
fn scene(replicas: usize, spec: Value) -> Scene<Autoscalers> {
    let mut scene = Scene::new(Autoscalers::default());
    scene.put(res::DEPLOYMENTS, "web", json!({"spec": {"replicas": replicas}}));
    for number in 0..replicas {
        let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container("c")]}});
        scene.put(res::PODS, &format!("p{number}"), merged(pod, started(-1000, "True", -900)));
    }
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let usual = json!({"scaleTargetRef": target, "maxReplicas": 20, "metrics": [cpu()],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}});
    scene.put(res::AUTOSCALERS, "a", json!({"spec": merged(usual, spec)}));
    scene
}
fn container(name: &str) -> Value {
    json!({"name": name, "resources": {"requests": {"cpu": "100m"}}})
}
fn started(start: i64, ready: &str, since: i64) -> Value {
    let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": at(since)});
    json!({"status": {"phase": "Running", "startTime": at(start), "conditions": [condition]}})
}
fn cpu() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}})
}
/// Asks for as many replicas as its value says.
fn queue() -> Value {
    json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": {"averageValue": "1"}}})
}
fn usage(millicores: &[i64]) -> Value {
    let pods = millicores.iter().enumerate().map(|(number, cpu)| {
        json!({"metadata": {"name": format!("p{number}")}, "timestamp": at(0), "window": "10.5s",
            "containers": [{"name": "c", "usage": {"cpu": format!("{cpu}000000n")}}]})
    });
    json!({"items": pods.collect::<Value>()})
}
fn values(all: &[i64]) -> Value {
    let item = |(number, value): (usize, &i64)| json!({"describedObject": {"name": format!("p{number}")}, "value": value.to_string()});
    json!({"items": all.iter().enumerate().map(item).collect::<Value>()})
}

/// Answers the reads of one evaluation: the scale, and `metrics`.
fn answer(scene: &mut Scene<Autoscalers>, name: &str, metrics: &[Value]) {
    let target = scene.read(res::DEPLOYMENTS, "web");
    let status = json!({"status": {"replicas": target["spec"]["replicas"], "selector": "app=web"}});
    for json in [&merged(target, status)].into_iter().chain(metrics) {
        assert_eq!(scene.round(res::AUTOSCALERS, name), "read");
        let news = News::Read { path: String::new(), answer: Ok(json.to_string().into_bytes().into()) };
        scene.controller.learn(&scene.key(res::AUTOSCALERS, name), &news);
    }
}
/// One evaluation; then the target's replicas, and the reasons of the conditions.
fn evaluate(scene: &mut Scene<Autoscalers>, metrics: &[Value]) -> (i64, String) {
    answer(scene, "a", metrics);
    if scene.round(res::AUTOSCALERS, "a").starts_with("update deployments/scale") {
        scene.round(res::AUTOSCALERS, "a");
    }
    let conditions = &scene.read(res::AUTOSCALERS, "a")["status"]["conditions"];
    let reasons: Vec<_> =
        conditions.as_array().unwrap().iter().filter_map(|one| one["reason"].as_str()).collect();
    (scene.read(res::DEPLOYMENTS, "web")["spec"]["replicas"].as_i64().unwrap(), reasons.join(" "))
}

#[test]
fn processor_time_counts_only_where_it_means_load() {
    let (ready, pending) = (json!({}), json!({"status": {"phase": "Pending"}}));
    let sidecar =
        json!({"spec": {"initContainers": [merged(container("s"), json!({"restartPolicy": "Always"}))]}});
    // What the four pods use, and what is special about the last.
    for (used, last, wanted) in [
        (&[75, 75, 75, 75][..], &ready, 6),
        (&[55, 55, 55, 55], &ready, 4),
        (&[56, 56, 56, 56], &ready, 5),
        (&[20, 20, 20, 20], &ready, 2),
        (&[10, 10, 10], &ready, 3),
        (&[45, 45, 45], &ready, 4),
        (&[70, 70, 70], &ready, 4),
        (&[100, 100, 100], &pending, 6),
        (&[10, 10, 10], &pending, 1),
        (&[50, 50, 50, 250], &json!({"status": {"phase": "Failed"}}), 4),
        (&[50, 50, 50, 250], &json!({"metadata": {"deletionTimestamp": at(0)}}), 4),
        (&[50, 50, 50, 250], &started(-299, "True", -10), 4),
        (&[50, 50, 50, 250], &started(-299, "True", -11), 8),
        (&[50, 50, 50, 250], &started(-300, "True", -10), 8),
        (&[50, 50, 50, 250], &started(-300, "False", -271), 4),
        (&[50, 50, 50, 250], &started(-300, "False", -270), 8),
        (&[50, 50, 50, 100], &sidecar, 4),
        (&[50, 50, 50, 250], &json!({"spec": {"resources": {"requests": {"cpu": "500m"}}}}), 4),
        (&[99, 99, 99, 99], &json!({"spec": {"containers": [{"name": "c"}]}}), 4),
    ] {
        let mut scene = scene(4, json!({}));
        scene.edit(res::PODS, "p3", last.clone());
        assert_eq!(evaluate(&mut scene, &[usage(used)]).0, wanted, "{used:?} {last}: {:?}", scene.events);
    }
}

#[test]
fn each_kind_of_metric_is_asked_for_in_its_place() {
    let selector = json!({"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "c", "operator": "NotIn", "values": ["d"]}]});
    let metric = json!({"name": "x?y", "selector": selector});
    let series = "a%3Db%2Cc%20notin%20%28d%29";
    let custom = |of: &str| {
        format!("custom.metrics.k8s.io/v1beta1/namespaces/d/{of}/x%3Fy?metricLabelSelector={series}")
    };
    let resource = "metrics.k8s.io/v1beta1/namespaces/d/pods?labelSelector=app";
    let object = |version: &str, kind: &str, target: Value| json!({"metric": metric, "describedObject": {"apiVersion": version, "kind": kind, "name": "o"}, "target": target});
    for (kind, source, path, answer, current) in [
        (
            "Resource",
            json!({"name": "cpu", "target": {"averageValue": "20m"}}),
            resource.into(),
            usage(&[20, 40]),
            json!({"averageValue": "30m"}),
        ),
        (
            "ContainerResource",
            json!({"name": "cpu", "container": "c", "target": {"averageUtilization": 20}}),
            resource.into(),
            usage(&[20, 40]),
            json!({"averageValue": "30m", "averageUtilization": 30}),
        ),
        (
            "Pods",
            json!({"metric": metric, "target": {"averageValue": "2"}}),
            custom("pods/*") + "&labelSelector=app",
            values(&[2, 4, 999]),
            json!({"averageValue": "3"}),
        ),
        (
            "Object",
            object("batch/v1", "Job", json!({"value": "2k"})),
            custom("jobs.batch/o"),
            values(&[3000]),
            json!({"value": "3k"}),
        ),
        (
            "Object",
            object("v1", "Namespace", json!({"averageValue": "2"})),
            custom("metrics"),
            values(&[5]),
            json!({"averageValue": "2500m"}),
        ),
        (
            "External",
            json!({"metric": metric, "target": {"value": "4"}}),
            format!("external.metrics.k8s.io/v1beta1/namespaces/d/x%3Fy?labelSelector={series}"),
            values(&[2, 4]),
            json!({"value": "6"}),
        ),
    ] {
        let field = kind[..1].to_lowercase() + &kind[1..];
        let spec = json!({"type": kind, &field: source});
        let mut scene = scene(2, json!({"metrics": [spec]}));
        assert_eq!(metrics::Metric::new(&spec, "d").path(&scene.world, "app"), Ok(format!("/apis/{path}")));
        assert_eq!(evaluate(&mut scene, &[answer]).0, 3, "{spec}: {:?}", scene.events);
        assert_eq!(
            scene.read(res::AUTOSCALERS, "a")["status"]["currentMetrics"][0][&field]["current"],
            current
        );
    }
}

#[test]
fn bounds_and_failing_metrics_show_in_the_conditions() {
    let (both, one) = (
        json!({"metrics": [cpu(), queue()]}),
        json!({"metrics": [queue()], "minReplicas": 3, "maxReplicas": 5}),
    );
    for (replicas, spec, answers, wanted, reasons) in [
        (0, &one, vec![], 0, "SucceededGetScale ScalingDisabled"),
        (1, &one, vec![], 3, "SucceededRescale"),
        (9, &one, vec![], 5, "SucceededRescale"),
        (
            4,
            &one,
            vec![values(&[i64::MAX, i64::MAX])],
            5,
            "SucceededRescale ValidMetricFound TooManyReplicas",
        ),
        (4, &one, vec![values(&[-7])], 3, "SucceededRescale ValidMetricFound TooFewReplicas"),
        (4, &one, vec![json!({"items": 7})], 4, "SucceededGetScale FailedGetExternalMetric"),
        (
            2,
            &both,
            vec![usage(&[50, 50]), values(&[1])],
            2,
            "ReadyForNewScale ValidMetricFound DesiredWithinRange",
        ),
        (2, &both, vec![usage(&[]), values(&[1])], 2, "SucceededGetScale FailedGetResourceMetric"),
        (2, &both, vec![usage(&[]), values(&[9])], 4, "SucceededRescale ValidMetricFound ScaleUpLimit"),
        (2, &json!({"metrics": vec![cpu(); 65]}), vec![], 2, "SucceededGetScale TooManyMetrics"),
    ] {
        assert_eq!(evaluate(&mut scene(replicas, spec.clone()), &answers), (wanted, reasons.to_owned()));
    }
}

#[test]
fn behavior_decides_how_fast_ten_replicas_follow() {
    let policies = json!([{"type": "Pods", "value": 1, "periodSeconds": 60}, {"type": "Percent", "value": 25, "periodSeconds": 60}]);
    let limited =
        |direction: &str, select: &str| json!({direction: {"policies": policies, "selectPolicy": select}});
    // Seconds that pass, what the metric asks for, and the replicas after it.
    for (behavior, steps) in [
        (Value::Null, &[(0, 2, 10), (299, 2, 10)][..]),
        (Value::Null, &[(0, 2, 10), (100, 5, 10), (200, 2, 5), (100, 2, 2)]),
        (json!({"scaleUp": {"stabilizationWindowSeconds": 60}}), &[(0, 20, 10), (30, 15, 10), (30, 20, 15)]),
        (limited("scaleUp", "Max"), &[(0, 20, 13), (59, 20, 13)]),
        (limited("scaleUp", "Max"), &[(0, 12, 12), (15, 20, 13), (60, 20, 17)]),
        (limited("scaleUp", "Min"), &[(0, 20, 11)]),
        (limited("scaleDown", "Max"), &[(0, 1, 7), (30, 1, 7), (30, 1, 5)]),
        (limited("scaleDown", "Disabled"), &[(0, 1, 10)]),
        (json!({"scaleUp": {"tolerance": "50m"}}), &[(0, 9, 10), (15, 11, 11)]),
    ] {
        let mut scene = scene(10, json!({"metrics": [queue()], "behavior": behavior}));
        for (seconds, asked, wanted) in steps {
            scene.advance(*seconds);
            assert_eq!(evaluate(&mut scene, &[values(&[*asked])]).0, *wanted, "{behavior} {steps:?}");
        }
    }
}

#[test]
fn a_scale_that_was_changed_meanwhile_is_read_again() {
    let mut scene = scene(2, json!({}));
    answer(&mut scene, "a", &[usage(&[90, 90])]);
    scene.edit_unseen(res::DEPLOYMENTS, "web", json!({"spec": {"replicas": 0}}));
    assert!(scene.round(res::AUTOSCALERS, "a").ends_with("failed 409"));
    assert_eq!(evaluate(&mut scene, &[]).0, 0);
}

#[test]
fn a_refused_scale_is_told_and_tried_in_the_next_period() {
    let mut scene = scene(2, json!({}));
    scene.refuse("update", res::DEPLOYMENTS);
    assert_eq!(
        evaluate(&mut scene, &[usage(&[90, 90])]),
        (2, "FailedUpdateScale ValidMetricFound DesiredWithinRange".into())
    );
    scene.advance(14);
    assert_eq!(scene.round(res::AUTOSCALERS, "a"), "again in 1s");
    scene.advance(1);
    assert_eq!(evaluate(&mut scene, &[usage(&[90, 90])]).0, 4);
    let what = "New size: 4; reason: cpu resource utilization (percentage of request) above target";
    assert_eq!(
        scene.events,
        [format!("FailedRescale: {what}; error: refused"), format!("SuccessfulRescale: {what}")]
    );
    assert_eq!(scene.read(res::AUTOSCALERS, "a")["status"]["lastScaleTime"], at(15));
}

#[test]
fn an_edit_is_evaluated_at_once_and_a_steady_state_writes_nothing() {
    let mut scene = scene(2, json!({}));
    evaluate(&mut scene, &[usage(&[50, 50])]);
    scene.edit(res::AUTOSCALERS, "a", json!({"spec": {"maxReplicas": 9}}));
    answer(&mut scene, "a", &[usage(&[50, 50])]);
    assert_eq!(scene.round(res::AUTOSCALERS, "a"), "again in 15s");
    scene.edit(res::AUTOSCALERS, "a", json!({"spec": {"scaleTargetRef": {"kind": "Widget"}}}));
    scene.settle();
    assert_eq!(scene.events, ["FailedGetScale: no matches for kind \"Widget\" in group \"apps\""]);
}

#[test]
fn two_autoscalers_of_the_same_pods_stand_still() {
    let mut scene = scene(2, json!({}));
    scene.put(res::AUTOSCALERS, "b", json!({"spec": scene.read(res::AUTOSCALERS, "a")["spec"]}));
    answer(&mut scene, "b", &[usage(&[50, 50])]);
    assert_eq!(evaluate(&mut scene, &[]), (2, "SucceededGetScale AmbiguousSelector".into()));
}

#[test]
fn an_absurd_selector_is_not_kept() {
    let mut scene = scene(1, json!({}));
    scene.round(res::AUTOSCALERS, "a");
    let scale = json!({"spec": {"replicas": 1}, "status": {"selector": "a,".repeat(1024) + "a"}});
    let news = News::Read { path: String::new(), answer: Ok(scale.to_string().into_bytes().into()) };
    scene.controller.learn(&scene.key(res::AUTOSCALERS, "a"), &news);
    scene.round(res::AUTOSCALERS, "a");
    scene.assert_said("InvalidSelector: the selector is longer");
}
