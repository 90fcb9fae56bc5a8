//! Parses a CRD without its schemas, for callers that need only the other fields.
//!
//! Schemas make up almost all of a CRD, and clusters have hundreds of CRDs. Skipping the schemas takes a
//! tenth of the time needed to parse them.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

#[derive(Deserialize)]
struct CrdOutline {
    #[serde(default)]
    spec: Option<SpecOutline>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Deserialize)]
struct SpecOutline {
    #[serde(default)]
    versions: Option<Vec<VersionOutline>>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Deserialize)]
struct VersionOutline {
    #[serde(default, rename = "schema")]
    _schema: IgnoredAny,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// Parses the JSON of a CRD and omits `spec.versions[*].schema`. Returns `None` if the input is not valid
/// JSON or does not have the structure of a CRD.
pub fn parse_without_schemas(definition: &[u8]) -> Option<Map<String, Value>> {
    let CrdOutline { spec, mut rest } = serde_json::from_slice(definition).ok()?;
    if let Some(SpecOutline { versions, rest: mut spec }) = spec {
        if let Some(versions) = versions {
            let versions: Vec<Value> = versions.into_iter().map(|version| version.rest.into()).collect();
            spec.insert("versions".to_owned(), versions.into());
        }
        rest.insert("spec".to_owned(), spec.into());
    }
    Some(rest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_schemas_are_left_out() {
        let crd_with = |schema: Value| {
            json!({"metadata": {"name": "widgets.example.com"}, "status": {"conditions": null, "storedVersions": ["v1"]},
                "spec": {"group": "example.com", "names": {"schema": 1.5}, "versions": [
                    {"name": "v1", "served": true, "subresources": {"status": {}}, "schema": schema}, {"name": "v2"}]}})
        };
        let mut expected = crd_with(json!(null));
        expected["spec"]["versions"][0].as_object_mut().unwrap().remove("schema");
        let full_crd =
            crd_with(json!({"openAPIV3Schema": {"type": "object", "properties": {"a": {"default": [1]}}}}));
        assert_eq!(parse_without_schemas(full_crd.to_string().as_bytes()).map(Value::Object), Some(expected));
        for (input, is_crd) in
            [("{}", true), (r#"{"spec": null}"#, true), (r#"{"spec": 1}"#, false), ("[", false)]
        {
            assert_eq!(parse_without_schemas(input.as_bytes()).is_some(), is_crd, "{input}");
        }
    }
}
