//! What is at rest is sealed, each cluster's with a key of its own.
//!
//! A replica's data key is made with it and never leaves it. On the disk it is wrapped by the provider's key
//! ([`Vault`], `data_keys`). What goes to peers is opened first: their disks have other keys, and the way there is
//! encrypted.
//!
//! AES-256-GCM-SIV with random nonces: an entry may be written again under its old term and index after a crash,
//! so nothing that could be counted is unique. Where a piece belongs (cluster, term, index) is authenticated with
//! it and stays readable, so that the log can be scanned and collected without any key.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base_ids::TenantId;
use parking_lot::RwLock;
use store_log::Position;
use store_mvcc::Writer;

pub(crate) const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// What sealing adds to a piece.
pub(crate) const OVERHEAD: usize = TAG_BYTES + NONCE_LEN;

/// Wraps clusters' data keys with a key that belongs to the provider. Calls may block.
pub trait Vault: fmt::Debug + Send + Sync {
    /// `key` under the provider's newest key, for this tenant alone.
    fn wrap(&self, tenant: TenantId, key: &[u8]) -> io::Result<Vec<u8>>;
    /// The inverse of [`Vault::wrap`]. An error says why the provider's key is not to be had; it may pass.
    fn unwrap(&self, tenant: TenantId, wrapped: &[u8]) -> io::Result<Unwrapped>;
    /// Finds out which of the provider's keys is the newest by now.
    fn refresh(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A data key, fresh out of its wrapping.
pub struct Unwrapped {
    pub key: Vec<u8>,
    /// The provider has a newer key by now, and this one should be wrapped anew.
    pub stale: bool,
}

/// Seals and opens what one replica has on disk.
pub(crate) struct Seal {
    tenant: TenantId,
    keys: RwLock<Keys>,
    /// The highest index of an entry sealed since [`Seal::take_highest_index`].
    highest_index: AtomicU64,
    /// Entries below this index may be unsealed: they are from before there was a key.
    pub(crate) plain_below: u64,
}

struct Keys {
    /// Both, as they are wrapped.
    bytes: Vec<u8>,
    current: RandomizedNonceKey,
    /// During a rotation: the key that only opens.
    retiring: Option<RandomizedNonceKey>,
}

impl Keys {
    fn new(bytes: Vec<u8>) -> io::Result<Keys> {
        let key = |bytes: &[u8]| {
            RandomizedNonceKey::new(&AES_256_GCM_SIV, bytes)
                .map_err(|_| io::Error::other("the data key has the wrong length"))
        };
        let (current, retiring) = bytes.split_at(KEY_BYTES.min(bytes.len()));
        let retiring = (!retiring.is_empty()).then(|| key(retiring)).transpose()?;
        Ok(Keys { current: key(current)?, retiring, bytes })
    }
}

/// Which piece of a cluster's data it is; one is never taken for another.
#[derive(Clone, Copy)]
pub(crate) enum Piece {
    Entry(Position),
    /// Entries of checkpoints, by the number of their file.
    Part(u64),
    /// Of a group that hibernated when its log ended there.
    Header(Position),
    /// Of the checkpoint at a position, by number; the last one says that it is.
    Checkpoint {
        applied: Position,
        number: u64,
        last: bool,
    },
}

impl Seal {
    /// From one key, or from the new and the old one of a rotation.
    pub(crate) fn new(tenant: TenantId, keys: Vec<u8>, plain_below: u64) -> io::Result<Seal> {
        Ok(Seal {
            tenant,
            keys: RwLock::new(Keys::new(keys)?),
            highest_index: AtomicU64::new(0),
            plain_below,
        })
    }

    pub(crate) fn keys(&self) -> Vec<u8> {
        self.keys.read().bytes.clone()
    }

    /// Nothing is sealed with the former key once this returns.
    pub(crate) fn set_keys(&self, keys: Vec<u8>) -> io::Result<()> {
        *self.keys.write() = Keys::new(keys)?;
        Ok(())
    }

    /// The highest index sealed since the last call; such an entry may not have reached the log yet.
    pub(crate) fn take_highest_index(&self) -> u64 {
        self.highest_index.swap(0, Ordering::SeqCst)
    }

    /// Whether what was written at `index` may lack a seal.
    pub(crate) fn allows_plain(&self, index: u64) -> bool {
        index < self.plain_below
    }

    /// Seals `bytes` from `start` on, in place.
    pub(crate) fn seal(&self, piece: Piece, start: usize, bytes: &mut Vec<u8>) {
        let mut sealed = Tail { bytes, start };
        if let Piece::Entry(position) = piece {
            self.highest_index.fetch_max(position.index, Ordering::SeqCst);
        }
        let nonce =
            self.keys.read().current.seal_in_place_append_tag(Aad::from(self.label(piece)), &mut sealed);
        // It fails for want of random numbers, which the system has had since it started, and for pieces of many
        // gigabytes, which there are none of.
        bytes.extend_from_slice(nonce.expect("encryption cannot fail").as_ref());
    }

    /// The inverse of [`Seal::seal`]: what was sealed, in the place where it lies.
    pub(crate) fn unseal<'a>(&self, piece: Piece, sealed: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let (sealed, nonce) = sealed.split_at_mut(sealed.len().checked_sub(NONCE_LEN)?);
        let open = |key: &RandomizedNonceKey, bytes: &mut [u8]| {
            let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
            key.open_in_place(nonce, Aad::from(self.label(piece)), bytes).ok().map(|plain| plain.len())
        };
        let keys = self.keys.read();
        // The wrong key spoils what it is tried on.
        let second_try = keys.retiring.as_ref().map(|key| (key, sealed.to_vec()));
        let length = open(&keys.current, sealed).or_else(|| {
            let (key, copy) = second_try?;
            sealed.copy_from_slice(&copy);
            open(key, sealed)
        })?;
        Some(&mut sealed[..length])
    }

    fn label(&self, piece: Piece) -> Vec<u8> {
        let mut to = Writer::with_capacity(64);
        to.raw(self.tenant.as_uuid().as_bytes());
        match piece {
            Piece::Header(end) => {
                to.byte(9);
                to.number(end.term);
                to.number(end.index);
            }
            Piece::Entry(position) => {
                to.byte(0);
                to.number(position.term);
                to.number(position.index);
            }
            Piece::Part(number) => {
                to.byte(3);
                to.number(number);
            }
            Piece::Checkpoint { applied, number, last } => {
                to.byte(1 + u8::from(last));
                to.number(applied.term);
                to.number(applied.index);
                to.number(number);
            }
        }
        to.finish()
    }
}

/// The end of a vector, as something to seal.
struct Tail<'a> {
    bytes: &'a mut Vec<u8>,
    start: usize,
}
impl AsMut<[u8]> for Tail<'_> {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }
}
impl<'a> Extend<&'a u8> for Tail<'_> {
    fn extend<T: IntoIterator<Item = &'a u8>>(&mut self, more: T) {
        self.bytes.extend(more);
    }
}

/// A key that nobody has seen.
pub(crate) fn new_key() -> Vec<u8> {
    let mut key = vec![0; KEY_BYTES];
    aws_lc_rs::rand::fill(&mut key).expect("the system random number source is available");
    key
}
