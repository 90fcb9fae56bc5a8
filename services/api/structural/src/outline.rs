//! Parses a CRD without its schemas, for callers that need only the other fields.
//!
//! Schemas make up almost all of a CRD, and clusters have hundreds of CRDs. Skipping the schemas takes a
//! tenth of the time needed to parse them.

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::{SchemaSource, SharedValue};

/// The schema of each version of a CRD, in the order of `spec.versions`.
pub type CrdSchemas = Vec<Option<SharedValue<SchemaSource>>>;

#[derive(Deserialize)]
struct CrdOutline<'a> {
    #[serde(default, borrow)]
    spec: Option<SpecOutline<'a>>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Deserialize)]
struct SpecOutline<'a> {
    #[serde(default, borrow)]
    versions: Option<Vec<VersionOutline<'a>>>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Deserialize)]
struct VersionOutline<'a> {
    #[serde(default, borrow)]
    schema: Option<&'a RawValue>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// Parses the JSON of a CRD and omits `spec.versions[*].schema`. Returns `None` if the input is not valid
/// JSON or does not have the structure of a CRD.
pub fn parse_without_schemas(definition: &[u8]) -> Option<Map<String, Value>> {
    parse_outline(definition, |_| {})
}

/// Like [`parse_without_schemas`], but also returns the schemas.
pub fn split_schemas(definition: &[u8]) -> Option<(Map<String, Value>, CrdSchemas)> {
    let mut schemas = Vec::new();
    let outline =
        parse_outline(definition, |schema| schemas.push(schema.map(|json| SchemaSource::share(json.get()))))?;
    Some((outline, schemas))
}

fn parse_outline(
    definition: &[u8],
    mut on_schema: impl FnMut(Option<&RawValue>),
) -> Option<Map<String, Value>> {
    let CrdOutline { spec, mut rest } = serde_json::from_slice(definition).ok()?;
    if let Some(SpecOutline { versions, rest: mut spec }) = spec {
        if let Some(versions) = versions {
            versions.iter().for_each(|version| on_schema(version.schema));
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
        let (_, schemas) = split_schemas(full_crd.to_string().as_bytes()).unwrap();
        let schemas: Vec<_> = schemas.iter().map(|schema| schema.as_ref()?.to_value()).collect();
        assert_eq!(schemas, [Some(full_crd["spec"]["versions"][0]["schema"].clone()), None]);
        for (input, is_crd) in
            [("{}", true), (r#"{"spec": null}"#, true), (r#"{"spec": 1}"#, false), ("[", false)]
        {
            assert_eq!(parse_without_schemas(input.as_bytes()).is_some(), is_crd, "{input}");
        }
    }
}
