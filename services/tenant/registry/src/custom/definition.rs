//! The parts of a CustomResourceDefinition that are needed to serve requests.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use api_kinds::discovery::version_priority;
use api_kinds::{ResourceInfo, StaticStr, Subresource, kinds};
use api_machinery::{Document, Gvk, Gvr, ObjectHeader, Status};
use api_structural::{CrdSchemas, OpenApiVersion, PublishOptions, SchemaSource, SharedValue};
use serde_json::Value;
use store_mvcc::{MemoSlot, StoredEntry};
use uuid::Uuid;

use super::schema::CrdSchema;
use crate::registry::object_from_entry;

/// A parsed CRD and the custom resources that it defines.
pub(crate) struct ParsedCrd {
    spec: Arc<CrdSpec>,
    resources: Vec<Arc<CustomResource>>,
}

/// One version of a custom resource. The version is served, or it is the storage version.
pub struct CustomResource {
    info: ResourceInfo,
    pub(super) spec: Arc<CrdSpec>,
    /// Index into `spec.versions`.
    version_index: usize,
    terminating: bool,
    memo: MemoSlot,
}

/// Data that depends only on the CRD's spec. It is reused across catalog rebuilds, together with its compiled
/// schemas.
pub(super) struct CrdSpec {
    uid: Uuid,
    generation: i64,
    name: Box<str>,
    /// The JSON of the spec without its schemas.
    outline: Box<str>,
    pub(super) group: String,
    pub(super) versions: Vec<CrdVersion>,
    /// Index of the storage version in `versions`.
    pub(super) storage: usize,
    /// `spec.conversion.webhook`, if the conversion strategy is `Webhook`.
    pub(super) webhook: Option<Value>,
}

pub(super) struct CrdVersion {
    pub(super) name: String,
    served: bool,
    deprecation: Option<String>,
    status: bool,
    scale: Option<ScaleFieldPaths>,
    columns: Vec<Value>,
    /// Selectable field paths as written in selectors, such as `spec.host`.
    selectable: Vec<String>,
    source: Option<SharedValue<SchemaSource>>,
    /// Compiled on first use, so an idle cluster with hundreds of CRDs holds no compiled schemas.
    schema: OnceLock<Option<CrdSchema>>,
}

/// The field paths of the scale subresource, without the leading dot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScaleFieldPaths {
    pub spec_replicas: String,
    pub status_replicas: String,
    pub selector: Option<String>,
}

const VERBS: [&str; 8] = ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];
/// The verbs that discovery lists while the CRD is being deleted. Updates still work, because controllers
/// must be able to remove their finalizers.
const TERMINATING_VERBS: [&str; 5] = ["delete", "deletecollection", "get", "list", "watch"];
const SUBRESOURCE_VERBS: [&str; 3] = ["get", "patch", "update"];

impl ParsedCrd {
    /// Parses a stored CRD. `previous` is the same CRD from the previous catalog. A request may be waiting
    /// for hundreds of CRDs to be parsed, so their large parts are parsed lazily.
    pub(super) fn read(entry: &StoredEntry, previous: Option<&ParsedCrd>) -> Result<ParsedCrd, Status> {
        let object = object_from_entry(entry)?;
        let (outline, schemas) = api_structural::split_schemas(object.body())
            .ok_or_else(|| Status::internal("failed to parse a stored CustomResourceDefinition"))?;
        let document = Document(outline);
        let spec = CrdSpec::read(&object.header, &document, schemas);
        let spec = match previous.filter(|previous| previous.spec.is_same(&spec)) {
            Some(previous) => previous.spec.clone(),
            None => Arc::new(spec),
        };
        let resources = resources(&spec, &document);
        Ok(ParsedCrd { spec, resources })
    }

    /// Returns the resource in every served version, and in the storage version, which cleanup needs. Empty
    /// until the CRD's names are accepted.
    pub(super) fn resources(&self) -> &[Arc<CustomResource>] {
        &self.resources
    }
}

impl CrdSpec {
    fn read(header: &ObjectHeader, document: &Document, schemas: CrdSchemas) -> CrdSpec {
        let group = document.get_str("spec.group").unwrap_or_default().to_owned();
        let kind = document.get_str("spec.names.kind").unwrap_or_default();
        let raw_versions = document.get_array("spec.versions");
        let versions: Vec<CrdVersion> = raw_versions
            .iter()
            .zip(schemas)
            .map(|(version, source)| CrdVersion::read(version, source, &group, kind, raw_versions))
            .collect();
        let storage = raw_versions.iter().position(|version| version["storage"] == true).unwrap_or_default();
        let by_webhook = document.get_str("spec.conversion.strategy") == Some("Webhook");
        let webhook = document.get("spec.conversion.webhook").filter(|_| by_webhook).cloned();
        let outline = document.spec().map(Value::to_string).unwrap_or_default().into();
        let uid = header.uid;
        let generation = header.generation;
        let name = header.name.clone();
        CrdSpec { uid, generation, name, outline, group, versions, storage, webhook }
    }

    /// Returns true if both are the same spec of the same CRD. Deleting a CRD increments its generation without
    /// changing the spec.
    fn is_same(&self, other: &CrdSpec) -> bool {
        let digests =
            |spec: &CrdSpec| spec.versions.iter().map(CrdVersion::schema_digest).collect::<Vec<_>>();
        self.uid == other.uid && self.outline == other.outline && digests(self) == digests(other)
    }

    pub(super) fn version(&self, name: &str) -> Option<&CrdVersion> {
        self.versions.iter().find(|version| version.name == name)
    }

    /// Returns the compiled schema of a version, or `None` if it has none or it no longer compiles.
    pub(super) fn schema<'s>(&'s self, version: &'s CrdVersion) -> Option<&'s CrdSchema> {
        version.schema.get_or_init(|| self.compile(version)).as_ref()
    }

    fn compile(&self, version: &CrdVersion) -> Option<CrdSchema> {
        CrdSchema::compile(version.source.as_ref()?).unwrap_or_else(|detail| {
            tracing::error!(definition = %self.name, detail, "failed to compile a stored CRD schema");
            None
        })
    }
}

impl CrdVersion {
    fn schema_digest(&self) -> Option<[u8; 32]> {
        self.source.as_ref().map(|source| *source.digest())
    }

    /// Parses one version. `all_versions` holds all versions that the CRD lists.
    fn read(
        version: &Value,
        source: Option<SharedValue<SchemaSource>>,
        group: &str,
        kind: &str,
        all_versions: &[Value],
    ) -> CrdVersion {
        let text = |pointer: &str| version.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        let name = text("/name").unwrap_or_default();

        let path = |pointer: &str| text(pointer).map(|path| path.trim_start_matches('.').to_owned());
        let scale = version.pointer("/subresources/scale").map(|_| ScaleFieldPaths {
            spec_replicas: path("/subresources/scale/specReplicasPath").unwrap_or_default(),
            status_replicas: path("/subresources/scale/statusReplicasPath").unwrap_or_default(),
            selector: path("/subresources/scale/labelSelectorPath").filter(|path| !path.is_empty()),
        });

        let deprecation = (version["deprecated"] == true).then(|| {
            text("/deprecationWarning")
                .unwrap_or_else(|| default_deprecation_warning(&name, group, kind, all_versions))
        });

        let list = |name: &str| version[name].as_array().cloned().unwrap_or_default();
        let selectable = list("selectableFields")
            .iter()
            .filter_map(|field| field["jsonPath"].as_str())
            .map(|path| path.trim_start_matches('.').to_owned())
            .collect();

        CrdVersion {
            served: version["served"] == true,
            deprecation,
            status: version.pointer("/subresources/status").is_some(),
            scale,
            columns: list("additionalPrinterColumns"),
            selectable,
            source,
            schema: OnceLock::new(),
            name,
        }
    }
}

/// Returns the default warning for a deprecated version. It recommends the served, non-deprecated version
/// with the highest priority above it.
fn default_deprecation_warning(version: &str, group: &str, kind: &str, all_versions: &[Value]) -> String {
    let others = all_versions.iter().filter(|other| other["served"] == true && other["deprecated"] != true);
    let names = others.filter_map(|other| other["name"].as_str());
    let preferred = names.filter(|name| version_priority(name) > version_priority(version));
    match preferred.max_by_key(|name| version_priority(name)) {
        Some(best) => format!("{group}/{version} {kind} is deprecated; use {group}/{best} {kind}"),
        None => format!("{group}/{version} {kind} is deprecated"),
    }
}

/// The resources of a definition whose names were accepted.
fn resources(spec: &Arc<CrdSpec>, document: &Document) -> Vec<Arc<CustomResource>> {
    let has_condition = |kind: &str| {
        let conditions = document.get_array("status.conditions");
        conditions.iter().any(|item| item["type"] == kind && item["status"] == "True")
    };

    let name = |field: &str| {
        document.get_str(&format!("status.acceptedNames.{field}")).unwrap_or_default().to_owned()
    };
    let plural = name("plural");
    let kind = name("kind");
    let accepted = has_condition("NamesAccepted") || has_condition("Established");
    if !accepted || plural.is_empty() || kind.is_empty() || spec.versions.is_empty() {
        return Vec::new();
    }

    let accepted_names = |field: &str| -> Vec<StaticStr> {
        let items = document.get_array(&format!("status.acceptedNames.{field}")).iter();
        items.filter_map(Value::as_str).map(|item| Cow::Owned(item.to_owned())).collect()
    };
    let group = &spec.group;
    let gvr = |version: &str| Gvr {
        group: group.clone().into(),
        version: version.to_owned().into(),
        resource: plural.clone().into(),
    };
    let gvk = |version: &str| Gvk {
        group: group.clone().into(),
        version: version.to_owned().into(),
        kind: kind.clone().into(),
    };

    let storage = &spec.versions[spec.storage].name;
    let terminating = has_condition("Terminating");
    let versions = spec.versions.iter().enumerate();
    versions
        .filter(|(index, version)| version.served || *index == spec.storage)
        .map(|(index, version)| {
            let verbs = || SUBRESOURCE_VERBS.map(Cow::Borrowed).to_vec();
            let mut subresources = Vec::new();
            if version.status {
                subresources.push(Subresource {
                    name: "status".into(),
                    gvk: gvk(&version.name),
                    verbs: verbs(),
                });
            }
            if version.scale.is_some() {
                let gvk = Gvk::new("autoscaling", "v1", "Scale");
                subresources.push(Subresource { name: "scale".into(), gvk, verbs: verbs() });
            }

            let info = ResourceInfo {
                gvr: gvr(&version.name),
                gvk: gvk(&version.name),
                list_kind: name("listKind").into(),
                singular: name("singular").into(),
                short_names: accepted_names("shortNames"),
                categories: accepted_names("categories"),
                namespaced: document.get_str("spec.scope") == Some("Namespaced"),
                verbs: VERBS.map(Cow::Borrowed).to_vec(),
                subresources,
                collection: format!("{group}/{plural}").into(),
                storage: gvr(storage),
                storage_hash_gvk: Some(gvk(storage)),
                message: kinds().custom(),
            };
            let memo = MemoSlot::default();
            Arc::new(CustomResource { info, spec: spec.clone(), version_index: index, terminating, memo })
        })
        .collect()
}

impl CustomResource {
    pub fn info(&self) -> &ResourceInfo {
        &self.info
    }
    /// Returns the resource info with the verbs that discovery should list.
    pub fn discovery_info(&self) -> ResourceInfo {
        let mut info = self.info.clone();
        if self.terminating {
            info.verbs = TERMINATING_VERBS.map(Cow::Borrowed).to_vec();
        }
        info
    }
    /// Returns true if the CRD is being deleted, so that no new objects may be created.
    pub fn is_terminating(&self) -> bool {
        self.terminating
    }
    /// Returns true if this version is served to clients.
    pub fn is_served(&self) -> bool {
        self.version().served
    }
    /// Returns the warning that is sent for every request to this version, if it is deprecated.
    pub fn deprecation(&self) -> Option<&str> {
        self.version().deprecation.as_deref()
    }
    /// Returns the version's `additionalPrinterColumns`.
    pub fn printer_columns(&self) -> &[Value] {
        &self.version().columns
    }
    pub fn scale(&self) -> Option<&ScaleFieldPaths> {
        self.version().scale.as_ref()
    }
    /// Returns each API version that has the subresource `scale`, with the path of its desired replica count.
    pub(crate) fn replicas_paths(&self) -> impl Iterator<Item = (String, &str)> {
        self.spec.versions.iter().filter_map(|version| {
            Some((format!("{}/{}", self.spec.group, version.name), &*version.scale.as_ref()?.spec_replicas))
        })
    }
    /// A cache for data that the API server derives from this version.
    pub fn memo(&self) -> &MemoSlot {
        &self.memo
    }
    /// The schema that this version's objects have.
    pub fn schema(&self) -> Option<&CrdSchema> {
        self.spec.schema(self.version())
    }
    /// Returns the OpenAPI schema of one object of this version.
    pub fn openapi_schema(&self, dialect: OpenApiVersion) -> Value {
        let fields: Vec<&str> = self.selectable().iter().map(String::as_str).collect();
        let options = PublishOptions {
            group: &self.info.gvk.group,
            version: &self.info.gvk.version,
            kind: &self.info.gvk.kind,
            selectable_fields: &fields,
            preserve_unknown_fields: false,
        };
        // Do not keep a schema that is compiled only for this: a document publishes all, and few are used.
        let schema = self.spec.compile(self.version());
        api_structural::publish(schema.as_ref().map(|schema| &***schema.structural()), dialect, options)
    }
    /// Returns a text that covers all inputs of [`CustomResource::openapi_schema`] other than the dialect. It is
    /// equal in all clusters that have this resource.
    pub fn openapi_inputs(&self) -> String {
        let Gvk { group, version, kind } = &self.info.gvk;
        format!("{:?}", (group, version, kind, self.selectable(), self.version().schema_digest()))
    }
    /// Returns the CRD's UID and generation, which change whenever its spec changes.
    pub fn spec_version(&self) -> (Uuid, i64) {
        (self.spec.uid, self.spec.generation)
    }
    pub(super) fn version(&self) -> &CrdVersion {
        &self.spec.versions[self.version_index]
    }
    pub(super) fn has_status(&self) -> bool {
        self.version().status
    }
    pub(super) fn selectable(&self) -> &[String] {
        &self.version().selectable
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deprecation_warning_recommends_a_newer_version() {
        let versions = json!([
            {"name": "v1alpha1", "served": true, "deprecated": true},
            {"name": "v1alpha2", "served": true, "deprecated": true},
            {"name": "v1beta1", "served": true},
            {"name": "v1beta2", "served": true},
            {"name": "v1beta3", "served": true, "deprecated": true},
            {"name": "v1", "served": false},
        ]);
        for (version, expected) in [
            ("v1alpha1", "e.com/v1alpha1 Dep is deprecated; use e.com/v1beta2 Dep"),
            ("v1beta3", "e.com/v1beta3 Dep is deprecated"),
        ] {
            assert_eq!(
                default_deprecation_warning(version, "e.com", "Dep", versions.as_array().unwrap()),
                expected
            );
        }
    }
}
