use serde_json::{Value, json};

use super::*;
use crate::test_fixture::{ControllerFixture, merged, timestamp_at};

/// A Deployment of ready pods `p0`, `p1`, … that request 100m each, and its autoscaler.
fn setup(replicas: usize, spec: Value) -> ControllerFixture<HpaController> {
    let mut fixture = ControllerFixture::new(HpaController::default());
    fixture.put(res::DEPLOYMENTS, "web", json!({"spec": {"replicas": replicas}}));
    for number in 0..replicas {
        let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container("c")]}});
        fixture.put(res::PODS, &format!("p{number}"), merged(pod, started(-1000, "True", -900)));
    }
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let default_spec = json!({"scaleTargetRef": target, "maxReplicas": 20, "metrics": [cpu()],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}});
    fixture.put(res::AUTOSCALERS, "a", json!({"spec": merged(default_spec, spec)}));
    fixture
}
fn container(name: &str) -> Value {
    json!({"name": name, "resources": {"requests": {"cpu": "100m"}}})
}
fn started(start: i64, ready: &str, since: i64) -> Value {
    let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": timestamp_at(since)});
    json!({"status": {"phase": "Running", "startTime": timestamp_at(start), "conditions": [condition]}})
}
fn cpu() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}})
}
/// An external metric whose value equals the desired replica count.
fn queue() -> Value {
    json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": {"averageValue": "1"}}})
}
fn usage(millicores: &[i64]) -> Value {
    let pods = millicores.iter().enumerate().map(|(number, cpu)| {
        json!({"metadata": {"name": format!("p{number}")}, "timestamp": timestamp_at(0), "window": "10.5s",
            "containers": [{"name": "c", "usage": {"cpu": format!("{cpu}000000n")}}]})
    });
    json!({"items": pods.collect::<Value>()})
}
fn values(samples: &[i64]) -> Value {
    let item = |(number, value): (usize, &i64)| json!({"describedObject": {"name": format!("p{number}")}, "value": value.to_string()});
    json!({"items": samples.iter().enumerate().map(item).collect::<Value>()})
}

/// Responds to the reads of one evaluation: first the scale, then `metrics`.
fn respond(fixture: &mut ControllerFixture<HpaController>, name: &str, metrics: &[Value]) {
    let target = fixture.read(res::DEPLOYMENTS, "web");
    let status = json!({"status": {"replicas": target["spec"]["replicas"], "selector": "app=web"}});
    for json in [&merged(target, status)].into_iter().chain(metrics) {
        assert_eq!(fixture.reconcile(res::AUTOSCALERS, name), "read");
        let result =
            ActionResult::Read { path: String::new(), response: Ok(json.to_string().into_bytes().into()) };
        fixture.controller.on_result(&fixture.key(res::AUTOSCALERS, name), &result);
    }
}
/// Runs one evaluation. Returns the target's replica count and the reasons of the conditions.
fn evaluate(fixture: &mut ControllerFixture<HpaController>, metrics: &[Value]) -> (i64, String) {
    respond(fixture, "a", metrics);
    if fixture.reconcile(res::AUTOSCALERS, "a").contains("update deployments/scale") {
        fixture.reconcile(res::AUTOSCALERS, "a");
    }
    let conditions = &fixture.read(res::AUTOSCALERS, "a")["status"]["conditions"];
    let reasons: Vec<_> =
        conditions.as_array().unwrap().iter().filter_map(|item| item["reason"].as_str()).collect();
    (fixture.read(res::DEPLOYMENTS, "web")["spec"]["replicas"].as_i64().unwrap(), reasons.join(" "))
}

#[test]
fn cpu_utilization_handles_starting_missing_and_terminating_pods() {
    let ready = json!({});
    let pending = json!({"status": {"phase": "Pending"}});
    let sidecar =
        json!({"spec": {"initContainers": [merged(container("s"), json!({"restartPolicy": "Always"}))]}});

    // Columns: usage of the four pods, patch for the last pod, expected replicas.
    for (used, last, expected) in [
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
        (&[50, 50, 50, 250], &json!({"metadata": {"deletionTimestamp": timestamp_at(0)}}), 4),
        (&[50, 50, 50, 250], &started(-299, "True", -10), 4),
        (&[50, 50, 50, 250], &started(-299, "True", -11), 8),
        (&[50, 50, 50, 250], &started(-300, "True", -10), 8),
        (&[50, 50, 50, 250], &started(-300, "False", -271), 4),
        (&[50, 50, 50, 250], &started(-300, "False", -270), 8),
        (&[50, 50, 50, 100], &sidecar, 4),
        (&[50, 50, 50, 250], &json!({"spec": {"resources": {"requests": {"cpu": "500m"}}}}), 4),
        (&[99, 99, 99, 99], &json!({"spec": {"containers": [{"name": "c"}]}}), 4),
    ] {
        let mut fixture = setup(4, json!({}));
        fixture.edit(res::PODS, "p3", last.clone());
        assert_eq!(
            evaluate(&mut fixture, &[usage(used)]).0,
            expected,
            "{used:?} {last}: {:?}",
            fixture.events
        );
    }
}

#[test]
fn requests_each_metric_type_at_its_path() {
    let selector = json!({"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "c", "operator": "NotIn", "values": ["d"]}]});
    let metric = json!({"name": "x?y", "selector": selector});
    let series = "a%3Db%2Cc%20notin%20%28d%29";
    let custom = |subject: &str| {
        format!("custom.metrics.k8s.io/v1beta1/namespaces/d/{subject}/x%3Fy?metricLabelSelector={series}")
    };
    let resource = "metrics.k8s.io/v1beta1/namespaces/d/pods?labelSelector=app";
    let object = |version: &str, kind: &str, target: Value| json!({"metric": metric, "describedObject": {"apiVersion": version, "kind": kind, "name": "o"}, "target": target});

    for (kind, source, path, response, current) in [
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
        let mut fixture = setup(2, json!({"metrics": [spec]}));

        assert_eq!(
            metrics::MetricSpec::new(&spec, "d").path(&fixture.cache, "app"),
            Ok(format!("/apis/{path}"))
        );
        assert_eq!(evaluate(&mut fixture, &[response]).0, 3, "{spec}: {:?}", fixture.events);
        assert_eq!(
            fixture.read(res::AUTOSCALERS, "a")["status"]["currentMetrics"][0][&field]["current"],
            current
        );
    }
}

#[test]
fn bounds_and_failing_metrics_show_in_the_conditions() {
    let two_metrics = json!({"metrics": [cpu(), queue()]});
    let item = json!({"metrics": [queue()], "minReplicas": 3, "maxReplicas": 5});

    for (replicas, spec, responses, expected, reasons) in [
        (0, &item, vec![], 0, "SucceededGetScale ScalingDisabled"),
        (1, &item, vec![], 3, "SucceededRescale"),
        (9, &item, vec![], 5, "SucceededRescale"),
        (
            4,
            &item,
            vec![values(&[i64::MAX, i64::MAX])],
            5,
            "SucceededRescale ValidMetricFound TooManyReplicas",
        ),
        (4, &item, vec![values(&[-7])], 3, "SucceededRescale ValidMetricFound TooFewReplicas"),
        (4, &item, vec![json!({"items": 7})], 4, "SucceededGetScale FailedGetExternalMetric"),
        (
            2,
            &two_metrics,
            vec![usage(&[50, 50]), values(&[1])],
            2,
            "ReadyForNewScale ValidMetricFound DesiredWithinRange",
        ),
        (2, &two_metrics, vec![usage(&[]), values(&[1])], 2, "SucceededGetScale FailedGetResourceMetric"),
        (
            2,
            &two_metrics,
            vec![usage(&[]), values(&[9])],
            4,
            "SucceededRescale ValidMetricFound ScaleUpLimit",
        ),
        (2, &json!({"metrics": vec![cpu(); 65]}), vec![], 2, "SucceededGetScale TooManyMetrics"),
    ] {
        assert_eq!(evaluate(&mut setup(replicas, spec.clone()), &responses), (expected, reasons.to_owned()));
    }
}

#[test]
fn behavior_limits_scaling_rate() {
    let policies = json!([{"type": "Pods", "value": 1, "periodSeconds": 60}, {"type": "Percent", "value": 25, "periodSeconds": 60}]);
    let limited =
        |direction: &str, select: &str| json!({direction: {"policies": policies, "selectPolicy": select}});

    // Each step: elapsed seconds, replicas recommended by the metric, expected replicas.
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
        let mut fixture = setup(10, json!({"metrics": [queue()], "behavior": behavior}));
        for (seconds, recommended, expected) in steps {
            fixture.advance(*seconds);
            assert_eq!(
                evaluate(&mut fixture, &[values(&[*recommended])]).0,
                *expected,
                "{behavior} {steps:?}"
            );
        }
    }
}

#[test]
fn rereads_scale_after_conflict() {
    let mut fixture = setup(2, json!({}));
    respond(&mut fixture, "a", &[usage(&[90, 90])]);
    fixture.edit_without_sync(res::DEPLOYMENTS, "web", json!({"spec": {"replicas": 0}}));
    assert!(fixture.reconcile(res::AUTOSCALERS, "a").ends_with("failed 409"));
    assert_eq!(evaluate(&mut fixture, &[]).0, 0);
}

#[test]
fn reports_rejected_scale_and_retries_next_period() {
    let mut fixture = setup(2, json!({}));
    fixture.reject_next("update", res::DEPLOYMENTS);
    assert_eq!(
        evaluate(&mut fixture, &[usage(&[90, 90])]),
        (2, "FailedUpdateScale ValidMetricFound DesiredWithinRange".into())
    );
    fixture.advance(14);
    assert_eq!(fixture.reconcile(res::AUTOSCALERS, "a"), "again in 1s");
    fixture.advance(1);
    assert_eq!(evaluate(&mut fixture, &[usage(&[90, 90])]).0, 4);
    let summary = "New size: 4; reason: cpu resource utilization (percentage of request) above target";
    assert_eq!(
        fixture.events,
        [format!("FailedRescale: {summary}; error: refused"), format!("SuccessfulRescale: {summary}")]
    );
    assert_eq!(fixture.read(res::AUTOSCALERS, "a")["status"]["lastScaleTime"], timestamp_at(15));
}

#[test]
fn evaluates_spec_change_immediately_and_skips_unchanged_status() {
    let mut fixture = setup(2, json!({}));
    evaluate(&mut fixture, &[usage(&[50, 50])]);
    fixture.edit(res::AUTOSCALERS, "a", json!({"spec": {"maxReplicas": 9}}));
    respond(&mut fixture, "a", &[usage(&[50, 50])]);
    assert_eq!(fixture.reconcile(res::AUTOSCALERS, "a"), "again in 15s");
    fixture.edit(res::AUTOSCALERS, "a", json!({"spec": {"scaleTargetRef": {"kind": "Widget"}}}));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.events, ["FailedGetScale: no matches for kind \"Widget\" in group \"apps\""]);
}

#[test]
fn reports_missing_target_of_new_autoscaler_after_one_period() {
    let mut fixture = setup(2, json!({"scaleTargetRef": {"kind": "Widget"}}));
    assert_eq!(fixture.reconcile(res::AUTOSCALERS, "a"), "again in 15s");
    assert!(fixture.events.is_empty());
    fixture.advance(15);
    fixture.reconcile(res::AUTOSCALERS, "a");
    assert_eq!(fixture.events, ["FailedGetScale: no matches for kind \"Widget\" in group \"apps\""]);
}

#[test]
fn overlapping_autoscalers_do_not_scale() {
    let mut fixture = setup(2, json!({}));
    fixture.put(res::AUTOSCALERS, "b", json!({"spec": fixture.read(res::AUTOSCALERS, "a")["spec"]}));
    respond(&mut fixture, "b", &[usage(&[50, 50])]);
    assert_eq!(evaluate(&mut fixture, &[]), (2, "SucceededGetScale AmbiguousSelector".into()));
}

#[test]
fn rejects_oversized_selector() {
    let mut fixture = setup(1, json!({}));
    fixture.reconcile(res::AUTOSCALERS, "a");
    let scale = json!({"spec": {"replicas": 1}, "status": {"selector": "a,".repeat(1024) + "a"}});
    let result =
        ActionResult::Read { path: String::new(), response: Ok(scale.to_string().into_bytes().into()) };
    fixture.controller.on_result(&fixture.key(res::AUTOSCALERS, "a"), &result);
    fixture.reconcile(res::AUTOSCALERS, "a");
    fixture.assert_event("InvalidSelector: the selector is longer");
}

#[test]
fn only_a_target_that_the_autoscaler_scaled_to_zero_is_woken() {
    let total =
        json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": {"value": "1"}}});
    for metric in [queue(), total] {
        let mut fixture = setup(2, json!({"minReplicas": 0, "metrics": [metric]})).in_version(37);
        for (length, reason) in [(0, " ScaledToZero"), (0, " ScaledToZero"), (3, " NotScaledToZero")] {
            fixture.advance(15);
            let (replicas, reasons) = evaluate(&mut fixture, &[values(&[length])]);
            assert!(replicas == length && reasons.ends_with(reason), "{replicas} {reasons}");
        }

        fixture.edit(res::DEPLOYMENTS, "web", json!({"spec": {"replicas": 0}}));
        fixture.advance(15);
        let (replicas, reasons) = evaluate(&mut fixture, &[]);
        assert!(replicas == 0 && reasons.contains("ScalingDisabled"), "{replicas} {reasons}");
    }
}

#[test]
fn a_target_keeps_its_pods_until_the_condition_is_stored() {
    let mut fixture = setup(2, json!({"minReplicas": 0, "metrics": [queue()]})).in_version(37);
    respond(&mut fixture, "a", &[values(&[0])]);
    fixture.reject_next("update", res::AUTOSCALERS);
    assert!(fixture.reconcile(res::AUTOSCALERS, "a").contains("failed 403"));
    assert_eq!(fixture.read(res::DEPLOYMENTS, "web")["spec"]["replicas"], 2);
}

#[test]
fn zero_replicas_and_the_observed_generation_need_37() {
    for (minor, replicas, generation) in [(36, 1, Value::Null), (37, 0, json!(1))] {
        let mut fixture = setup(2, json!({"minReplicas": 0, "metrics": [queue()]})).in_version(minor);
        assert_eq!(evaluate(&mut fixture, &[values(&[0])]).0, replicas);
        assert_eq!(fixture.read(res::AUTOSCALERS, "a")["status"]["observedGeneration"], generation);
    }
}
