use serde_json::json;

use super::*;

#[test]
fn an_object_is_decoded_and_defaulted() {
    let schema = StructuralSchema::parse(&json!({"type": "object", "properties": {
        "metadata": {"type": "object", "properties": {"name": {"type": "string", "default": "x"}}},
        "spec": {"type": "object", "default": {}, "properties": {
            "replicas": {"type": "integer", "default": 1}, "note": {"type": "string"}}},
    }}))
    .unwrap();
    let mut object = json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"labels": null},
        "spec": {"note": null, "replicas": null, "other": 1}});
    let unknown =
        schema.prune(&mut object, PruneOptions { report_unknown: true, ..PruneOptions::default() }).unwrap();
    assert_eq!(unknown, ["spec.other"]);
    schema.apply_defaults(&mut object);
    assert_eq!(
        object,
        json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"labels": null}, "spec": {"replicas": 1}})
    );
    let mut empty = json!({"metadata": {}});
    schema.apply_defaults(&mut empty);
    assert_eq!(empty, json!({"metadata": {}, "spec": {"replicas": 1}}));
}

#[test]
fn status_and_whole_object_are_validated_separately() {
    let set = json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"});
    let scope =
        json!({"type": "object", "required": ["a"], "properties": {"a": {"type": "string"}, "set": set}});
    let schema =
        StructuralSchema::parse(&json!({"type": "object", "properties": {"spec": scope, "status": scope}}))
            .unwrap();
    let errors = |new: Value, old: Option<Value>, scope: UpdateScope| -> Vec<String> {
        let result = schema.validate(&new, old.as_ref(), scope);
        result.errors.iter().map(FieldError::to_string).collect()
    };
    let both = json!({"spec": {}, "status": {}});
    assert_eq!(
        errors(both.clone(), None, UpdateScope::Whole),
        ["spec.a: Required value", "status.a: Required value"]
    );
    assert_eq!(errors(both.clone(), Some(json!({})), UpdateScope::Status), ["status.a: Required value"]);
    assert_eq!(errors(both.clone(), Some(both), UpdateScope::Status), [""; 0]);
    let twice = json!({"spec": {"a": "", "set": ["x", "x"]}});
    assert_eq!(errors(twice.clone(), None, UpdateScope::Whole), ["spec.set[1]: Duplicate value: \"x\""]);
    let extended = json!({"spec": {"a": "", "set": ["x", "x", "y"]}});
    assert_eq!(errors(extended, Some(twice), UpdateScope::Whole), [""; 0]);
}
