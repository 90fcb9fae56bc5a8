//! Whole documents, and keeping them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{Read, Write};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use api_kinds::{ResourceInfo, discovery, kinds};
use bytes::Bytes;
use flate2::Crc;
use serde_json::{Value, json};
use sha2::Digest;

use crate::descriptions::{self, Descriptions};
use crate::foreign::{self, Foreign, Said};
use crate::gnostic;
use crate::paths::{self, Path};
use crate::schema::{Dialect, is_shown, schema, special};

/// Raised when documents made from the same table come out differently, since clients keep what they read
/// under its hash.
const EDITION: u32 = 3;

/// One document as it is kept.
#[derive(Debug, Clone)]
pub struct Document {
    /// For URLs (`?hash=`) and entity tags: differs when the document does.
    pub hash: Arc<str>,
    gzip: Bytes,
    len: usize,
}

/// A custom resource to show beside what is built in.
#[derive(Debug, Clone)]
pub struct Custom<'a> {
    pub info: &'a ResourceInfo,
    /// Schema of one object, as this dialect shows it: `apiVersion`, `kind` and `metadata` included.
    pub schema: &'a Value,
}

impl Document {
    pub(crate) fn new(hash: Arc<str>, json: &[u8]) -> Document {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        // A Vec takes every byte; what cannot fail is not worth an error type.
        let written = encoder.write_all(json).and_then(|()| encoder.finish());
        let gzip = written.map(Bytes::from).unwrap_or_default();
        Document { hash, gzip, len: json.len() }
    }
    /// Of pieces that were packed one by one.
    fn joined(hash: Arc<str>, pieces: &[&Packed]) -> Document {
        // Deflated, no name, no time, made wherever; and in the end the last block, which is empty.
        let mut gzip = vec![0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
        let (mut crc, mut len) = (Crc::new(), 0);
        for piece in pieces {
            gzip.extend_from_slice(&piece.deflated);
            crc.combine(&piece.crc);
            len += piece.len;
        }
        gzip.extend_from_slice(&[3, 0]);
        gzip.extend_from_slice(&crc.sum().to_le_bytes());
        gzip.extend_from_slice(&crc.amount().to_le_bytes());
        Document { hash, gzip: gzip.into(), len }
    }
    /// Named by what it says, for documents with parts that are not built in.
    pub(crate) fn by_content(json: &[u8]) -> Document {
        Document::new(digest(&[json]), json)
    }
    /// `Content-Encoding: gzip`
    pub fn gzip(&self) -> &Bytes {
        &self.gzip
    }
    /// The document itself, for the rare client that does not take gzip.
    pub fn json(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.len);
        let read = flate2::read::GzDecoder::new(&self.gzip[..]).read_to_end(&mut out);
        // Packed by `new` and never changed since.
        read.map(|_| out).unwrap_or_default()
    }
    /// Length of [`Document::json`].
    pub fn len(&self) -> usize {
        self.len
    }
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// A piece of a document, compressed on its own: it refers to nothing before it and ends with a whole byte, so that
/// documents are made by putting such pieces one behind the other.
struct Packed {
    deflated: Vec<u8>,
    crc: Crc,
    len: usize,
}

impl Packed {
    fn new(text: &[u8]) -> Packed {
        let mut crc = Crc::new();
        crc.update(text);
        if text.is_empty() {
            return Packed { deflated: Vec::new(), crc, len: 0 };
        }
        let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::default());
        // A Vec takes every byte. Without an end: more is to follow.
        let written = encoder.write_all(text).and_then(|()| encoder.flush());
        let deflated = written.map(|()| std::mem::take(encoder.get_mut())).unwrap_or_default();
        Packed { deflated, crc, len: text.len() }
    }
}

fn digest(parts: &[&[u8]]) -> Arc<str> {
    let mut hasher = sha2::Sha512::new();
    parts.iter().for_each(|part| hasher.update(part));
    hex::encode_upper(hasher.finalize()).into()
}

/// The hash of a built-in document without making it: everything it is made from, and its name.
fn built_in_hash(path: &str) -> Arc<str> {
    static SOURCES: OnceLock<Arc<str>> = OnceLock::new();
    let sources = SOURCES.get_or_init(|| {
        let (resources, messages) = kinds().sources();
        digest(&[resources.as_bytes(), messages.as_bytes(), descriptions::packed(), &EDITION.to_be_bytes()])
    });
    digest(&[sources.as_bytes(), path.as_bytes()])
}

/// Documents made so far. A handful in practice: clients read those of the kinds they use.
static MADE: Mutex<BTreeMap<String, Document>> = Mutex::new(BTreeMap::new());

fn made(path: &str, make: impl FnOnce() -> Document) -> Document {
    let lock = || MADE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(document) = lock().get(path) {
        return document.clone();
    }
    // Made outside the lock: two who ask at once both make it, and the same one.
    let document = make();
    lock().entry(path.to_owned()).or_insert(document).clone()
}

/// What the server says about itself.
const SERVER: [&str; 3] = ["version", ".well-known/openid-configuration", "openid/v1/jwks"];

/// The paths of `/openapi/v3` that need no custom resource: `api/v1`, `apis/apps`, `apis/apps/v1`, `version`.
fn v3_paths() -> Vec<String> {
    let mut all: Vec<String> = ["api", "apis"].into_iter().chain(SERVER).map(str::to_owned).collect();
    for (group, versions) in kinds().groups() {
        match group {
            "" => all.extend(versions.iter().map(|version| format!("api/{version}"))),
            group => {
                all.push(format!("apis/{group}"));
                all.extend(versions.iter().map(|version| format!("apis/{group}/{version}")));
            }
        }
    }
    all
}

/// `/openapi/v3`: where each document is. `more` are paths and hashes of documents with custom resources;
/// they take the place of built-in ones of the same path.
pub fn v3_index(more: &[(String, Arc<str>)]) -> Vec<u8> {
    let mut hashes: BTreeMap<String, Arc<str>> =
        v3_paths().into_iter().map(|path| (path.clone(), built_in_hash(&path))).collect();
    hashes.extend(more.iter().cloned());
    let paths: serde_json::Map<String, Value> = hashes
        .into_iter()
        .map(|(path, hash)| {
            let url = format!("/openapi/v3/{path}?hash={hash}");
            (path, json!({"serverRelativeURL": url}))
        })
        .collect();
    json!({"paths": paths}).to_string().into_bytes()
}

/// One built-in document, by the path behind `/openapi/v3/`; `None` for one nobody has.
pub fn v3(path: &str) -> Option<Document> {
    if !v3_paths().iter().any(|known| known == path) {
        return None;
    }
    Some(made(path, || Document::new(built_in_hash(path), &v3_json(path, &[]))))
}

/// The document of a group and version with custom resources, made anew: whoever has them keeps it.
/// `path` is as for [`v3`], and of the form `apis/GROUP/VERSION`; `hash` names what it is made from, so that an
/// index can show it before the document is made (see [`hash_of`]).
pub fn v3_with(path: &str, custom: &[Custom<'_>], hash: Arc<str>) -> Document {
    Document::new(hash, &v3_json(path, custom))
}

/// The hash of a document with custom resources, from whatever text tells their states apart.
pub fn hash_of(custom: &[u8]) -> Arc<str> {
    let built_in = built_in_hash("custom");
    digest(&[built_in.as_bytes(), custom])
}

fn v3_json(path: &str, custom: &[Custom<'_>]) -> Vec<u8> {
    let parts: Vec<&str> = path.split('/').collect();
    let (group, version) = match parts[..] {
        ["api", version] => ("", version),
        ["apis", group, version] => (group, version),
        _ => ("", ""),
    };
    let all: Vec<&ResourceInfo> =
        kinds().resources().iter().chain(custom.iter().map(|one| one.info)).collect();
    let mut paths: Vec<Path> = match parts[..] {
        _ if SERVER.contains(&path) => paths::of_server(path).into_iter().collect(),
        ["api"] => vec![paths::discovery(Some(""), "")],
        ["apis"] => vec![paths::discovery(None, "")],
        ["apis", group] => vec![paths::discovery(Some(group), "")],
        _ => vec![paths::discovery(Some(group), version)],
    };
    if !version.is_empty() {
        let here = all.iter().filter(|info| info.gvr.group == group && info.gvr.version == version);
        paths.extend(here.flat_map(|info| paths::of_resource(info, true)));
    }
    paths.sort_by(|a, b| a.url.cmp(&b.url));

    let mut out = Vec::with_capacity(1 << 16);
    out.extend_from_slice(
        b"{\"openapi\":\"3.0.0\",\"info\":{\"title\":\"Kubernetes\",\"version\":\"v1.36.0\"},\"paths\":{",
    );
    for path in &paths {
        member(&mut out, &path.url, &path.render(Dialect::V3));
    }
    out.extend_from_slice(b"},\"components\":{\"securitySchemes\":{\"BearerToken\":");
    write(&mut out, &bearer());
    out.extend_from_slice(b"},\"schemas\":{");
    let wanted = paths.iter().flat_map(Path::schemas).collect();
    let group_version = format!("{group}/{version}");
    let put = |name: &str, schema: &Value| member(&mut out, name, schema);
    each_schema(Dialect::V3, wanted, custom, Some(&group_version), put);
    out.extend_from_slice(b"}}}");
    out
}

/// `/openapi/v2`, built-in kinds only.
pub fn v2() -> Document {
    made("v2", || v2_of(Form::Json, &[], &[]))
}

/// [`v2`] as `application/com.github.proto-openapi.spec.v2.v1.0+protobuf`; [`Document::json`] gives those
/// bytes then.
pub fn v2_protobuf() -> Document {
    made("v2.pb", || v2_of(Form::Protobuf, &[], &[]))
}

/// `/openapi/v2` with custom resources and what other servers have, made anew: whoever has them keeps it. What is
/// built in, nearly all of it, is taken as it lies there.
pub fn v2_with(custom: &[Custom<'_>], foreign: &[Arc<Foreign>]) -> Document {
    v2_of(Form::Json, custom, foreign)
}

/// [`v2_with`] as protobuf.
pub fn v2_protobuf_with(custom: &[Custom<'_>], foreign: &[Arc<Foreign>]) -> Document {
    v2_of(Form::Protobuf, custom, foreign)
}

/// How a version 2 document is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Json,
    Protobuf,
}

/// Where a piece of a version 2 document goes.
pub(crate) enum Part<'a> {
    /// Everything that is none of the others.
    Head,
    Path(&'a str),
    Definition(&'a str),
    Parameter(&'a str),
}

/// The three lists of a version 2 document: paths (behind the head), definitions, parameters. Another's may follow on
/// each.
struct Lists {
    form: Form,
    texts: [Vec<u8>; 3],
}

impl Lists {
    /// To follow on others.
    fn new(form: Form) -> Lists {
        Lists { form, texts: Default::default() }
    }

    fn put(&mut self, part: &Part<'_>, value: &Value) {
        let (list, key) = match part {
            Part::Head => (0, ""),
            Part::Path(url) => (0, *url),
            Part::Definition(name) => (1, *name),
            Part::Parameter(name) => (2, *name),
        };
        let text = &mut self.texts[list];
        match self.form {
            Form::Protobuf => gnostic::append(text, part, value),
            Form::Json => member(text, key, value),
        }
    }
}

fn v2_of(form: Form, custom: &[Custom<'_>], foreign: &[Arc<Foreign>]) -> Document {
    static BUILT_IN: [OnceLock<[Packed; 3]>; 2] = [OnceLock::new(), OnceLock::new()];
    let [paths, definitions, parameters] = BUILT_IN[form as usize]
        .get_or_init(|| v2_built_in(form).texts.each_ref().map(|text| Packed::new(text)));
    let own = v2_own(form, custom, foreign);
    let [own_paths, own_definitions, own_parameters] = &own.texts;
    let built_in = built_in_hash(if form == Form::Json { "v2" } else { "v2.pb" });
    let hash = match own.texts.iter().all(Vec::is_empty) {
        true => built_in,
        false => digest(&[built_in.as_bytes(), own_paths, own_definitions, own_parameters]),
    };
    let [own_paths, own_definitions, own_parameters] = own.texts.each_ref().map(|text| Packed::new(text));
    let end = Packed::new(if form == Form::Json { b"}}" } else { b"" });
    Document::joined(
        hash,
        &[paths, &own_paths, definitions, &own_definitions, parameters, &own_parameters, &end],
    )
}

/// What all clusters have.
fn v2_built_in(form: Form) -> Lists {
    let mut lists = Lists::new(form);
    let head = json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": "v1.36.0"},
        "security": [{"BearerToken": []}],
        "securityDefinitions": {"BearerToken": bearer()},
    });
    match form {
        Form::Protobuf => lists.put(&Part::Head, &head),
        Form::Json => {
            let [paths, definitions, parameters] = &mut lists.texts;
            paths.push(b'{');
            head.as_object().into_iter().flatten().for_each(|(key, value)| member(paths, key, value));
            paths.extend_from_slice(b",\"paths\":{");
            definitions.extend_from_slice(b"},\"definitions\":{");
            parameters.extend_from_slice(b"},\"parameters\":{");
        }
    }
    let built_in: Vec<&ResourceInfo> = kinds().resources().iter().collect();
    let own_paths = v2_discovery(&built_in);
    let of_resources = built_in.iter().flat_map(|info| paths::of_resource(info, false));
    for path in own_paths.iter().chain(&of_resources.collect::<Vec<Path>>()) {
        lists.put(&Part::Path(&path.url), &path.render(Dialect::V2));
    }
    v2_schemas(&own_paths, |name, schema| lists.put(&Part::Definition(name), schema));
    for name in shared_parameters() {
        lists.put(&Part::Parameter(name), &paths::parameter(name, Dialect::V2));
    }
    lists
}

/// What one cluster has beside it.
fn v2_own(form: Form, custom: &[Custom<'_>], foreign: &[Arc<Foreign>]) -> Lists {
    let mut lists = Lists::new(form);
    if custom.is_empty() && foreign.is_empty() {
        return lists;
    }
    let built_in: Vec<&ResourceInfo> = kinds().resources().iter().collect();
    let known: BTreeSet<String> = v2_discovery(&built_in).into_iter().map(|path| path.url).collect();
    let infos: Vec<&ResourceInfo> = custom.iter().map(|one| one.info).collect();
    let discovery = v2_discovery(&infos).into_iter().filter(|path| !known.contains(&path.url));
    for path in discovery.chain(infos.iter().flat_map(|info| paths::of_resource(info, false))) {
        lists.put(&Part::Path(&path.url), &path.render(Dialect::V2));
    }
    let mut taken: HashMap<String, Said> = HashMap::new();
    for one in custom {
        let name = paths::schema_name(&one.info.gvk);
        let list = list_schema(one.info, &name, Dialect::V2);
        for (name, schema) in [(paths::list_name(one.info), &list), (name, one.schema)] {
            lists.put(&Part::Definition(&name), schema);
            if !foreign.is_empty() {
                taken.insert(name, foreign::said(schema));
            }
        }
    }
    if foreign.is_empty() {
        return lists;
    }
    let joined =
        foreign::join(foreign, &|name| taken.get(name).or_else(|| said_of_built_in().get(name)).copied());
    joined.paths.iter().for_each(|(url, path)| lists.put(&Part::Path(url), path));
    joined.definitions.iter().for_each(|(name, schema)| lists.put(&Part::Definition(name), schema));
    let shared = shared_parameters();
    let others = joined.parameters.iter().filter(|(name, _)| !shared.contains(name.as_str()));
    others.for_each(|(name, parameter)| lists.put(&Part::Parameter(name), parameter));
    lists
}

/// What our own definitions say, for comparison with others'.
fn said_of_built_in() -> &'static HashMap<String, Said> {
    static SAID: OnceLock<HashMap<String, Said>> = OnceLock::new();
    SAID.get_or_init(|| {
        let mut all = HashMap::new();
        let built_in: Vec<&ResourceInfo> = kinds().resources().iter().collect();
        v2_schemas(&v2_discovery(&built_in), |name, schema| {
            all.insert(name.to_owned(), foreign::said(schema));
        });
        all
    })
}

fn v2_schemas(own_paths: &[Path], put: impl FnMut(&str, &Value)) {
    each_schema(Dialect::V2, v2_wanted(own_paths), &[], None, put);
}

/// The paths of what the server says about itself and about the groups of these resources.
fn v2_discovery(resources: &[&ResourceInfo]) -> Vec<Path> {
    let mut all: Vec<Path> = SERVER.into_iter().filter_map(paths::of_server).collect();
    all.extend([paths::discovery(Some(""), ""), paths::discovery(None, "")]);
    for (group, versions) in discovery::groups(resources) {
        if !group.is_empty() {
            all.push(paths::discovery(Some(group), ""));
        }
        all.extend(versions.iter().map(|version| paths::discovery(Some(group), version)));
    }
    all
}

fn shared_parameters() -> BTreeSet<&'static str> {
    use crate::parameters::{DELETE_COLLECTION, LIST, LOG, PATCH};
    [LIST, DELETE_COLLECTION, PATCH, LOG].concat().into_iter().collect()
}

/// The schemas of a version 2 document, but for what they refer to.
fn v2_wanted(own_paths: &[Path]) -> BTreeSet<String> {
    let mut wanted: BTreeSet<String> = kinds()
        .messages()
        .iter()
        .filter(|message| is_shown(message))
        .map(|one| one.name.to_owned())
        .collect();
    let fields = kinds().messages().iter().flat_map(|message| &message.fields);
    wanted.extend(fields.filter_map(|field| special(field.kind)));
    wanted.extend(own_paths.iter().flat_map(Path::schemas));
    wanted.insert(format!("{META}.Patch"));
    wanted
}

fn bearer() -> Value {
    json!({
        "description": "Bearer Token authentication",
        "in": "header",
        "name": "authorization",
        "type": "apiKey",
    })
}

/// The wanted schemas and all they refer to.
fn each_schema(
    dialect: Dialect,
    wanted: BTreeSet<String>,
    custom: &[Custom<'_>],
    group: Option<&str>,
    mut put: impl FnMut(&str, &Value),
) {
    let descriptions = Descriptions::load();
    let mut own: HashMap<String, Value> = HashMap::new();
    for one in custom {
        let name = paths::schema_name(&one.info.gvk);
        own.insert(paths::list_name(one.info), list_schema(one.info, &name, dialect));
        own.insert(name, one.schema.clone());
    }
    // Writing in the order they are found keeps one schema in memory, not all.
    let mut done: BTreeSet<String> = BTreeSet::new();
    let mut left: Vec<String> = wanted.into_iter().collect();
    left.extend(own.keys().cloned());
    while let Some(name) = left.pop() {
        if !done.insert(name.clone()) {
            continue;
        }
        if let Some(schema) = own.get(&name) {
            let refers = [format!("{META}.ObjectMeta"), format!("{META}.ListMeta")];
            left.extend(refers.into_iter().filter(|name| !done.contains(name)));
            put(&name, schema);
            continue;
        }
        let (schema, needed) = schema(&name, dialect, &descriptions, group);
        left.extend(needed.into_iter().filter(|name| !done.contains(name)));
        put(&name, &schema);
    }
}

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";

fn list_schema(info: &ResourceInfo, item: &str, dialect: Dialect) -> Value {
    json!({
        "description": format!("{} is a list of {}", info.list_kind(), info.gvk.kind),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": dialect.reference(&format!("{META}.ListMeta")),
            "items": {"type": "array", "items": dialect.reference(item)},
        },
        "x-kubernetes-group-version-kind":
            [{"group": info.gvk.group, "version": info.gvk.version, "kind": info.list_kind()}],
    })
}

/// One more member of the object that `text` is in the middle of.
fn member(text: &mut Vec<u8>, key: &str, value: &Value) {
    if !text.ends_with(b"{") {
        text.push(b',');
    }
    write(text, &key.into());
    text.push(b':');
    write(text, value);
}

fn write(text: &mut Vec<u8>, value: &Value) {
    // Values have string keys and a Vec takes every byte.
    serde_json::to_writer(text, value).expect("a JSON value always serializes");
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::{Gvk, Gvr};

    fn parsed(document: &Document) -> Value {
        let json = document.json();
        assert_eq!(json.len(), document.len());
        serde_json::from_slice(&json).expect("JSON")
    }

    /// Every `$ref` leads somewhere.
    fn check_references(value: &Value, root: &Value) {
        match value {
            Value::Object(map) => {
                if let Some(Value::String(reference)) = map.get("$ref") {
                    let pointer = reference.trim_start_matches('#');
                    assert!(root.pointer(pointer).is_some(), "unresolved reference {reference}");
                }
                map.values().for_each(|value| check_references(value, root));
            }
            Value::Array(items) => items.iter().for_each(|value| check_references(value, root)),
            _ => {}
        }
    }

    #[test]
    fn kubectl_finds_what_it_looks_for() {
        let apps = parsed(&v3("apis/apps/v1").expect("apps"));
        check_references(&apps, &apps);
        let deployment = "/components/schemas/io.k8s.api.apps.v1.Deployment";
        let template = "/components/schemas/io.k8s.api.core.v1.PodSpec/properties/containers";
        let item = "/paths/~1apis~1apps~1v1~1namespaces~1{namespace}~1deployments~1{name}";
        for (pointer, wanted) in [
            (
                format!("{deployment}/x-kubernetes-group-version-kind"),
                json!([{"group": "apps", "version": "v1", "kind": "Deployment"}]),
            ),
            (
                format!("{deployment}/properties/spec/allOf/0/$ref"),
                json!("#/components/schemas/io.k8s.api.apps.v1.DeploymentSpec"),
            ),
            (format!("{template}/x-kubernetes-patch-merge-key"), json!("name")),
            (format!("{template}/x-kubernetes-list-map-keys"), json!(["name"])),
            (format!("{item}/patch/parameters/2/name"), json!("fieldValidation")),
            (
                format!("{item}/patch/requestBody/content/application~1apply-patch+yaml/schema/$ref"),
                json!("#/components/schemas/io.k8s.apimachinery.pkg.apis.meta.v1.Patch"),
            ),
            (format!("{item}/put/operationId"), json!("replaceAppsV1NamespacedDeployment")),
        ] {
            assert_eq!(apps.pointer(&pointer), Some(&wanted), "{pointer}");
        }
    }

    #[test]
    fn every_document_is_whole() {
        let index: Value = serde_json::from_slice(&v3_index(&[])).expect("JSON");
        let paths = index["paths"].as_object().expect("paths");
        // As many as upstream has.
        assert_eq!(paths.len(), 47);
        for (path, place) in paths {
            let document = v3(path).expect("the index lists only existing documents");
            let url = place["serverRelativeURL"].as_str().expect("a URL");
            assert_eq!(url, format!("/openapi/v3/{path}?hash={}", document.hash));
            let parsed = parsed(&document);
            check_references(&parsed, &parsed);
        }
        assert!(v3("apis/nobody/v1").is_none());
    }

    #[test]
    fn version_two_is_whole_too() {
        let document = parsed(&v2());
        check_references(&document, &document);
        let parts = v2_protobuf();
        assert!(parts.len() > 500_000 && parts.json().starts_with(b"\x0a\x032.0"), "{}", parts.len());
        let secret = &document["definitions"]["io.k8s.api.core.v1.Secret"]["properties"]["data"];
        assert_eq!(secret["additionalProperties"], json!({"type": "string", "format": "byte"}));
    }

    #[test]
    fn custom_resources_join_in() {
        let info = ResourceInfo {
            gvr: Gvr::new("example.com", "v1", "widgets"),
            gvk: Gvk::new("example.com", "v1", "Widget"),
            list_kind: "".into(),
            singular: "widget".into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            namespaced: true,
            verbs: ["get", "list", "create"].map(Into::into).to_vec(),
            subresources: Vec::new(),
            collection: "example.com/widgets".into(),
            storage: Gvr::new("example.com", "v1", "widgets"),
            hashed: None,
            message: kinds().custom(),
        };
        let schema = json!({"type": "object", "properties": {"metadata":
            {"$ref": "#/components/schemas/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"}}});
        let custom = [Custom { info: &info, schema: &schema }];
        let document = v3_with("apis/example.com/v1", &custom, hash_of(b"one"));
        let parsed = parsed(&document);
        check_references(&parsed, &parsed);
        assert_eq!(parsed["components"]["schemas"]["com.example.v1.Widget"], schema);
        assert!(parsed["paths"]["/apis/example.com/v1/namespaces/{namespace}/widgets"]["post"].is_object());
        let index = v3_index(&[("apis/example.com/v1".to_owned(), document.hash.clone())]);
        assert!(String::from_utf8_lossy(&index).contains(&*document.hash));
        let old = schema.to_string().replace("#/components/schemas", "#/definitions");
        let old: Value = serde_json::from_str(&old).expect("JSON");
        let both = v2_with(&[Custom { info: &info, schema: &old }], &[]).json();
        let both: Value = serde_json::from_slice(&both).expect("JSON");
        check_references(&both, &both);
        assert!(both["definitions"]["com.example.v1.WidgetList"].is_object());
        let with = |schema: &Value| v2_protobuf_with(&[Custom { info: &info, schema }], &[]);
        let (first, second) = (with(&old), with(&json!({"type": "object"})));
        assert_eq!(first.json().len(), first.len());
        assert!(first.hash != second.hash && first.hash != v2_protobuf().hash);
        assert!(first.len() > v2_protobuf().len() + 1000, "{}", first.len());
    }
}
