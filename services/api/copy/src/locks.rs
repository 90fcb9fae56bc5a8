//! Releases the locks whose holders a copy does not have: unfinished Helm operations and leader elections.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use api_machinery::Document;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::object::{ANNOTATIONS, LABELS, built_in_kind, remove_key, set_key};
use crate::state::{is_declared, is_manifest_manager};

/// The annotation in which older clients record an election's leader on a ConfigMap or on Endpoints.
pub const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";

/// The fields of a Lease that its holder writes.
const HOLDER_FIELDS: [&str; 5] = [
    "spec.holderIdentity",
    "spec.preferredHolder",
    "spec.acquireTime",
    "spec.renewTime",
    "spec.leaseTransitions",
];

/// The states of a release while a Helm process works on it.
const UNFINISHED_STATES: [&str; 4] =
    ["pending-install", "pending-upgrade", "pending-rollback", "uninstalling"];
/// Helm upgrades, rolls back and uninstalls a release in this state.
const FAILED: &str = "failed";
const DESCRIPTION: &str = "Interrupted: the release was copied or restored during this operation";

/// Maximum size of a decompressed release. An object holds 1 MiB, and charts compress by a factor of about ten.
const MAX_RELEASE_BYTES: u64 = 16 << 20;
const GZIP_MAGIC: [u8; 3] = [0x1f, 0x8b, 0x08];

/// A JSON object whose members are not parsed.
type RawObject = BTreeMap<String, Box<RawValue>>;

/// The kind of lock that [`release_lock`] has released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleasedLock {
    /// An unfinished revision of a Helm release is marked as failed.
    HelmRelease,
    LeaderElection,
}

/// Releases the lock that `object` records, if any. A Helm release that cannot be decoded stays as it is.
pub fn release_lock(object: &mut Document) -> Option<ReleasedLock> {
    let is_unfinished_release = object.label("owner") == Some("helm")
        && object.label("status").is_some_and(|status| UNFINISHED_STATES.contains(&status));

    match built_in_kind(object) {
        "Secret" | "ConfigMap" if is_unfinished_release => {
            fail_release(object).map(|()| ReleasedLock::HelmRelease)
        }
        "ConfigMap" | "Endpoints" => {
            remove_key(object, ANNOTATIONS, LEADER_ANNOTATION).then_some(ReleasedLock::LeaderElection)
        }
        "Lease" => {
            let removed = HOLDER_FIELDS.map(|path| object.remove(path).is_some());
            removed.contains(&true).then_some(ReleasedLock::LeaderElection)
        }
        _ => None,
    }
}

/// Returns the part of a Lease that its renewals do not change, if a manifest has declared the Lease.
pub fn declared_lease(lease: &Document) -> Option<Document> {
    if !is_declared(lease) {
        return None;
    }

    let mut declared = lease.clone();
    for path in HOLDER_FIELDS {
        declared.remove(path);
    }
    if let Some(managers) = declared.get_mut("metadata.managedFields").and_then(Value::as_array_mut) {
        managers.retain(is_manifest_manager);
    }
    Some(declared)
}

/// Returns true for an object of a Helm hook that only the Helm process which created it deletes. In a copy it would stay,
/// and every later upgrade would fail, because the object exists.
pub fn is_temporary_hook(object: &Document) -> bool {
    let policies = object.annotation("helm.sh/hook-delete-policy").unwrap_or_default();
    let holds_data = matches!(
        object.kind(),
        "CustomResourceDefinition" | "Namespace" | "PersistentVolume" | "PersistentVolumeClaim"
    );

    object.annotation("helm.sh/hook").is_some()
        && policies.contains("hook-succeeded")
        && !policies.contains("before-hook-creation")
        && !holds_data
}

/// Helm finds a release by its labels, but reads the state from the payload: JSON, compressed and in base64.
///
/// Upstream: `helm/pkg/storage/driver/util.go`.
fn fail_release(record: &mut Document) -> Option<()> {
    // The API encodes the data of a Secret once more.
    let is_secret = record.kind() == "Secret";
    let stored = record.get_str("data.release")?;
    let payload = if is_secret { BASE64.decode(stored).ok()? } else { stored.as_bytes().to_vec() };

    let mut release: RawObject = serde_json::from_slice(&decompress(BASE64.decode(payload).ok()?)?).ok()?;
    let mut info: RawObject = serde_json::from_str(release.get("info")?.get()).ok()?;
    info.insert("status".to_owned(), to_raw_value(FAILED).ok()?);
    info.insert("description".to_owned(), to_raw_value(DESCRIPTION).ok()?);
    release.insert("info".to_owned(), to_raw_value(&info).ok()?);

    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&serde_json::to_vec(&release).ok()?).ok()?;
    let payload = BASE64.encode(encoder.finish().ok()?);

    record.set("data.release", if is_secret { BASE64.encode(payload) } else { payload });
    set_key(record, LABELS, "status", FAILED);
    Some(())
}

fn decompress(payload: Vec<u8>) -> Option<Vec<u8>> {
    if !payload.starts_with(&GZIP_MAGIC) {
        return Some(payload);
    }

    // A release that is cut off at the limit is not valid JSON.
    let mut json = Vec::new();
    GzDecoder::new(payload.as_slice()).take(MAX_RELEASE_BYTES).read_to_end(&mut json).ok()?;
    Some(json)
}
