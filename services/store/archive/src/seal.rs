//! One tenant's objects, compressed, encrypted and authenticated.
//!
//! The tenant's archive key is an object of its own, wrapped by the fleet's. It is none of the replicas' data
//! keys, which are lost with their disks. AES-256-GCM-SIV with random nonces; tenant, format and name are
//! authenticated with each object, so that none can stand in for another.

use std::io;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base_ids::TenantId;
use parking_lot::Mutex;
use store_raft::Unwrapped;

use crate::manifest::Manifest;
use crate::{Archive, ArchiveError, Condition, ObjectStore};

pub(crate) const KEY: &str = "key";
const MANIFEST: &str = "manifest";
const FORMAT: u8 = 1;

/// A tenant's part of the object store, with its key.
pub(crate) struct Sealed<'a> {
    objects: &'a dyn ObjectStore,
    tenant: TenantId,
    key: RandomizedNonceKey,
    /// The manifest as it was read, which is what a commit expects to replace.
    version: Option<Vec<u8>>,
}

/// A writer's key, wrapped and plain, so that a flush is no call to a KMS and goes on while that is away.
#[derive(Default)]
pub(crate) struct KeyCache(Mutex<Option<(Vec<u8>, Vec<u8>)>>);

impl Archive {
    /// Finds out which of the fleet's keys is the newest by now; before [`Archive::rewrap`].
    pub fn refresh_keys(&self) -> Result<(), ArchiveError> {
        self.vault.refresh().map_err(ArchiveError::KeyService)
    }

    /// Makes sure that the tenant's archive key, if it has one, is wrapped by the fleet's newest key.
    pub fn rewrap(&self, tenant: TenantId) -> Result<(), ArchiveError> {
        while let Some(wrapped) = self.objects.get(tenant, KEY).map_err(ArchiveError::of_store)?
            && let Unwrapped { key, stale: true } = self.unwrap_key(tenant, &wrapped)?
        {
            let fresh = self.vault.wrap(tenant, &key).map_err(ArchiveError::KeyService)?;
            if self
                .objects
                .put(tenant, KEY, &fresh, Condition::Is(&wrapped))
                .map_err(ArchiveError::of_store)?
            {
                break;
            }
        }
        Ok(())
    }

    /// `None` if the tenant has no archive.
    pub(crate) fn open(&self, tenant: TenantId) -> Result<Option<(Sealed<'_>, Manifest)>, ArchiveError> {
        self.open_with(tenant, &KeyCache::default())
    }

    fn open_with(
        &self,
        tenant: TenantId,
        cache: &KeyCache,
    ) -> Result<Option<(Sealed<'_>, Manifest)>, ArchiveError> {
        let get = |name| self.objects.get(tenant, name).map_err(ArchiveError::of_store);
        // In this order, since the key is written first.
        let (version, wrapped) = match (get(MANIFEST)?, get(KEY)?) {
            (None, None) => return Ok(None),
            (Some(_), None) => return Err(ArchiveError::damaged(KEY, "is missing")),
            (version, Some(wrapped)) => (version, wrapped),
        };
        let cached = cache.0.lock().clone().filter(|(cached, _)| *cached == wrapped);
        let key = match cached {
            Some((_, key)) => key,
            None => self.unwrap_key(tenant, &wrapped)?.key,
        };
        *cache.0.lock() = Some((wrapped, key.clone()));
        let key = RandomizedNonceKey::new(&AES_256_GCM_SIV, &key)
            .map_err(|_| ArchiveError::damaged(KEY, "is not a valid key"))?;
        let sealed = Sealed { objects: &*self.objects, tenant, key, version };
        let manifest = match &sealed.version {
            Some(bytes) => Manifest::decode(&sealed.unseal(MANIFEST, bytes.clone())?)
                .map_err(|_| ArchiveError::damaged(MANIFEST, "cannot be decoded"))?,
            // An empty one is committed before any data is written, so that its loss is noticed.
            None if sealed.list()?.iter().all(|name| name == KEY || name == MANIFEST) => Manifest::default(),
            None => return Err(ArchiveError::damaged(MANIFEST, "is missing")),
        };
        Ok(Some((sealed, manifest)))
    }

    /// Makes the key and an empty manifest where there are none.
    pub(crate) fn open_or_create(
        &self,
        tenant: TenantId,
        cache: &KeyCache,
    ) -> Result<(Sealed<'_>, Manifest), ArchiveError> {
        let (mut sealed, manifest) = match self.open_with(tenant, cache)? {
            Some(found) => found,
            None => {
                let mut key = [0; 32];
                aws_lc_rs::rand::fill(&mut key).map_err(no_randomness)?;
                let wrapped = self.vault.wrap(tenant, &key).map_err(ArchiveError::KeyService)?;
                // If another replica was quicker, its key is the one.
                self.objects.put(tenant, KEY, &wrapped, Condition::Absent).map_err(ArchiveError::of_store)?;
                self.open_with(tenant, cache)?.ok_or(ArchiveError::Raced)?
            }
        };
        if sealed.version.is_none() {
            sealed.commit(&manifest)?;
        }
        Ok((sealed, manifest))
    }

    fn unwrap_key(&self, tenant: TenantId, wrapped: &[u8]) -> Result<Unwrapped, ArchiveError> {
        self.vault.unwrap(tenant, wrapped).map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData => ArchiveError::ForeignKey(error),
            _ => ArchiveError::KeyService(error),
        })
    }
}

impl Sealed<'_> {
    /// An object that the manifest leads to, and so must be there.
    pub(crate) fn get(&self, name: &str) -> Result<Vec<u8>, ArchiveError> {
        let found = self.objects.get(self.tenant, name).map_err(ArchiveError::of_store)?;
        self.unseal(name, found.ok_or_else(|| ArchiveError::damaged(name, "is missing"))?)
    }

    pub(crate) fn put(&self, name: &str, plain: &[u8]) -> Result<(), ArchiveError> {
        let sealed = self.seal(name, plain)?;
        self.objects.put(self.tenant, name, &sealed, Condition::Any).map(drop).map_err(ArchiveError::of_store)
    }

    /// Replaces the manifest, unless somebody else has since it was read.
    pub(crate) fn commit(&mut self, manifest: &Manifest) -> Result<(), ArchiveError> {
        let sealed = self.seal(MANIFEST, &manifest.encode())?;
        let condition = self.version.as_deref().map_or(Condition::Absent, Condition::Is);
        if !self.objects.put(self.tenant, MANIFEST, &sealed, condition).map_err(ArchiveError::of_store)? {
            return Err(ArchiveError::Raced);
        }
        self.version = Some(sealed);
        Ok(())
    }

    pub(crate) fn list(&self) -> Result<Vec<String>, ArchiveError> {
        self.objects.list(self.tenant).map_err(ArchiveError::of_store)
    }

    pub(crate) fn delete(&self, name: &str) -> Result<(), ArchiveError> {
        self.objects.delete(self.tenant, name).map_err(ArchiveError::of_store)
    }

    /// `format, nonce, ciphertext, tag`
    fn seal(&self, name: &str, plain: &[u8]) -> Result<Vec<u8>, ArchiveError> {
        let mut bytes = lz4_flex::compress_prepend_size(plain);
        let nonce = self.key.seal_in_place_append_tag(self.label(name), &mut bytes).map_err(no_randomness)?;
        Ok([&[FORMAT][..], &nonce.as_ref()[..], &bytes[..]].concat())
    }

    fn unseal(&self, name: &str, mut sealed: Vec<u8>) -> Result<Vec<u8>, ArchiveError> {
        let altered = || ArchiveError::damaged(name, "was altered or truncated");
        let (head, bytes) = sealed.split_at_mut_checked(1 + NONCE_LEN).ok_or_else(altered)?;
        if head[0] != FORMAT {
            return Err(ArchiveError::Format { object: name.to_owned(), found: head[0] });
        }
        let nonce = Nonce::try_assume_unique_for_key(&head[1..]).map_err(|_| altered())?;
        let compressed = self.key.open_in_place(nonce, self.label(name), bytes).map_err(|_| altered())?;
        lz4_flex::decompress_size_prepended(compressed).map_err(|_| altered())
    }

    fn label(&self, name: &str) -> Aad<String> {
        Aad::from(format!("{FORMAT}/{}/{name}", self.tenant))
    }
}

fn no_randomness(_: aws_lc_rs::error::Unspecified) -> ArchiveError {
    ArchiveError::KeyService(io::Error::other("failed to generate random bytes"))
}
