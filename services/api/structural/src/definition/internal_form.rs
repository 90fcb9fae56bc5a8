//! A CustomResourceDefinition, converted to upstream's internal form.

use std::collections::BTreeSet;

use api_machinery::json::{items, list_at, str_at};
use api_machinery::{FieldError, go};
use serde_json::Value;

use crate::schema::SchemaNode;

/// The settings of one version, or the settings that all versions share.
#[derive(Default)]
pub(super) struct VersionSettings<'a> {
    /// The parsed schema or its parse error, together with the original JSON.
    pub schema: Option<(Result<SchemaNode, FieldError>, &'a Value)>,
    /// True if `schema` is present, even if it is empty.
    pub has_validation: bool,
    pub subresources: Option<&'a Value>,
    pub columns: &'a [Value],
    pub selectable_fields: &'a [Value],
}

pub(super) struct CrdVersion<'a> {
    pub name: &'a str,
    pub served: bool,
    pub storage: bool,
    pub deprecated: bool,
    pub deprecation_warning: Option<&'a str>,
    pub settings: VersionSettings<'a>,
}

pub(super) struct InternalCrd<'a> {
    pub group: &'a str,
    pub scope: &'a str,
    pub names: &'a Value,
    pub preserve_unknown_fields: bool,
    pub conversion: Option<&'a Value>,
    pub versions: Vec<CrdVersion<'a>>,
    pub shared: VersionSettings<'a>,
}

impl CrdVersion<'_> {
    fn to_go_json(&self) -> String {
        let list = |list: &[Value]| if list.is_empty() { Value::Null } else { Value::from(list) };
        let schema = match &self.settings.schema {
            Some((_, raw_schema)) => format!(r#"{{"OpenAPIV3Schema":{raw_schema}}}"#),
            None => "null".to_owned(),
        };
        format!(
            r#"{{"Name":{},"Served":{},"Storage":{},"Deprecated":{},"DeprecationWarning":{},"Schema":{schema},"Subresources":{},"AdditionalPrinterColumns":{},"SelectableFields":{}}}"#,
            Value::from(self.name),
            self.served,
            self.storage,
            self.deprecated,
            self.deprecation_warning.map(Value::from).unwrap_or_default(),
            self.settings.subresources.unwrap_or(&Value::Null),
            list(self.settings.columns),
            list(self.settings.selectable_fields),
        )
    }
}

impl<'a> InternalCrd<'a> {
    pub fn from_json(definition: &'a Value) -> InternalCrd<'a> {
        let spec = definition.get("spec").unwrap_or(&Value::Null);
        let versions = list_at(spec, "versions");

        // Settings that are equal in all versions move to the top level.
        let is_shared = |key: &str| {
            let mut values = versions.iter().map(|version| without_empty(version.get(key)));
            let first = values.next().flatten();
            values.all(|other| other == first)
        };

        let read_settings = |version: &'a Value, include: &dyn Fn(&str) -> bool| {
            let get = |key: &str| version.get(key).filter(|value| include(key) && !value.is_null());
            let schema = get("schema");
            let props = schema.and_then(|schema| schema.get("openAPIV3Schema"));
            VersionSettings {
                schema: props
                    .filter(|props| !props.is_null())
                    .map(|props| (SchemaNode::from_props(props), props)),
                has_validation: schema.is_some(),
                subresources: get("subresources"),
                columns: get("additionalPrinterColumns").map(items).unwrap_or_default(),
                selectable_fields: get("selectableFields").map(items).unwrap_or_default(),
            }
        };

        let flag = |version: &Value, key: &str| version.get(key) == Some(&Value::Bool(true));
        InternalCrd {
            group: str_at(spec, "group"),
            scope: str_at(spec, "scope"),
            names: spec.get("names").unwrap_or(&Value::Null),
            preserve_unknown_fields: flag(spec, "preserveUnknownFields"),
            conversion: spec.get("conversion").filter(|conversion| !conversion.is_null()),
            shared: versions.first().map(|first| read_settings(first, &is_shared)).unwrap_or_default(),
            versions: versions
                .iter()
                .map(|version| CrdVersion {
                    name: str_at(version, "name"),
                    served: flag(version, "served"),
                    storage: flag(version, "storage"),
                    deprecated: flag(version, "deprecated"),
                    deprecation_warning: version.get("deprecationWarning").and_then(Value::as_str),
                    settings: read_settings(version, &|key| !is_shared(key)),
                })
                .collect(),
        }
    }

    /// Formats `versions` for error messages, with fields in upstream's order. Shared settings are omitted,
    /// and per-version schemas appear as written.
    pub fn format_versions(&self) -> String {
        if self.versions.is_empty() {
            return "null".to_owned();
        }
        let versions: Vec<String> = self.versions.iter().map(CrdVersion::to_go_json).collect();
        go::escape_json(&format!("[{}]", versions.join(",")))
    }

    /// Returns all schemas that parsed successfully.
    pub fn schemas(&self) -> Vec<&SchemaNode> {
        let settings =
            std::iter::once(&self.shared).chain(self.versions.iter().map(|version| &version.settings));
        settings.filter_map(|settings| settings.schema.as_ref()?.0.as_ref().ok()).collect()
    }

    pub fn every_version_has_schema(&self) -> bool {
        self.shared.schema.is_some() || self.versions.iter().all(|version| version.settings.schema.is_some())
    }

    /// Returns the original JSON schema of a version. A shared schema applies to any version name.
    fn raw_schema_of(&self, version: &str) -> Option<Option<&'a Value>> {
        let raw_schema =
            |settings: &VersionSettings<'a>| settings.schema.as_ref().map(|(_, raw_schema)| *raw_schema);
        if self.versions.iter().all(|version| version.settings.schema.is_none()) {
            return Some(raw_schema(&self.shared));
        }
        let version = self.versions.iter().find(|candidate| candidate.name == version)?;
        Some(raw_schema(&version.settings))
    }

    /// Returns the versions whose schema is the same in both definitions.
    pub fn versions_with_schema_of(&self, other: &InternalCrd<'_>) -> BTreeSet<String> {
        self.versions
            .iter()
            .filter(|version| {
                let schema = self.raw_schema_of(version.name);
                schema.is_some() && schema == other.raw_schema_of(version.name)
            })
            .map(|version| version.name.to_owned())
            .collect()
    }

    /// Returns the subresources of a version: its own, or else the shared ones.
    pub fn subresources(&self, version: &CrdVersion<'a>) -> Option<&'a Value> {
        if self.versions.iter().any(|version| version.settings.subresources.is_some()) {
            version.settings.subresources
        } else {
            self.shared.subresources
        }
    }
}

/// Treats null and an empty list as absent.
fn without_empty(value: Option<&Value>) -> Option<&Value> {
    value.filter(|value| !value.is_null() && !value.as_array().is_some_and(Vec::is_empty))
}

pub(super) fn has_status(subresources: Option<&Value>) -> bool {
    subresources.and_then(|subresources| subresources.get("status")).is_some_and(|status| !status.is_null())
}
