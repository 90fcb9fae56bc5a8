//! Tests custom resources, from the creation of their CRD to its deletion.

use std::assert_matches;

use api_machinery::{Document, FieldSelector, StatusOrigin};
use serde_json::{Value, json};
use tenant_client::{DeleteOptions, PatchRequest};
use tenant_outbound::{CallLimits, Destination, Outbound, OutboundConnection, OutboundError};
use tenant_registry::{FieldValidation, ListOptions, RequestContext, WatchItem, WatchOptions};

use crate::registry::support::*;

const DEFINITIONS: &str = "apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "example.com/v1/widgets";

/// Returns a CRD for widgets with the given versions.
fn definition(versions: Vec<Value>) -> Value {
    json!({"metadata": {"name": "widgets.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget", "shortNames": ["w"]},
        "versions": versions}})
}
fn version(name: &str, storage: bool, spec: Value) -> Value {
    json!({"name": name, "served": true, "storage": storage, "schema": {"openAPIV3Schema": {
        "type": "object", "properties": {"spec": spec, "status": {"type": "object",
            "x-kubernetes-preserve-unknown-fields": true}}}}})
}
fn with_field(mut version: Value, field: &str, value: Value) -> Value {
    version[field] = value;
    version
}
fn spec() -> Value {
    json!({"type": "object", "properties": {
        "replicas": {"type": "integer", "minimum": 0},
        "color": {"type": "string", "default": "blue"},
        "parts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": {"type": "object", "required": ["name"],
                "properties": {"name": {"type": "string"}, "size": {"type": "integer"}}}}}})
}
fn widget(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

impl TestCluster {
    /// Creates the CRD and establishes it, as the controller would.
    async fn define(&self, definition: Value) -> Document {
        let created = self.create(DEFINITIONS, definition).await.unwrap();
        self.establish(created).await
    }
    async fn establish(&self, mut created: Document) -> Document {
        created.set("status.acceptedNames", created.get("spec.names").cloned().unwrap());
        created.set(
            "status.conditions",
            json!([
            {"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"}]),
        );
        self.status(DEFINITIONS, created).await.unwrap()
    }
    async fn redefine(&self, change: impl FnOnce(&mut Document)) {
        let mut definition = self.get(DEFINITIONS, "widgets.example.com").await.unwrap();
        change(&mut definition);
        self.update(DEFINITIONS, definition).await.unwrap();
    }
}

#[tokio::test]
async fn a_manifest_does_not_let_a_copy_delete_the_resource_of_its_source() {
    let cluster = cluster().await;
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    cluster.define(definition(vec![version("v1", true, schema)])).await;

    let manifest = json!({
        "apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"},
        "spec": {"deletionPolicy": "Delete", "forProvider": {"region": "a"}},
    });
    let mut copy = doc(manifest.clone());
    assert!(api_copy::protect_source(&mut copy));
    cluster.create(WIDGETS, copy.into_value()).await.unwrap();

    let merge = || PatchRequest::Merge(manifest.clone());
    let apply = PatchRequest::Apply { document: manifest.clone(), manager: "helm".to_owned(), force: false };
    let unmark = json!({"metadata": {"annotations": {api_copy::RETAINED_ANNOTATION: null}}});
    for (step, patch, expected) in [
        ("applied by the client", merge(), "Orphan"),
        ("applied on the server", apply, "Orphan"),
        ("the annotation is removed", PatchRequest::Merge(unmark), "Orphan"),
        ("applied afterward", merge(), "Delete"),
    ] {
        let widget = cluster.patch(WIDGETS, "default/a", patch).await.expect(step);
        assert_eq!(widget.get_str("spec.deletionPolicy"), Some(expected), "{step}");
    }
}

#[tokio::test]
async fn established_crd_serves_its_resource() {
    let cluster = cluster().await;
    let refused = cluster.create(WIDGETS, widget("a", json!({}))).await.unwrap_err();
    assert_eq!(refused.code, 404);

    let created = cluster.create(DEFINITIONS, definition(vec![version("v1", true, spec())])).await.unwrap();
    for (path, expected) in [
        ("spec.names.singular", json!("widget")),
        ("spec.names.listKind", json!("WidgetList")),
        ("spec.conversion", json!({"strategy": "None"})),
        (
            "status",
            json!({"acceptedNames": {"kind": "", "plural": ""}, "conditions": null, "storedVersions": ["v1"]}),
        ),
        ("metadata.generation", json!(1)),
    ] {
        assert_eq!(created.get(path), Some(&expected), "{path}");
    }

    let mut without_status = created.clone();
    without_status.remove("status");
    let created = cluster.status(DEFINITIONS, without_status).await.unwrap();
    assert_eq!(created.get("status.conditions"), Some(&Value::Null), "the field is always present");
    assert_eq!(
        cluster.create(WIDGETS, widget("a", json!({}))).await.unwrap_err().code,
        404,
        "not accepted yet"
    );

    cluster.establish(created).await;
    let first = cluster.create(WIDGETS, widget("a", json!({"replicas": 1, "unknown": true}))).await.unwrap();
    assert_eq!(first.get("spec"), Some(&json!({"replicas": 1, "color": "blue"})));
    assert_eq!(first.generation(), 1);

    let list = cluster.list(WIDGETS, None, &ListOptions::default()).await.unwrap();
    assert_eq!(list.items.len(), 1);
    assert!(cluster.registry.find("example.com", "v2", "widgets").is_none());
    let kind = api_machinery::Gvk::new("example.com", "v1", "Widget");
    assert!(cluster.registry.by_kind(&kind).is_some_and(|resource| resource.namespaced));
}

#[tokio::test]
async fn write_errors_match_upstream() {
    let cluster = cluster().await;
    cluster.define(definition(vec![version("v1", true, spec())])).await;
    let created = cluster.create(WIDGETS, widget("a", json!({"replicas": 1}))).await.unwrap();

    let mut without_version = created.clone();
    without_version.metadata_mut().remove("resourceVersion");
    let refused = cluster.update(WIDGETS, without_version).await.unwrap_err();
    assert_eq!(
        refused.message,
        "widgets.example.com \"a\" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for an update"
    );

    // Without a status subresource, the status is treated like any other field.
    let mut changed = created.clone();
    changed.set("status.ready", true);
    let changed = cluster.update(WIDGETS, changed).await.unwrap();
    assert_eq!((changed.generation(), changed.get("status.ready")), (2, Some(&json!(true))));
    let mut labeled = changed.clone();
    labeled.set("metadata.labels.a", "b");
    assert_eq!(cluster.update(WIDGETS, labeled).await.unwrap().generation(), 2);

    for (spec, expected) in [
        (
            json!({"replicas": -1}),
            "spec.replicas: Invalid value: -1: spec.replicas in body should be greater than or equal to 0",
        ),
        (
            json!({"replicas": "1"}),
            "spec.replicas: Invalid value: \"string\": spec.replicas in body must be of type integer: \"string\"",
        ),
        (
            json!({"parts": [{"name": "x"}, {"name": "x"}]}),
            "spec.parts[1]: Duplicate value: {\"name\":\"x\"}",
        ),
        (json!({"parts": [{}]}), "spec.parts[0].name: Required value"),
    ] {
        let refused = cluster.create(WIDGETS, widget("b", spec)).await.unwrap_err();
        assert_eq!(refused.code, 422);
        assert!(refused.message.contains(expected), "{}", refused.message);
    }
    // A finalizer without a domain is accepted with a warning.
    let mut with_finalizer = widget("held", json!({}));
    with_finalizer["metadata"]["finalizers"] = json!(["mine"]);
    cluster.create(WIDGETS, with_finalizer).await.unwrap();
    assert_eq!(
        cluster.ctx.warnings.take(),
        [
            "metadata.finalizers: \"mine\": prefer a domain-qualified finalizer name to avoid accidental conflicts with other finalizer writers"
        ]
    );
}

#[tokio::test]
async fn object_size_limit_is_enforced() {
    let cluster = cluster().await;
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    cluster.define(definition(vec![version("v1", true, open)])).await;
    let spec = |bytes: usize| json!({"text": "x".repeat(bytes)});
    cluster.create(WIDGETS, widget("fits", spec(1_572_000))).await.unwrap();
    let refused = cluster.create(WIDGETS, widget("large", spec(1_573_000))).await.unwrap_err();
    assert_eq!(
        (refused.code, refused.reason, refused.message.as_str()),
        (500, None, "etcdserver: request is too large")
    );
    // An existing object cannot grow past the limit, but can always be deleted.
    let oversized_patch = PatchRequest::Merge(json!({"spec": {"more": "x".repeat(2_000)}}));
    assert_eq!(cluster.patch(WIDGETS, "default/fits", oversized_patch).await.unwrap_err().code, 500);
    cluster.delete(WIDGETS, "default/fits", DeleteOptions::default()).await.unwrap();

    // If the managed fields for 15,000 fields make the object too large, they are dropped.
    let fields: serde_json::Map<String, Value> =
        (0..15_000).map(|n| (format!("field-{n:05}-{}", "y".repeat(20)), json!(n))).collect();
    let created = cluster.create(WIDGETS, widget("owned", json!({"in": {"a": fields}}))).await.unwrap();
    assert!(!created.get_array("metadata.managedFields").is_empty());
    let grown = PatchRequest::Merge(json!({"spec": {"text": "x".repeat(700_000)}}));
    let grown = cluster.patch(WIDGETS, "default/owned", grown).await.unwrap();
    assert!(grown.get_array("metadata.managedFields").is_empty());

    // A built-in object is measured as protobuf, as upstream stores it, where a newline is one byte.
    let map = |bytes: usize| json!({"metadata": {"name": "lines"}, "data": {"k": "\n".repeat(bytes)}});
    cluster.create("configmaps", map(1_048_000)).await.unwrap();
}

#[tokio::test]
async fn a_deep_replicas_path_cannot_nest_the_stored_object() {
    for (fields, expected) in [(64, 200), (150, 400), (50_000, 400)] {
        let cluster = cluster().await;
        let path = format!(".spec{}", ".a".repeat(fields - 1));
        let subresources =
            json!({"scale": {"specReplicasPath": path, "statusReplicasPath": ".status.count"}});
        let mut version = with_field(version("v1", true, spec()), "subresources", subresources);
        version["schema"]["openAPIV3Schema"] =
            json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        cluster.define(definition(vec![version])).await;
        cluster.create(WIDGETS, widget("a", json!({}))).await.unwrap();
        let scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale",
            "metadata": {"name": "a", "namespace": "default"}, "spec": {"replicas": 2}});
        let scale = api_machinery::Document::from_value(scale).unwrap();
        let result = cluster.update_subresource(WIDGETS, "scale", scale).await;
        assert_eq!(result.map_or_else(|status| status.code, |_| 200), expected, "{fields} fields");
        assert!(cluster.get(WIDGETS, "default/a").await.is_ok(), "{fields} fields");
    }
}

#[tokio::test]
async fn status_and_scale_subresources_follow_the_crd() {
    let cluster = cluster().await;
    let subresources = json!({"status": {}, "scale": {"specReplicasPath": ".spec.replicas",
        "statusReplicasPath": ".status.count", "labelSelectorPath": ".status.selector"}});
    cluster
        .define(definition(vec![with_field(version("v1", true, spec()), "subresources", subresources)]))
        .await;
    let mut new = widget("a", json!({"replicas": 2}));
    new["status"] = json!({"count": 9});
    let created = cluster.create(WIDGETS, new).await.unwrap();
    assert_eq!(created.get("status"), None, "a new object has none");

    let mut reported = created.clone();
    reported.set("status", json!({"count": 1, "selector": "app=a"}));
    reported.set("spec.replicas", 7);
    reported.set("metadata.labels.a", "b");
    let reported = cluster.status(WIDGETS, reported).await.unwrap();
    assert_eq!(reported.get("spec.replicas"), Some(&json!(2)));
    assert_eq!(reported.get("metadata.labels"), None, "nothing but the status");
    assert_eq!((reported.generation(), reported.get("status.count")), (1, Some(&json!(1))));

    let mut changed = reported.clone();
    changed.set("spec.replicas", 3);
    changed.remove("status");
    let changed = cluster.update(WIDGETS, changed).await.unwrap();
    assert_eq!((changed.generation(), changed.get("status.count")), (2, Some(&json!(1))));

    let resource = gvr(WIDGETS);
    let scale = cluster
        .registry
        .get_subresource(&cluster.ctx, &resource, Some("default"), "a", "scale", &Default::default())
        .await
        .unwrap();
    let tenant_registry::RegistryResponse::Document(mut scale) = scale else { panic!("a view") };
    assert_eq!(scale.get("spec"), Some(&json!({"replicas": 3})));
    assert_eq!(scale.get("status"), Some(&json!({"replicas": 1, "selector": "app=a"})));
    scale.set("spec.replicas", 5);
    let scaled = cluster.update_subresource(WIDGETS, "scale", scale.clone()).await.unwrap();
    assert_eq!(scaled.get("spec.replicas"), Some(&json!(5)));
    let current = cluster.get(WIDGETS, "default/a").await.unwrap();
    assert_eq!((current.generation(), current.get("spec.replicas")), (3, Some(&json!(5))));
    scale.set("spec.replicas", -1);
    scale.metadata_mut().remove("resourceVersion");
    assert_eq!(cluster.update_subresource(WIDGETS, "scale", scale).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn stored_objects_are_read_with_the_current_schema() {
    let cluster = cluster().await;
    cluster.define(definition(vec![version("v1", true, spec())])).await;
    cluster.create(WIDGETS, widget("a", json!({"replicas": 1}))).await.unwrap();
    cluster
        .redefine(|definition| {
            let schema = json!({"type": "object", "properties": {
                "color": {"type": "string"}, "shape": {"type": "string", "default": "round"}}});
            let versions = vec![version("v1", true, schema)];
            definition.set("spec.versions", versions);
        })
        .await;
    let read = cluster.get(WIDGETS, "default/a").await.unwrap();
    assert_eq!(read.get("spec"), Some(&json!({"color": "blue", "shape": "round"})));
    let listed = cluster.list(WIDGETS, None, &ListOptions::default()).await.unwrap();
    assert_eq!(to_document(&listed.items[0]).get("spec"), read.get("spec"));
    // Writing the object back does not increment the generation, because the client changed nothing.
    let written = cluster.update(WIDGETS, read.clone()).await.unwrap();
    assert_eq!((written.generation(), written.get("spec")), (1, read.get("spec")));
}

#[tokio::test]
async fn all_versions_serve_the_same_object() {
    let cluster = cluster().await;
    let other = json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
    cluster.define(definition(vec![version("v1", true, spec()), version("v2", false, other)])).await;
    const SECOND: &str = "example.com/v2/widgets";
    cluster.create(WIDGETS, widget("a", json!({"replicas": 1}))).await.unwrap();
    let as_v2 = cluster.get(SECOND, "default/a").await.unwrap();
    assert_eq!(as_v2.get("spec"), Some(&json!({"replicas": 1})), "pruned to the fields of that version");
    let created = cluster.create(SECOND, widget("b", json!({"replicas": 2, "color": "red"}))).await.unwrap();
    assert_eq!(created.get("spec"), Some(&json!({"replicas": 2})));
    assert_eq!(cluster.get(WIDGETS, "default/b").await.unwrap().get("spec.color"), Some(&json!("blue")));

    // After the storage version changes, existing objects are still readable.
    cluster
        .redefine(|definition| {
            let mut versions = definition.get_array("spec.versions").to_vec();
            versions[0]["storage"] = json!(false);
            versions[1]["storage"] = json!(true);
            definition.set("spec.versions", versions);
        })
        .await;
    let definition = cluster.get(DEFINITIONS, "widgets.example.com").await.unwrap();
    assert_eq!(definition.get("status.storedVersions"), Some(&json!(["v1", "v2"])));
    let before = cluster.get(WIDGETS, "default/a").await.unwrap();
    assert_eq!(before.get("spec"), Some(&json!({"replicas": 1, "color": "blue"})));
    let written = cluster.update(WIDGETS, before).await.unwrap();
    assert_eq!(written.get("spec.replicas"), Some(&json!(1)));
    assert_eq!(cluster.list(SECOND, None, &ListOptions::default()).await.unwrap().items.len(), 2);

    // A version that is no longer served is not found, even if it is the storage version.
    cluster
        .redefine(|definition| {
            let mut versions = definition.get_array("spec.versions").to_vec();
            versions[1]["served"] = json!(false);
            definition.set("spec.versions", versions);
        })
        .await;
    assert_eq!(cluster.registry.find_served("example.com", "v2", "widgets").await.unwrap_err().code, 404);
    assert!(cluster.get(WIDGETS, "default/a").await.is_ok());
}

#[tokio::test]
async fn defaults_apply_only_to_submitted_fields() {
    let cluster = cluster().await;
    let part = |field_schema: Value| json!({"type": "object", "properties": {"c": field_schema}});
    let schema = |name: &str, storage: bool, text: Value| {
        let schema =
            json!({"type": "object", "properties": {"spec": part(text.clone()), "status": part(text)}});
        json!({"name": name, "served": true, "storage": storage, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema}})
    };
    let without_default = schema("v1", true, json!({"type": "string"}));
    let with_default = schema("v2", false, json!({"type": "string", "default": "C"}));
    cluster.define(definition(vec![without_default, with_default])).await;
    const SECOND: &str = "example.com/v2/widgets";
    cluster.create(WIDGETS, widget("a", json!({}))).await.unwrap();
    // The requested version's defaults are not applied on read, nor to the spec in a status update.
    let mut read = cluster.get(SECOND, "default/a").await.unwrap();
    assert_eq!(read.get("spec"), Some(&json!({})));
    read.set("status", json!({}));
    let reported = cluster.status(SECOND, read).await.unwrap();
    assert_eq!((reported.get("spec"), reported.get("status")), (Some(&json!({})), Some(&json!({"c": "C"}))));
    let written = cluster.update(SECOND, reported).await.unwrap();
    assert_eq!(written.get("spec"), Some(&json!({"c": "C"})));
}

#[tokio::test]
async fn patches_use_the_crd_schema() {
    let cluster = cluster().await;
    cluster.define(definition(vec![version("v1", true, spec())])).await;
    cluster.create(WIDGETS, widget("a", json!({"parts": [{"name": "x", "size": 1}]}))).await.unwrap();
    let merged = cluster
        .patch(WIDGETS, "default/a", PatchRequest::Merge(json!({"spec": {"replicas": 4, "odd": 1}})))
        .await;
    assert_eq!(merged.unwrap().get("spec.replicas"), Some(&json!(4)));
    assert_eq!(cluster.ctx.warnings.take(), ["unknown field \"spec.odd\""]);
    let strict = RequestContext { field_validation: FieldValidation::Strict, ..cluster.ctx.clone() };
    let patch = PatchRequest::Json(json!([{"op": "add", "path": "/spec/odd", "value": 1}]));
    let refused =
        cluster.registry.patch(&strict, &gvr(WIDGETS), Some("default"), "a", &patch).await.unwrap_err();
    assert!(
        refused.message.contains("strict decoding error: unknown field \"spec.odd\""),
        "{}",
        refused.message
    );

    let apply = |manager: &str, spec: Value, force| PatchRequest::Apply {
        document: json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec}),
        manager: manager.to_owned(),
        force,
    };
    let applied = cluster
        .patch(WIDGETS, "default/a", apply("ann", json!({"parts": [{"name": "y", "size": 2}]}), false))
        .await;
    assert_eq!(
        applied.unwrap().get("spec.parts"),
        Some(&json!([{"name": "x", "size": 1}, {"name": "y", "size": 2}])),
        "items are merged by name"
    );
    let conflict = cluster
        .patch(WIDGETS, "default/a", apply("bob", json!({"parts": [{"name": "y", "size": 3}]}), false))
        .await;
    assert_eq!(conflict.unwrap_err().code, 409);
    let forced = cluster
        .patch(WIDGETS, "default/a", apply("bob", json!({"parts": [{"name": "y", "size": 3}]}), true))
        .await;
    assert_eq!(forced.unwrap().pointer("/spec/parts/1/size"), Some(&json!(3)));
    let missing = cluster.patch(WIDGETS, "default/new", PatchRequest::Apply {
        document: json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "new"}, "spec": {}}),
        manager: "ann".to_owned(), force: false }).await;
    assert_eq!(missing.unwrap().get("spec.color"), Some(&json!("blue")));
}

#[tokio::test]
async fn selectable_fields_work_in_field_selectors() {
    let cluster = cluster().await;
    let fields = json!([{"jsonPath": ".spec.color"}]);
    cluster
        .define(definition(vec![with_field(version("v1", true, spec()), "selectableFields", fields)]))
        .await;
    for (name, color) in [("a", "red"), ("b", "blue"), ("c", "red")] {
        cluster.create(WIDGETS, widget(name, json!({"color": color}))).await.unwrap();
    }
    for (selector, expected) in [
        ("spec.color=red", Ok("a c")),
        ("spec.color!=red", Ok("b")),
        ("spec.color=red,metadata.name=c", Ok("c")),
        ("spec.replicas=1", Err(400)),
    ] {
        let options =
            ListOptions { fields: FieldSelector::parse(selector).unwrap(), ..ListOptions::default() };
        let actual = cluster.list(WIDGETS, None, &options).await.map_err(|status| status.code).map(|list| {
            list.items.iter().map(|item| item.header.name.to_string()).collect::<Vec<String>>().join(" ")
        });
        assert_eq!(actual, expected.map(str::to_owned), "{selector}");
    }
}

#[tokio::test]
async fn crd_deletion_blocks_creates_and_ends_watches() {
    let cluster = cluster().await;
    cluster.define(definition(vec![version("v1", true, spec())])).await;
    cluster.create(WIDGETS, widget("a", json!({}))).await.unwrap();
    let options = WatchOptions { resource_version: "0".to_owned(), ..WatchOptions::default() };
    let mut watch = cluster.registry.watch(&cluster.ctx, &gvr(WIDGETS), None, &options).await.unwrap();
    let mut events = Vec::new();
    let mut record = |item: WatchItem| match item {
        WatchItem::Change { change, object, .. } => {
            events.push(format!("{} {}", change.as_str(), object.header.name))
        }
        WatchItem::Bookmark { .. } => events.push("BOOKMARK".to_owned()),
    };
    record(watch.next().await.unwrap().unwrap());

    let terminating =
        cluster.delete(DEFINITIONS, "widgets.example.com", DeleteOptions::default()).await.unwrap();
    let mut terminating = terminating.expect("the CRD is kept until its objects are deleted");
    assert_eq!(terminating.finalizers(), ["customresourcecleanup.apiextensions.k8s.io"]);
    assert_eq!(terminating.pointer("/status/conditions/2/reason"), Some(&json!("InstanceDeletionPending")));
    let refused = cluster.create(WIDGETS, widget("late", json!({}))).await.unwrap_err();
    assert_eq!(refused.code, 403);
    assert!(refused.message.contains("create not allowed while custom resource definition is terminating"));

    // The watch receives all events from before the CRD is removed.
    cluster.delete(WIDGETS, "default/a", DeleteOptions::default()).await.unwrap();
    terminating.metadata_mut().remove("finalizers");
    terminating.metadata_mut().remove("resourceVersion");
    let current = cluster.get(DEFINITIONS, "widgets.example.com").await.unwrap();
    terminating.set("metadata.resourceVersion", current.resource_version());
    cluster.status(DEFINITIONS, terminating).await.unwrap();
    assert_eq!(cluster.get(DEFINITIONS, "widgets.example.com").await.unwrap_err().code, 404);
    while let Some(item) = watch.next().await {
        record(item.unwrap());
    }
    assert_eq!(events, ["ADDED a", "DELETED a"]);
    assert_eq!(cluster.create(WIDGETS, widget("b", json!({}))).await.unwrap_err().code, 404);
    assert!(cluster.registry.crd_catalog().is_empty());
}

#[tokio::test]
async fn watch_ends_when_crd_spec_changes() {
    let cluster = cluster().await;
    let created = cluster.define(definition(vec![version("v1", true, spec())])).await;
    let options = WatchOptions { resource_version: "0".to_owned(), ..WatchOptions::default() };
    let mut watch = cluster.registry.watch(&cluster.ctx, &gvr(WIDGETS), None, &options).await.unwrap();
    // Changes to the CRD's metadata and status do not end the watch.
    let mut labeled = created;
    labeled.set("metadata.labels.a", "b");
    let labeled = cluster.update(DEFINITIONS, labeled).await.unwrap();
    cluster.establish(labeled).await;
    cluster.create(WIDGETS, widget("a", json!({}))).await.unwrap();
    assert_matches!(watch.next().await, Some(Ok(WatchItem::Change { .. })));
    cluster
        .redefine(|definition| {
            let mut versions = definition.get_array("spec.versions").to_vec();
            versions.push(version("v2", false, spec()));
            definition.set("spec.versions", versions);
        })
        .await;
    assert!(watch.next().await.is_none());
}

/// A conversion webhook that converts between `hostPort` in v1 and `host` and `port` in v2, and counts its
/// calls.
#[derive(Default)]
struct FakeConversionWebhook {
    calls: std::sync::atomic::AtomicUsize,
    broken: std::sync::atomic::AtomicBool,
}

#[async_trait::async_trait]
impl Outbound for FakeConversionWebhook {
    async fn call(
        &self,
        destination: &Destination,
        request: http::Request<bytes::Bytes>,
        _limits: CallLimits,
    ) -> Result<http::Response<bytes::Bytes>, OutboundError> {
        use std::sync::atomic::Ordering;

        self.calls.fetch_add(1, Ordering::Relaxed);
        tokio::task::yield_now().await;
        assert_eq!(
            (destination.base(), request.uri().path()),
            ("https://convert.example.com".to_owned(), "/now")
        );

        let review: Value = serde_json::from_slice(request.body()).unwrap();
        let desired_version = review["request"]["desiredAPIVersion"].as_str().unwrap();
        let objects = review["request"]["objects"].as_array().unwrap().iter().map(|object| {
            let mut object = object.clone();
            assert_ne!(object["apiVersion"], desired_version, "only objects in another version are sent");
            object["apiVersion"] = desired_version.into();
            let members = object.as_object_mut().unwrap();
            if desired_version == "example.com/v2" {
                let host_port = members.remove("hostPort").unwrap_or_default();
                let (host, port) = host_port.as_str().unwrap_or_default().split_once(':').unwrap_or_default();
                members.insert("host".to_owned(), host.into());
                members.insert("port".to_owned(), port.into());
            } else {
                let text =
                    |value: Option<Value>| value.unwrap_or_default().as_str().unwrap_or_default().to_owned();
                let host_port = format!("{}:{}", text(members.remove("host")), text(members.remove("port")));
                members.insert("hostPort".to_owned(), host_port.into());
            }
            // Like Go's `omitempty`.
            members.retain(|_, value| *value != "" && *value != ":");
            object
        });
        let objects: Vec<Value> = objects.collect();

        let result = match self.broken.load(Ordering::Relaxed) {
            true => json!({"status": "Failure", "message": "not today"}),
            false => json!({"status": "Success"}),
        };
        let response = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
            "response": {"uid": review["request"]["uid"], "result": result, "convertedObjects": objects}});
        Ok(http::Response::new(response.to_string().into()))
    }
    async fn connect(
        &self,
        _: &Destination,
        _: std::time::Duration,
    ) -> Result<OutboundConnection, OutboundError> {
        Err(OutboundError::Busy)
    }
}

const SECOND: &str = "example.com/v2/widgets";

/// Returns a cluster whose widgets have `hostPort` in v1, and `host` and `port` in v2.
async fn cluster_with_converter() -> (TestCluster, std::sync::Arc<FakeConversionWebhook>) {
    let cluster = cluster().await;
    let converter = std::sync::Arc::new(FakeConversionWebhook::default());
    cluster.registry.set_outbound(converter.clone());
    let version = |name: &str, storage: bool, fields: &[&str]| {
        let properties: serde_json::Map<String, Value> =
            fields.iter().map(|field| ((*field).to_owned(), json!({"type": "string"}))).collect();
        let selectable: Vec<Value> =
            fields.iter().map(|field| json!({"jsonPath": format!(".{field}")})).collect();
        json!({"name": name, "served": true, "storage": storage, "selectableFields": selectable,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}})
    };
    let mut definition =
        definition(vec![version("v1", true, &["hostPort"]), version("v2", false, &["host", "port"])]);
    definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "clientConfig": {"url": "https://convert.example.com/now"}, "conversionReviewVersions": ["v1"]}});
    cluster.define(definition).await;
    (cluster, converter)
}

#[tokio::test]
async fn ownership_follows_fields_that_a_webhook_renames() {
    let (cluster, converter) = cluster_with_converter().await;
    let apply = async |resource: &str, manager: &str, mut document: Value| {
        document["apiVersion"] = gvr(resource).api_version().into();
        document["kind"] = "Widget".into();
        document["metadata"] = json!({"name": "a", "labels": {manager: "yes"}});
        let patch = PatchRequest::Apply { document, manager: manager.to_owned(), force: false };
        cluster.patch(resource, "default/a", patch).await
    };

    apply(WIDGETS, "ann", json!({"hostPort": "h1:80"})).await.unwrap();
    let conflict = apply(SECOND, "bob", json!({"host": "h2"})).await.unwrap_err();
    assert_eq!(conflict.message, "Apply failed with 1 conflict: conflict with \"ann\": .hostPort");

    // A manager that moves to another version releases what it omits there.
    let released = apply(SECOND, "ann", json!({})).await.unwrap();
    assert_eq!(released.get_str("host"), None);
    assert_eq!(released.label("ann"), Some("yes"));

    // Any other write takes the field from its owner.
    apply(SECOND, "ann", json!({"host": "h3"})).await.unwrap();
    let change = |host_port: &str| PatchRequest::Merge(json!({"hostPort": host_port}));
    let changed = cluster.patch(WIDGETS, "default/a", change("h4:80")).await.unwrap();
    assert!(changed.get_array("metadata.managedFields")[0]["fieldsV1"]["f:host"].is_null());

    // Without the webhook, conflicts are unknown, but an update of the stored version still works.
    converter.broken.store(true, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(apply(WIDGETS, "bob", json!({})).await.unwrap_err().code, 500);
    let changed = cluster.patch(WIDGETS, "default/a", change("h5:80")).await.unwrap();
    assert_eq!(changed.get_array("metadata.managedFields").len(), 2);
}

#[tokio::test]
async fn conversion_webhook_converts_reads_writes_and_watches() {
    use std::sync::atomic::Ordering;
    let (cluster, converter) = cluster_with_converter().await;

    // The object is written in one version, and stored and read in another.
    let created =
        cluster.create(SECOND, json!({"metadata": {"name": "a"}, "host": "h1", "port": "80"})).await.unwrap();
    assert_eq!((created.get_str("host"), created.get_str("port")), (Some("h1"), Some("80")));
    assert_eq!(cluster.get(WIDGETS, "default/a").await.unwrap().get_str("hostPort"), Some("h1:80"));
    for (name, port) in [("b", "8080"), ("c", "80")] {
        let host = if name == "c" { "h2" } else { "h1" };
        cluster
            .create(WIDGETS, json!({"metadata": {"name": name}, "hostPort": format!("{host}:{port}")}))
            .await
            .unwrap();
    }
    let before = converter.calls.load(Ordering::Relaxed);
    for (resource, selector, expected) in [
        (SECOND, "", "a b c"),
        (SECOND, "host=h1", "a b"),
        (SECOND, "host=h1,port=80", "a"),
        (WIDGETS, "hostPort=h1:8080", "b"),
    ] {
        let options =
            ListOptions { fields: FieldSelector::parse(selector).unwrap(), ..ListOptions::default() };
        let list = cluster.list(resource, None, &options).await.unwrap();
        let names: Vec<&str> = list.items.iter().map(|item| &*item.header.name).collect();
        assert_eq!(names.join(" "), expected, "{resource} {selector}");
    }
    assert_eq!(converter.calls.load(Ordering::Relaxed) - before, 3, "one call for a list");

    // Watch selectors are evaluated on the objects in the watch's version.
    let options = WatchOptions {
        fields: FieldSelector::parse("host=h1").unwrap(),
        resource_version: "0".to_owned(),
        ..WatchOptions::default()
    };
    let mut watch = cluster.registry.watch(&cluster.ctx, &gvr(SECOND), None, &options).await.unwrap();
    let moved = PatchRequest::Merge(json!({"hostPort": "h9:80"}));
    cluster.patch(WIDGETS, "default/a", moved).await.unwrap();
    cluster.patch(SECOND, "default/c", PatchRequest::Merge(json!({"host": "h1"}))).await.unwrap();
    cluster.delete(SECOND, "default/b", DeleteOptions::default()).await.unwrap();
    let mut events = Vec::new();
    while events.len() < 5 {
        if let WatchItem::Change { change, object, .. } = watch.next().await.unwrap().unwrap() {
            let host = object.field("host").unwrap_or_default();
            events.push(format!(
                "{} {} {}",
                change.as_str(),
                object.header.name,
                host.as_str().unwrap_or_default()
            ));
        }
    }
    assert_eq!(events, ["ADDED a h1", "ADDED b h1", "DELETED a h1", "ADDED c h1", "DELETED b h1"]);

    // Canceling `next` during a webhook call does not lose the event.
    cluster.create(WIDGETS, json!({"metadata": {"name": "d"}, "hostPort": "h1:1"})).await.unwrap();
    assert!(futures::FutureExt::now_or_never(watch.next()).is_none());
    assert!(watch.bookmark().is_none(), "it would overtake the event");
    cluster.delete(WIDGETS, "default/c", DeleteOptions::default()).await.unwrap();
    let next = watch.next().await.unwrap().unwrap();
    assert_matches!(&next, WatchItem::Change { object, .. } if &*object.header.name == "d");

    converter.broken.store(true, Ordering::Relaxed);
    let refused = cluster.get(SECOND, "default/a").await.unwrap_err();
    assert_eq!((refused.code, refused.origin), (500, Some(StatusOrigin::ConversionWebhook)));
    assert!(
        refused.message.contains("conversion webhook for example.com/v1, Kind=Widget failed: not today"),
        "{}",
        refused.message
    );
    assert!(cluster.get(WIDGETS, "default/a").await.is_ok(), "a read that needs no conversion still works");
}

#[tokio::test]
async fn large_new_default_is_not_copied_into_stored_objects() {
    let cluster = cluster().await;
    cluster.define(definition(vec![version("v1", true, spec())])).await;
    cluster.create(WIDGETS, widget("a", json!({}))).await.unwrap();
    let set_default = async |bytes: usize| {
        let mut spec = spec();
        spec["properties"]["text"] = json!({"type": "string", "default": "x".repeat(bytes)});
        cluster.redefine(|crd| crd.set("spec.versions", json!([version("v1", true, spec)]))).await;
    };
    let text_bytes = |widget: Document| widget.get_str("spec.text").map(str::len);
    set_default(10_000).await;
    assert_eq!(text_bytes(cluster.get(WIDGETS, "default/a").await.unwrap()), Some(10_000));
    set_default(1_000_000).await;
    assert_eq!(text_bytes(cluster.get(WIDGETS, "default/a").await.unwrap()), None);
    // A write stores the default, so the quota counts it.
    assert_eq!(text_bytes(cluster.create(WIDGETS, widget("b", json!({}))).await.unwrap()), Some(1_000_000));
}

#[tokio::test]
async fn objects_that_are_too_deep_are_not_stored() {
    let cluster = cluster().await;
    let any = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    cluster.define(definition(vec![version("v1", true, any)])).await;
    // The widget itself is one more level.
    let nested = |levels: usize| (1..levels).fold(json!({}), |inner, _| json!({"a": inner}));
    cluster.create(WIDGETS, widget("a", nested(99))).await.unwrap();
    let refused = cluster.create(WIDGETS, widget("b", nested(100))).await.unwrap_err();
    assert_eq!((refused.code, refused.message.as_str()), (400, "exceeded max depth"));
}

#[tokio::test]
async fn dry_runs_return_the_object_as_it_would_be_read() {
    let cluster = cluster().await;
    cluster.define(definition(vec![version("v1", true, spec())])).await;
    cluster.create(WIDGETS, widget("a", json!({"replicas": 1}))).await.unwrap();
    let dry = TestCluster { ctx: RequestContext { dry_run: true, ..cluster.ctx.clone() }, ..cluster };

    let created = dry.create(WIDGETS, widget("b", json!({"replicas": 1, "unknown": true}))).await.unwrap();
    assert_eq!(created.get("spec"), Some(&json!({"replicas": 1, "color": "blue"})));
    assert_eq!(dry.get(WIDGETS, "default/b").await.unwrap_err().code, 404);

    let patch = PatchRequest::Merge(json!({"spec": {"replicas": 2, "color": null}}));
    let patched = dry.patch(WIDGETS, "default/a", patch).await.unwrap();
    assert_eq!(patched.get("spec"), Some(&json!({"replicas": 2, "color": "blue"})));
    assert_eq!(patched.generation(), 2);
    assert_eq!(dry.get(WIDGETS, "default/a").await.unwrap().generation(), 1);
}

#[tokio::test]
async fn whole_numbers_are_served_as_integers() {
    let cluster = cluster().await;
    cluster.define(definition(vec![version("v1", true, spec())])).await;

    let mut object = widget("a", json!({"replicas": 3.0}));
    object["status"] = json!({"numbers": [1e3, -2.0, 2.5, 1e30]});
    let created = cluster.create(WIDGETS, object).await.unwrap();
    assert_eq!(created.get("spec.replicas"), Some(&json!(3)));
    assert_eq!(created.get("status.numbers"), Some(&json!([1000, -2, 2.5, 1e30])));
}

#[tokio::test]
async fn scaling_takes_the_replica_count_from_its_owner_in_another_version() {
    let cluster = cluster().await;
    let scalable = |name: &str, storage: bool, path: &str| {
        let spec = json!({"type": "object", "additionalProperties": {"type": "integer"}});
        let scale = json!({"specReplicasPath": path, "statusReplicasPath": ".status.count"});
        with_field(version(name, storage, spec), "subresources", json!({"scale": scale}))
    };
    cluster
        .define(definition(vec![scalable("v1", true, ".spec.size"), scalable("v2", false, ".spec.count")]))
        .await;
    cluster.create(WIDGETS, widget("a", json!({"size": 1}))).await.unwrap();

    cluster.update_subresource(SECOND, "scale", doc(widget("a", json!({"replicas": 2})))).await.unwrap();
    let scaled = cluster.get(WIDGETS, "default/a").await.unwrap();
    let owners = scaled.get("metadata.managedFields").unwrap().to_string();
    assert!(owners.contains("f:count") && !owners.contains("f:size"), "{owners}");
}
