//! Reads the schemas of OpenAPI v3 documents. Descriptions and paths are not used.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Schemas by name. Documents of different group versions agree on shared schemas, except for the
/// group-version-kinds of a few (`DeleteOptions`), which are merged.
pub type SchemaMap = BTreeMap<String, OpenApiSchema>;

#[derive(Debug, Clone)]
pub struct OpenApiSchema {
    pub value: Value,
    /// `group/version/Kind`
    pub kinds: Vec<String>,
}

pub fn read(dir: &Path) -> Result<SchemaMap> {
    let mut schema_map = SchemaMap::new();
    let entries = std::fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))?;
    let mut paths: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.sort();
    for path in paths {
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let document: Value = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
        let schemas = document.pointer("/components/schemas").and_then(Value::as_object);
        for (name, value) in schemas.into_iter().flatten() {
            let schema = schema_map
                .entry(name.clone())
                .or_insert_with(|| OpenApiSchema { value: value.clone(), kinds: Vec::new() });
            for gvk in value["x-kubernetes-group-version-kind"].as_array().into_iter().flatten() {
                let part = |key: &str| gvk[key].as_str().unwrap_or_default();
                let kind = format!("{}/{}/{}", part("group"), part("version"), part("kind"));
                if !schema.kinds.contains(&kind) {
                    schema.kinds.push(kind);
                }
            }
        }
    }
    Ok(schema_map)
}

/// Renders the enum values of all fields. For a list or a map, they are the values of its elements.
///
/// # Errors
/// Fails if there are none, as in the documents of upstream's source tree, from which they are removed.
pub fn enums_table(schemas: &SchemaMap) -> Result<String> {
    let mut rows = Vec::new();
    for (name, schema) in schemas {
        for (field, property) in schema.value["properties"].as_object().into_iter().flatten() {
            let candidates = [property, &property["items"], &property["additionalProperties"]];
            if let Some(values) = candidates.into_iter().find_map(|candidate| candidate["enum"].as_array()) {
                let values: Vec<&str> = values.iter().filter_map(Value::as_str).collect();
                rows.push(format!("{name} {field} {}\n", values.join("|")));
            }
        }
    }
    ensure!(!rows.is_empty(), "the OpenAPI documents have no enums; fetch them from a running API server");
    let header =
        "# Written by services/dev/tablegen. Fields with a fixed set of values: MESSAGE FIELD VALUE|VALUE...";
    Ok(format!("{header}\n{}", rows.concat()))
}
