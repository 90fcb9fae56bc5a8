use api_kinds::kinds;
use api_machinery::Gvk;
use serde_json::json;

use super::*;

/// A converter for tests in which all managers use the same version.
#[derive(Debug)]
pub(super) struct OneVersion;

impl VersionConverter for OneVersion {
    fn convert(&self, _object: &Document, _api_version: &str) -> Option<ConvertedObject> {
        None
    }
}

fn context_for<'a>(manager: &'a str) -> FieldManagerContext<'a> {
    FieldManagerContext {
        message: kinds().kind_message(&Gvk::new("apps", "v1", "Deployment")).unwrap().id,
        schema: None,
        api_version: "apps/v1",
        manager,
        subresource: "",
        now: "2026-11-30T21:00:00Z".parse().unwrap(),
        ignored: &["status"],
        versions: &OneVersion,
    }
}

fn deployment(spec: Value) -> Document {
    Document::from_value(json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "blue"}, "spec": spec}))
    .unwrap()
}

fn containers(list: Value) -> Value {
    json!({"template": {"spec": {"containers": list}}})
}

/// Returns one line per entry, in the form `manager operation fields`.
fn owners(document: &Document) -> Vec<String> {
    document
        .get_array("metadata.managedFields")
        .iter()
        .map(|entry| {
            let text = |name: &str| entry.get(name).and_then(Value::as_str).unwrap_or_default();
            let fields = FieldSet::from_fields_v1(entry["fieldsV1"].clone()).unwrap().paths().join(" ");
            format!("{} {} {}", text("manager"), text("operation"), fields)
        })
        .collect()
}

fn applied_by(manager: &str, live: Option<&Document>, spec: Value) -> Document {
    apply(&context_for(manager), live, &deployment(spec), false).unwrap()
}

#[test]
fn apply_creates_object_and_owns_applied_fields() {
    let created = applied_by(
        "ann",
        None,
        json!({"replicas": 3, "selector": {"matchLabels": {"app": "web"}},
        "template": {"spec": {"containers": [{"name": "c", "image": "1", "ports": [{"containerPort": 80}]}]}}}),
    );
    assert_eq!(
        created.get("metadata.managedFields"),
        Some(&json!([{
            "manager": "ann", "operation": "Apply", "apiVersion": "apps/v1", "time": "2026-11-30T21:00:00Z",
            "fieldsType": "FieldsV1",
            "fieldsV1": {"f:spec": {"f:replicas": {}, "f:selector": {}, "f:template": {"f:spec": {"f:containers": {
                "k:{\"name\":\"c\"}": {".": {}, "f:name": {}, "f:image": {}, "f:ports": {
                    "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}}}}}}}}
        }]))
    );
    assert_eq!(created.get_i64("spec.replicas"), Some(3));
}

#[test]
fn fields_omitted_from_a_later_apply_are_removed() {
    let two_containers = json!([{"name": "a", "image": "1"}, {"name": "b", "image": "1"}]);
    let live = applied_by(
        "ann",
        None,
        json!({"replicas": 3, "paused": true, "template": {"spec": {"containers": two_containers}}}),
    );
    let live = applied_by(
        "ann",
        Some(&live),
        json!({"replicas": 3, "template": {"spec": {"containers": [{"name": "b", "image": "1"}]}}}),
    );
    assert_eq!(
        live.spec(),
        Some(&json!({"replicas": 3, "template": {"spec": {"containers": [{"name": "b", "image": "1"}]}}}))
    );

    // A field stays if another manager also applies it.
    let live = applied_by("bob", Some(&live), json!({"replicas": 3}));
    let live = applied_by("ann", Some(&live), containers(json!([{"name": "b", "image": "1"}])));
    assert_eq!(live.get_i64("spec.replicas"), Some(3));
    assert_eq!(
        owners(&live),
        [
            "bob Apply .spec.replicas",
            "ann Apply .spec.template.spec.containers[name=\"b\"] .spec.template.spec.containers[name=\"b\"].image .spec.template.spec.containers[name=\"b\"].name",
        ]
    );
    // The field is removed when its last owner omits it.
    let live = applied_by("bob", Some(&live), json!({"paused": true}));
    assert_eq!(live.get("spec.replicas"), None);
}

#[test]
fn changing_another_managers_field_conflicts_unless_forced() {
    let live = applied_by("ann", None, json!({"replicas": 3, "paused": false}));
    // Applying the same value is not a conflict. Both managers then own the field.
    let shared = applied_by("bob", Some(&live), json!({"replicas": 3}));
    assert_eq!(owners(&shared), ["bob Apply .spec.replicas", "ann Apply .spec.paused .spec.replicas"]);

    let error =
        |live: &Document, spec| apply(&context_for("bob"), Some(live), &deployment(spec), false).unwrap_err();
    assert_eq!(
        error(&live, json!({"replicas": 4})).to_string(),
        "Apply failed with 1 conflict: conflict with \"ann\": .spec.replicas"
    );
    assert_eq!(
        error(&live, json!({"replicas": 4, "paused": true})).to_string(),
        "Apply failed with 2 conflicts: conflicts with \"ann\":\n- .spec.paused\n- .spec.replicas"
    );
    let status = error(&live, json!({"replicas": 4})).to_status();
    assert_eq!((status.code, status.details.unwrap().causes[0].field.as_str()), (409, ".spec.replicas"));

    let forced = apply(&context_for("bob"), Some(&live), &deployment(json!({"replicas": 4})), true).unwrap();
    assert_eq!(forced.get_i64("spec.replicas"), Some(4));
    assert_eq!(owners(&forced), ["ann Apply .spec.paused", "bob Apply .spec.replicas"]);

    // A conflict with an update includes its API version.
    let mut updated = live.clone();
    updated.set("spec.replicas", 5);
    track_update(&context_for("kubectl-scale"), Some(&live), &mut updated);
    assert_eq!(
        error(&updated, json!({"replicas": 4})).to_string(),
        "Apply failed with 1 conflict: conflict with \"kubectl-scale\" using apps/v1: .spec.replicas"
    );
}

#[test]
fn update_owns_changed_fields() {
    let mut created = deployment(json!({"replicas": 1, "template": {"metadata": {"labels": {"a": "1"}}}}));
    track_update(&context_for("kubectl-create"), None, &mut created);
    assert_eq!(
        created
            .get("metadata.managedFields.0")
            .or(created.get_array("metadata.managedFields").first())
            .unwrap()["fieldsV1"],
        json!({"f:spec": {"f:replicas": {}, "f:template": {"f:metadata": {"f:labels": {".": {}, "f:a": {}}}}}})
    );

    let mut changed = created.clone();
    changed.set("spec.replicas", 2);
    changed.set("spec.paused", true);
    changed.set("status.replicas", 9);
    track_update(&context_for("edit"), Some(&created), &mut changed);
    assert_eq!(
        owners(&changed),
        [
            "edit Update .spec.paused .spec.replicas",
            "kubectl-create Update .spec.template.metadata.labels .spec.template.metadata.labels.a",
        ]
    );

    // An update without changes leaves the entries and their timestamps unchanged.
    let mut unchanged = changed.clone();
    let later = FieldManagerContext { now: "2026-12-01T00:00:00Z".parse().unwrap(), ..context_for("other") };
    track_update(&later, Some(&changed), &mut unchanged);
    assert_eq!(unchanged, changed);

    // A removed field has no owner.
    let mut removed = changed.clone();
    removed.remove("spec.paused");
    track_update(&context_for("other"), Some(&changed), &mut removed);
    assert_eq!(owners(&removed)[0], "edit Update .spec.replicas");

    // Omitting `managedFields` keeps the entries. Sending an empty list clears them.
    let mut omitted = changed.clone();
    omitted.remove("metadata.managedFields");
    track_update(&context_for("other"), Some(&changed), &mut omitted);
    assert_eq!(owners(&omitted), owners(&changed));
    let mut reset = changed.clone();
    reset.set("metadata.managedFields", json!([]));
    track_update(&context_for("other"), Some(&changed), &mut reset);
    assert_eq!(owners(&reset), Vec::<String>::new());
}

#[test]
fn subresources_keep_entries_of_their_own() {
    let live = applied_by("ann", None, json!({"replicas": 1}));
    let mut status = live.clone();
    status.set("status.replicas", 1);
    let status_context =
        FieldManagerContext { subresource: "status", ignored: &["spec"], ..context_for("controller") };
    track_update(&status_context, Some(&live), &mut status);
    assert_eq!(owners(&status), ["ann Apply .spec.replicas", "controller Update .status.replicas"]);
    assert_eq!(status.get_array("metadata.managedFields")[1]["subresource"], "status");
}

#[test]
fn lists_keep_live_order_and_add_new_items() {
    let names = |document: &Document| -> Vec<String> {
        document
            .get_array("spec.template.spec.containers")
            .iter()
            .map(|c| c["name"].as_str().unwrap().to_owned())
            .collect()
    };
    let list = |names: &[&str]| containers(names.iter().map(|name| json!({"name": name})).collect());

    for (live, applied, expected) in [
        (&["a", "b"][..], &["b"][..], &["a", "b"][..]),
        (&["a", "b"], &["c"], &["a", "b", "c"]),
        (&["a", "b"], &["c", "b"], &["a", "c", "b"]),
        (&["a", "b", "c"], &["c", "a"], &["b", "c", "a"]),
        (&["a", "b"], &["b", "a"], &["b", "a"]),
        (&["a", "server", "b"], &["a", "b", "c"], &["a", "server", "b", "c"]),
        (&[], &["a"], &["a"]),
    ] {
        let mut before = deployment(list(live));
        track_update(&context_for("server"), None, &mut before);
        let after = apply(&context_for("ann"), Some(&before), &deployment(list(applied)), true).unwrap();
        let actual = names(&after);
        assert_eq!(actual, expected, "{live:?} + {applied:?}");
    }

    let twice = apply(&context_for("ann"), None, &deployment(list(&["a", "a"])), false);
    assert_eq!(
        twice.unwrap_err().to_string(),
        "failed to create typed patch object (blue/web; apps/v1, Kind=Deployment): .spec.template.spec.containers: duplicate entries for key [name=\"a\"]"
    );

    // The name defaults to empty, so both containers have the same key.
    let nameless =
        apply(&context_for("ann"), None, &deployment(containers(json!([{"image": "1"}, {}]))), false);
    assert_eq!(
        nameless.unwrap_err().to_string(),
        "failed to create typed patch object (blue/web; apps/v1, Kind=Deployment): .spec.template.spec.containers: duplicate entries for key [name=\"\"]"
    );
}

#[test]
fn kubectl_takes_over_fields_from_client_side_apply() {
    let config = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "namespace": "blue"}, "spec": {"replicas": 1}});
    let mut live = Document::from_value(config.clone()).unwrap();
    live.set("metadata.annotations", json!({LAST_APPLIED: config.to_string()}));
    track_update(&context_for("kubectl-client-side-apply"), None, &mut live);
    let new = deployment(json!({"replicas": 2}));
    assert!(apply(&context_for("other"), Some(&live), &new, false).is_err());
    let upgraded = apply(&context_for("kubectl"), Some(&live), &new, false).unwrap();
    assert_eq!(upgraded.get_i64("spec.replicas"), Some(2));
    let annotation: Value = serde_json::from_str(upgraded.annotation(LAST_APPLIED).unwrap()).unwrap();
    assert_eq!(annotation["spec"]["replicas"], 2);
}

#[test]
fn untracked_fields_belong_to_before_first_apply() {
    let mut live = deployment(json!({"replicas": 1}));
    live.set("metadata.uid", "u");
    let error =
        apply(&context_for("ann"), Some(&live), &deployment(json!({"replicas": 2})), false).unwrap_err();
    assert_eq!(
        error.to_string(),
        "Apply failed with 1 conflict: conflict with \"before-first-apply\" using apps/v1: .spec.replicas"
    );
}

#[test]
fn oldest_update_entries_are_merged() {
    let mut live = deployment(json!({"replicas": 0}));
    track_update(&context_for("u0"), None, &mut live);
    for n in 1..15 {
        let name = format!("u{n}");
        let mut next = live.clone();
        next.set(&format!("metadata.annotations.x{n}"), "1");
        let context = FieldManagerContext {
            now: context_for("").now + jiff::SignedDuration::from_secs(n),
            ..context_for(&name)
        };
        track_update(&context, Some(&live), &mut next);
        live = next;
    }
    let owners = owners(&live);
    assert_eq!(owners.len(), 10, "{owners:?}");
    assert!(
        owners
            .iter()
            .any(|line| line.starts_with("ancient-changes Update") && line.contains(".spec.replicas"))
    );
}

#[test]
fn fields_v1_is_canonicalized_or_rejected() {
    for (text, expected) in [
        (r#"{"f:a":{}}"#, Some(".a")),
        (r#"{"f:a":{".":{},"f:b":{}}}"#, Some(".a .a.b")),
        (r#"{"f:a":{"k:{\"y\":1,\"x\":\"2\"}":{}}}"#, Some(".a[x=\"2\",y=1]")),
        (r#"{"f:a":{"v:\"z\"":{}}}"#, Some(".a[=\"z\"]")),
        (r#"{"f:a":{"i:3":{}}}"#, Some(".a[3]")),
        (r#"{}"#, Some("")),
        (r#"{"x:a":{}}"#, None),
        (r#"{"a":{}}"#, None),
        (r#"{"k:[1]":{}}"#, None),
        (r#"{"f:a":1}"#, None),
        (r#"[]"#, None),
    ] {
        let set = FieldSet::from_fields_v1(serde_json::from_str(text).unwrap());
        assert_eq!(set.map(|set| set.paths().join(" ")).as_deref(), expected, "{text}");
    }
}

#[test]
fn custom_resources_merge_according_to_schema() {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
        "ports": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port", "protocol"],
            "items": {"type": "object", "required": ["port"], "properties": {"port": {"type": "integer"},
                "protocol": {"type": "string", "default": "TCP"}, "name": {"type": "string"}}}},
        "tags": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
        "plain": {"type": "array", "items": {"type": "string"}},
        "whole": {"type": "object", "x-kubernetes-map-type": "atomic", "additionalProperties": {"type": "string"}},
        "map": {"type": "object", "additionalProperties": {"type": "string"}},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        "size": {"x-kubernetes-int-or-string": true}}}}});
    let schema = StructuralSchema::parse(&schema).unwrap();

    let custom_context = |manager: &'static str| FieldManagerContext {
        message: kinds().custom(),
        schema: Some(&schema),
        api_version: "example.com/v1",
        ..context_for(manager)
    };
    let config = |spec: Value| {
        Document::from_value(json!({"apiVersion": "example.com/v1", "kind": "Widget",
            "metadata": {"name": "w"}, "spec": spec}))
        .unwrap()
    };

    for (first, second, merged, conflicts) in [
        (
            json!({"ports": [{"port": 80, "name": "web"}]}),
            json!({"ports": [{"port": 80, "protocol": "UDP"}, {"port": 81}]}),
            json!({"ports": [{"port": 80, "name": "web"}, {"port": 80, "protocol": "UDP"}, {"port": 81}]}),
            0,
        ),
        (
            json!({"ports": [{"port": 80, "name": "web"}]}),
            json!({"ports": [{"port": 80, "name": "x"}]}),
            json!(null),
            1,
        ),
        (json!({"tags": ["a", "b"]}), json!({"tags": ["c", "a"]}), json!({"tags": ["c", "a", "b"]}), 0),
        (json!({"plain": ["a"]}), json!({"plain": ["b"]}), json!(null), 1),
        (json!({"whole": {"a": "1"}}), json!({"whole": {"b": "2"}}), json!(null), 1),
        (json!({"map": {"a": "1"}}), json!({"map": {"b": "2"}}), json!({"map": {"a": "1", "b": "2"}}), 0),
        (
            json!({"free": {"x": {"y": 1}}}),
            json!({"free": {"x": {"z": 2}}}),
            json!({"free": {"x": {"y": 1, "z": 2}}}),
            0,
        ),
        (json!({"size": 1}), json!({"size": "25%"}), json!(null), 1),
    ] {
        let live = apply(&custom_context("ann"), None, &config(first.clone()), false).unwrap();
        match apply(&custom_context("bob"), Some(&live), &config(second), false) {
            Ok(document) => assert_eq!(document.get("spec"), Some(&merged), "{first}"),
            Err(PatchError::Conflict { causes, .. }) => assert_eq!(causes.len(), conflicts, "{first}"),
            Err(other) => panic!("{first}: {other}"),
        }
    }

    // No manager owns the standard fields or the parent structs of a field.
    let live = apply(&custom_context("ann"), None, &config(json!({"ports": [{"port": 80}]})), false).unwrap();
    let owned = &live.get_array("metadata.managedFields")[0]["fieldsV1"];
    let item = "k:{\"port\":80,\"protocol\":\"TCP\"}";
    assert_eq!(*owned, json!({"f:spec": {"f:ports": {item: {".": {}, "f:port": {}}}}}));
}

#[test]
fn configurations_are_type_checked_as_written() {
    let container = |fields: Value| containers(json!([fields]));
    for (spec, expected) in [
        (json!({"replica": 1}), ".spec.replica: field not declared in schema"),
        (json!({"replicas": "1"}), ".spec.replicas: expected numeric (int or float), got string"),
        (json!({"paused": "yes"}), ".spec.paused: expected boolean, got &{yes}"),
        (json!({"template": [1]}), ".spec.template: expected map, got &{[1]}"),
        (containers(json!("x")), ".spec.template.spec.containers: expected list, got &{x}"),
        (
            container(json!({"name": "c", "image": 1})),
            ".spec.template.spec.containers[name=\"c\"].image: expected string, got &value.valueUnstructured{Value:1}",
        ),
        (
            container(json!({"name": "c", "resources": {"limits": {"cpu": [1]}}})),
            ".spec.template.spec.containers[name=\"c\"].resources.limits.cpu: expected any scalar, got &{[1]}",
        ),
        (
            containers(json!([null])),
            ".spec.template.spec.containers: element 0: associative list with keys may not have a null element",
        ),
        (
            json!({"paused": 1, "replicas": true}),
            "errors:\n  .spec.paused: expected boolean, got &{1}\n  .spec.replicas: expected numeric (int or float), got bool",
        ),
    ] {
        let error = apply(&context_for("ann"), None, &deployment(spec.clone()), false).unwrap_err();
        let expected =
            format!("failed to create typed patch object (blue/web; apps/v1, Kind=Deployment): {expected}");
        assert_eq!(error.to_string(), expected, "{spec}");
        assert_eq!((error.to_status().code, error.to_status().reason), (500, None));
    }
}

#[test]
fn sharing_existing_values_sets_no_timestamp() {
    let live = applied_by("ann", None, json!({"replicas": 3}));
    let later = FieldManagerContext { now: "2026-12-01T00:00:00Z".parse().unwrap(), ..context_for("bob") };
    let shared = apply(&later, Some(&live), &deployment(json!({"replicas": 3})), false).unwrap();
    let times = |document: &Document| -> Vec<Option<String>> {
        let entries = document.get_array("metadata.managedFields").iter();
        entries.map(|entry| entry.get("time").map(Value::to_string)).collect()
    };
    // An entry without a timestamp sorts first.
    assert_eq!(times(&shared), [None, Some("\"2026-11-30T21:00:00Z\"".to_owned())]);
    let changed =
        apply(&later, Some(&shared), &deployment(json!({"replicas": 3, "paused": null})), false).unwrap();
    assert_eq!(owners(&changed), ["ann Apply .spec.replicas", "bob Apply .spec.paused .spec.replicas"]);
    assert!(
        managed_fields_equal_ignoring_time(&live, &live)
            && !managed_fields_equal_ignoring_time(&live, &shared)
    );
}

#[test]
fn paths_are_listed_in_upstream_order() {
    let set = json!({"f:b": {}, "f:a": {".": {}, "f:z": {}}, "f:c": {"k:{\"port\":443}": {}, "k:{\"port\":80}": {".": {}, "f:x": {}}}});
    let set = FieldSet::from_fields_v1(set).unwrap();
    assert_eq!(set.paths(), [".a", ".b", ".a.z", ".c[port=80]", ".c[port=443]", ".c[port=80].x"]);
}

/// Converts between v1 and v2. The field `size` in v1 is called `replicas` in v2.
#[derive(Debug)]
struct RenamingConverter;

impl VersionConverter for RenamingConverter {
    fn convert(&self, object: &Document, api_version: &str) -> Option<ConvertedObject> {
        let mut object = object.clone();
        let (from, to) = match api_version {
            "example.com/v1" => ("spec.replicas", "spec.size"),
            "example.com/v2" => ("spec.size", "spec.replicas"),
            _ => return None,
        };
        if object.api_version() != api_version
            && let Some(value) = object.remove(from)
        {
            object.set(to, value);
        }
        object.set("apiVersion", api_version);
        Some(ConvertedObject { object, message: kinds().custom(), schema: None })
    }
}

#[test]
fn ownership_is_tracked_across_versions() {
    let custom_context = |manager: &'static str, api_version: &'static str| FieldManagerContext {
        message: kinds().custom(),
        api_version,
        versions: &RenamingConverter,
        ..context_for(manager)
    };
    let config = |version: &str, spec: Value| {
        Document::from_value(
            json!({"apiVersion": version, "kind": "W", "metadata": {"name": "w"}, "spec": spec}),
        )
        .unwrap()
    };

    let v1 = "example.com/v1";
    let v2 = "example.com/v2";
    let live =
        apply(&custom_context("ann", v1), None, &config(v1, json!({"size": 1, "color": "red"})), false)
            .unwrap();
    let live = RenamingConverter.convert(&live, v2).unwrap().object;
    let conflict = apply(&custom_context("bob", v2), Some(&live), &config(v2, json!({"replicas": 2})), false)
        .unwrap_err();
    assert_eq!(conflict.to_string(), "Apply failed with 1 conflict: conflict with \"ann\": .spec.size");

    // A field that was applied in v1 and is now omitted is removed, even though its name changed.
    let remaining =
        apply(&custom_context("ann", v2), Some(&live), &config(v2, json!({"color": "red"})), false).unwrap();
    assert_eq!(remaining.get("spec"), Some(&json!({"color": "red"})));

    // Entries for a version that no longer exists are dropped.
    let mut old = live.clone();
    old.set(
        "metadata.managedFields",
        json!([{"manager": "x", "operation": "Update", "apiVersion": "example.com/v0",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:color": {}}}}]),
    );
    let after =
        apply(&custom_context("ann", v2), Some(&old), &config(v2, json!({"color": "blue"})), false).unwrap();
    assert_eq!(owners(&after), ["ann Apply .spec .spec.color"]);
}

#[test]
fn owners_of_items_own_the_list_once_it_becomes_atomic() {
    let schema = |kind: Value| {
        let list =
            json!({"type": "array", "items": {"type": "object", "properties": {"name": {"type": "string"}}}});
        let mut list = list.as_object().unwrap().clone();
        list.extend(kind.as_object().unwrap().clone());
        let spec = json!({"type": "object", "properties": {"list": list}});
        StructuralSchema::parse(&json!({"type": "object", "properties": {"spec": spec}})).unwrap()
    };
    let granular_schema =
        schema(json!({"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]}));
    let atomic_schema = schema(json!({"x-kubernetes-list-type": "atomic"}));

    let custom_context = |manager: &'static str| FieldManagerContext {
        message: kinds().custom(),
        api_version: "example.com/v1",
        ..context_for(manager)
    };
    let config = |names: Value| {
        Document::from_value(json!({"apiVersion": "example.com/v1", "kind": "W", "metadata": {"name": "w"},
            "spec": {"list": names}}))
        .unwrap()
    };

    let a = json!([{"name": "a"}]);
    let b = json!([{"name": "b"}]);
    let live = apply(
        &FieldManagerContext { schema: Some(&granular_schema), ..custom_context("ann") },
        None,
        &config(a),
        false,
    )
    .unwrap();

    let rejection = apply(
        &FieldManagerContext { schema: Some(&atomic_schema), ..custom_context("bob") },
        Some(&live),
        &config(b),
        false,
    );
    assert_eq!(
        rejection.unwrap_err().to_string(),
        "Apply failed with 1 conflict: conflict with \"ann\": .spec.list"
    );
}

#[test]
fn scale_shares_ownership_of_replicas_with_parent() {
    let live = applied_by("ann", None, json!({"replicas": 1, "paused": true}));
    let scale_of = |replicas: i64| {
        Document::from_value(
            json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "web"},
            "spec": {"replicas": replicas}}),
        )
        .unwrap()
    };
    let custom_context = |manager: &'static str| FieldManagerContext {
        message: kinds().kind_message(&Gvk::new("autoscaling", "v1", "Scale")).unwrap().id,
        api_version: "autoscaling/v1",
        subresource: "scale",
        ..context_for(manager)
    };
    let mut live_scale = scale_of(1);
    scale::copy_to_scale(&live, &scale::ReplicasPaths::new("spec.replicas", []), &mut live_scale);
    assert_eq!(owners(&live_scale), ["ann Apply .spec.replicas"]);
    let rejection = apply(&custom_context("bob"), Some(&live_scale), &scale_of(2), false).unwrap_err();
    assert_eq!(rejection.to_string(), "Apply failed with 1 conflict: conflict with \"ann\": .spec.replicas");

    let mut scaled = scale_of(2);
    track_update(&custom_context("bob"), Some(&live_scale), &mut scaled);
    let mut parent = live.clone();
    scale::copy_to_parent(&scaled, &scale::ReplicasPaths::new("spec.replicas", []), "apps/v1", &mut parent);
    assert_eq!(owners(&parent), ["ann Apply .spec.paused", "bob Update .spec.replicas"]);
    assert_eq!(parent.get_array("metadata.managedFields")[1]["apiVersion"], "apps/v1");
}

/// A field name can be as large as a request, and every path below it contains that name.
#[test]
fn long_field_names_do_not_multiply_error_size() {
    let integer_map = json!({"type": "object", "additionalProperties": {"type": "integer"}});
    let spec = json!({"type": "object", "additionalProperties": integer_map});
    let schema = StructuralSchema::parse(&json!({"type": "object", "properties": {"spec": spec}})).unwrap();
    let custom_context = |manager: &'static str| FieldManagerContext {
        message: kinds().custom(),
        schema: Some(&schema),
        api_version: "example.com/v1",
        ..context_for(manager)
    };
    let config = |value: Value| {
        let members: serde_json::Map<String, Value> =
            (0..20_000).map(|name| (name.to_string(), value.clone())).collect();
        let spec = json!({("k".repeat(400_000)): members});
        Document::from_value(json!({"apiVersion": "example.com/v1", "kind": "W", "metadata": {"name": "w"},
            "spec": spec}))
        .unwrap()
    };
    let live = apply(&custom_context("ann"), None, &config(json!(1)), false).unwrap();
    for wrong in [json!(2), json!("x")] {
        let rejection =
            apply(&custom_context("bob"), Some(&live), &config(wrong), false).unwrap_err().to_string();
        assert!(rejection.len() < 3 << 20, "{}", rejection.len());
    }
}

/// Counts the conversion requests.
#[derive(Debug, Default)]
struct CountingConverter(std::sync::atomic::AtomicUsize);

impl VersionConverter for CountingConverter {
    fn convert(&self, _object: &Document, _api_version: &str) -> Option<ConvertedObject> {
        self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        None
    }
}

#[test]
fn conversions_for_invented_versions_are_limited() {
    let owners: Value = (0..5_000)
        .map(|number| {
            json!({"manager": "x", "operation": "Update", "apiVersion": format!("apps/v{number}"),
                "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:replicas": {}}}})
        })
        .collect();
    let versions = CountingConverter::default();
    let context = FieldManagerContext { versions: &versions, ..context_for("ann") };
    let live = deployment(json!({"replicas": 1}));
    let mut new = deployment(json!({"replicas": 2}));
    new.set("metadata.managedFields", owners);
    track_update(&context, Some(&live), &mut new);
    assert_eq!(self::owners(&new), ["ann Update .spec.replicas"]);
    assert!(versions.0.into_inner() <= 2 * MAX_VERSIONS);
}

#[test]
fn large_defaults_of_list_keys_are_not_copied_for_each_item() {
    for (bytes, is_accepted) in [(3, true), (1000, false)] {
        let properties =
            json!({"id": {"type": "string"}, "zone": {"type": "string", "default": "a".repeat(bytes)}});
        let list = json!({"type": "array", "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["id", "zone"], "items": {"type": "object", "properties": properties}});
        let schema =
            StructuralSchema::parse(&json!({"type": "object", "properties": {"spec": list}})).unwrap();
        let context =
            FieldManagerContext { message: kinds().custom(), schema: Some(&schema), ..context_for("a") };
        let result = apply(&context, None, &deployment(json!([{"id": "a"}])), false);
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
}
