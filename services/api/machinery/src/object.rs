//! The stored, immutable representation of an object.
//!
//! The stored form is a body and an [`ObjectStamp`]. The body is compact JSON that begins with
//! `{"metadata":{`. It omits `apiVersion` and `kind`, which depend on the requested version and are absent
//! from items of typed lists. It also omits `uid`, `creationTimestamp` and `resourceVersion`. These either
//! differ between tenants for otherwise identical objects, or are known only when a write is applied. They
//! are spliced in when the object is served.

use std::io::Write;

use bytes::Bytes;
use jiff::Timestamp;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::names::Gvk;
use crate::{Document, JsonCursor, Labels, steps};

/// The prefix of every stored body. The omitted metadata fields are spliced in directly after it.
pub(crate) const BODY_START: &[u8] = b"{\"metadata\":{";

#[derive(Debug, thiserror::Error)]
pub enum ObjectError {
    #[error("stored body does not begin with its metadata")]
    NoMetadata,
    #[error("failed to parse a stored body")]
    Json(#[source] serde_json::Error),
    #[error("invalid object stamp: {0:?}")]
    Stamp(Bytes),
}

/// The metadata stored next to the body: the object's UID, creation time and storage version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectStamp {
    pub uid: Uuid,
    pub created: Timestamp,
    /// The API version of the body, such as `apps/v1`.
    pub api_version: String,
}

impl ObjectStamp {
    /// Encodes the stamp as `uid(16 bytes) seconds(i64, big endian) apiVersion(rest)`.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(24 + self.api_version.len());
        out.extend_from_slice(self.uid.as_bytes());
        out.extend_from_slice(&self.created.as_second().to_be_bytes());
        out.extend_from_slice(self.api_version.as_bytes());
        out.into()
    }
    pub fn decode(bytes: &Bytes) -> Result<ObjectStamp, ObjectError> {
        let invalid = || ObjectError::Stamp(bytes.clone());
        let uid = bytes.get(..16).and_then(|uid| Uuid::from_slice(uid).ok()).ok_or_else(invalid)?;
        let seconds: [u8; 8] =
            bytes.get(16..24).and_then(|seconds| seconds.try_into().ok()).ok_or_else(invalid)?;
        let created = Timestamp::from_second(i64::from_be_bytes(seconds)).map_err(|_| invalid())?;
        let api_version = std::str::from_utf8(&bytes[24..]).map_err(|_| invalid())?.to_owned();
        Ok(ObjectStamp { uid, created, api_version })
    }
}

/// The metadata that lists, watches, selectors and controllers need from every object, parsed once.
///
/// Every stored object has a header in memory, so the fields use boxed types without spare capacity.
#[derive(Debug, Clone, PartialEq)]
pub struct ObjectHeader {
    pub namespace: Option<Box<str>>,
    pub name: Box<str>,
    pub uid: Uuid,
    pub created: Timestamp,
    /// `metadata.resourceVersion`; 0 for an object that is not stored yet.
    pub revision: u64,
    pub generation: i64,
    pub labels: Labels,
    pub owners: Box<[OwnerReference]>,
    pub finalizers: Box<[Box<str>]>,
    pub deleting_since: Option<Timestamp>,
    /// The API version of the body.
    pub api_version: Box<str>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OwnerReference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controller: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_owner_deletion: Option<bool>,
}

/// An immutable stored object: a parsed [`ObjectHeader`] and the JSON body as bytes.
///
/// Objects are usually shared through an `Arc`. Use [`Object::write_json`] to serve one without parsing it,
/// [`Object::field`] to read a single field, and [`Object::to_document`] to modify a copy.
#[derive(Debug, Clone)]
pub struct Object {
    pub header: ObjectHeader,
    body: Bytes,
    /// The offset in `body` after the closing brace of the metadata.
    metadata_end: usize,
}

impl Object {
    /// Builds an object from its stored form. `revision` is the store revision of its last modification.
    ///
    /// Only the metadata is parsed. The rest comes from [`Document::to_stored`], and can be megabytes long.
    ///
    /// # Errors
    /// Fails if the body does not begin with valid metadata, or if the stamp is malformed.
    pub fn from_stored(body: Bytes, stamp: &Bytes, revision: u64) -> Result<Object, ObjectError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        #[derive(Default)]
        struct StoredMetadata {
            namespace: Option<Box<str>>,
            name: Box<str>,
            generation: i64,
            labels: Option<Labels>,
            owner_references: Option<Box<[OwnerReference]>>,
            finalizers: Option<Box<[Box<str>]>>,
            deletion_timestamp: Option<Timestamp>,
        }

        if !body.starts_with(BODY_START) {
            return Err(ObjectError::NoMetadata);
        }
        let mut values = serde_json::Deserializer::from_slice(&body[BODY_START.len() - 1..]).into_iter();
        let metadata: StoredMetadata =
            values.next().ok_or(ObjectError::NoMetadata)?.map_err(ObjectError::Json)?;
        let metadata_end = BODY_START.len() - 1 + values.byte_offset();

        let stamp = ObjectStamp::decode(stamp)?;
        let header = ObjectHeader {
            namespace: metadata.namespace,
            name: metadata.name,
            uid: stamp.uid,
            created: stamp.created,
            revision,
            generation: metadata.generation,
            labels: metadata.labels.unwrap_or_default(),
            owners: metadata.owner_references.unwrap_or_default(),
            finalizers: metadata.finalizers.unwrap_or_default(),
            deleting_since: metadata.deletion_timestamp,
            api_version: stamp.api_version.into(),
        };
        Ok(Object { header, body, metadata_end })
    }

    /// Builds an object from a document with complete metadata, such as one from a remote API server or a
    /// test.
    pub fn from_document(document: &Document) -> Result<Object, ObjectError> {
        let (body, stamp) = document.to_stored();
        let revision = document.resource_version().parse().unwrap_or(0);
        Object::from_stored(body, &stamp.encode(), revision)
    }

    /// Returns the stored JSON, which omits `apiVersion`, `kind`, `uid`, `creationTimestamp` and
    /// `resourceVersion`.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Appends the object to `out` as JSON. Pass `gvk` for a single object or an item of an untyped list.
    /// Pass `None` for an item of a typed list, which upstream sends without `apiVersion` and `kind`.
    pub fn write_json(&self, gvk: Option<&Gvk>, out: &mut Vec<u8>) {
        out.reserve(self.body.len() + 192);
        let rest = self.write_json_head(gvk, out);
        out.extend_from_slice(&self.body[self.body.len() - rest..]);
    }

    /// Like [`Object::write_json`], but avoids copying the body. Appends the generated prefix to `out` and
    /// returns the remainder as a slice of the stored bytes.
    pub fn split_json(&self, gvk: Option<&Gvk>, out: &mut Vec<u8>) -> Bytes {
        let rest = self.write_json_head(gvk, out);
        self.body.slice(self.body.len() - rest..)
    }

    /// Appends the member `"metadata":{…}` to `out`, as [`Object::write_json`] would write it.
    pub fn write_metadata_member(&self, out: &mut Vec<u8>) {
        self.write_metadata_head(out);
        out.extend_from_slice(&self.body[BODY_START.len()..self.metadata_end]);
    }

    /// Writes the generated prefix. Returns the number of trailing body bytes that must follow it.
    fn write_json_head(&self, gvk: Option<&Gvk>, out: &mut Vec<u8>) -> usize {
        out.push(b'{');
        if let Some(gvk) = gvk {
            out.extend_from_slice(b"\"apiVersion\":\"");
            if !gvk.group.is_empty() {
                out.extend_from_slice(gvk.group.as_bytes());
                out.push(b'/');
            }
            out.extend_from_slice(gvk.version.as_bytes());
            out.extend_from_slice(b"\",\"kind\":\"");
            out.extend_from_slice(gvk.kind.as_bytes());
            out.extend_from_slice(b"\",");
        }
        self.write_metadata_head(out)
    }

    /// Like `write_json_head`, from the key `metadata` on.
    fn write_metadata_head(&self, out: &mut Vec<u8>) -> usize {
        out.extend_from_slice(&BODY_START[1..]);
        // This runs for every object in every list, so it must not allocate.
        out.extend_from_slice(b"\"creationTimestamp\":\"");
        write_timestamp(self.header.created, out);
        out.extend_from_slice(b"\",");
        // An object that is not stored, such as a dry-run result, has no resource version.
        if self.header.revision != 0 {
            out.extend_from_slice(b"\"resourceVersion\":\"");
            serde_json::to_writer(&mut *out, &self.header.revision).expect("writing to a Vec cannot fail");
            out.extend_from_slice(b"\",");
        }
        out.extend_from_slice(b"\"uid\":\"");
        out.extend_from_slice(
            self.header.uid.hyphenated().encode_lower(&mut Uuid::encode_buffer()).as_bytes(),
        );
        out.push(b'"');
        let rest = &self.body[BODY_START.len()..];
        if rest.first() != Some(&b'}') {
            out.push(b',');
        }
        rest.len()
    }

    /// The object as JSON bytes, with `apiVersion` and `kind`.
    pub fn to_json(&self, gvk: &Gvk) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_json(Some(gvk), &mut out);
        out
    }

    /// Parses the object into a mutable document. It has `uid`, `creationTimestamp` and `resourceVersion`,
    /// but no `apiVersion` or `kind`.
    pub fn to_document(&self) -> Result<Document, ObjectError> {
        self.charge_parse();
        let mut out = Vec::new();
        self.write_json(None, &mut out);
        serde_json::from_slice(&out).map(Document).map_err(ObjectError::Json)
    }

    /// Deserializes the object into a typed struct, such as one from `k8s_openapi`. Unknown fields are
    /// dropped from the result only.
    pub fn view<T: serde::de::DeserializeOwned>(&self, gvk: &Gvk) -> Result<T, ObjectError> {
        self.charge_parse();
        serde_json::from_slice(&self.to_json(gvk)).map_err(ObjectError::Json)
    }

    /// Returns the field at a dot-separated path such as `spec.nodeName`, without building the rest of the
    /// tree. Returns `None` if it is absent.
    pub fn field(&self, path: &str) -> Option<Value> {
        self.charge_parse();
        JsonCursor::new(&self.body).at(path).to_value()
    }

    /// Charges the [`steps`] of reading the body once. Call it before you parse [`Object::body`] in a loop.
    pub fn charge_parse(&self) {
        steps::charge(steps::LARGE_STEP + self.body.len() / 64);
    }

    /// Returns the owner reference with `controller: true`, if any.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.header.owners.iter().find(|owner| owner.controller == Some(true))
    }
}

/// Appends the text that `Display` gives, but without `std::fmt`, which makes a JSON list about 9 % faster.
fn write_timestamp(timestamp: Timestamp, out: &mut Vec<u8>) {
    let time = Offset::UTC.to_datetime(timestamp);
    if time.year() < 0 || time.subsec_nanosecond() != 0 {
        return write!(out, "{timestamp}").expect("writing to a Vec cannot fail");
    }
    let mut text = *b"0000-00-00T00:00:00Z";
    let century = (time.year() / 100) as i8;
    let year = (time.year() % 100) as i8;
    let values = [century, year, time.month(), time.day(), time.hour(), time.minute(), time.second()];
    for (offset, value) in [0, 2, 5, 8, 11, 14, 17].into_iter().zip(values) {
        text[offset] += value.cast_unsigned() / 10;
        text[offset + 1] += value.cast_unsigned() % 10;
    }
    out.extend_from_slice(&text);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document() -> Document {
        serde_json::from_value::<serde_json::Map<String, Value>>(serde_json::json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "name": "web", "namespace": "default", "labels": {"app": "web"},
                "uid": "0190163d-8694-739b-aea5-966c26f8ad91",
                "creationTimestamp": "2026-11-30T21:05:48Z", "resourceVersion": "7",
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-1",
                    "uid": "u", "controller": true}]
            },
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "extra": {"metadata": {}}}]}
        }))
        .map(Document)
        .unwrap()
    }

    #[test]
    fn document_round_trips_through_object() {
        let before = document();
        let object = Object::from_document(&before).unwrap();
        let served: Value = serde_json::from_slice(&object.to_json(&Gvk::new("", "v1", "Pod"))).unwrap();
        assert_eq!(served, Value::Object(before.0));

        let mut unstored = document();
        unstored.remove("metadata.resourceVersion");
        let object = Object::from_document(&unstored).unwrap();
        assert_eq!(object.to_document().unwrap().resource_version(), "");
    }

    #[test]
    fn header_has_the_fields_that_selectors_need() {
        let object = Object::from_document(&document()).unwrap();
        assert_eq!(&*object.header.name, "web");
        assert_eq!(object.header.revision, 7);
        assert_eq!(&object.header.labels["app"], "web");
        assert_eq!(object.controller().unwrap().name, "web-1");
        assert_eq!(object.field("spec.nodeName"), Some(Value::from("n1")));
        assert_eq!(object.field("spec.absent"), None);
    }

    #[test]
    fn split_json_matches_write_json() {
        let object = Object::from_document(&document()).unwrap();
        let gvk = Gvk::new("", "v1", "Pod");
        for gvk in [None, Some(&gvk)] {
            let mut whole = Vec::new();
            let mut parts = Vec::new();
            object.write_json(gvk, &mut whole);
            let rest = object.split_json(gvk, &mut parts);
            parts.extend_from_slice(&rest);
            assert_eq!(String::from_utf8(parts), String::from_utf8(whole));
        }
    }

    #[test]
    fn metadata_member_is_part_of_the_whole_object() {
        for document in [document(), Document::default()] {
            let object = Object::from_document(&document).unwrap();
            let mut json = b"{".to_vec();
            object.write_metadata_member(&mut json);
            json.push(b'}');
            let expected = serde_json::json!({"metadata": object.to_document().unwrap().0["metadata"]});
            assert_eq!(serde_json::from_slice::<Value>(&json).unwrap(), expected);
        }
    }

    #[test]
    fn items_of_typed_lists_carry_no_kind() {
        let mut out = Vec::new();
        Object::from_document(&document()).unwrap().write_json(None, &mut out);
        assert!(out.starts_with(b"{\"metadata\":{\"creationTimestamp\""));
    }

    #[test]
    fn timestamps_are_written_as_they_are_displayed() {
        let seconds = (Timestamp::MIN.as_second()..=Timestamp::MAX.as_second()).step_by(123_456_791);
        let whole = seconds.map(|second| Timestamp::from_second(second).unwrap());
        for timestamp in whole.chain([Timestamp::UNIX_EPOCH, Timestamp::MAX]) {
            let mut text = Vec::new();
            write_timestamp(timestamp, &mut text);
            assert_eq!(String::from_utf8(text).unwrap(), timestamp.to_string());
        }
    }

    #[test]
    fn rejects_malformed_metadata() {
        let stamp = document().to_stored().1.encode();
        for body in
            ["", "{}", r#"{"metadata":{"#, r#"{"metadata":{"name":7}}"#, r#"{"spec":{},"metadata":{}}"#]
        {
            assert!(Object::from_stored(body.into(), &stamp, 1).is_err(), "{body}");
        }
    }

    #[test]
    fn rejects_malformed_stamp() {
        assert!(ObjectStamp::decode(&Bytes::from_static(b"short")).is_err());
    }
}
