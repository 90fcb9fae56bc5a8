//! Fuzzes pruning, defaulting and validation. Line 1 is a structural schema, and the other lines are objects.

use api_machinery::FieldPath;
use api_structural::{PruneOptions, StructuralSchema, UpdateScope};

use crate::input;

pub(super) const SEEDS: &[&str] = &[
    concat!(
        r#"{"type":"object","required":["a"],"properties":{"a":{"type":"integer","minimum":1,"maximum":5,"multipleOf":2,"default":2},"b":{"type":"array","maxItems":3,"x-kubernetes-list-type":"map","x-kubernetes-list-map-keys":["k"],"items":{"type":"object","required":["k"],"properties":{"k":{"type":"string"}}}}}}"#,
        "\n",
        r#"{"a":4,"b":[{"k":"x"},{"k":"x"}],"c":1}"#,
    ),
    concat!(
        r#"{"type":"object","properties":{"a":{"type":"string","pattern":"^a+$","format":"date-time","maxLength":3,"enum":["a","b"],"nullable":true},"b":{"x-kubernetes-int-or-string":true},"c":{"type":"object","additionalProperties":{"type":"array","x-kubernetes-list-type":"set","items":{"type":"string"}}}}}"#,
        "\n",
        r#"{"a":null,"b":"1","c":{"x":["a","a"]}}"#,
    ),
    concat!(
        r#"{"type":"object","x-kubernetes-preserve-unknown-fields":true,"anyOf":[{"required":["a"]},{"not":{"required":["b"]}}],"x-kubernetes-validations":[{"rule":"self.a > 1 || oldSelf.a == self.a","message":"no","fieldPath":".a","reason":"FieldValueInvalid"}],"properties":{"a":{"type":"integer"},"b":{"type":"object","x-kubernetes-embedded-resource":true,"x-kubernetes-preserve-unknown-fields":true}}}"#,
        "\n",
        r#"{"a":0,"b":{"apiVersion":"v1","kind":"K","metadata":{"name":"a"}}}"#,
    ),
];

pub(super) fn run(data: &[u8]) {
    let mut values = input::values(data).into_iter();
    let Some(schema) = values.next().and_then(|schema| StructuralSchema::parse(&schema).ok()) else { return };
    if !schema.violations(&FieldPath::new("schema")).is_empty() {
        return;
    }
    for mut object in values.filter(serde_json::Value::is_object) {
        if schema.prune(&mut object, PruneOptions { report_unknown: true, ..PruneOptions::default() }).is_ok()
        {
            schema.apply_defaults(&mut object);
            let _ = schema.validate(&object, Some(&object), UpdateScope::Whole);
        }
    }
}
