//! Interns data that is identical for all tenants, collection names and the bodies of default objects, so
//! that a process holds one copy. That copy is charged to no tenant.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use base_memory::unaccounted;
use bytes::Bytes;
use parking_lot::Mutex;

/// Maximum number of interned bodies. There are about 200 default objects; the rest is for other versions of
/// them.
const MAX_BODIES: usize = 4096;
/// Maximum number of interned collection names. Further custom resources get their own copy of the name.
const MAX_NAMES: usize = 16_384;

static BODIES: LazyLock<Mutex<HashSet<Bytes>>> = LazyLock::new(Mutex::default);
static NAMES: LazyLock<Mutex<HashSet<Arc<str>>>> = LazyLock::new(Mutex::default);

pub(crate) fn body(body: &[u8]) -> Bytes {
    let mut bodies = BODIES.lock();
    if let Some(interned) = bodies.get(body) {
        return interned.clone();
    }
    // Copy, because `body` may be a slice that keeps a whole log entry alive.
    if bodies.len() >= MAX_BODIES {
        return Bytes::copy_from_slice(body);
    }
    unaccounted(|| {
        let interned = Bytes::copy_from_slice(body);
        bodies.insert(interned.clone());
        interned
    })
}

pub(crate) fn name(name: &str) -> Arc<str> {
    let mut names = NAMES.lock();
    if let Some(interned) = names.get(name) {
        return interned.clone();
    }
    if names.len() >= MAX_NAMES {
        return name.into();
    }
    unaccounted(|| {
        let interned: Arc<str> = name.into();
        names.insert(interned.clone());
        interned
    })
}
