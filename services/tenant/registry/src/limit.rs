//! The size and depth limits of stored objects.
//!
//! Upstream's limit is etcd's (`--max-request-bytes`, 1.5 MiB) and applies to the stored form: protobuf for
//! built-in kinds and JSON for custom ones. Roadstead stores everything as JSON, so a built-in object that is
//! too large as JSON is measured again as protobuf.
//!
//! Not here: the limits on a request body (`tenant-apiserver`, 3 MiB) and on a log entry (`store-log`), which
//! is much higher.

use std::borrow::Cow;

use api_machinery::{Document, MAX_DEPTH, Status, StatusReason, is_deeper_than};
use store_mvcc::{KeyPrecondition, StoreKey, WriteOp};

use crate::create::put;
use crate::resource::ResourceHandle;
use crate::update::FieldTracking;

/// Maximum size of a stored object: etcd's default. <https://etcd.io/docs/v3.6/dev-guide/limit/>
pub const OBJECT_LIMIT_BYTES: usize = 1536 * 1024;

/// Levels by which `metadata` may exceed `MAX_DEPTH`. `managedFields` mirrors the object a few levels further
/// down.
const METADATA_EXTRA_DEPTH: usize = 8;

/// Like [`put`], but enforces the depth and size limits. If the object only fits without
/// `metadata.managedFields`, it is stored without them, as upstream's retry does. An apply, which
/// depends on them, is refused instead. The error has etcd's message, which clients match on.
pub(crate) fn put_within_limit(
    resource: &ResourceHandle,
    key: StoreKey,
    stored: Cow<'_, Document>,
    expect: KeyPrecondition,
    now_ms: i64,
    tracking: FieldTracking,
) -> Result<WriteOp, Status> {
    // The request was checked when it was decoded, but patches, defaults and webhooks have changed it since.
    // An object that is too deep to parse could be neither read nor deleted.
    let max_depth = |key: &str| MAX_DEPTH - 1 + if key == "metadata" { METADATA_EXTRA_DEPTH } else { 0 };
    if stored.0.iter().any(|(key, value)| is_deeper_than(value, max_depth(key))) {
        return Err(Status::bad_request("exceeded max depth"));
    }
    let op = put(resource, key.clone(), &stored, expect, now_ms);
    if let WriteOp::Put { value, .. } = &op {
        base_json::check(&value.body).map_err(|cause| Status::bad_request(cause.to_string()))?;
    }
    if is_within_limit(resource, &stored, &op) {
        return Ok(op);
    }

    if tracking == FieldTracking::Update {
        let mut without_managed_fields = stored.into_owned();
        without_managed_fields.remove("metadata.managedFields");
        let op = put(resource, key, &without_managed_fields, expect, now_ms);
        if is_within_limit(resource, &without_managed_fields, &op) {
            return Ok(op);
        }
    }

    let mut refusal = Status::failure(500, StatusReason::Unknown, "etcdserver: request is too large");
    refusal.reason = None;
    Err(refusal)
}

fn is_within_limit(resource: &ResourceHandle, document: &Document, op: &WriteOp) -> bool {
    let WriteOp::Put { value, .. } = op else { return true };
    if value.body.len() <= OBJECT_LIMIT_BYTES {
        return true;
    }
    if resource.custom().is_some() {
        return false;
    }
    let encoded = api_wire::protobuf::encode(&resource.gvk, &document.clone().into_value());
    encoded.is_ok_and(|bytes| bytes.len() <= OBJECT_LIMIT_BYTES)
}
