//! Revocation of a node's client certificates, after its machine was destroyed or at an admin's request.
//!
//! A revoked name has an entry in the cluster's key space, which a restore does not touch. A certificate for that name
//! is then valid only with the entry's group, which the signer gives to a machine that joins again. No clocks are
//! compared, so a renewal that races with the revocation gains nothing.
//!
//! Deleting a Node revokes nothing, so that a live machine can register again.
//!
//! Not here: signing (`tenant-management`), and the credentials of users (`revocations.rs`).

use std::time::Duration;

use jiff::Timestamp;
use store_mvcc::{KeyPrecondition, KeySpace, StoreKey, StoredEntry, StoredValue, WriteOp};

use crate::constrained_impersonation::NODE_PREFIX;

/// Has an entry for each revoked node, whose value is the ID of the revocation. The API does not expose it.
pub const COLLECTION: &str = "_revoked-nodes";

/// The start of the group of a node that has joined after a revocation. The revocation's ID follows.
pub const REJOINED_GROUP_PREFIX: &str = "roadstead:rejoined:";

/// An entry outlasts the longest certificate, which is valid for a year, and a renewal that was in progress.
const RETENTION: Duration = base_net::pki::YEAR.saturating_add(Duration::from_secs(24 * 3600));

/// Returns the write that revokes all present client certificates of `node`, and their renewals.
pub fn revoke_op(node: &str, now: Timestamp) -> WriteOp {
    let id = now.as_nanosecond().to_string();
    WriteOp::Put {
        key: StoreKey::new(COLLECTION, node),
        value: StoredValue { body: id.into(), stamp: Default::default() },
        expect: KeyPrecondition::Any,
        expires_at_ms: now.checked_add(RETENTION).ok().map(Timestamp::as_millisecond),
        shared: false,
    }
}

/// Returns the group that a certificate of `user` must have, or `None` unless `user` is a node that was revoked.
pub fn required_group(key_space: &KeySpace, user: &str) -> Option<String> {
    let entry = key_space.get(&StoreKey::new(COLLECTION, user.strip_prefix(NODE_PREFIX)?))?;
    Some(group_of(&entry))
}

/// Returns the name of each revoked node with its [`required_group`], sorted by name.
pub fn required_groups(key_space: &KeySpace) -> Vec<(String, String)> {
    let entries = key_space.snapshot(COLLECTION);
    entries.range("", None).map(|entry| (entry.key.name.to_string(), group_of(entry))).collect()
}

fn group_of(entry: &StoredEntry) -> String {
    format!("{REJOINED_GROUP_PREFIX}{}", String::from_utf8_lossy(&entry.value.body))
}
