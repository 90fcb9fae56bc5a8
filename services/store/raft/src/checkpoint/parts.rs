//! The files that hold a large checkpoint's entries: `<tenant>.<number>.part`.
//!
//! A part is written once and never modified. New parts are durable before the manifest that references them,
//! and old parts are deleted only after a manifest without them is durable. A crash at any point therefore
//! leaves one complete checkpoint, and possibly extra parts that the next checkpoint removes.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::panic::resume_unwind;
use std::sync::{Arc, OnceLock};

use base_ids::ClusterId;
use base_memory::MemoryAccount;
use parking_lot::Mutex;
use store_log::FileSystem;
use store_mvcc::{DecodeError, DecodedEntry, ImageOutline, WireWriter};
use tokio::sync::Semaphore;

use super::manifest::{CheckpointManifest, ManifestEntry, PartContent, PartInfo, PartSpan};
use super::{CheckpointMode, read_file, remove_file};
use crate::HostError;
use crate::encryption::{EncryptionContext, ReplicaCipher};

/// Approximate size of a part. It is the memory needed to read or write one, and the minimum free space
/// needed to compact a full disk.
const PART_BYTES: usize = 2 << 20;

/// A checkpoint gets one extra decoding thread for each multiple of this size. Less takes only milliseconds.
/// On two CPUs, the extra threads shorten a restart by 10 to 23 %.
const BYTES_PER_EXTRA_THREAD: u64 = 16 << 20;
/// With more threads, the serial steps of a restore would take most of its time.
const MAX_EXTRA_THREADS: usize = 7;

pub(super) struct PartStore {
    files: Arc<dyn FileSystem>,
    /// The existing parts of each tenant. The directory is listed only once, because it holds the files of
    /// all tenants.
    numbers: Mutex<HashMap<ClusterId, BTreeSet<u64>>>,
    /// Limits the extra decoding threads of all restores to one per CPU. They run outside the fair CPU scheduler.
    extra_threads: Semaphore,
}

impl PartStore {
    pub(super) fn scan(files: Arc<dyn FileSystem>) -> io::Result<PartStore> {
        let mut numbers: HashMap<ClusterId, BTreeSet<u64>> = HashMap::new();
        for (tenant, number) in files.list()?.iter().filter_map(|name| parse_file_name(name)) {
            numbers.entry(tenant).or_default().insert(number);
        }
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let extra_threads = Semaphore::new(cpus.min(MAX_EXTRA_THREADS));
        Ok(PartStore { files, numbers: Mutex::new(numbers), extra_threads })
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
        let mut copied = 0;
        let mut shift = 0;
        for ManifestEntry { outline_offset: start, span, .. } in &manifest.entries {
            image[copied + shift..start + shift].copy_from_slice(&manifest.outline[copied..*start]);
            starts.push(start + shift);
            (copied, shift) = (*start, shift + span.length);
        }
        image[copied + shift..].copy_from_slice(&manifest.outline[copied..]);
        for content in manifest.contents() {
            self.visit_entries(cipher, tenant, content, |index, bytes| {
                image[starts[index]..][..bytes.len()].copy_from_slice(bytes);
                Ok(())
            })?;
        }
        Ok(image)
    }

    /// Decodes the entries of `manifest` and charges them to `account`. Returns them in the manifest's order, with their
    /// offsets in the outline. A large checkpoint is decoded on several threads.
    #[expect(
        clippy::disallowed_methods,
        reason = "`extra_threads` limits the threads of all tenants, and each enters the account"
    )]
    pub(super) fn read_entries(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        manifest: &CheckpointManifest,
        account: Option<&MemoryAccount>,
    ) -> Result<impl Iterator<Item = (usize, DecodedEntry)> + use<>, HostError> {
        let remaining: Mutex<VecDeque<_>> = Mutex::new(manifest.contents().collect());
        let entries: Vec<_> = manifest.entries.iter().map(|_| OnceLock::new()).collect();

        // Returns false if no part is left.
        let decode_next = || -> Result<bool, HostError> {
            let _account = account.map(MemoryAccount::enter);
            let Some(content) = remaining.lock().pop_front() else { return Ok(false) };
            let decoded = self.visit_entries(cipher, tenant, content, |index, bytes| {
                let entry = DecodedEntry::decode(bytes)?;
                entries[index].get_or_init(|| (manifest.entries[index].outline_offset, entry));
                Ok(())
            });
            decoded.inspect_err(|_| remaining.lock().clear()).map(|()| true)
        };

        let desired_threads = manifest.parts_bytes() / BYTES_PER_EXTRA_THREAD;
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            while decode_next()? {
                if (threads.len() as u64) < desired_threads
                    && let Ok(permit) = self.extra_threads.try_acquire()
                {
                    let decode_all = move || -> Result<(), HostError> {
                        let _permit = permit;
                        while decode_next()? {}
                        Ok(())
                    };
                    // If a thread cannot be started, the others decode its parts.
                    let builder = std::thread::Builder::new().name("store-restore".to_owned());
                    threads.extend(builder.spawn_scoped(scope, decode_all));
                }
            }
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })?;

        Ok(entries.into_iter().filter_map(OnceLock::into_inner))
    }

    /// Reads one part, and calls `visit` with the index and the bytes of each of its entries.
    fn visit_entries(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        PartContent { number, info, entries }: PartContent,
        mut visit: impl FnMut(usize, &[u8]) -> Result<(), DecodeError>,
    ) -> Result<(), HostError> {
        let name = file_name(tenant, number);
        let path = || self.files.path(&name);
        let damaged =
            |detail| HostError::Checkpoint { path: path(), source: DecodeError::Invalid { at: 0, detail } };
        let read = read_file(&*self.files, &name);
        let mut bytes = read.map_err(|source| HostError::Io { operation: "read", path: path(), source })?;
        if bytes.len() as u64 != info.bytes || crc32fast::hash(&bytes) != info.checksum {
            return Err(damaged("checksum mismatch"));
        }
        if cipher.is_some_and(|cipher| cipher.decrypt(EncryptionContext::Part(number), &mut bytes).is_none())
        {
            return Err(damaged("a part is encrypted with another key"));
        }
        for (index, range) in entries {
            visit(index, &bytes[range]).map_err(|source| HostError::Checkpoint { path: path(), source })?;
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
