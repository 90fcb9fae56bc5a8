//! Each test case is a source, the fork's options, and the expected objects and warnings of the fork.

use serde_json::{Value as Json, json};

use super::tests::{CLAIM, NOW, VOLUME, claim, object, volume, warnings, with};
use super::*;
use crate::fork;
use crate::tests::{applied, cluster, key};

/// Returns the warnings and the fork. Checks that an interrupted plan and a second one lead to the same objects.
fn run(source: &[(&str, Json)], options: RestoreOptions) -> (String, EntryMap) {
    let past = cluster(source);
    let plan = fork(&EntryMap::new(), &past, options, NOW);
    let forked = applied(EntryMap::new(), &plan.ops);

    for done in 1..=plan.ops.len() {
        let partial = applied(EntryMap::new(), &plan.ops[..done]);
        let rest = fork(&partial, &past, options, NOW);
        let resumed = applied(partial, &rest.ops);
        for (location, _) in source {
            assert_eq!(
                object(&resumed, location).spec(),
                object(&forked, location).spec(),
                "{location} {done}"
            );
        }
    }
    (warnings(&plan), forked)
}

fn lifted() -> RestoreOptions {
    RestoreOptions {
        run_jobs: true,
        share_volumes: true,
        allow_outbound: true,
        allow_public_load_balancers: true,
        ..RestoreOptions::default()
    }
}

#[test]
fn only_webhooks_and_apis_that_pods_serve_are_forked() {
    const CONFIGURATION: &str = "mutatingwebhookconfigurations x";
    const DEFINITION: &str = "customresourcedefinitions x";
    let reference = json!({"namespace": "a", "name": "hook"});
    let by_service = json!({"service": reference});
    let selected = json!({"selector": {"app": "hook"}});

    for (client, service, is_kept) in [
        (&by_service, selected.clone(), true),
        (&by_service, json!({}), false),
        (&by_service, with(&selected, &[("type", json!("ExternalName"))]), false),
        (&json!({"service": {"namespace": "a", "name": "missing"}}), selected.clone(), false),
        (&json!({"url": "https://example.com"}), selected.clone(), false),
    ] {
        let source = [
            ("services a/hook", json!({"spec": service})),
            (CONFIGURATION, json!({"webhooks": [{"name": "h", "clientConfig": client}]})),
            (DEFINITION, json!({"spec": {"conversion": {"webhook": {"clientConfig": client}}}})),
            ("apiservices x", json!({"spec": {"service": client.get("service").unwrap_or(&json!({}))}})),
        ];
        let (actual, forked) = run(&source, lifted());

        let expected = match is_kept {
            true => format!("WebhookAwaitsServer: {CONFIGURATION}"),
            false => {
                format!("WebhookNotForked: {CONFIGURATION} (h), apiservices x, {DEFINITION} (conversion)")
            }
        };
        assert_eq!(actual, expected, "{client} {service}");
        for location in [CONFIGURATION, "apiservices x"] {
            assert_eq!(forked.contains_key(&key(location)), is_kept, "{location} {client} {service}");
        }
        let conversion = object(&forked, DEFINITION);
        assert_eq!(
            conversion.get("spec.conversion.webhook.clientConfig") == Some(client),
            is_kept,
            "{client}"
        );
    }

    let inside = json!({"name": "inside", "clientConfig": by_service, "failurePolicy": "Ignore"});
    let hooks =
        json!({"webhooks": [{"name": "outside", "clientConfig": {"url": "https://example.com"}}, inside]});
    let (actual, forked) =
        run(&[("services a/hook", json!({"spec": selected})), (CONFIGURATION, hooks)], lifted());
    let configuration = object(&forked, CONFIGURATION);
    assert_eq!(actual, format!("WebhookNotForked: {CONFIGURATION} (outside)"));
    assert_eq!(configuration.get_array("webhooks"), [inside]);
    assert_eq!(configuration.annotation("roadstead.dev/awaits-server"), Some("true"));
}

#[test]
fn storage_that_is_not_copied_is_reserved_unless_it_is_shared() {
    const SHARED: &str = "roadstead.dev/shared-with-fork";
    const SPARE: &str = "persistentvolumes spare";
    let nfs = with(
        &volume("nfs", json!({"server": "files"})),
        &[("metadata.annotations", json!({SHARED: "true"}))],
    );
    let source =
        [(CLAIM, claim()), (VOLUME, nfs), (SPARE, json!({"spec": {"csi": {"driver": "efs.csi.aws.com"}}}))];

    for replace_lost_volumes in [false, true] {
        let (actual, forked) =
            run(&source, RestoreOptions { replace_lost_volumes, ..RestoreOptions::default() });
        let claim = object(&forked, CLAIM);
        assert_eq!(actual, format!("VolumeNotShared: {CLAIM} (v)"));
        assert_eq!((str_at(&claim, "status.phase"), str_at(&claim, "spec.volumeName")), ("Pending", "v"));
        assert_eq!(claim.annotation("pv.kubernetes.io/bind-completed"), None);
        assert_eq!(claim.label("roadstead.dev/held"), Some("shared-volume"));

        for volume in [VOLUME, SPARE].map(|location| object(&forked, location)) {
            assert_eq!(str_at(&volume, "spec.claimRef.uid"), uuid::Uuid::nil().to_string());
            assert_eq!(str_at(&volume, "spec.persistentVolumeReclaimPolicy"), "Retain");
            assert_eq!(volume.annotation(SHARED), None);
            assert_eq!(volume.label("roadstead.dev/held"), Some("shared-volume"));
        }
    }

    let (actual, forked) = run(&source, lifted());
    assert_eq!(actual, format!("VolumeShared: {CLAIM}"));
    assert_eq!(str_at(&object(&forked, CLAIM), "status.phase"), "Bound");
    assert_eq!(object(&forked, SPARE).annotation(SHARED), Some("true"));
}

#[test]
fn workloads_are_suspended_or_reported_unless_that_is_lifted() {
    let pod =
        |policy: &str, phase: &str| json!({"spec": {"restartPolicy": policy}, "status": {"phase": phase}});
    let finished = json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}});
    let host_network = json!({"spec": {"template": {"spec": {"hostNetwork": true}}}});

    for (location, body, expected, expected_if_lifted) in [
        ("jobs a/x", json!({"status": {"active": 1}}), "JobSuspended", "RunsAgain"),
        ("jobs a/x", finished, "", ""),
        ("cronjobs a/x", json!({}), "JobSuspended", "SecondCopy"),
        ("cronjobs a/x", json!({"spec": {"suspend": true}}), "", ""),
        ("postgresql.cnpg.io/scheduledbackups a/x", json!({}), "JobSuspended", ""),
        (
            "argoproj.io/workflows a/x",
            json!({"apiVersion": "argoproj.io/v1alpha1"}),
            "JobSuspended",
            "RunsAgain",
        ),
        ("pods a/x", pod("Never", "Running"), "JobSuspended", "RunsAgain"),
        ("pods a/x", pod("Never", "Succeeded"), "", ""),
        ("pods a/x", pod("Always", "Running"), "OutboundBlocked", "SecondCopy"),
        ("statefulsets a/x", json!({}), "OutboundBlocked", "SecondCopy"),
        ("daemonsets a/x", host_network, "PodNotConfined", "SecondCopy"),
        (
            "services a/x",
            json!({"spec": {"type": "LoadBalancer"}}),
            "InternalLoadBalancer",
            "SecondLoadBalancer",
        ),
    ] {
        for (options, expected) in [(RestoreOptions::default(), expected), (lifted(), expected_if_lifted)] {
            let (actual, forked) = run(&[(location, body.clone())], options);
            let reasons: Vec<&str> = actual.split("; ").filter_map(|line| line.split(':').next()).collect();
            assert_eq!(reasons, [expected], "{location} {body}");

            let forked = object(&forked, location);
            let is_held = forked.get("spec.suspend") != body.pointer("/spec/suspend")
                || forked.get_array("spec.schedulingGates").len() == 1;
            let is_labeled = forked.label("roadstead.dev/suspended-by-fork").is_some();
            assert_eq!([is_held, is_labeled], [expected == "JobSuspended"; 2], "{location} {body}");
        }
    }
}

#[test]
fn no_workload_of_a_custom_pod_network_is_confined() {
    let network = ("configmaps kube-system/roadstead-network", json!({"data": {"customPodNetwork": "true"}}));
    let (actual, _) = run(&[network, ("deployments a/x", json!({}))], RestoreOptions::default());
    assert_eq!(actual, "PodNotConfined: deployments a/x (the pod network is custom)");
}
