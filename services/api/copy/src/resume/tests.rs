use std::collections::HashSet;

use serde_json::{Value, json};

use super::*;
use crate::{
    AWAITS_WEBHOOK_GATE, CopyKind, EMPTY_VOLUME_GATE, HELD_LABEL, Hold, IGNORE_DATA_SOURCE_ANNOTATION,
    ORIGINAL_VOLUME_ANNOTATION, SHARED_VOLUME_ANNOTATION, SHARED_VOLUME_GATE, SUSPENDED_LABEL,
    await_webhooks, drop_stale_suspension, gate_workload, has_gate, hold_claim, is_active, is_reserved,
    pod_spec_path, reserve_volume, suspend_work, webhook_id,
};

const NOW: &str = "2027-01-09T12:00:45Z";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const POLICY: &str = "spec.persistentVolumeReclaimPolicy";

/// Returns the options of `roadstead cluster resume` with `flags`. Without a flag for volumes, it resumes work.
fn command(flags: &str) -> ResumeOptions {
    let consent = Consent {
        run_jobs: flags.contains("--run-jobs") || !flags.contains("-volumes"),
        share_volumes: flags.contains("--share-volumes"),
        replace_lost_volumes: flags.contains("--replace-lost-volumes"),
        ..Consent::default()
    };
    let namespace = flags.strip_prefix("-n ").and_then(|rest| rest.split(' ').next());
    ResumeOptions { consent, namespace: namespace.map(str::to_owned), now: NOW.parse().unwrap() }
}

fn next_step(objects: &[Document], flags: &str) -> ResumePlan {
    let trimmed: Vec<Document> = objects.iter().cloned().map(trim).collect();
    plan(&trimmed, &command(flags))
}

fn find<'a>(objects: &'a [Document], kind: &str) -> Option<&'a Document> {
    objects.iter().find(|object| object.kind() == kind)
}

/// Executes a request like an API server. A claim stays while a pod exists.
fn execute(objects: &mut Vec<Document>, request: &Request) {
    let position = objects
        .iter()
        .position(|object| object.kind() == request.resource.kind && object.name() == request.name);
    match (&request.action, position) {
        (Action::Create(body), None) => objects.push(with(
            body.clone(),
            json!({"metadata": {"uid": format!("new-{}", request.name), "resourceVersion": "7",
                "managedFields": [{"manager": FIELD_MANAGER}]}}),
        )),
        (Action::Patch(patch) | Action::PatchStatus(patch), Some(position)) => {
            assert_eq!(patch.get("status").is_some(), matches!(request.action, Action::PatchStatus(_)));
            objects[position] = with(objects[position].clone(), patch.clone());
        }
        (Action::Delete { .. }, Some(position)) => objects[position].set("metadata.deletionTimestamp", NOW),
        _ => panic!("{request:?} fails"),
    }

    let has_pod = objects.iter().any(|object| object.kind() == "Pod" && !object.is_deleting());
    objects.retain(|object| !object.is_deleting() || (has_pod && object.kind() == "PersistentVolumeClaim"));
}

/// Resumes `objects`, with an interruption after each request. Returns every state, from the first to the last.
fn states(mut objects: Vec<Document>, flags: &str) -> Vec<Vec<Document>> {
    let mut states = vec![objects.clone()];
    while let Some(request) = next_step(&objects, flags).requests.pop() {
        assert!(states.len() < 20, "the requests do not end: {request:?}");
        execute(&mut objects, &request);
        states.push(objects.clone());
    }
    assert!(next_step(&objects, flags).is_done(), "{objects:?}");
    states
}

fn resumed(objects: Vec<Document>, flags: &str) -> Vec<Document> {
    states(objects, flags).pop().unwrap()
}

fn with(object: Document, patch: Value) -> Document {
    let mut value = object.into_value();
    json_patch::merge(&mut value, &patch);
    Document::from_value(value).unwrap()
}

fn edited(mut object: Document, change: impl FnOnce(&mut Document)) -> Document {
    change(&mut object);
    object
}

/// Returns an object at generation 2 whose UID is its name.
fn object(kind: &str, name: &str) -> Document {
    let resource = RESOURCES.iter().find(|resource| resource.kind == kind).unwrap();
    let metadata = json!({"name": name, "uid": name, "resourceVersion": "7", "generation": 2});
    let object = json!({"apiVersion": resource.api_version, "kind": kind, "metadata": metadata});

    let mut object = Document::from_value(object).unwrap();
    if kind != "PersistentVolume" {
        object.set("metadata.namespace", "shop");
    }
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
    assert!(next_step(&[workload.clone(), webhook("mesh")], "").is_done());

    let requests = next_step(&[workload, webhook("mesh"), webhook("vault")], "").requests;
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
    let is_held = |work: &Document| !is_active(work) || work.get("spec.schedulingGates").is_some();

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
    let lifted_again = lifted.clone();

    for (case, objects, deleted, is_waiting) in [
        ("still gated", vec![gated, revision.clone(), pod.clone()], vec![], false),
        ("not observed", vec![behind, revision.clone(), pod.clone()], vec![], true),
        ("the revision first", vec![lifted.clone(), revision, pod.clone()], vec!["revision"], true),
        ("then the pod", vec![lifted, pod.clone()], vec!["pod"], false),
        (
            "gated by the copy",
            vec![lifted_again, edited(pod.clone(), |pod| await_webhooks(pod, &["x".to_owned()]))],
            vec![],
            false,
        ),
        ("an unknown controller", vec![pod], vec![], false),
    ] {
        let plan = next_step(&objects, "");
        let expected: Vec<Action> = deleted
            .into_iter()
            .map(|uid: &str| Action::Delete { uid: uid.to_owned(), orphans_dependents: false })
            .collect();
        let actual: Vec<Action> = plan.requests.into_iter().map(|request| request.action).collect();
        assert_eq!((actual, plan.is_waiting), (expected, is_waiting), "{case}");
    }
}

fn suspended(kind: &str) -> Document {
    edited(object(kind, "app"), |work| assert!(suspend_work(work, CopyKind::Fork.rules())))
}

fn gated(kind: &str, gate: &str) -> Document {
    edited(object(kind, "app"), |workload| assert!(gate_workload(workload, gate)))
}

#[test]
fn only_the_holds_that_the_options_name_are_lifted() {
    let complete = json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}});
    let succeeded = json!({"status": {"phase": "Succeeded"}});
    let by_owner = with(object("CronJob", "app"), json!({"spec": {"suspend": true}}));

    // The numbers are the holds that the preview lists as resumed and as held.
    for (case, workload, flags, expected) in [
        ("a Job", suspended("Job"), "", (1, 0)),
        ("a CronJob", suspended("CronJob"), "", (1, 0)),
        ("a pod", suspended("Pod"), "-n shop", (1, 0)),
        ("only volumes", suspended("Job"), "--share-volumes --replace-lost-volumes", (0, 1)),
        (
            "resumed by hand",
            with(suspended("Job"), json!({"spec": {"suspend": false}})),
            "--share-volumes",
            (0, 0),
        ),
        ("a pod, only volumes", suspended("Pod"), "--share-volumes", (0, 1)),
        ("also work", suspended("Job"), "--run-jobs --share-volumes", (1, 0)),
        ("another namespace", suspended("Job"), "-n blog", (0, 0)),
        ("suspended by its owner", by_owner, "", (0, 0)),
        ("a finished Job", with(suspended("Job"), complete), "", (0, 0)),
        ("a finished pod", with(suspended("Pod"), succeeded), "", (0, 0)),
        ("empty", gated("StatefulSet", EMPTY_VOLUME_GATE), "--share-volumes", (0, 1)),
        ("empty, with consent", gated("StatefulSet", EMPTY_VOLUME_GATE), "--replace-lost-volumes", (1, 0)),
        ("shared", gated("Job", SHARED_VOLUME_GATE), "--replace-lost-volumes", (0, 1)),
        ("shared, with consent", gated("Job", SHARED_VOLUME_GATE), "--share-volumes", (1, 0)),
        ("no webhook", awaiting("Deployment", &["mesh"]), "--share-volumes --replace-lost-volumes", (0, 1)),
    ] {
        let preview = next_step(std::slice::from_ref(&workload), flags);
        assert_eq!((preview.resumed.len(), preview.held.len()), expected, "{case}");

        let after = resumed(vec![workload.clone()], flags).remove(0);
        if preview.resumed.is_empty() {
            assert_eq!(after, workload, "{case}");
        } else {
            let text = after.clone().into_value().to_string();
            assert!(is_active(&after) && !text.contains("roadstead.dev"), "{case}: {text}");
        }
    }
}

#[test]
fn a_resumed_cron_job_skips_the_times_that_it_has_missed() {
    for (cron_job, last, expected) in [
        (suspended("CronJob"), None, NOW),
        (suspended("CronJob"), Some("2027-01-09T11:00:00Z"), NOW),
        (gated("CronJob", SHARED_VOLUME_GATE), Some("2027-01-09T11:00:00Z"), NOW),
        // An earlier attempt has set this time.
        (suspended("CronJob"), Some("2027-01-09T12:00:40Z"), "2027-01-09T12:00:40Z"),
    ] {
        let cron_job = with(cron_job, json!({"status": {"lastScheduleTime": last}}));
        let states = states(vec![cron_job], "--run-jobs --share-volumes");
        let first_active = states.iter().flatten().find(|cron_job| is_active(cron_job)).unwrap();
        assert_eq!(first_active.get_str("status.lastScheduleTime"), Some(expected), "{last:?}");
    }
}

#[test]
fn work_that_was_resumed_by_hand_loses_its_label_when_it_is_suspended_again() {
    for (was_suspended, is_suspended, keeps_label) in
        [(true, true, true), (true, false, true), (false, true, false)]
    {
        let old = with(suspended("CronJob"), json!({"spec": {"suspend": was_suspended}}));
        let mut new = with(old.clone(), json!({"spec": {"suspend": is_suspended}}));
        drop_stale_suspension(&mut new, &old);
        assert_eq!(new.label(SUSPENDED_LABEL).is_some(), keeps_label, "{was_suspended} {is_suspended}");
    }
}

/// Returns the volume of [`bound_claim`].
fn bound_volume() -> Document {
    let reference = json!({"namespace": "shop", "name": "data", "uid": "data"});
    with(
        object("PersistentVolume", "old"),
        json!({"spec": {"claimRef": reference, "persistentVolumeReclaimPolicy": "Delete"}}),
    )
}

fn bound_claim() -> Document {
    let metadata = json!({
        "labels": {"app": "db"}, "annotations": {BIND_COMPLETED: "yes", "meta.helm.sh/release-name": "db"},
        "managedFields": [{"manager": "helm", "operation": "Apply"}],
    });
    let spec = json!({"volumeName": "old", "dataSource": {"kind": "VolumeSnapshot", "name": "seed"}});
    with(
        object("PersistentVolumeClaim", "data"),
        json!({"metadata": metadata, "spec": spec, "status": {"phase": "Bound"}}),
    )
}

fn lost_claim() -> Document {
    edited(bound_claim(), |claim| Hold::LostVolume.mark(claim))
}

fn pod_with_claim(phase: &str, has_controller: bool) -> Document {
    let owners = has_controller.then(|| json!([{"uid": "db", "controller": true}]));
    let spec = json!({"nodeName": "n", "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]});
    with(
        object("Pod", "db-0"),
        json!({"metadata": {"ownerReferences": owners}, "spec": spec, "status": {"phase": phase}}),
    )
}

#[test]
fn a_reserved_volume_is_shared_only_with_consent() {
    for (case, kind, is_labeled, flags, is_shared) in [
        ("without consent", CopyKind::Fork, true, "--replace-lost-volumes", false),
        ("a fork", CopyKind::Fork, true, "--share-volumes", true),
        ("a fork of 0.2.0", CopyKind::Fork, false, "--share-volumes", true),
        ("an import", CopyKind::Import, true, "-n shop --share-volumes", true),
        ("another namespace", CopyKind::Import, true, "-n blog --share-volumes", false),
        ("a disk before its handover", CopyKind::Load, false, "--share-volumes", false),
    ] {
        let mut before = vec![
            edited(bound_volume(), |volume| reserve_volume(volume, kind.rules())),
            edited(bound_claim(), |claim| hold_claim(claim, Hold::SharedVolume, kind.rules())),
        ];
        if !is_labeled {
            before.iter_mut().for_each(|object| Hold::SharedVolume.unmark(object));
        }

        let after = resumed(before.clone(), flags);
        if !is_shared {
            assert_eq!(after, before, "{case}");
            continue;
        }
        let volume = &after[0];
        assert!(!is_reserved(volume) && volume.annotation(SHARED_VOLUME_ANNOTATION).is_some(), "{case}");
        assert_eq!(volume.get_str("spec.claimRef.name"), Some("data"), "{case}");
        assert_eq!(volume.get_str(POLICY), Some("Retain"), "{case}");
        assert!(after.iter().all(|object| object.label(HELD_LABEL).is_none()), "{case}");
    }
}

#[test]
fn a_lost_claim_is_created_again_and_no_interruption_loses_it_or_its_storage() {
    let before = vec![bound_volume(), lost_claim(), pod_with_claim("Pending", true), suspended("Job")];
    let states = states(before, "--run-jobs --replace-lost-volumes");

    for objects in &states {
        let claim = find(objects, "PersistentVolumeClaim");
        let is_released = claim.is_none_or(|claim| claim.uid() != "data" || claim.is_deleting());
        let is_new = claim.is_some_and(|claim| claim.uid() == "new-data");
        assert!(!is_released || is_new || find(objects, "ConfigMap").is_some(), "{objects:?}");
        assert!(!is_released || objects[0].get_str(POLICY) == Some("Retain"), "{objects:?}");
        assert!(is_new || !is_active(find(objects, "Job").unwrap()), "{objects:?}");
        assert_eq!(next_step(objects, "").held.len(), usize::from(!is_new), "{objects:?}");
    }

    let after = states.last().unwrap();
    let kinds: Vec<&str> = after.iter().map(Document::kind).collect();
    assert_eq!(kinds, ["PersistentVolume", "Job", "PersistentVolumeClaim"]);
    let annotations = json!({
        "meta.helm.sh/release-name": "db", ORIGINAL_VOLUME_ANNOTATION: "old", IGNORE_DATA_SOURCE_ANNOTATION: "true",
    });
    let expected = json!({
        "metadata": {"uid": "new-data", "generation": null, "annotations": annotations},
        "spec": {"volumeName": null}, "status": null,
    });
    let unannotated = with(bound_claim(), json!({"metadata": {"annotations": null}}));
    assert_eq!(after[2], with(unannotated, expected));
    assert!(is_active(&after[1]));
}

#[test]
fn every_volume_that_a_lost_claim_could_release_is_retained_first() {
    let unnamed = with(bound_claim(), json!({"spec": {"volumeName": null}}));
    let unnamed = edited(unnamed, |claim| Hold::LostVolume.mark(claim));

    for (case, claim, reference, expected) in [
        ("half bound", unnamed, json!({"uid": "data"}), "Retain"),
        ("about to be bound", lost_claim(), Value::Null, "Retain"),
        ("bound to another claim", lost_claim(), json!({"uid": "other"}), "Delete"),
    ] {
        let volume = with(bound_volume(), json!({"spec": {"claimRef": reference}}));
        let states = states(vec![volume, claim], "--replace-lost-volumes");

        let without_claim = states.iter().find(|objects| find(objects, "PersistentVolumeClaim").is_none());
        assert_eq!(without_claim.expect(case)[0].get_str(POLICY), Some(expected), "{case}");
    }
}

#[test]
fn a_lost_claim_stays_without_consent_and_while_its_pod_must_not_be_deleted() {
    for (pod, flags) in [
        (pod_with_claim("Pending", true), "--share-volumes"),
        (pod_with_claim("Running", true), "--replace-lost-volumes"),
        (pod_with_claim("Pending", false), "--replace-lost-volumes"),
    ] {
        let plan = next_step(&[bound_volume(), lost_claim(), pod], flags);
        assert!(plan.is_done() && plan.resumed.is_empty(), "{plan:?}");
        let held: Vec<_> = plan.held.iter().map(|finding| (finding.name.as_str(), finding.reason)).collect();
        assert_eq!(held, [("data", HoldReason::LostVolume)]);
    }
}

#[test]
fn an_imported_claim_is_released_in_place_and_keeps_a_volume_that_its_user_has_filled() {
    let unbound = with(bound_claim(), json!({"spec": {"volumeName": null}, "status": {"phase": "Lost"}}));
    let imported = edited(unbound, |claim| hold_claim(claim, Hold::LostVolume, CopyKind::Import.rules()));
    let filled = with(imported.clone(), json!({"spec": {"volumeName": "old"}, "status": {"phase": "Bound"}}));

    for (claim, phase, bind_completed) in [(imported, "Pending", None), (filled, "Bound", Some("yes"))] {
        let after = resumed(vec![claim, bound_volume()], "--replace-lost-volumes");
        assert_eq!((after[0].uid(), after[0].get_str("status.phase")), ("data", Some(phase)));
        assert_eq!((after[0].label(HELD_LABEL), after[0].annotation(BIND_COMPLETED)), (None, bind_completed));
        assert_eq!(after[1..], [bound_volume()]);
    }
}

#[test]
fn suspended_custom_work_is_listed_and_resumed() {
    for work in crate::CUSTOM_WORK {
        let body = json!({"apiVersion": work.api_version, "kind": work.kind, "metadata": {"name": "x"}});
        let mut object = Document::from_value(body).unwrap();
        assert!(suspend_work(&mut object, CopyKind::Fork.rules()) && !is_active(&object), "{object:?}");
        assert!(RESOURCES.iter().any(|resource| resource.plural == work.plural), "{work:?}");

        let resumed = states(vec![object], "").pop().unwrap().remove(0);
        assert!(is_active(&resumed) && resumed.label(SUSPENDED_LABEL).is_none(), "{resumed:?}");
    }
}

#[test]
fn a_run_that_its_user_has_canceled_stays_canceled() {
    let run = with(suspended("PipelineRun"), json!({"spec": {"status": "Cancelled"}}));
    assert_eq!(resumed(vec![run], "")[0].get_str("spec.status"), Some("Cancelled"));
}

#[test]
fn a_ray_job_loses_the_status_that_its_suspension_has_caused() {
    for (message, expected) in [
        ("a RayJob with shutdownAfterJobFinishes set to false is not allowed to be suspended", None),
        ("backoffLimit must be a positive integer", Some("ValidationFailed")),
    ] {
        let status = json!({"jobDeploymentStatus": "ValidationFailed", "message": message});
        let job = with(suspended("RayJob"), json!({"status": status}));
        assert!(next_step(std::slice::from_ref(&job), "--share-volumes").is_done());

        let after = resumed(vec![job], "").remove(0);
        assert!(is_active(&after) && after.label(SUSPENDED_LABEL).is_none(), "{after:?}");
        assert_eq!(after.get_str("status.jobDeploymentStatus"), expected);
    }
}

#[test]
fn an_empty_volume_is_promised_only_if_a_class_provisions_it() {
    let class = |name: &str, provisioner: &str| {
        with(
            object("StorageClass", name),
            json!({"metadata": {"namespace": null}, "provisioner": provisioner}),
        )
    };
    let default =
        json!({"metadata": {"annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}});

    for (spec, has_default, is_promised) in [
        (json!({"storageClassName": "fast"}), false, true),
        (json!({}), true, true),
        (json!({}), false, false),
        (json!({"storageClassName": ""}), true, false),
        (json!({"storageClassName": "manual"}), true, false),
        (json!({"storageClassName": "missing"}), true, false),
        (json!({"storageClassName": "fast", "selector": {"matchLabels": {"disk": "a"}}}), true, false),
    ] {
        let claim = with(object("PersistentVolumeClaim", "data"), json!({"spec": spec}));
        let claim = edited(claim, |claim| hold_claim(claim, Hold::LostVolume, CopyKind::Import.rules()));
        let fast =
            with(class("fast", "csi.example.com"), if has_default { default.clone() } else { json!({}) });

        let objects = [claim, fast, class("manual", "kubernetes.io/no-provisioner")];
        let message = next_step(&objects, "--replace-lost-volumes").resumed.remove(0).message;
        let expected =
            if is_promised { "a new, empty volume" } else { "until you create a PersistentVolume" };
        assert!(message.contains(expected), "{spec}: {message}");
    }
}
