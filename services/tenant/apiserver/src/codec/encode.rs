//! Encodes objects, documents and errors in the negotiated format. Lists are encoded in `lists`.
//!
//! Everything is first built as compact JSON, mostly by copying stored bytes, and then converted to YAML,
//! protobuf or indented JSON. Large bodies are compressed.

use std::io::Write;
use std::sync::Arc;

use api_machinery::{Document, Gvk, Object, Status, truncate_text};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER, VARY};
use http::{HeaderValue, StatusCode};
use jiff::Timestamp;
use serde_json::json;
use sha2::{Digest, Sha256};
use tenant_registry::{ObjectList, ResourceHandle};
use tenant_request_budget::{offload_request, reserve, reserve_to_decode};

use crate::codec::negotiate::{MediaType, MetaVersion, NegotiatedFormat, Representation};
use crate::codec::tables::{self, IncludeObject};
use crate::codec::transcode;
use crate::transport::body::{Response, full};

/// Minimum body size worth compressing. This is upstream's threshold.
pub(crate) const GZIP_MIN_BYTES: usize = 128 * 1024;

/// The worst case for a protobuf response: a copy of the JSON, and twice the largest message for it.
const PROTOBUF_BYTES_PER_JSON_BYTE: usize = 9;
/// Up to this size, that worst case fits into the first reservation of a request.
const MAX_UNESTIMATED_BYTES: usize = 14 * 1024;

const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

const STATUS: Gvk = Gvk::new("", "v1", "Status");

/// Encoding options for one response.
#[derive(Debug, Clone, Copy)]
pub struct ResponseFormat {
    pub negotiated: NegotiatedFormat,
    pub gzip: bool,
    pub include: IncludeObject,
    /// For ages in tables.
    pub now: Timestamp,
}

/// Prepares the running request to encode `json` in `format`. A write has already reserved enough.
pub async fn reserve_for(format: &ResponseFormat, json: &[u8]) {
    // Estimating would be another pass over the object, and the worst case of a small object is cheap to reserve.
    if format.negotiated.media == MediaType::Protobuf && json.len() <= MAX_UNESTIMATED_BYTES {
        return reserve(PROTOBUF_BYTES_PER_JSON_BYTE * json.len()).await;
    }
    if !format.negotiated.is_verbatim() {
        return reserve_to_decode(json).await;
    }
    reserve(2 * json.len()).await;
    if format.gzip && json.len() >= GZIP_MIN_BYTES {
        offload_request().await;
    }
}

impl NegotiatedFormat {
    /// Returns true if objects are sent as they are stored, without parsing them.
    pub fn is_verbatim(self) -> bool {
        self.media == MediaType::Json && !self.pretty && self.representation == Representation::Object
    }

    /// Returns the kind as which one object of `resource` is sent.
    pub fn object_gvk(self, resource: &ResourceHandle) -> Gvk {
        match self.representation {
            Representation::Object => resource.gvk.clone(),
            Representation::PartialMetadata => self.meta_version.gvk("PartialObjectMetadata"),
            Representation::Table => self.meta_version.gvk("Table"),
        }
    }
}

/// Shortens the message and the details of `status` to about `max_bytes` each. They may repeat a client's text.
pub fn truncate_status(status: &mut Status, max_bytes: usize) {
    let truncate = |text: &mut String| *text = truncate_text(text, max_bytes).into_owned();
    truncate(&mut status.message);
    let Some(details) = &mut status.details else { return };
    [&mut details.name, &mut details.group, &mut details.kind].into_iter().for_each(truncate);
    let mut bytes = 0;
    details.causes.retain_mut(|cause| {
        let has_room = bytes < max_bytes;
        truncate(&mut cause.message);
        bytes += cause.reason.len() + cause.message.len() + cause.field.len() + 1;
        has_room
    });
}

/// Encodes one stored object.
pub fn object(
    format: &ResponseFormat,
    code: u16,
    resource: &ResourceHandle,
    object: &Arc<Object>,
) -> Result<Response, Status> {
    let json = event_object(format.negotiated, resource, object, format.include, true, format.now);
    if format.negotiated.representation == Representation::Table {
        return Ok(table(format, code, json));
    }
    response_from_json(format, code, json, &format.negotiated.object_gvk(resource))
}

/// Encodes a document that is not stored and has its own `apiVersion` and `kind`.
pub fn document(format: &ResponseFormat, code: u16, document: &Document) -> Result<Response, Status> {
    if format.negotiated.representation == Representation::Table && document.kind() == "Scale" {
        return Ok(table(format, code, tables::render_scale(document, format)?));
    }
    let gvk = Gvk::parse(document.api_version(), document.kind()).unwrap_or(STATUS);
    let json = serde_json::to_vec(document).map_err(|cause| Status::internal(cause.to_string()))?;
    response_from_json(format, code, json, &gvk)
}

/// Encodes a `Status`: an error, or the result of a successful delete.
pub fn status(status: &Status, negotiated: NegotiatedFormat) -> Response {
    status_with_code(status, if status.code == 0 { 500 } else { status.code }, negotiated)
}

/// Like `status`, but uses `code` as the HTTP status regardless of `status.code`.
pub fn status_with_code(status: &Status, code: u16, negotiated: NegotiatedFormat) -> Response {
    let json = serde_json::to_vec(status).unwrap_or_default();
    let format =
        ResponseFormat { negotiated, gzip: false, include: IncludeObject::None, now: Timestamp::UNIX_EPOCH };
    let mut response = response_from_json(&format, code, json.clone(), &STATUS)
        .unwrap_or_else(|_| bytes(false, code, MediaType::Json.content_type(), json));
    let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    if seconds > 0 {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// `{"kind":"PartialObjectMetadata",…,"metadata":{…}}`
pub fn partial_metadata(object: &Object, version: MetaVersion, out: &mut Vec<u8>) {
    out.extend_from_slice(b"{\"kind\":\"PartialObjectMetadata\",\"apiVersion\":\"");
    out.extend_from_slice(version.api_version().as_bytes());
    out.extend_from_slice(b"\",");
    object.write_metadata_member(out);
    out.push(b'}');
}

pub(crate) fn table(format: &ResponseFormat, code: u16, json: Vec<u8>) -> Response {
    let content_type = match format.negotiated.media {
        MediaType::Yaml => "application/yaml",
        // Upstream sends no media type parameters here, and clients inspect the body.
        _ => "application/json",
    };
    let body = match format.negotiated.media {
        MediaType::Yaml => transcode::table_to_yaml(&json).unwrap_or(json),
        _ => with_newline(format.negotiated, json),
    };
    bytes(format.gzip, code, content_type, body)
}

/// Converts JSON to the negotiated encoding and builds the response.
pub(crate) fn response_from_json(
    format: &ResponseFormat,
    code: u16,
    json: Vec<u8>,
    gvk: &Gvk,
) -> Result<Response, Status> {
    let body = body(format.negotiated, json, gvk)?;
    Ok(bytes(format.gzip, code, format.negotiated.media.content_type(), body))
}

/// Converts JSON to the negotiated encoding.
pub fn body(negotiated: NegotiatedFormat, json: Vec<u8>, gvk: &Gvk) -> Result<Vec<u8>, Status> {
    match negotiated.media {
        MediaType::Json => Ok(with_newline(negotiated, json)),
        MediaType::Yaml => transcode::json_to_yaml(&json),
        MediaType::Protobuf => transcode::json_to_protobuf(gvk, &json),
    }
}

fn with_newline(negotiated: NegotiatedFormat, json: Vec<u8>) -> Vec<u8> {
    let mut json = if negotiated.pretty { transcode::indent(&json) } else { json };
    json.push(b'\n');
    json
}

/// Builds a response from an encoded body, compressing it if the client accepts gzip and it is large enough.
pub fn bytes(gzip: bool, code: u16, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let body: Bytes = body.into();
    let gzipped = (gzip && body.len() >= GZIP_MIN_BYTES).then(|| compress(&body)).flatten();
    let compressed = gzipped.is_some();
    let mut response = Response::new(full(gzipped.unwrap_or(body)));
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if compressed {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    response
}

/// An entity tag of `body`'s content, quotes included.
pub fn etag(body: &[u8]) -> String {
    let hash: String = Sha256::digest(body).iter().take(16).map(|byte| format!("{byte:02X}")).collect();
    format!("\"{hash}\"")
}

fn compress(body: &Bytes) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 4), Compression::fast());
    encoder.write_all(body).ok()?;
    encoder.finish().ok().map(Bytes::from)
}

/// Encodes the object of a watch event as compact JSON.
pub fn event_object(
    negotiated: NegotiatedFormat,
    resource: &ResourceHandle,
    object: &Arc<Object>,
    include: IncludeObject,
    columns: bool,
    now: Timestamp,
) -> Vec<u8> {
    let version = negotiated.meta_version;
    match negotiated.representation {
        Representation::Object => object.to_json(&resource.gvk),
        Representation::PartialMetadata => {
            let mut out = Vec::new();
            partial_metadata(object, version, &mut out);
            out
        }
        Representation::Table => {
            let head = ObjectList { revision: object.header.revision, ..ObjectList::default() };
            let row = tables::row(resource, object, include, version, now);
            tables::render(resource, vec![row], &head, version, columns)
        }
    }
}

/// Encodes the bookmark that ends the initial events of a Table watch. A Table has no annotations, so clients
/// look for the mark on the object of its only row.
pub fn table_end_bookmark(
    resource: &ResourceHandle,
    revision: u64,
    include: IncludeObject,
    version: MetaVersion,
    columns: bool,
    now: Timestamp,
) -> Vec<u8> {
    let mut empty = Document::default();
    empty.set("apiVersion", resource.gvk.api_version());
    empty.set("metadata.name", "");
    let cells = Object::from_document(&empty)
        .map(|object| tables::row(resource, &Arc::new(object), IncludeObject::None, version, now).0)
        .unwrap_or_default();
    let gvk = if include == IncludeObject::Object {
        resource.gvk.clone()
    } else {
        version.gvk("PartialObjectMetadata")
    };
    let embedded = json!({"kind": gvk.kind, "apiVersion": gvk.api_version(), "metadata": {
        "resourceVersion": revision.to_string(), "annotations": {INITIAL_EVENTS_END: "true"},
    }});
    let head = ObjectList { revision, ..ObjectList::default() };
    tables::render(resource, vec![(cells, None, embedded.to_string().into_bytes())], &head, version, columns)
}

/// Encodes the object of any other bookmark event, which carries only a resource version.
pub fn bookmark_object(
    negotiated: NegotiatedFormat,
    resource: &ResourceHandle,
    revision: u64,
    initial_events_end: bool,
) -> Vec<u8> {
    let mut metadata = json!({"resourceVersion": revision.to_string()});
    if initial_events_end {
        metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
    }
    let meta_version = negotiated.meta_version.api_version();
    let value = match negotiated.representation {
        Representation::Object => json!({
            "kind": resource.gvk.kind, "apiVersion": resource.gvk.api_version(), "metadata": metadata,
        }),
        Representation::PartialMetadata => json!({
            "kind": "PartialObjectMetadata", "apiVersion": meta_version, "metadata": metadata,
        }),
        Representation::Table => json!({
            "kind": "Table", "apiVersion": meta_version, "metadata": metadata,
            "columnDefinitions": null, "rows": [],
        }),
    };
    value.to_string().into_bytes()
}
