//! Generates and caches complete OpenAPI documents.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{Read, Write};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use api_kinds::{EmulationVersion, FieldKind, MessageInfo, ResourceInfo, discovery, kinds};
use api_machinery::Gvk;
use bytes::Bytes;
use flate2::Crc;
use serde_json::{Value, json};
use sha2::Digest;

use crate::aggregated::{self, AggregatedSpec, DefinitionDigest};
use crate::descriptions::{self, FieldDescriptions};
use crate::enums;
use crate::gnostic;
use crate::paths::{self, PathItem};
use crate::schema::{OpenApiVersion, is_published, schema, special_schema_name};

/// Increment this when the generator's output changes for the same table, because clients cache documents by
/// hash.
const GENERATOR_VERSION: u32 = 4;

/// One OpenAPI document, stored in gzip form. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct OpenApiDocument {
    /// Identifies the content. Used in URLs (`?hash=`) and entity tags.
    pub hash: Arc<str>,
    body: DocumentBody,
    len: usize,
}

#[derive(Debug, Clone)]
enum DocumentBody {
    Gzip(Bytes),
    /// Parts that other documents may contain too. They are joined for each response.
    Chunks(Arc<[DocumentChunk]>),
}

#[derive(Debug, Clone)]
enum DocumentChunk {
    Text(Arc<DeflateChunk>),
    Schema(Arc<SchemaFragment>),
}

impl DocumentChunk {
    fn new(text: &[u8]) -> DocumentChunk {
        DocumentChunk::Text(Arc::new(DeflateChunk::new(text)))
    }

    fn deflated(&self) -> &DeflateChunk {
        match self {
            DocumentChunk::Text(chunk) => chunk,
            DocumentChunk::Schema(fragment) => &fragment.chunk,
        }
    }
}

/// The kind of document that a [`SchemaFragment`] is encoded for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FragmentEncoding {
    Json,
    V2Protobuf,
}

/// The schema of one custom resource, encoded and compressed as a part of a document.
///
/// It depends only on the kind and the schema, so the documents of all clusters with this resource can share it.
#[derive(Debug)]
pub struct SchemaFragment {
    chunk: DeflateChunk,
    content_hash: [u8; 32],
    definition_digest: DefinitionDigest,
}

impl SchemaFragment {
    /// `schema` describes one object in the document's OpenAPI version, including `apiVersion`, `kind` and
    /// `metadata`.
    pub fn new(gvk: &Gvk, schema: &Value, encoding: FragmentEncoding) -> SchemaFragment {
        let name = paths::schema_name(gvk);
        let mut text = Vec::new();
        match encoding {
            FragmentEncoding::Json => append_member(&mut text, &name, schema),
            FragmentEncoding::V2Protobuf => gnostic::append(&mut text, &V2Part::Definition(&name), schema),
        }
        SchemaFragment {
            chunk: DeflateChunk::new(&text),
            content_hash: sha2::Sha256::digest(&text).into(),
            definition_digest: aggregated::definition_digest(schema),
        }
    }
}

/// A custom resource to publish in addition to the built-in resources.
#[derive(Debug, Clone)]
pub struct CustomResourceSchema<'a> {
    pub info: &'a ResourceInfo,
    /// The schema in the document's OpenAPI version and encoding.
    pub schema: Arc<SchemaFragment>,
}

impl OpenApiDocument {
    pub(crate) fn new(hash: Arc<str>, json: &[u8]) -> OpenApiDocument {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        // Writing to a `Vec` cannot fail, so no error is returned.
        let written = encoder.write_all(json).and_then(|()| encoder.finish());
        let gzip = written.map(Bytes::from).unwrap_or_default();
        OpenApiDocument { hash, body: DocumentBody::Gzip(gzip), len: json.len() }
    }
    /// Builds a document from separately compressed chunks.
    fn from_chunks(hash: Arc<str>, chunks: Vec<DocumentChunk>) -> OpenApiDocument {
        let len = chunks.iter().map(|chunk| chunk.deflated().len).sum();
        OpenApiDocument { hash, body: DocumentBody::Chunks(chunks.into()), len }
    }
    /// Creates a document whose hash is computed from its content. Used for documents that are not built in.
    pub(crate) fn by_content(json: &[u8]) -> OpenApiDocument {
        OpenApiDocument::new(digest(&[json]), json)
    }
    /// Returns the body for a response with `Content-Encoding: gzip`.
    pub fn gzip(&self) -> Bytes {
        let chunks = match &self.body {
            DocumentBody::Gzip(gzip) => return gzip.clone(),
            DocumentBody::Chunks(chunks) => chunks,
        };
        let mut gzip = Vec::with_capacity(self.gzip_copy_bytes());
        let mut crc = Crc::new();
        // The gzip header: deflate, no file name, no timestamp, unknown OS. An empty final block follows the
        // chunks.
        gzip.extend_from_slice(&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff]);
        for chunk in chunks.iter().map(DocumentChunk::deflated) {
            gzip.extend_from_slice(&chunk.deflated);
            crc.combine(&chunk.crc);
        }
        gzip.extend_from_slice(&[3, 0]);
        gzip.extend_from_slice(&crc.sum().to_le_bytes());
        gzip.extend_from_slice(&crc.amount().to_le_bytes());
        gzip.into()
    }
    /// Returns the number of bytes that [`OpenApiDocument::gzip`] allocates.
    pub fn gzip_copy_bytes(&self) -> usize {
        const HEADER_AND_TRAILER_BYTES: usize = 20;
        let DocumentBody::Chunks(chunks) = &self.body else { return 0 };
        HEADER_AND_TRAILER_BYTES + chunks.iter().map(|chunk| chunk.deflated().deflated.len()).sum::<usize>()
    }
    /// Returns the decompressed document, for the rare client that does not accept gzip.
    pub fn json(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.len);
        let read = flate2::read::GzDecoder::new(&self.gzip()[..]).read_to_end(&mut out);
        // The data was compressed by this type and is immutable, so decompression cannot fail.
        read.map(|_| out).unwrap_or_default()
    }
    /// Returns the uncompressed length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// A separately compressed part of a document. It has no back-references to earlier data and ends on a byte
/// boundary, so chunks can be concatenated.
#[derive(Debug)]
struct DeflateChunk {
    deflated: Vec<u8>,
    crc: Crc,
    len: usize,
}

impl DeflateChunk {
    fn new(text: &[u8]) -> DeflateChunk {
        let mut crc = Crc::new();
        crc.update(text);
        if text.is_empty() {
            return DeflateChunk { deflated: Vec::new(), crc, len: 0 };
        }
        let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::default());
        // Writing to a `Vec` cannot fail. Flush without finishing the stream, because more chunks follow.
        let written = encoder.write_all(text).and_then(|()| encoder.flush());
        let mut deflated = written.map(|()| std::mem::take(encoder.get_mut())).unwrap_or_default();
        deflated.shrink_to_fit();
        DeflateChunk { deflated, crc, len: text.len() }
    }
}

fn digest(parts: &[&[u8]]) -> Arc<str> {
    let mut hasher = sha2::Sha512::new();
    parts.iter().for_each(|part| hasher.update(part));
    hex::encode_upper(hasher.finalize()).into()
}

/// Returns the hash of a built-in document without generating it. The hash covers the generator's inputs and
/// the document's path.
fn built_in_hash(emulated: EmulationVersion, path: &str) -> Arc<str> {
    static SOURCES: OnceLock<Arc<str>> = OnceLock::new();
    let sources = SOURCES.get_or_init(|| {
        let (resources, messages) = kinds().sources();
        digest(&[
            resources.as_bytes(),
            messages.as_bytes(),
            descriptions::compressed(),
            enums::TABLE.as_bytes(),
            &GENERATOR_VERSION.to_be_bytes(),
        ])
    });
    digest(&[sources.as_bytes(), &[emulated.minor()], path.as_bytes()])
}

/// The documents generated so far. In practice there are few, because clients request only those for the
/// kinds that they use.
static DOCUMENT_CACHE: Mutex<BTreeMap<(EmulationVersion, String), OpenApiDocument>> =
    Mutex::new(BTreeMap::new());

fn get_or_generate(
    emulated: EmulationVersion,
    path: &str,
    generate: impl FnOnce() -> OpenApiDocument,
) -> OpenApiDocument {
    let lock = || DOCUMENT_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    let key = (emulated, path.to_owned());
    if let Some(document) = lock().get(&key) {
        return document.clone();
    }
    // Generate outside the lock. Concurrent callers may each generate the document, and their results are
    // identical. All clusters share the result, so the first one to ask does not pay for it.
    let document = base_memory::unaccounted(generate);
    lock().entry(key).or_insert(document).clone()
}

/// The non-resource endpoints that describe the server itself.
const SERVER_PATHS: [&str; 3] = ["version", ".well-known/openid-configuration", "openid/v1/jwks"];

/// Returns the built-in paths below `/openapi/v3`, such as `api/v1`, `apis/apps`, `apis/apps/v1` and
/// `version`.
fn v3_paths(emulated: EmulationVersion) -> Vec<String> {
    let mut paths: Vec<String> = ["api", "apis"].into_iter().chain(SERVER_PATHS).map(str::to_owned).collect();
    for (group, versions) in discovery::groups(&emulated.served_resources()) {
        match group {
            "" => paths.extend(versions.iter().map(|version| format!("api/{version}"))),
            group => {
                paths.push(format!("apis/{group}"));
                paths.extend(versions.iter().map(|version| format!("apis/{group}/{version}")));
            }
        }
    }
    paths
}

/// Returns the JSON for `/openapi/v3`, which lists the URL of each document.
///
/// `custom_documents` holds the paths and hashes of the documents with custom resources. They replace
/// built-in documents with the same path.
pub fn v3_index(emulated: EmulationVersion, custom_documents: &[(String, Arc<str>)]) -> Vec<u8> {
    let mut hashes: BTreeMap<String, Arc<str>> =
        v3_paths(emulated).into_iter().map(|path| (path.clone(), built_in_hash(emulated, &path))).collect();
    hashes.extend(custom_documents.iter().cloned());
    let paths: serde_json::Map<String, Value> = hashes
        .into_iter()
        .map(|(path, hash)| {
            let url = format!("/openapi/v3/{path}?hash={hash}");
            (path, json!({"serverRelativeURL": url}))
        })
        .collect();
    json!({"paths": paths}).to_string().into_bytes()
}

/// Returns the built-in v3 document for `path`, the part of the URL after `/openapi/v3/`. Returns `None` for
/// an unknown path.
pub fn v3(emulated: EmulationVersion, path: &str) -> Option<OpenApiDocument> {
    if !v3_paths(emulated).iter().any(|candidate| candidate == path) {
        return None;
    }
    Some(get_or_generate(emulated, path, || {
        OpenApiDocument::new(
            built_in_hash(emulated, path),
            &[&v3_json_start(emulated, path, &[])[..], V3_END].concat(),
        )
    }))
}

/// Generates the v3 document of a group version with custom resources. The result is not cached, so the
/// caller should cache it.
///
/// `path` has the form `apis/GROUP/VERSION`. `hash` identifies the inputs, so that the index can list the
/// document before it is generated. See [`custom_hash`].
pub fn v3_with(
    emulated: EmulationVersion,
    path: &str,
    custom: &[CustomResourceSchema<'_>],
    hash: Arc<str>,
) -> OpenApiDocument {
    let mut chunks = vec![DocumentChunk::new(&v3_json_start(emulated, path, custom))];
    chunks.extend(schema_chunks(custom));
    chunks.push(DocumentChunk::new(V3_END));
    OpenApiDocument::from_chunks(hash, chunks)
}

fn schema_chunks(custom: &[CustomResourceSchema<'_>]) -> Vec<DocumentChunk> {
    custom.iter().map(|resource| DocumentChunk::Schema(resource.schema.clone())).collect()
}

/// Returns the hash for a document with custom resources. `custom` is any data that changes whenever those
/// resources change.
pub fn custom_hash(emulated: EmulationVersion, custom: &[u8]) -> Arc<str> {
    let built_in = built_in_hash(emulated, "custom");
    digest(&[built_in.as_bytes(), custom])
}

const V3_END: &[u8] = b"}}}";

/// Returns a v3 document up to its last schemas, which are the fragments of `custom`. [`V3_END`] follows them.
fn v3_json_start(emulated: EmulationVersion, path: &str, custom: &[CustomResourceSchema<'_>]) -> Vec<u8> {
    let parts: Vec<&str> = path.split('/').collect();
    let (group, version) = match parts[..] {
        ["api", version] => ("", version),
        ["apis", group, version] => (group, version),
        _ => ("", ""),
    };
    let mut resources: Vec<&ResourceInfo> = emulated.served_resources();
    resources.extend(custom.iter().map(|resource| resource.info));
    let mut paths: Vec<PathItem> = match parts[..] {
        _ if SERVER_PATHS.contains(&path) => paths::for_server_endpoint(path).into_iter().collect(),
        ["api"] => vec![paths::discovery(Some(""), "")],
        ["apis"] => vec![paths::discovery(None, "")],
        ["apis", group] => vec![paths::discovery(Some(group), "")],
        _ => vec![paths::discovery(Some(group), version)],
    };
    if !version.is_empty() {
        let in_group_version =
            resources.iter().filter(|info| info.gvr.group == group && info.gvr.version == version);
        paths.extend(in_group_version.flat_map(|info| paths::for_resource(info, true)));
    }
    paths.sort_by(|a, b| a.url.cmp(&b.url));

    let mut out = Vec::with_capacity(1 << 16);
    out.extend_from_slice(b"{\"openapi\":\"3.0.0\",\"info\":");
    append_json(&mut out, &info_section(emulated));
    out.extend_from_slice(b",\"paths\":{");
    for path in &paths {
        append_member(&mut out, &path.url, &path.render(OpenApiVersion::V3));
    }
    out.extend_from_slice(b"},\"components\":{\"securitySchemes\":{\"BearerToken\":");
    append_json(&mut out, &bearer_token_scheme());
    out.extend_from_slice(b"},\"schemas\":{");
    let roots = paths.iter().flat_map(PathItem::schemas).collect();
    let group_version = format!("{group}/{version}");
    let put = |name: &str, schema: &Value| append_member(&mut out, name, schema);
    for_each_schema(emulated, OpenApiVersion::V3, roots, custom, Some(&group_version), put);
    out
}

/// Returns `/openapi/v2` with only the built-in kinds.
pub fn v2(emulated: EmulationVersion, encoding: V2Encoding) -> OpenApiDocument {
    get_or_generate(emulated, encoding.name(), || v2_with(emulated, encoding, &[], &[]))
}

/// The encoding of a v2 document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum V2Encoding {
    Json,
    /// `application/com.github.proto-openapi.spec.v2.v1.0+protobuf`. [`OpenApiDocument::json`] then returns those bytes.
    Protobuf,
}

impl V2Encoding {
    /// Returns a name for the document in caches.
    pub fn name(self) -> &'static str {
        match self {
            V2Encoding::Json => "v2",
            V2Encoding::Protobuf => "v2.pb",
        }
    }
}

/// Identifies the position of a value in a v2 document.
pub(crate) enum V2Part<'a> {
    /// All top-level fields other than paths, definitions and parameters.
    Head,
    Path(&'a str),
    Definition(&'a str),
    Parameter(&'a str),
}

/// The three encoded sections of a v2 document: paths (preceded by the head), definitions and parameters.
/// Each can be followed by the same section of another instance.
struct V2Sections {
    encoding: V2Encoding,
    texts: [Vec<u8>; 3],
}

impl V2Sections {
    /// Creates empty sections, which can be appended to existing ones.
    fn new(encoding: V2Encoding) -> V2Sections {
        V2Sections { encoding, texts: Default::default() }
    }

    fn put(&mut self, part: &V2Part<'_>, value: &Value) {
        let (section_index, key) = match part {
            V2Part::Head => (0, ""),
            V2Part::Path(url) => (0, *url),
            V2Part::Definition(name) => (1, *name),
            V2Part::Parameter(name) => (2, *name),
        };
        let text = &mut self.texts[section_index];
        match self.encoding {
            V2Encoding::Protobuf => gnostic::append(text, part, value),
            V2Encoding::Json => append_member(text, key, value),
        }
    }
}

/// Generates `/openapi/v2` with custom resources and aggregated APIs. The result is not cached, so the caller
/// should cache it.
///
/// The built-in part, which is most of the document, is reused in its compressed form.
pub fn v2_with(
    emulated: EmulationVersion,
    encoding: V2Encoding,
    custom: &[CustomResourceSchema<'_>],
    aggregated_specs: &[Arc<AggregatedSpec>],
) -> OpenApiDocument {
    type BuiltInChunks = Arc<OnceLock<[DocumentChunk; 3]>>;
    static BUILT_IN: Mutex<BTreeMap<(EmulationVersion, &str), BuiltInChunks>> = Mutex::new(BTreeMap::new());

    let variant = (emulated, encoding.name());
    let chunks = BUILT_IN.lock().unwrap_or_else(PoisonError::into_inner).entry(variant).or_default().clone();
    let [paths, definitions, parameters] = chunks.get_or_init(|| {
        base_memory::unaccounted(|| {
            v2_built_in(emulated, encoding).texts.each_ref().map(|text| DocumentChunk::new(text))
        })
    });

    let cluster_sections = v2_cluster_specific(emulated, encoding, custom, aggregated_specs);
    let [cluster_paths, cluster_definitions, cluster_parameters] = &cluster_sections.texts;

    let built_in = built_in_hash(emulated, encoding.name());
    let schemas: Vec<u8> = custom.iter().flat_map(|resource| resource.schema.content_hash).collect();
    let hash = match cluster_sections.texts.iter().all(Vec::is_empty) {
        true => built_in,
        false => {
            digest(&[built_in.as_bytes(), cluster_paths, cluster_definitions, &schemas, cluster_parameters])
        }
    };

    let [cluster_paths, cluster_definitions, cluster_parameters] =
        cluster_sections.texts.each_ref().map(|text| DocumentChunk::new(text));
    let end = DocumentChunk::new(if encoding == V2Encoding::Json { b"}}" } else { b"" });
    let mut chunks = vec![paths.clone(), cluster_paths, definitions.clone(), cluster_definitions];
    chunks.extend(schema_chunks(custom));
    chunks.extend([parameters.clone(), cluster_parameters, end]);
    OpenApiDocument::from_chunks(hash, chunks)
}

/// Generates the sections that all clusters share.
fn v2_built_in(emulated: EmulationVersion, encoding: V2Encoding) -> V2Sections {
    let mut sections = V2Sections::new(encoding);
    let head = json!({
        "swagger": "2.0",
        "info": info_section(emulated),
        "security": [{"BearerToken": []}],
        "securityDefinitions": {"BearerToken": bearer_token_scheme()},
    });

    match encoding {
        V2Encoding::Protobuf => sections.put(&V2Part::Head, &head),
        V2Encoding::Json => {
            let [paths, definitions, parameters] = &mut sections.texts;
            paths.push(b'{');
            head.as_object().into_iter().flatten().for_each(|(key, value)| append_member(paths, key, value));
            paths.extend_from_slice(b",\"paths\":{");
            definitions.extend_from_slice(b"},\"definitions\":{");
            parameters.extend_from_slice(b"},\"parameters\":{");
        }
    }

    let built_in = emulated.served_resources();
    let discovery_paths = v2_discovery(&built_in);
    let resource_paths = built_in.iter().flat_map(|info| paths::for_resource(info, true));
    for path in discovery_paths.iter().chain(&resource_paths.collect::<Vec<PathItem>>()) {
        sections.put(&V2Part::Path(&path.url), &path.render(OpenApiVersion::V2));
    }

    v2_schemas(emulated, &discovery_paths, |name, schema| sections.put(&V2Part::Definition(name), schema));
    for name in shared_parameters() {
        sections.put(&V2Part::Parameter(name), &paths::parameter(name, OpenApiVersion::V2));
    }
    sections
}

/// Generates the sections for one cluster's custom resources and aggregated APIs, without the fragments of `custom`.
fn v2_cluster_specific(
    emulated: EmulationVersion,
    encoding: V2Encoding,
    custom: &[CustomResourceSchema<'_>],
    aggregated_specs: &[Arc<AggregatedSpec>],
) -> V2Sections {
    let mut sections = V2Sections::new(encoding);
    if custom.is_empty() && aggregated_specs.is_empty() {
        return sections;
    }

    let built_in = emulated.served_resources();
    let built_in_urls: BTreeSet<String> = v2_discovery(&built_in).into_iter().map(|path| path.url).collect();
    let infos: Vec<&ResourceInfo> = custom.iter().map(|resource| resource.info).collect();
    let discovery = v2_discovery(&infos).into_iter().filter(|path| !built_in_urls.contains(&path.url));
    for path in discovery.chain(infos.iter().flat_map(|info| paths::for_resource(info, false))) {
        sections.put(&V2Part::Path(&path.url), &path.render(OpenApiVersion::V2));
    }

    let mut custom_digests: HashMap<String, DefinitionDigest> = HashMap::new();
    for resource in custom {
        let name = paths::schema_name(&resource.info.gvk);
        let list = list_schema(resource.info, &name, OpenApiVersion::V2);
        let list_name = paths::list_name(resource.info);
        sections.put(&V2Part::Definition(&list_name), &list);
        if !aggregated_specs.is_empty() {
            custom_digests.insert(list_name, aggregated::definition_digest(&list));
            custom_digests.insert(name, resource.schema.definition_digest);
        }
    }

    if aggregated_specs.is_empty() {
        return sections;
    }

    let joined = aggregated::join(aggregated_specs, &|name| {
        custom_digests.get(name).or_else(|| built_in_digests(emulated).get(name)).copied()
    });
    joined.paths.iter().for_each(|(url, path)| sections.put(&V2Part::Path(url), path));
    joined.definitions.iter().for_each(|(name, schema)| sections.put(&V2Part::Definition(name), schema));
    let shared = shared_parameters();
    let extra_parameters = joined.parameters.iter().filter(|(name, _)| !shared.contains(name.as_str()));
    extra_parameters.for_each(|(name, parameter)| sections.put(&V2Part::Parameter(name), parameter));
    sections
}

/// Returns the digests of the built-in definitions, for comparison with those of aggregated API servers.
fn built_in_digests(emulated: EmulationVersion) -> &'static HashMap<String, DefinitionDigest> {
    static DIGESTS: [OnceLock<HashMap<String, DefinitionDigest>>; EmulationVersion::COUNT] =
        [const { OnceLock::new() }; EmulationVersion::COUNT];
    DIGESTS[emulated.index()].get_or_init(|| {
        let mut digests = HashMap::new();
        let built_in = emulated.served_resources();
        v2_schemas(emulated, &v2_discovery(&built_in), |name, schema| {
            digests.insert(name.to_owned(), aggregated::definition_digest(schema));
        });
        digests
    })
}

fn v2_schemas(emulated: EmulationVersion, discovery_paths: &[PathItem], put: impl FnMut(&str, &Value)) {
    for_each_schema(emulated, OpenApiVersion::V2, v2_root_schemas(emulated, discovery_paths), &[], None, put);
}

/// Returns the server's own paths and the discovery paths for the groups of `resources`.
fn v2_discovery(resources: &[&ResourceInfo]) -> Vec<PathItem> {
    let mut items: Vec<PathItem> = SERVER_PATHS.into_iter().filter_map(paths::for_server_endpoint).collect();
    items.extend([paths::discovery(Some(""), ""), paths::discovery(None, "")]);
    for (group, versions) in discovery::groups(resources) {
        if !group.is_empty() {
            items.push(paths::discovery(Some(group), ""));
        }
        items.extend(versions.iter().map(|version| paths::discovery(Some(group), version)));
    }
    items
}

fn shared_parameters() -> BTreeSet<&'static str> {
    use crate::parameters::{DELETE_COLLECTION, LIST, LOG, PATCH};
    [LIST, DELETE_COLLECTION, PATCH, LOG].concat().into_iter().collect()
}

/// Returns the schema names that a v2 document starts from. Referenced schemas are added later.
fn v2_root_schemas(emulated: EmulationVersion, discovery_paths: &[PathItem]) -> BTreeSet<String> {
    // Nested messages are found through the fields of this version.
    let published = || kinds().messages().iter().filter(|message| is_published(message));
    let nested: BTreeSet<_> = published()
        .flat_map(MessageInfo::json_fields)
        .filter_map(|field| match field.kind {
            FieldKind::Message(id) => Some(id),
            _ => None,
        })
        .collect();
    let hidden_lists: Vec<String> =
        emulated.hidden_resources().into_iter().map(ResourceInfo::list_kind).collect();
    let mut roots: BTreeSet<String> = published()
        .filter(|message| !nested.contains(&message.id))
        .filter(|message| hidden_lists.iter().all(|list| list != message.short_name()))
        .map(|message| message.name.to_owned())
        .collect();

    let fields = kinds().messages().iter().flat_map(|message| &message.fields);
    roots.extend(fields.filter_map(|field| special_schema_name(field.kind)));
    roots.extend(discovery_paths.iter().flat_map(PathItem::schemas));
    roots.insert(format!("{META}.Patch"));
    roots
}

fn info_section(emulated: EmulationVersion) -> Value {
    json!({"title": "Kubernetes", "version": emulated.git_version()})
}

fn bearer_token_scheme() -> Value {
    json!({
        "description": "Bearer Token authentication",
        "in": "header",
        "name": "authorization",
        "type": "apiKey",
    })
}

/// Calls `put` for each schema in `roots` and for every schema that they refer to, except for the
/// fragments of `custom`.
fn for_each_schema(
    emulated: EmulationVersion,
    openapi_version: OpenApiVersion,
    roots: BTreeSet<String>,
    custom: &[CustomResourceSchema<'_>],
    group: Option<&str>,
    mut put: impl FnMut(&str, &Value),
) {
    let descriptions = FieldDescriptions::load();
    let mut custom_schemas: BTreeMap<String, Value> = BTreeMap::new();
    let mut visited: BTreeSet<String> = BTreeSet::new();
    for resource in custom {
        let name = paths::schema_name(&resource.info.gvk);
        custom_schemas
            .insert(paths::list_name(resource.info), list_schema(resource.info, &name, openapi_version));
        visited.insert(name);
    }

    // Writing each schema as it is found keeps only one in memory at a time.
    let mut pending: Vec<String> = roots.into_iter().collect();
    pending.extend(custom_schemas.keys().cloned());
    while let Some(name) = pending.pop() {
        if !visited.insert(name.clone()) {
            continue;
        }
        if let Some(schema) = custom_schemas.get(&name) {
            let refers = [format!("{META}.ObjectMeta"), format!("{META}.ListMeta")];
            pending.extend(refers.into_iter().filter(|name| !visited.contains(name)));
            put(&name, schema);
            continue;
        }

        let (schema, needed) = schema(emulated, &name, openapi_version, &descriptions, group);
        pending.extend(needed.into_iter().filter(|name| !visited.contains(name)));
        put(&name, &schema);
    }
}

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";

fn list_schema(info: &ResourceInfo, item: &str, openapi_version: OpenApiVersion) -> Value {
    json!({
        "description": format!("{} is a list of {}", info.list_kind(), info.gvk.kind),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": openapi_version.reference(&format!("{META}.ListMeta")),
            "items": {"type": "array", "items": openapi_version.reference(item)},
        },
        "x-kubernetes-group-version-kind":
            [{"group": info.gvk.group, "version": info.gvk.version, "kind": info.list_kind()}],
    })
}

/// Appends a member to the JSON object that is currently open in `text`.
fn append_member(text: &mut Vec<u8>, key: &str, value: &Value) {
    if !text.ends_with(b"{") {
        text.push(b',');
    }
    append_json(text, &key.into());
    text.push(b':');
    append_json(text, value);
}

fn append_json(text: &mut Vec<u8>, value: &Value) {
    // Serialization cannot fail: a `Value` has string keys, and writing to a `Vec` always succeeds.
    serde_json::to_writer(text, value).expect("a JSON value always serializes");
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::Gvr;

    /// The version of the upstream server that gave the expected values.
    fn version() -> EmulationVersion {
        EmulationVersion::closest_to(36)
    }

    fn parsed(document: &OpenApiDocument) -> Value {
        let json = document.json();
        assert_eq!(json.len(), document.len());
        serde_json::from_slice(&json).expect("JSON")
    }

    /// Checks that every `$ref` resolves.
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
    fn v3_has_fields_that_kubectl_needs() {
        let apps = parsed(&v3(version(), "apis/apps/v1").expect("apps"));
        check_references(&apps, &apps);

        let deployment = "/components/schemas/io.k8s.api.apps.v1.Deployment";
        let template = "/components/schemas/io.k8s.api.core.v1.PodSpec/properties/containers";
        let item = "/paths/~1apis~1apps~1v1~1namespaces~1{namespace}~1deployments~1{name}";
        for (pointer, expected) in [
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
            assert_eq!(apps.pointer(&pointer), Some(&expected), "{pointer}");
        }
    }

    #[test]
    fn all_v3_documents_have_valid_references() {
        let index: Value = serde_json::from_slice(&v3_index(version(), &[])).expect("JSON");
        let paths = index["paths"].as_object().expect("paths");
        // Upstream has the same number of documents.
        assert_eq!(paths.len(), 47);
        for (path, entry) in paths {
            let document = v3(version(), path).expect("the index lists only existing documents");
            let url = entry["serverRelativeURL"].as_str().expect("a URL");
            assert_eq!(url, format!("/openapi/v3/{path}?hash={}", document.hash));
            let parsed = parsed(&document);
            check_references(&parsed, &parsed);
        }
        assert!(v3(version(), "apis/nobody/v1").is_none());
    }

    #[test]
    fn v2_document_has_valid_references() {
        let document = parsed(&v2(version(), V2Encoding::Json));
        check_references(&document, &document);
        let parts = v2(version(), V2Encoding::Protobuf);
        assert!(parts.len() > 500_000 && parts.json().starts_with(b"\x0a\x032.0"), "{}", parts.len());
        let secret = &document["definitions"]["io.k8s.api.core.v1.Secret"]["properties"]["data"];
        assert_eq!(secret["additionalProperties"], json!({"type": "string", "format": "byte"}));
        assert!(document["paths"]["/api/v1/watch/pods"]["get"].is_object());
        assert_eq!(document["definitions"].to_string().matches("\"enum\":[").count(), 98);
    }

    #[test]
    fn enums_are_listed_for_values_items_and_map_entries() {
        let core = parsed(&v3(version(), "api/v1").expect("core"));
        for (message, pointer, expected) in [
            ("PodSpec", "restartPolicy/enum", json!(["Always", "Never", "OnFailure"])),
            ("ServiceSpec", "ipFamilies/items/enum", json!(["", "IPv4", "IPv6"])),
            (
                "PersistentVolumeClaimStatus",
                "allocatedResourceStatuses/additionalProperties/enum/0",
                json!("ControllerResizeInProgress"),
            ),
        ] {
            let pointer = format!("/components/schemas/io.k8s.api.core.v1.{message}/properties/{pointer}");
            assert_eq!(core.pointer(&pointer), Some(&expected), "{pointer}");
        }
    }

    #[test]
    fn custom_resources_are_included() {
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
            storage_hash_gvk: None,
            message: kinds().custom(),
        };

        let schema = json!({"type": "object", "properties": {"metadata":
            {"$ref": "#/components/schemas/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"}}});
        let with_schema = |schema: &Value, encoding| {
            [CustomResourceSchema {
                info: &info,
                schema: Arc::new(SchemaFragment::new(&info.gvk, schema, encoding)),
            }]
        };

        let custom = with_schema(&schema, FragmentEncoding::Json);
        let document = v3_with(version(), "apis/example.com/v1", &custom, custom_hash(version(), b"one"));
        assert_eq!(document.gzip().len(), document.gzip_copy_bytes());
        assert_eq!(Arc::strong_count(&custom[0].schema), 2, "the document shares the fragment");
        let parsed = parsed(&document);
        check_references(&parsed, &parsed);
        assert_eq!(parsed["components"]["schemas"]["com.example.v1.Widget"], schema);
        assert!(parsed["paths"]["/apis/example.com/v1/namespaces/{namespace}/widgets"]["post"].is_object());

        let index = v3_index(version(), &[("apis/example.com/v1".to_owned(), document.hash.clone())]);
        assert!(String::from_utf8_lossy(&index).contains(&*document.hash));

        let v2_schema = schema.to_string().replace("#/components/schemas", "#/definitions");
        let v2_schema: Value = serde_json::from_str(&v2_schema).expect("JSON");
        let v2_document =
            v2_with(version(), V2Encoding::Json, &with_schema(&v2_schema, FragmentEncoding::Json), &[])
                .json();
        let v2_document: Value = serde_json::from_slice(&v2_document).expect("JSON");
        check_references(&v2_document, &v2_document);
        assert_eq!(v2_document["definitions"]["com.example.v1.Widget"], v2_schema);
        assert!(v2_document["definitions"]["com.example.v1.WidgetList"].is_object());

        let protobuf_with = |schema: &Value| {
            v2_with(version(), V2Encoding::Protobuf, &with_schema(schema, FragmentEncoding::V2Protobuf), &[])
        };
        let first = protobuf_with(&v2_schema);
        let second = protobuf_with(&json!({"type": "object"}));
        assert_eq!(first.json().len(), first.len());
        assert!(first.hash != second.hash && first.hash != v2(version(), V2Encoding::Protobuf).hash);
        assert!(first.len() > v2(version(), V2Encoding::Protobuf).len() + 1000, "{}", first.len());
    }

    #[test]
    fn older_versions_lack_the_newer_fields_and_kinds() {
        for minor in [36, 37] {
            let document = parsed(&v2(EmulationVersion::closest_to(minor), V2Encoding::Json));
            check_references(&document, &document);
            let text = document.to_string();
            for name in [
                "\"bindMountOptions\"",
                "v1.EvictionResponder",
                "v1.DeviceTaintRule",
                "/apis/storagemigration",
            ] {
                assert_eq!(text.contains(name), minor == 37, "{name} in 1.{minor}");
            }
        }
    }
}
