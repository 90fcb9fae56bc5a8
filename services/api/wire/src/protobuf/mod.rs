//! The `application/vnd.kubernetes.protobuf` encoding.
//!
//! A single transcoder, driven by the field table, converts between JSON values and protobuf for every
//! built-in kind. An object is wrapped in an envelope ([`encode`], [`decode`]): four magic bytes and a
//! `runtime.Unknown` that names its kind. Lists are assembled from items that are already encoded
//! ([`encode_list`]). Each watch event has its own frame ([`watch_frame`]).
//!
//! Go's protobuf encoder writes non-pointer scalars even when they are zero, but its JSON encoder omits them.
//! The decoder therefore drops zero values, unless the field distinguishes zero from absent.
//!
//! Not here: custom resources, which have no protobuf encoding.

mod read;
mod transcode;
mod write;

use api_kinds::{FieldInfo, MessageInfo, kinds};
use api_machinery::{Gvk, is_deeper_than};
use serde_json::{Map, Value};

pub use transcode::Transcoder;
use write::{WireWriter, bytes_field_length};

/// The prefix of every enveloped object.
pub const MAGIC: &[u8; 4] = b"k8s\0";

/// Maximum nesting depth of messages. Each level uses a stack frame, and a stack overflow would stop all
/// clusters in the cell.
const MAX_DEPTH: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    #[error("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]")]
    NoMagic,
    #[error("{kind} has no protobuf encoding")]
    NoMessage { kind: String },
    #[error("unexpected EOF")]
    Truncated,
    #[error("proto: {0}")]
    Malformed(&'static str),
    #[error("proto: nested too deeply")]
    TooDeep,
    #[error("field {field} cannot be encoded")]
    Field { field: String },
    #[error("the object cannot be encoded: {0}")]
    Unencodable(String),
}

/// Encodes `object` as kind `gvk`, with its envelope. The `apiVersion` and `kind` fields of `object` are
/// ignored.
///
/// # Errors
/// Fails if the kind has no protobuf encoding, a field has the wrong JSON type, or the object is nested too
/// deeply.
pub fn encode(gvk: &Gvk, object: &Value) -> Result<Vec<u8>, ProtobufError> {
    Ok(envelope(gvk, &encode_bare(gvk, object)?))
}

/// Encodes an object without an envelope, for use as a list item.
pub fn encode_bare(gvk: &Gvk, object: &Value) -> Result<Vec<u8>, ProtobufError> {
    let message = message_of(gvk)?;
    let object = object.as_object().ok_or_else(|| ProtobufError::Field { field: String::new() })?;
    let mut out = WireWriter::default();
    write::message(&mut out, message, object, 0)?;
    Ok(out.into_bytes())
}

/// Like [`encode_bare`], but reads JSON text directly without building a tree. See [`Transcoder`].
pub fn transcode(gvk: &Gvk, json: &[u8]) -> Result<Vec<u8>, ProtobufError> {
    Transcoder::new(gvk)?.transcode(json)
}

fn message_of(gvk: &Gvk) -> Result<&'static MessageInfo, ProtobufError> {
    let message = match is_meta_v1beta1(gvk) && gvk.kind == "PartialObjectMetadata" {
        // Both versions of this kind have the same message.
        true => kinds().kind_message(&Gvk::new("meta.k8s.io", "v1", "PartialObjectMetadata")),
        false => kinds().kind_message(gvk).filter(|message| !message.preserves_unknown_fields),
    };
    message.ok_or_else(|| ProtobufError::NoMessage { kind: gvk.to_string() })
}

fn is_meta_v1beta1(gvk: &Gvk) -> bool {
    gvk.group == "meta.k8s.io" && gvk.version == "v1beta1"
}

/// Returns true for the only list kind that has its items in field 1 and its metadata in field 2. All others have
/// them the other way around.
fn has_items_in_field_1(list: &Gvk) -> bool {
    is_meta_v1beta1(list) && list.kind == "PartialObjectMetadataList"
}

/// Encodes a list with its envelope. `items` come from [`encode_bare`], and `metadata` is the list's
/// `ListMeta`.
pub fn encode_list(gvk: &Gvk, metadata: &Value, items: &[Vec<u8>]) -> Result<Vec<u8>, ProtobufError> {
    let mut out = list_head(gvk, metadata, items.iter().map(Vec::len))?;
    for item in items {
        append_item(gvk, item, &mut out);
    }
    out.extend_from_slice(ENVELOPE_END);
    Ok(out)
}

/// Returns the bytes that precede the first item, for streaming a list whose items are not all in memory at
/// once.
///
/// `lengths` are the lengths of the items from [`encode_bare`]. They are needed because the envelope starts
/// with the total length. Write each item with [`append_item`], and [`ENVELOPE_END`] after the last one.
pub fn list_head(
    gvk: &Gvk,
    metadata: &Value,
    lengths: impl Iterator<Item = usize>,
) -> Result<Vec<u8>, ProtobufError> {
    let metadata = list_metadata_field(gvk, metadata)?;
    let items: usize = lengths.map(bytes_field_length).sum();
    let mut out = WireWriter::default();
    out.raw(MAGIC);
    out.bytes(1, &type_meta(gvk));
    out.bytes_head(2, metadata.len() + items);
    out.raw(&metadata);
    Ok(out.into_bytes())
}

/// Encodes the `metadata` field of a list, with its tag and length.
fn list_metadata_field(list: &Gvk, metadata: &Value) -> Result<Vec<u8>, ProtobufError> {
    let head = Value::Object(Map::from_iter([("metadata".to_owned(), metadata.clone())]));
    if !has_items_in_field_1(list) {
        return encode_bare(list, &head);
    }
    // The field table has only `v1` of this kind, which differs in the field number.
    let mut field = encode_bare(&Gvk::new("meta.k8s.io", "v1", "PartialObjectMetadataList"), &head)?;
    if let Some(tag) = field.first_mut() {
        *tag = 2 << 3 | 2;
    }
    Ok(field)
}

/// Appends an item of a list of the kind `list`, with the tag and length that precede it.
pub fn append_item(list: &Gvk, item: &[u8], out: &mut Vec<u8>) {
    let mut writer = WireWriter::from_bytes(std::mem::take(out));
    writer.bytes(if has_items_in_field_1(list) { 1 } else { 2 }, item);
    *out = writer.into_bytes();
}

/// The end of an envelope: empty `contentEncoding` and `contentType` fields.
pub const ENVELOPE_END: &[u8] = &[3 << 3 | 2, 0, 4 << 3 | 2, 0];

fn type_meta(gvk: &Gvk) -> Vec<u8> {
    let mut names = WireWriter::with_capacity(64);
    names.bytes(1, gvk.api_version().as_bytes());
    names.bytes(2, gvk.kind.as_bytes());
    names.into_bytes()
}

/// Wraps an encoded object in an envelope.
pub fn envelope(gvk: &Gvk, object: &[u8]) -> Vec<u8> {
    let names = type_meta(gvk);
    let fields_length = bytes_field_length(names.len()) + bytes_field_length(object.len());
    let mut unknown = WireWriter::with_capacity(MAGIC.len() + fields_length + ENVELOPE_END.len());
    unknown.raw(MAGIC);
    unknown.bytes(1, &names);
    unknown.bytes(2, object);
    unknown.raw(ENVELOPE_END);
    unknown.into_bytes()
}

/// Returns true for `APIResource.verbs`. It is the only list field that has a wrapper message in protobuf but
/// is a plain array in JSON.
fn is_wrapped(message: &MessageInfo, field: &FieldInfo) -> bool {
    field.json == "verbs" && message.short_name() == "APIResource"
}

/// Encodes one watch event: a 4-byte big-endian length, then a `WatchEvent` without an envelope. The object
/// inside it has an envelope.
///
/// `kind` is `ADDED`, `MODIFIED`, `DELETED`, `BOOKMARK` or `ERROR`. `object` comes from [`encode`].
pub fn watch_frame(kind: &str, object: &[u8]) -> Vec<u8> {
    let length = bytes_field_length(kind.len()) + bytes_field_length(bytes_field_length(object.len()));
    let mut frame = WireWriter::with_capacity(4 + length);
    // An object is far smaller than 4 GiB: the store's limit is a few MiB.
    frame.raw(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    frame.bytes(1, kind.as_bytes());
    frame.wrapped_bytes(2, object);
    frame.into_bytes()
}

/// Decodes an enveloped object. Returns its kind and its JSON, including `apiVersion` and `kind`.
///
/// If the envelope has no kind, `default` is used. Clients send options without a kind, for example.
///
/// # Errors
/// Fails if the magic prefix is missing, the kind is unknown, or the data is malformed or nested too deeply.
pub fn decode(bytes: &[u8], default: Option<&Gvk>) -> Result<(Gvk, Value), ProtobufError> {
    let read::Envelope { api_version, kind, raw } =
        read::envelope(bytes.strip_prefix(MAGIC).ok_or(ProtobufError::NoMagic)?)?;
    let gvk = match (kind.is_empty(), default) {
        (true, Some(gvk)) => gvk.clone(),
        _ => Gvk::parse(&api_version, &kind)
            .ok_or_else(|| ProtobufError::NoMessage { kind: format!("{api_version}, Kind={kind}") })?,
    };
    let message = message_of(&gvk)?;
    let mut object = read::read_message(raw, message, 0)?;
    object.insert("apiVersion".to_owned(), gvk.api_version().into());
    object.insert("kind".to_owned(), gvk.kind.to_string().into());
    // One protobuf level may become several JSON levels, so check the depth again.
    let object = Value::Object(object);
    if is_deeper_than(&object, api_machinery::MAX_DEPTH) {
        return Err(ProtobufError::TooDeep);
    }
    Ok((gvk, object))
}

#[cfg(test)]
mod tests;
