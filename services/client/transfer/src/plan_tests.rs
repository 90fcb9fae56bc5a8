use api_machinery::json::list_at;

use super::*;
use crate::object::annotation;

pub(super) const RBAC: &str = "rbac.authorization.k8s.io/v1";
pub(super) const ADMISSION: &str = "admissionregistration.k8s.io/v1";
const STORAGE: &str = "storage.k8s.io/v1";

/// Returns an object named `NAME` or `NAMESPACE/NAME`. `fields` can also have metadata.
pub(super) fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = api_version.into();
    fields["kind"] = kind.into();
    fields["metadata"]["uid"] = "source-uid".into();
    fields["metadata"]["name"] = name.rsplit('/').next().into();
    if let Some((namespace, _)) = name.split_once('/') {
        fields["metadata"]["namespace"] = namespace.into();
    }
    fields
}

pub(super) fn core(kind: &str, name: &str, fields: Value) -> Value {
    object("v1", kind, name, fields)
}

fn owned_by(api_version: &str, kind: &str, name: &str) -> Value {
    let owner = json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": "source-uid", "controller": true});
    json!({"metadata": {"ownerReferences": [owner]}})
}

fn webhook(name: &str, namespace: &str, group: &str) -> Value {
    let client = json!({"service": {"namespace": namespace, "name": "server"}});
    let hooks = json!([{"name": "a.example.com", "clientConfig": client, "rules": [{"apiGroups": [group]}]}]);
    object(ADMISSION, "ValidatingWebhookConfiguration", name, json!({"webhooks": hooks}))
}

fn definition(group: &str, kind: &str, conversion: Value) -> Value {
    let spec = json!({"group": group, "names": {"kind": kind}, "conversion": conversion});
    object("apiextensions.k8s.io/v1", "CustomResourceDefinition", group, json!({"spec": spec}))
}

fn binding(name: &str, role: &str, account_namespace: &str) -> Value {
    let subjects = json!([{"kind": "ServiceAccount", "namespace": account_namespace, "name": "server"}]);
    let fields = json!({"roleRef": {"kind": "ClusterRole", "name": role}, "subjects": subjects});
    object(RBAC, "ClusterRoleBinding", name, fields)
}

pub(super) fn class(name: &str, provisioner: &str, is_default: bool) -> Value {
    let annotations = json!({"storageclass.kubernetes.io/is-default-class": is_default.to_string()});
    object(
        STORAGE,
        "StorageClass",
        name,
        json!({"provisioner": provisioner, "metadata": {"annotations": annotations}}),
    )
}

/// Returns a provisioned volume and its claim.
fn bound_volume(driver: &str, id: &str, class: &str) -> [Value; 2] {
    let zone = json!({"key": "topology.kubernetes.io/zone", "operator": "In", "values": ["a"]});
    let spec = json!({
        "csi": {"driver": driver, "volumeHandle": id}, "persistentVolumeReclaimPolicy": "Delete",
        "claimRef": {"namespace": "shop", "name": "data", "uid": "source-uid"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}},
    });
    let metadata = json!({
        "annotations": {"pv.kubernetes.io/provisioned-by": driver}, "finalizers": ["disk.roadstead.dev/cleanup"],
    });
    let claim = json!({"spec": {"volumeName": "volume", "storageClassName": class}});
    [
        core("PersistentVolume", "volume", json!({"metadata": metadata, "spec": spec})),
        core("PersistentVolumeClaim", "shop/data", claim),
    ]
}

/// Returns a target that serves every kind of `objects`, and has `classes` and a node.
pub(super) fn target_for(objects: &[Value], classes: &[Value]) -> TargetFacts {
    let node = core("Node", "new", json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
    TargetFacts {
        kinds: objects.iter().chain(classes).map(crate::target::version_and_kind).collect(),
        storage_classes: classes.to_vec(),
        csi_drivers: Vec::new(),
        existing: [(ObjectKey::of(&node), node)].into(),
    }
}

pub(super) fn plan_for(objects: &[Value], classes: &[Value], options: &PlanOptions) -> Result<TransferPlan> {
    plan(objects.to_vec(), &target_for(objects, classes), options)
}

pub(super) fn copy_of<'a>(plan: &'a TransferPlan, name: &str) -> &'a Value {
    &plan.objects.iter().find(|planned| name_of(&planned.object) == name).expect(name).object
}

/// Checks the outcome of each object, and that its detail contains the expected text.
#[track_caller]
fn check(table: &[(Value, &str, &str)]) {
    let objects: Vec<Value> = table.iter().map(|(object, ..)| object.clone()).collect();
    let results = plan_for(&objects, &[], &PlanOptions::default()).unwrap().results();
    for (object, outcome, detail) in table {
        let key = ObjectKey::of(object);
        let is_its = |result: &&TransferResult| {
            (&result.kind, &result.namespace, &result.name) == (&key.kind, &key.namespace, &key.name)
        };
        let actual = results.iter().find(is_its).unwrap();
        assert_eq!(actual.outcome.as_str(), *outcome, "{actual:?}");
        assert!(
            actual.detail.contains(detail) && actual.detail.is_empty() == detail.is_empty(),
            "{actual:?}"
        );
    }
}

#[test]
fn only_what_the_target_cannot_create_itself_is_copied() {
    let finished = json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}});
    let token = json!({
        "type": "kubernetes.io/service-account-token", "data": {"token": "eA=="},
        "metadata": {"annotations": {"kubernetes.io/service-account.name": "ci"}},
    });
    check(&[
        (core("Pod", "shop/web-1", owned_by("apps/v1", "ReplicaSet", "web")), "generated", ""),
        (core("PersistentVolumeClaim", "shop/scratch", owned_by("v1", "Pod", "web-1")), "generated", ""),
        (object(RBAC, "ClusterRoleBinding", "roadstead:node-agent", json!({})), "generated", ""),
        (core("Node", "machine", json!({})), "skipped", "must join"),
        (object("example.com/v1", "Node", "shop/custom", json!({})), "copied", ""),
        (object("cluster.x-k8s.io/v1", "Node", "shop/other", json!({})), "copied", ""),
        (object("batch/v1", "Job", "shop/setup", finished), "skipped", "has finished"),
        (
            core("Secret", "shop/result", owned_by("batch/v1", "Job", "setup")),
            "copied",
            "loses its owner Job",
        ),
        (core("Secret", "shop/ci-token-x7k2p", token.clone()), "skipped", "token of the source"),
        (core("Secret", "shop/ci", token), "copied", "gets a new token"),
        (
            object("snapshot.storage.k8s.io/v1", "VolumeSnapshotContent", "a", json!({})),
            "skipped",
            "snapshot",
        ),
    ]);
}

#[test]
fn whatever_depends_on_a_left_out_server_is_left_out() {
    let service = json!({"namespace": "kube-system", "name": "server"});
    let conversion = json!({"webhook": {"clientConfig": {"service": service}}});
    let api = json!({"spec": {"service": service}});
    let daemon =
        json!({"spec": {"template": {"spec": {"volumes": [{"hostPath": {"path": "/plugins/x.csi.io"}}]}}}});
    let parameters = json!({"spec": {"paramKind": {"apiVersion": "a.io/v1", "kind": "Widget"}}});
    let served = "Service kube-system/server, which is left out";
    check(&[
        (core("Service", "kube-system/server", json!({})), "skipped", "--include-kube-system"),
        (core("ServiceAccount", "kube-system/server", json!({})), "skipped", "--include-kube-system"),
        (webhook("system", "kube-system", ""), "skipped", "the target will not enforce it"),
        (webhook("dangling", "gone", ""), "skipped", "the source does not have"),
        (object("apiregistration.k8s.io/v1", "APIService", "v1beta1.metrics.k8s.io", api), "skipped", served),
        (definition("a.io", "Widget", conversion), "skipped", served),
        (object("a.io/v1", "Widget", "shop/blue", json!({})), "skipped", "is defined by"),
        (core("Secret", "shop/blue", owned_by("a.io/v1", "Widget", "blue")), "skipped", "is owned by Widget"),
        (
            object(ADMISSION, "ValidatingAdmissionPolicy", "limits", parameters),
            "skipped",
            "has parameters of",
        ),
        (
            object(
                ADMISSION,
                "ValidatingAdmissionPolicyBinding",
                "limits",
                json!({"spec": {"policyName": "limits"}}),
            ),
            "skipped",
            "binds",
        ),
        (binding("server", "server", "kube-system"), "skipped", "is only for ServiceAccount"),
        (object(RBAC, "ClusterRole", "server", json!({})), "skipped", "is only used by"),
        (object("apps/v1", "DaemonSet", "kube-system/driver", daemon), "skipped", "kube-system"),
        (object(STORAGE, "CSIDriver", "x.csi.io", json!({})), "skipped", "DaemonSet kube-system/driver"),
        // The same objects of an application.
        (core("Service", "shop/server", json!({})), "copied", ""),
        (core("ServiceAccount", "shop/server", json!({})), "copied", ""),
        (webhook("pods", "shop", ""), "copied", "only once Service shop/server is ready"),
        (webhook("gadgets", "shop", "b.io"), "copied", ""),
        (binding("shared-1", "shared", "kube-system"), "skipped", "is only for"),
        (binding("shared-2", "shared", "shop"), "copied", ""),
        (object(RBAC, "ClusterRole", "shared", json!({})), "copied", ""),
    ]);
}

#[test]
fn a_providers_machinery_is_left_out_in_any_namespace() {
    let labeled = |key: &str, value: &str| json!({"metadata": {"labels": {key: value}}});
    let release = json!({"metadata": {"labels": {"owner": "helm", "name": "karpenter"}}});
    let of_release = json!({"metadata": {"annotations": {
        "meta.helm.sh/release-name": "karpenter", "meta.helm.sh/release-namespace": "scaling",
    }}});
    let provider = "belongs to the source's provider";
    check(&[
        (definition("elbv2.k8s.aws", "TargetGroupBinding", Value::Null), "skipped", provider),
        (object("elbv2.k8s.aws/v1", "TargetGroupBinding", "shop/web", json!({})), "skipped", "is defined by"),
        (definition("s3.services.k8s.aws", "Bucket", Value::Null), "copied", ""),
        (definition("notgke.io", "Thing", Value::Null), "copied", ""),
        (core("Namespace", "gke-managed-system", json!({})), "skipped", provider),
        (core("Namespace", "gke-shop", json!({})), "copied", ""),
        (core("ConfigMap", "gke-managed-system/a", json!({})), "skipped", "is in Namespace"),
        (core("Namespace", "default", labeled("kubernetes.azure.com/managedby", "aks")), "copied", ""),
        (object(RBAC, "ClusterRole", "eks:node-manager", json!({})), "skipped", provider),
        (
            object(RBAC, "ClusterRole", "addon", labeled("addonmanager.kubernetes.io/mode", "Reconcile")),
            "skipped",
            provider,
        ),
        (core("ConfigMap", "shop/a", labeled("addonmanager.kubernetes.io/mode", "Reconcile")), "copied", ""),
        (core("Secret", "scaling/release", release), "skipped", provider),
        (core("ConfigMap", "scaling/settings", of_release), "skipped", "Helm release"),
        (object(STORAGE, "CSIDriver", "ebs.csi.aws.com", json!({})), "skipped", provider),
    ]);
}

#[test]
fn an_object_that_will_not_work_is_copied_and_named() {
    let deployment = |name: &str, pod: Value| {
        object("apps/v1", "Deployment", name, json!({"spec": {"template": {"spec": pod}}}))
    };
    let identity = json!({"metadata": {"annotations": {"eks.amazonaws.com/role-arn": "arn"}}});
    let classed = json!({"spec": {"type": "LoadBalancer", "loadBalancerClass": "service.k8s.aws/nlb"}});
    check(&[
        (core("Node", "machine", json!({})), "skipped", "must join"),
        (deployment("shop/pinned", json!({"nodeName": "machine"})), "copied", "Node machine does not exist"),
        (
            deployment("shop/pool", json!({"nodeSelector": {"eks.amazonaws.com/nodegroup": "a"}})),
            "copied",
            "label",
        ),
        (deployment("shop/plain", json!({"nodeSelector": {"kubernetes.io/os": "linux"}})), "copied", ""),
        (object("cilium.io/v2", "CiliumNetworkPolicy", "shop/deny", json!({})), "copied", "enforced only if"),
        (
            core("PersistentVolumeClaim", "shop/static", json!({"spec": {"storageClassName": ""}})),
            "copied",
            "will wait",
        ),
        (core("ServiceAccount", "shop/app", identity), "copied", "no cloud identity"),
        (core("Service", "shop/web", classed), "copied", "gets no load balancer"),
        (
            object(
                "networking.k8s.io/v1",
                "Ingress",
                "shop/web",
                json!({"spec": {"ingressClassName": "alb"}}),
            ),
            "copied",
            "has no controller",
        ),
    ]);

    let unserved = vec![object("policy/v1beta1", "PodSecurityPolicy", "old", json!({}))];
    let plan = plan(unserved, &TargetFacts::default(), &PlanOptions::default()).unwrap();
    assert_eq!((plan.objects.len(), plan.left_out[0].outcome), (0, TransferOutcome::Failed));
}

#[test]
fn a_class_keeps_its_name_and_gets_a_provisioner_that_runs() {
    let [volume, claim] = bound_volume("ebs.csi.aws.com", "vol-1", "gp3");
    let mut gp3 = class("gp3", "ebs.csi.aws.com", true);
    gp3["parameters"] = json!({"iops": "4000"});
    gp3["reclaimPolicy"] = "Retain".into();
    let driver = object(STORAGE, "CSIDriver", "driver.longhorn.io", json!({}));
    let source = [gp3, class("longhorn", "driver.longhorn.io", false), driver, volume, claim];
    let classes =
        [class("local-path", "roadstead.dev/local-path", true), class("cloud", "disk.roadstead.dev", false)];
    let mapping = |to: &str| PlanOptions {
        storage_classes: [("gp3".to_owned(), to.to_owned())].into(),
        ..PlanOptions::default()
    };

    for (options, provisioner, follows_default) in [
        (PlanOptions::default(), "roadstead.dev/local-path", "true"),
        (mapping("local-path"), "roadstead.dev/local-path", ""),
        (mapping("cloud"), "disk.roadstead.dev", ""),
    ] {
        let plan = plan_for(&source, &classes, &options).unwrap();
        let copy = copy_of(&plan, "gp3");
        assert_eq!((text(&copy["provisioner"]), &copy["parameters"]), (provisioner, &Value::Null));
        assert_eq!(copy["reclaimPolicy"], "Retain");
        assert_eq!(annotation(copy, "roadstead.dev/follows-default-class"), follows_default);
        assert_eq!(
            annotation(copy, "storageclass.kubernetes.io/is-default-class"),
            "",
            "the target has a default"
        );
        assert_eq!(copy_of(&plan, "longhorn")["provisioner"], "driver.longhorn.io");
        assert_eq!(copy_of(&plan, "data")["spec"], json!({"storageClassName": "gp3"}));
    }

    let error = plan_for(&source, &classes, &mapping("typo")).unwrap_err();
    assert!(error.to_string().ends_with("it has: cloud, local-path"), "{error}");

    let results = plan_for(&source, &[], &PlanOptions::default()).unwrap().results();
    let hinted = results.iter().filter(|result| result.detail.contains("--storage-class gp3=CLASS"));
    assert_eq!(hinted.map(|result| result.name.as_str()).collect::<Vec<_>>(), ["gp3", "data"]);
}

#[test]
fn a_class_of_cloud_volumes_waits_for_a_node_pool() {
    for (default_provisioner, expected, note) in [
        ("roadstead.dev/local-path", "disk.roadstead.dev", "until the target has a node pool"),
        ("ebs.csi.aws.com", "ebs.csi.aws.com", "does not run in the target"),
    ] {
        for name in ["cloud", "fast"] {
            let source = [class(name, "disk.roadstead.dev", true)];
            let classes = [class("standard", default_provisioner, true)];

            let plan = plan_for(&source, &classes, &PlanOptions::default()).unwrap();
            assert_eq!(copy_of(&plan, name)["provisioner"], expected, "{name}");
            assert!(plan.results().iter().any(|result| result.detail.contains(note)), "{name}: {note}");
        }
    }
}

#[test]
fn claims_are_renamed_only_if_the_target_has_their_class_for_other_storage() {
    let templates =
        json!([{"spec": {"storageClassName": "local-path"}}, {"spec": {"storageClassName": "deleted"}}]);
    let source =
        [object("apps/v1", "StatefulSet", "shop/db", json!({"spec": {"volumeClaimTemplates": templates}}))];
    let classes =
        [class("local-path", "roadstead.dev/local-path", true), class("cloud", "disk.roadstead.dev", false)];
    let storage_classes = ["local-path", "deleted"].map(|name| (name.to_owned(), "cloud".to_owned())).into();

    let plan =
        plan_for(&source, &classes, &PlanOptions { storage_classes, ..PlanOptions::default() }).unwrap();
    let templates = list_at(copy_of(&plan, "db"), "spec.volumeClaimTemplates");
    let names: Vec<&str> = templates.iter().map(|item| str_at(item, "spec.storageClassName")).collect();
    assert_eq!(names, ["cloud", "deleted"]);
    assert_eq!(copy_of(&plan, "deleted")["provisioner"], "disk.roadstead.dev");
}

#[test]
fn an_exported_volume_has_the_standard_driver_and_can_be_neither_bound_nor_deleted() {
    for (driver, id, expected) in [
        (
            "disk.roadstead.dev",
            "vol-0123456789abcdef0",
            Some(("ebs.csi.aws.com", "topology.kubernetes.io/zone")),
        ),
        (
            "disk.roadstead.dev",
            "0b1f5a52-3c1d-4f6e-9a77-5d2c8e0f4b13",
            Some(("cinder.csi.openstack.org", "topology.cinder.csi.openstack.org/zone")),
        ),
        ("nfs.csi.k8s.io", "server#share", Some(("nfs.csi.k8s.io", "topology.kubernetes.io/zone"))),
        ("disk.roadstead.dev", "vol-0123456789ab", None),
    ] {
        let (file, _) = export(bound_volume(driver, id, "cloud").into(), 7, false);
        assert_eq!(file["metadata"]["resourceVersion"], "7");
        let options = PlanOptions { with_volumes: true, ..PlanOptions::default() };
        let loaded = plan_for(list_at(&file, "items"), &[], &options).unwrap();
        let claim = copy_of(&loaded, "data");
        assert_eq!(claim["spec"]["volumeName"].is_string(), expected.is_some(), "{id}");

        let Some((driver, zone_label)) = expected else { continue };
        let volume = copy_of(&loaded, "volume");
        assert_eq!(volume, &file["items"][0], "loading changes nothing in it");
        assert_eq!(volume["spec"]["csi"], json!({"driver": driver, "volumeHandle": id}));
        assert_eq!(volume["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(volume["spec"]["claimRef"]["uid"], "awaiting-handover");
        assert_eq!(volume["metadata"]["finalizers"], json!([]));
        assert!(volume["spec"]["nodeAffinity"].to_string().contains(zone_label), "{volume}");

        let imported = plan_for(list_at(&file, "items"), &[], &PlanOptions::default()).unwrap();
        let mut references =
            imported.objects.iter().filter_map(|planned| planned.object["spec"].get("claimRef"));
        assert!(
            references.all(|reference| reference["uid"] == "awaiting-handover"),
            "an import must not bind it"
        );
    }
}

#[test]
fn only_the_handover_of_the_same_volume_ends_its_reservation() {
    let loaded = |id: &str, handed_over: &str| {
        let mut source = Vec::from(bound_volume("disk.roadstead.dev", id, "cloud"));
        for volume in source.iter_mut().filter(|object| object["kind"] == "PersistentVolume") {
            crate::object::annotate(volume, "disk.roadstead.dev/handed-over", handed_over);
        }
        let (file, _) = export(source, 7, false);
        let options = PlanOptions { with_volumes: true, ..PlanOptions::default() };
        copy_of(&plan_for(list_at(&file, "items"), &[], &options).unwrap(), "volume").clone()
    };
    let [one, other] = ["vol-0123456789abcdef0", "vol-0123456789abcdef1"];
    let reserved = loaded(one, "");
    let free = loaded(one, one);
    assert_eq!(loaded(one, other)["spec"]["claimRef"]["uid"], "awaiting-handover");
    assert_eq!(free["spec"]["claimRef"].get("uid"), None);
    assert_eq!(free["spec"]["persistentVolumeReclaimPolicy"], "Retain");

    for (case, desired, existing, is_patched) in [
        ("handed over", &free, &reserved, true),
        ("not handed over", &reserved, &reserved, false),
        ("an older export", &reserved, &free, false),
        ("released before", &free, &free, false),
        ("another volume with its name", &loaded(other, other), &reserved, false),
    ] {
        assert_eq!(crate::storage::release_patch(desired, existing).is_some(), is_patched, "{case}");
    }
}

#[test]
fn a_copy_keeps_what_its_tools_need_and_nothing_that_identifies_the_original() {
    let managers = json!([{"manager": "helm", "operation": "Apply"}]);
    let finalizers = json!(["service.k8s.aws/resources", "example.com/keep"]);
    let spec =
        json!({"clusterIP": "10.0.0.9", "type": "LoadBalancer", "loadBalancerClass": "service.k8s.aws/nlb"});
    let service = json!({"metadata": {"managedFields": managers, "finalizers": finalizers}, "spec": spec, "status": {}});
    let mut widget = owned_by("v1", "Service", "web");
    widget["metadata"]["generation"] = 7.into();
    widget["status"] =
        json!({"id": "db-1", "observedGeneration": 7, "conditions": [{"observedGeneration": 6}]});

    let source = vec![core("Service", "shop/web", service), object("a.io/v1", "Widget", "shop/blue", widget)];
    let (file, _) = export(source, 1, false);
    assert!(!file.to_string().contains("source-uid"), "{file}");

    let plan = plan_for(list_at(&file, "items"), &[], &PlanOptions::default()).unwrap();
    let service = copy_of(&plan, "web");
    assert_eq!(service["metadata"]["managedFields"], managers);
    assert_eq!(service["metadata"]["finalizers"], json!(["example.com/keep"]));
    assert_eq!(service["spec"], json!({"clusterIP": "10.0.0.9", "type": "LoadBalancer"}));
    assert_eq!(annotation(service, "service.beta.kubernetes.io/aws-load-balancer-scheme"), "internal");
    assert_eq!(service["status"], Value::Null);

    let widget = copy_of(&plan, "blue");
    let status = json!({"id": "db-1", "observedGeneration": 1, "conditions": [{"observedGeneration": 0}]});
    assert_eq!(widget["status"], status);
    assert_eq!(crate::object::owners_of(widget)[0]["name"], "web");
}

#[test]
fn a_limit_range_comes_after_admitted_objects_and_before_new_pods() {
    let expected = ["PersistentVolumeClaim", "Pod", "LimitRange", "Deployment", "ResourceQuota"];
    let source = expected.iter().rev().map(|kind| core(kind, "shop/x", json!({}))).collect();

    let (file, _) = export(source, 1, false);
    let kinds: Vec<&str> = list_at(&file, "items").iter().map(|item| text(&item["kind"])).collect();
    assert_eq!(kinds, expected);
}
