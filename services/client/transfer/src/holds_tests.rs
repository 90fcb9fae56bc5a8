//! Tests the holds of a plan and of an export, and the objects that a copy keeps for their manifests.

use api_copy::{
    AWAITS_WEBHOOK_GATE, HELD_LABEL, IGNORE_DATA_SOURCE_ANNOTATION, SNAPSHOT_MIRROR_LABEL, SUSPENDED_LABEL,
    is_reserved,
};
use api_machinery::json::{items, list_at};

use super::tests::{ADMISSION, RBAC, class, copy_of, core, object, plan_for, target_for};
use super::*;
use crate::object::{annotation, label, remove};

const ALL_CONSENT: Consent = Consent {
    run_jobs: true,
    share_volumes: true,
    replace_lost_volumes: true,
    allow_inconsistent_volumes: false,
};

fn workload(kind: &str, name: &str, spec: Value) -> Value {
    let template = json!({"metadata": {"labels": {"app": name.rsplit('/').next()}}, "spec": spec});
    match kind {
        "Pod" => core(kind, name, template),
        "Job" => object("batch/v1", kind, name, json!({"spec": {"template": template}})),
        "CronJob" => {
            object("batch/v1", kind, name, json!({"spec": {"jobTemplate": {"spec": {"template": template}}}}))
        }
        _ => object("apps/v1", kind, name, json!({"spec": {"template": template}})),
    }
}

fn mounting(claim: &str) -> Value {
    json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]})
}

fn service(name: &str) -> Value {
    core("Service", name, json!({"spec": {"selector": {"app": name.rsplit('/').next()}}}))
}

fn declared(mut object: Value) -> Value {
    object["metadata"]["managedFields"] = json!([{"manager": "helm", "operation": "Apply"}]);
    object
}

/// Returns an application with one object for each hold. Its webhook changes the pods in the namespace `mesh`.
fn application() -> Vec<Value> {
    let nfs = json!({"server": "files.example.com", "path": "/"});
    let reference = json!({"namespace": "shop", "name": "uploads", "uid": "source-uid"});
    let mut database = workload("StatefulSet", "shop/db", json!({}));
    database["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}]);
    let mut paused = workload("CronJob", "shop/paused", json!({}));
    paused["spec"]["suspend"] = true.into();

    let webhooks = json!([{
        "name": "inject.example.com", "failurePolicy": "Ignore",
        "clientConfig": {"service": {"namespace": "mesh", "name": "injector"}},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "operations": ["CREATE"]}],
        "namespaceSelector": {"matchLabels": {"inject": "yes"}},
    }]);
    let injector = json!({"containers": [{"args": ["--store=redis://store.mesh.svc:6379"]}]});
    vec![
        workload("Job", "shop/migrate", json!({})),
        workload("CronJob", "shop/mail", json!({})),
        workload("Pod", "shop/once", json!({"restartPolicy": "Never"})),
        paused,
        core("PersistentVolume", "share", json!({"spec": {"nfs": nfs, "claimRef": reference}})),
        core("PersistentVolumeClaim", "shop/uploads", json!({"spec": {"volumeName": "share"}})),
        workload("Deployment", "shop/files", mounting("uploads")),
        workload("Deployment", "shop/inline", json!({"volumes": [{"name": "data", "nfs": nfs}]})),
        core("PersistentVolumeClaim", "shop/data-db-0", json!({"spec": {"volumeName": "gone"}})),
        core("PersistentVolumeClaim", "shop/of-operator", json!({"spec": {"volumeName": "gone"}})),
        database,
        workload("Job", "shop/dump", mounting("data-db-0")),
        workload("Deployment", "shop/web", json!({})),
        core("Namespace", "mesh", json!({"metadata": {"labels": {"inject": "yes"}}})),
        object(ADMISSION, "MutatingWebhookConfiguration", "sidecars", json!({"webhooks": webhooks})),
        service("mesh/injector"),
        service("mesh/store"),
        workload("Deployment", "mesh/injector", injector),
        workload("Deployment", "mesh/store", json!({})),
        workload("Deployment", "mesh/api", json!({})),
    ]
}

/// Returns a line for each object that is held in some way.
fn holds<'a>(objects: impl Iterator<Item = &'a Value>) -> Vec<String> {
    let mut lines = Vec::new();
    for object in objects {
        let flags = [
            ("suspended", object["spec"]["suspend"] == true),
            ("resumable", !label(object, SUSPENDED_LABEL).is_empty()),
            ("reserved", is_reserved(&document(object))),
            ("lost", !annotation(object, "pv.kubernetes.io/bind-completed").is_empty()),
        ];
        let gates = items(&pod_spec(object).unwrap_or(&Value::Null)["schedulingGates"]);

        let mut marks: Vec<&str> =
            flags.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect();
        marks.push(label(object, HELD_LABEL));
        marks.extend(gates.iter().map(|gate| text(&gate["name"]).trim_start_matches("roadstead.dev/")));
        marks.retain(|mark| !mark.is_empty());
        if !marks.is_empty() {
            lines.push(format!("{}: {}", name_of(object), marks.join(" ")));
        }
    }

    lines.sort();
    lines
}

fn result_of(plan: &TransferPlan, name: &str) -> TransferResult {
    plan.results().into_iter().find(|result| result.name == name).expect(name)
}

#[test]
fn each_flag_lifts_its_own_holds_in_an_import_and_in_a_load() {
    let always = ["api: gated awaits-webhook", "paused: suspended"];
    let work =
        ["mail: suspended resumable", "migrate: suspended resumable", "once: resumable suspended-by-fork"];
    let shared = ["inline: gated shared-volume", "share: reserved shared-volume", "uploads: shared-volume"];
    let lost = ["data-db-0: lost lost-volume", "db: gated empty-volume", "of-operator: lost lost-volume"];
    let none = Consent::default();
    let both = ["dump: suspended resumable gated empty-volume"];

    let (file, _) = export(application(), 1, false);
    let mut everything = [&always[..], &work, &shared, &lost, &both].concat();
    everything.sort_unstable();
    assert_eq!(holds(list_at(&file, "items").iter()), everything, "the file is harmless by itself");

    for (consent, mut expected) in [
        (none, everything.clone()),
        (
            Consent { run_jobs: true, ..none },
            [&always[..], &shared, &lost, &["dump: suspended gated empty-volume"]].concat(),
        ),
        (Consent { share_volumes: true, ..none }, [&always[..], &work, &lost, &both].concat()),
        (
            Consent { replace_lost_volumes: true, ..none },
            [&always[..], &work, &shared, &["dump: suspended resumable"]].concat(),
        ),
        (ALL_CONSENT, always.to_vec()),
    ] {
        expected.sort_unstable();
        for (source, with_volumes) in [(application(), false), (list_at(&file, "items").to_vec(), true)] {
            let options = PlanOptions { with_volumes, consent, ..PlanOptions::default() };
            let plan = plan_for(&source, &[], &options).unwrap();
            assert_eq!(holds(plan.objects.iter().map(|planned| &planned.object)), expected, "{options:?}");
        }
    }
}

#[test]
fn the_plan_names_exactly_the_workloads_that_will_not_start() {
    let source = application();
    let not_starting = |target: &TargetFacts, consent: Consent| {
        let plan = plan(source.clone(), target, &PlanOptions { consent, ..PlanOptions::default() }).unwrap();
        let blocked = plan.results().into_iter().filter(|result| result.detail.contains("will not start"));
        let mut names: Vec<String> = blocked.map(|result| result.name).collect();
        names.sort();
        names
    };

    let target = target_for(&source, &[]);
    assert_eq!(
        not_starting(&target, Consent::default()),
        ["db", "dump", "files", "inline", "mail", "migrate", "once"]
    );
    assert_eq!(not_starting(&target, ALL_CONSENT), Vec::<String>::new());

    let without_nodes = TargetFacts { existing: Default::default(), ..target };
    let plan = plan(source, &without_nodes, &PlanOptions::default()).unwrap();
    assert_eq!(result_of(&plan, "sidecars").outcome, TransferOutcome::Waiting);
    for (name, reason) in [("api", "until their webhooks exist"), ("web", "no nodes"), ("mail", "--run-jobs")]
    {
        let result = result_of(&plan, name);
        assert!(result.detail.contains(reason), "{result:?}");
    }
}

#[test]
fn a_claim_of_the_target_keeps_its_data_and_holds_no_workload() {
    let source = application();
    let mut target = target_for(&source, &[]);
    let claim = core("PersistentVolumeClaim", "shop/data-db-0", json!({}));
    target.existing.insert(ObjectKey::of(&claim), claim);

    let plan = plan(source, &target, &PlanOptions::default()).unwrap();
    assert_eq!(result_of(&plan, "data-db-0").outcome, TransferOutcome::Exists);
    assert_eq!(label(copy_of(&plan, "db"), HELD_LABEL), "");
}

#[test]
fn an_admission_policy_for_pods_is_awaited_like_a_webhook() {
    let rules = json!([{"apiGroups": [""], "resources": ["pods"], "operations": ["*"]}]);
    let binding = json!({"policyName": "policy", "matchResources": {"objectSelector": {"matchLabels": {"app": "web"}}}});
    let source = [
        object(
            ADMISSION,
            "MutatingAdmissionPolicy",
            "policy",
            json!({"spec": {"matchConstraints": {"resourceRules": rules}}}),
        ),
        object(ADMISSION, "MutatingAdmissionPolicyBinding", "binding", json!({"spec": binding})),
        workload("Deployment", "shop/web", json!({})),
        workload("Deployment", "shop/other", json!({})),
    ];

    let plan = plan_for(&source, &[], &PlanOptions::default()).unwrap();
    let is_gated =
        ["web", "other"].map(|name| has_gate(&document(copy_of(&plan, name)), AWAITS_WEBHOOK_GATE));
    assert_eq!(is_gated, [true, false]);
}

#[test]
fn a_volume_of_an_older_export_is_shared_unless_it_needs_a_handover() {
    let reference = json!({"namespace": "default", "name": "awaiting-handover", "uid": "awaiting-handover"});
    for (driver, stays_reserved) in [("nfs.csi.k8s.io", false), ("ebs.csi.aws.com", true)] {
        let spec = json!({"csi": {"driver": driver, "volumeHandle": "a"}, "claimRef": reference});
        let options = PlanOptions { with_volumes: true, consent: ALL_CONSENT, ..PlanOptions::default() };
        let plan =
            plan_for(&[core("PersistentVolume", "volume", json!({"spec": spec}))], &[], &options).unwrap();

        let volume = copy_of(&plan, "volume");
        assert_eq!(volume["spec"]["claimRef"].is_object(), stays_reserved, "{volume}");
        assert_eq!(label(volume, HELD_LABEL), "", "resuming must not bind it");
    }
}

#[test]
fn finished_work_from_a_manifest_is_kept_and_never_runs() {
    let mut job = declared(workload("Job", "shop/setup", json!({})));
    job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let mut pod = declared(workload("Pod", "shop/seed", json!({"restartPolicy": "Never"})));
    pod["status"] = json!({"phase": "Succeeded", "podIP": "10.0.0.1"});

    let (file, _) = export(vec![job.clone(), pod], 1, false);
    let options = PlanOptions { consent: ALL_CONSENT, ..PlanOptions::default() };
    let plan = plan_for(list_at(&file, "items"), &[], &options).unwrap();
    let held = holds(plan.objects.iter().map(|planned| &planned.object));
    assert_eq!(held, ["seed: suspended-by-fork", "setup: suspended"]);
    assert_eq!(copy_of(&plan, "setup")["status"], job["status"]);
    assert_eq!(copy_of(&plan, "seed")["status"], json!({"phase": "Succeeded"}));
}

#[test]
fn an_export_has_the_declared_objects_and_no_mirrors() {
    let lease = |name: &str| {
        object("coordination.k8s.io/v1", "Lease", name, json!({"spec": {"holderIdentity": "a"}}))
    };
    let mirror = json!({"metadata": {"labels": {SNAPSHOT_MIRROR_LABEL: "true"}}});
    let hook = json!({"metadata": {"annotations": {
        "helm.sh/hook": "pre-upgrade", "helm.sh/hook-delete-policy": "hook-succeeded",
    }}});
    let source = vec![
        declared(lease("shop/declared-lease")),
        lease("shop/election"),
        object(RBAC, "ClusterRole", "roadstead:addon:traefik", json!({})),
        object(RBAC, "ClusterRoleBinding", "roadstead:addon:traefik", json!({})),
        declared(object(RBAC, "ClusterRole", "roadstead:declared", json!({}))),
        object(RBAC, "ClusterRole", "roadstead:viewers", json!({})),
        declared(core("ConfigMap", "kube-public/notice", json!({}))),
        declared(core("ConfigMap", "shop/hook", hook)),
        object("snapshot.storage.k8s.io/v1", "VolumeSnapshot", "shop/mirror", mirror),
    ];

    let (file, results) = export(source, 1, false);
    let exported = list_at(&file, "items");
    let mut names: Vec<&str> = exported.iter().map(name_of).collect();
    names.sort_unstable();
    let add_on = "roadstead:addon:traefik";
    assert_eq!(names, ["declared-lease", "notice", add_on, add_on, "roadstead:declared"]);
    assert!(exported.iter().all(|object| object["spec"]["holderIdentity"].is_null()), "{file}");
    assert!(results.iter().all(|result| result.name != "mirror"), "{results:?}");
}

#[test]
fn a_seeded_claim_gets_a_volume_and_can_be_applied_again() {
    let seed = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "seed"});
    let claim = core(
        "PersistentVolumeClaim",
        "shop/data",
        json!({"spec": {"dataSource": seed, "dataSourceRef": seed}}),
    );
    let (file, _) = export(vec![declared(claim)], 1, false);
    let from_manifest = file["items"][0].clone();
    let mut by_hand = from_manifest.clone();
    remove(&mut by_hand, "/metadata", &["managedFields"]);

    for (provisioner, claim, expected) in [
        ("disk.roadstead.dev", &from_manifest, "kept ignored"),
        ("roadstead.dev/local-path", &from_manifest, "kept ignored"),
        ("ebs.csi.aws.com", &from_manifest, "kept named"),
        ("ebs.csi.aws.com", &by_hand, ""),
    ] {
        let options = PlanOptions { consent: ALL_CONSENT, ..PlanOptions::default() };
        let plan =
            plan_for(std::slice::from_ref(claim), &[class("default", provisioner, true)], &options).unwrap();

        let copy = copy_of(&plan, "data");
        let facts = [
            ("kept", copy["spec"]["dataSource"] == seed && copy["spec"]["dataSourceRef"] == seed),
            ("ignored", !annotation(copy, IGNORE_DATA_SOURCE_ANNOTATION).is_empty()),
            ("named", result_of(&plan, "data").detail.contains("VolumeSnapshot seed")),
        ];
        let actual: Vec<&str> = facts.into_iter().filter_map(|(fact, holds)| holds.then_some(fact)).collect();
        assert_eq!(actual.join(" "), expected, "{provisioner}");
    }
}

#[test]
fn a_workflow_is_held_like_a_job() {
    let workflow = |name: &str, phase: &str| {
        object("argoproj.io/v1alpha1", "Workflow", name, json!({"status": {"phase": phase}}))
    };
    let (file, _) =
        export(vec![workflow("shop/done", "Succeeded"), workflow("shop/etl", "Running")], 1, false);

    for (consent, expected) in [
        (Consent::default(), vec!["done: suspended", "etl: suspended resumable"]),
        (ALL_CONSENT, vec!["done: suspended"]),
    ] {
        let plan = plan_for(list_at(&file, "items"), &[], &PlanOptions { consent, ..PlanOptions::default() })
            .unwrap();
        assert_eq!(holds(plan.objects.iter().map(|planned| &planned.object)), expected);
        assert_eq!(result_of(&plan, "etl").detail.contains("--run-jobs"), !consent.run_jobs);
    }
}

#[test]
fn a_claim_remembers_the_volume_that_its_manifest_names() {
    for (annotations, expected) in
        [(json!({}), "static"), (json!({"pv.kubernetes.io/bound-by-controller": "yes"}), "")]
    {
        let fields = json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": "static"}});
        let source = [core("PersistentVolumeClaim", "shop/data", fields)];
        let plan = plan_for(&source, &[], &PlanOptions::default()).unwrap();
        assert_eq!(annotation(copy_of(&plan, "data"), api_copy::ORIGINAL_VOLUME_ANNOTATION), expected);
    }
}

#[test]
fn an_operator_waits_for_the_webhooks_of_the_pods_that_it_may_create() {
    let client = json!({"service": {"namespace": "tools", "name": "operator"}});
    let own_webhooks = json!([{"clientConfig": client, "rules": [{"apiGroups": ["example.com"]}]}]);

    for (case, scope, verb, has_injector, is_gated) in [
        ("in all namespaces", "", "create", true, true),
        ("where the webhook applies", "mesh", "*", true, true),
        ("in another namespace", "shop", "create", true, false),
        ("only reads", "", "list", true, false),
        ("may have to create the server", "", "create", false, false),
    ] {
        let rules = json!([{"apiGroups": ["batch"], "resources": ["jobs"], "verbs": [verb]}]);
        let grant = json!({
            "roleRef": {"kind": "ClusterRole", "name": "runner"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "tools", "name": "default"}],
        });
        let mut source = application();
        source
            .retain(|object| has_injector || object["kind"] != "Deployment" || name_of(object) != "injector");
        source.extend([
            workload("Deployment", "tools/operator", json!({})),
            service("tools/operator"),
            object(ADMISSION, "ValidatingWebhookConfiguration", "widgets", json!({"webhooks": own_webhooks})),
            object(RBAC, "ClusterRole", "runner", json!({"rules": rules})),
            match scope {
                "" => object(RBAC, "ClusterRoleBinding", "runner", grant),
                _ => object(RBAC, "RoleBinding", &format!("{scope}/runner"), grant),
            },
        ]);

        let plan = plan_for(&source, &[], &PlanOptions::default()).unwrap();
        let held = holds(plan.objects.iter().map(|planned| &planned.object));
        assert_eq!(held.iter().any(|line| line == "operator: gated awaits-webhook"), is_gated, "{case}");
    }
}

#[test]
fn a_load_first_guards_the_storage_of_its_source_or_refuses() {
    let spec = json!({
        "deletionPolicy": "Delete", "source": {"snapshotHandle": "snap-1"},
        "volumeSnapshotRef": {"name": "seed", "uid": "source-uid"},
    });
    let source = vec![
        declared(core("PersistentVolume", "share", json!({"spec": {"nfs": {}}}))),
        declared(object(
            "snapshot.storage.k8s.io/v1",
            "VolumeSnapshotContent",
            "seed",
            json!({"spec": spec}),
        )),
    ];
    let load = PlanOptions { with_volumes: true, ..PlanOptions::default() };
    let error = plan_for(&source, &[], &load).unwrap_err();
    assert!(error.to_string().contains("no ValidatingAdmissionPolicies"), "{error}");

    let mut target = target_for(&source, &[]);
    for (policy, expected) in [("ValidatingAdmissionPolicy", 4), ("MutatingAdmissionPolicy", 8)] {
        let kinds = [policy.to_owned(), format!("{policy}Binding")];
        target.kinds.extend(kinds.map(|kind| (ADMISSION.to_owned(), kind)));

        let loaded = plan(source.clone(), &target, &load).unwrap();
        let content = &copy_of(&loaded, "seed")["spec"];
        assert_eq!(content["deletionPolicy"], "Retain");
        assert_eq!(content["volumeSnapshotRef"], json!({"name": "seed"}));

        let objects: Vec<Value> = loaded.objects.into_iter().map(|planned| planned.object).collect();
        assert_eq!(objects.iter().take_while(|object| Stage::of(object) == Stage::Guards).count(), expected);
        let (file, _) = export(objects, 1, false);
        assert_eq!(list_at(&file, "items").len(), source.len(), "an export has no guards");
    }

    let imported = plan(source, &target, &PlanOptions::default()).unwrap();
    assert!(imported.objects.iter().all(|planned| !is_guard(&planned.object)));
}
