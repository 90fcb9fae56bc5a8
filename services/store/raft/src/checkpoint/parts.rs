//! The files that hold a large checkpoint's entries: `<tenant>.<number>.part`.
//!
//! A part is written once and never modified. New parts are durable before the manifest that references them,
//! and old parts are deleted only after a manifest without them is durable. A crash at any point therefore
//! leaves one complete checkpoint, and possibly extra parts that the next checkpoint removes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;

use base_ids::ClusterId;
use parking_lot::Mutex;
use store_log::FileSystem;
use store_mvcc::{DecodeError, DecodedEntry, ImageOutline, WireWriter};

use super::manifest::{CheckpointManifest, ManifestEntry, PartInfo, PartSpan};
use super::{CheckpointMode, read_file, remove_file};
use crate::HostError;
use crate::encryption::{EncryptionContext, ReplicaCipher};

/// Approximate size of a part. It is the memory needed to read or write one, and the minimum free space
/// needed to compact a full disk.
const PART_BYTES: usize = 2 << 20;

pub(super) struct PartStore {
    files: Arc<dyn FileSystem>,
    /// The existing parts of each tenant. The directory is listed only once, because it holds the files of
    /// all tenants.
    numbers: Mutex<HashMap<ClusterId, BTreeSet<u64>>>,
}

impl PartStore {
    pub(super) fn scan(files: Arc<dyn FileSystem>) -> io::Result<PartStore> {
        let mut numbers: HashMap<ClusterId, BTreeSet<u64>> = HashMap::new();
        for (tenant, number) in files.list()?.iter().filter_map(|name| parse_file_name(name)) {
            numbers.entry(tenant).or_default().insert(number);
        }
        Ok(PartStore { files, numbers: Mutex::new(numbers) })
    }

    pub(super) fn tenants(&self) -> Vec<ClusterId> {
        self.numbers.lock().keys().copied().collect()
    }

    pub(super) fn numbers(&self, tenant: ClusterId) -> BTreeSet<u64> {
        self.numbers.lock().get(&tenant).cloned().unwrap_or_default()
    }

    /// Writes the entries of `outline` that cannot be reused from `previous_manifest`. They are durable on
    /// return.
    pub(super) fn write(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        outline: ImageOutline,
        mut previous_manifest: CheckpointManifest,
        mode: CheckpointMode,
    ) -> io::Result<CheckpointManifest> {
        let length = |number: u64| self.files.open(&file_name(tenant, number))?.length();
        // Parts that were lost while the replica was running are rewritten from memory.
        previous_manifest.parts.retain(|number, part| length(*number).is_ok_and(|bytes| bytes == part.bytes));
        let mut spans = previous_manifest.reusable_spans(&outline, mode);
        let reused_parts: BTreeSet<u64> = spans.iter().flatten().map(|span| span.part).collect();
        let mut parts = previous_manifest.parts;
        parts.retain(|number, _| reused_parts.contains(number));
        // Sort by age: entries that were written together tend to be deleted together.
        let mut missing: Vec<usize> = (0..spans.len()).filter(|index| spans[*index].is_none()).collect();
        missing.sort_by_cached_key(|index| outline.entries[*index].1.modified);
        let mut missing = missing.into_iter().peekable();
        let mut part = self.numbers(tenant).last().copied().unwrap_or(0);
        while missing.peek().is_some() {
            part += 1;
            let mut writer = WireWriter::with_capacity(PART_BYTES + PART_BYTES / 8);
            while let Some(index) = missing.next_if(|_| writer.offset() < PART_BYTES) {
                let offset = writer.offset();
                outline.entries[index].1.encode(&mut writer);
                spans[index] = Some(PartSpan { part, offset, length: writer.offset() - offset });
            }
            parts.insert(part, self.write_part(cipher, tenant, part, writer.finish())?);
        }
        self.files.sync_directory()?;
        let entries =
            outline.entries.iter().zip(spans).map(|((outline_offset, entry), span)| ManifestEntry {
                outline_offset: *outline_offset,
                revision: entry.modified,
                span: span.expect("the part was reused or written above"),
            });
        Ok(CheckpointManifest { parts, entries: entries.collect(), outline: outline.bytes })
    }

    fn write_part(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        number: u64,
        mut bytes: Vec<u8>,
    ) -> io::Result<PartInfo> {
        if let Some(cipher) = cipher {
            cipher.encrypt(EncryptionContext::Part(number), 0, &mut bytes);
        }
        self.numbers.lock().entry(tenant).or_default().insert(number);
        let file = self.files.create(&file_name(tenant, number), 0)?;
        file.write_at(0, &bytes)?;
        file.sync()?;
        Ok(PartInfo { bytes: bytes.len() as u64, checksum: crc32fast::hash(&bytes) })
    }

    /// Assembles the encoded image that `manifest` describes.
    pub(super) fn read_image(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        manifest: &CheckpointManifest,
    ) -> Result<Vec<u8>, HostError> {
        let entries_bytes: usize = manifest.entries.iter().map(|entry| entry.span.length).sum();
        let mut image = vec![0; manifest.outline.len() + entries_bytes];
        let mut starts = Vec::with_capacity(manifest.entries.len());
        let (mut copied, mut shift) = (0, 0);
        for ManifestEntry { outline_offset: start, span, .. } in &manifest.entries {
            image[copied + shift..start + shift].copy_from_slice(&manifest.outline[copied..*start]);
            starts.push(start + shift);
            (copied, shift) = (*start, shift + span.length);
        }
        image[copied + shift..].copy_from_slice(&manifest.outline[copied..]);
        self.visit_entries(cipher, tenant, manifest, |index, bytes| {
            image[starts[index]..][..bytes.len()].copy_from_slice(bytes);
            Ok(())
        })?;
        Ok(image)
    }

    /// Decodes the entries of `manifest`, and returns them in its order with their offsets in the outline.
    pub(super) fn read_entries(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        manifest: &CheckpointManifest,
    ) -> Result<impl Iterator<Item = (usize, DecodedEntry)> + use<>, HostError> {
        let mut entries: Vec<_> = manifest.entries.iter().map(|_| None).collect();
        self.visit_entries(cipher, tenant, manifest, |index, bytes| {
            entries[index] = Some((manifest.entries[index].outline_offset, DecodedEntry::decode(bytes)?));
            Ok(())
        })?;
        Ok(entries.into_iter().flatten())
    }

    /// Calls `visit` with the index and the bytes of each entry of `manifest`. One part is in memory at a time.
    fn visit_entries(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        manifest: &CheckpointManifest,
        mut visit: impl FnMut(usize, &[u8]) -> Result<(), DecodeError>,
    ) -> Result<(), HostError> {
        let mut indexes_by_part: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for (index, entry) in manifest.entries.iter().enumerate() {
            indexes_by_part.entry(entry.span.part).or_default().push(index);
        }
        for (number, part) in &manifest.parts {
            let name = file_name(tenant, *number);
            let path = || self.files.path(&name);
            let damaged = |detail| HostError::Checkpoint {
                path: path(),
                source: DecodeError::Invalid { at: 0, detail },
            };
            let read = read_file(&*self.files, &name);
            let mut bytes =
                read.map_err(|source| HostError::Io { operation: "read", path: path(), source })?;
            if bytes.len() as u64 != part.bytes || crc32fast::hash(&bytes) != part.checksum {
                return Err(damaged("checksum mismatch"));
            }
            if cipher
                .is_some_and(|cipher| cipher.decrypt(EncryptionContext::Part(*number), &mut bytes).is_none())
            {
                return Err(damaged("a part is encrypted with another key"));
            }
            for index in indexes_by_part.remove(number).unwrap_or_default() {
                let PartSpan { offset, length, .. } = manifest.entries[index].span;
                visit(index, &bytes[offset..offset + length])
                    .map_err(|source| HostError::Checkpoint { path: path(), source })?;
            }
        }
        Ok(())
    }

    /// Removes the tenant's parts except those for which `keep` returns true.
    pub(super) fn retain(&self, tenant: ClusterId, keep: impl Fn(&u64) -> bool) -> io::Result<()> {
        let (retained, obsolete): (BTreeSet<u64>, BTreeSet<u64>) =
            self.numbers(tenant).into_iter().partition(keep);
        if obsolete.is_empty() {
            return Ok(());
        }
        // First make the manifest that no longer references them durable.
        self.files.sync_directory()?;
        for number in obsolete {
            remove_file(&*self.files, &file_name(tenant, number))?;
        }
        match retained.is_empty() {
            true => self.numbers.lock().remove(&tenant),
            false => self.numbers.lock().insert(tenant, retained),
        };
        self.files.sync_directory()
    }
}

pub(super) fn file_name(tenant: ClusterId, number: u64) -> String {
    format!("{tenant}.{number}.part")
}

fn parse_file_name(name: &str) -> Option<(ClusterId, u64)> {
    let (tenant, number) = name.strip_suffix(".part")?.split_once('.')?;
    Some((tenant.parse().ok()?, number.parse().ok()?))
}
