use serde_json::json;

use super::*;
use crate::{CopyKind, EMPTY_VOLUME_GATE, await_webhooks, gate_workload, pod_spec_path, suspend_work};

/// Returns an object at generation 2 whose UID is its name.
fn object(kind: &str, name: &str) -> Document {
    let resource = RESOURCES.iter().find(|resource| resource.kind == kind).unwrap();
    let metadata = json!({"name": name, "uid": name, "resourceVersion": "7", "generation": 2});
    let object = json!({"apiVersion": resource.api_version, "kind": kind, "metadata": metadata});

    let mut object = Document::from_value(object).unwrap();
    if let Some(path) = pod_spec_path(kind) {
        object.set(path, json!({"restartPolicy": "Never"}));
    }
    object
}

fn webhook(name: &str) -> Document {
    object("MutatingWebhookConfiguration", name)
}

fn awaiting(kind: &str, webhooks: &[&str]) -> Document {
    let mut workload = object(kind, "app");
    let ids: Vec<String> = webhooks.iter().filter_map(|name| webhook_id(&webhook(name))).collect();
    await_webhooks(&mut workload, &ids);
    workload
}

#[test]
fn the_gate_is_lifted_once_all_awaited_webhooks_exist() {
    let workload = awaiting("Deployment", &["mesh", "vault"]);
    assert!(plan(&[workload.clone(), webhook("mesh")]).is_done());

    let requests = plan(&[workload, webhook("mesh"), webhook("vault")]).requests;
    let expected = json!({
        "metadata": {"resourceVersion": "7", "labels": null, "annotations": null},
        "spec": {"template": {"spec": {"schedulingGates": null}}},
    });
    let actions: Vec<Action> = requests.into_iter().map(|request| request.action).collect();
    assert_eq!(actions, [Action::Patch(expected)]);
}

#[test]
fn another_gate_keeps_the_workload_held() {
    let mut workload = awaiting("StatefulSet", &[]);
    gate_workload(&mut workload, EMPTY_VOLUME_GATE);

    lift_webhook_gate(&mut workload, &HashSet::new());
    assert!(has_gate(&workload, EMPTY_VOLUME_GATE) && !has_gate(&workload, AWAITS_WEBHOOK_GATE));
    assert_eq!(Hold::of(&workload), Some(Hold::Gated));
}

#[test]
fn work_starts_only_when_its_last_hold_is_lifted() {
    let lift: fn(&mut Document) = |work| lift_webhook_gate(work, &HashSet::new());
    let resume: fn(&mut Document) = resume_work;
    let is_held = |work: &Document| !crate::is_active(work) || work.get("spec.schedulingGates").is_some();

    for kind in ["Job", "CronJob", "Pod"] {
        for [first, second] in [[lift, resume], [resume, lift]] {
            let mut work = object(kind, "app");
            suspend_work(&mut work, CopyKind::Import.rules());
            await_webhooks(&mut work, &[]);

            first(&mut work);
            assert!(is_held(&work), "{work:?}");
            second(&mut work);
            assert!(!is_held(&work) && work.labels().is_empty(), "{work:?}");
        }
    }
}

#[test]
fn work_that_its_owner_has_suspended_stays_suspended() {
    let mut job = object("Job", "app");
    job.set("spec.suspend", true);
    let original = job.clone();

    await_webhooks(&mut job, &[]);
    lift_webhook_gate(&mut job, &HashSet::new());
    resume_work(&mut job);
    assert_eq!(job, original);
}

#[test]
fn gated_pods_are_deleted_when_their_controller_cannot_create_them_again() {
    let derived = |kind: &str, name: &str, gates_path: &str| {
        let mut object = object(kind, name);
        object.set("metadata.ownerReferences", json!([{"uid": "app", "controller": true}]));
        object.set(gates_path, json!([{"name": AWAITS_WEBHOOK_GATE}]));
        object
    };
    let revision = derived("ControllerRevision", "revision", "data.spec.template.spec.schedulingGates");
    let pod = derived("Pod", "pod", "spec.schedulingGates");
    let observed = |mut set: Document, generation: i64| {
        set.set("status.observedGeneration", generation);
        set
    };
    let gated = observed(awaiting("StatefulSet", &["mesh"]), 2);
    let behind = observed(object("StatefulSet", "app"), 1);
    let lifted = observed(object("StatefulSet", "app"), 2);

    for (case, objects, deleted, is_waiting) in [
        ("still gated", vec![gated, revision.clone(), pod.clone()], vec![], false),
        ("not observed", vec![behind, revision.clone(), pod.clone()], vec![], true),
        ("the revision first", vec![lifted.clone(), revision, pod.clone()], vec!["revision"], true),
        ("then the pod", vec![lifted, pod.clone()], vec!["pod"], false),
        ("an unknown controller", vec![pod], vec![], false),
    ] {
        let plan = plan(&objects);
        let expected: Vec<Action> =
            deleted.into_iter().map(|uid: &str| Action::Delete { uid: uid.to_owned() }).collect();
        let actual: Vec<Action> = plan.requests.into_iter().map(|request| request.action).collect();
        assert_eq!((actual, plan.is_waiting), (expected, is_waiting), "{case}");
    }
}
