//! The files that hold a large checkpoint's entries: `<tenant>.<number>.part`.
//!
//! A part is written once and never changed. New ones are durable before the manifest that names them, and old ones
//! go once a manifest without them is, so a crash at any point leaves one whole checkpoint and perhaps some parts
//! too many, which the next one removes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;

use base_ids::TenantId;
use parking_lot::Mutex;
use store_log::Files;
use store_mvcc::{DecodeError, Outline, Writer};

use super::manifest::{Manifest, Part, Placed, Span};
use super::{Mode, read_file, remove_file};
use crate::HostError;
use crate::seal::{Piece, Seal};

/// Bytes of a part, about: what is in memory while one is written or read, and the least room in which a full disk
/// can be compacted.
const PART_BYTES: usize = 2 << 20;

pub(super) struct Parts {
    files: Arc<dyn Files>,
    /// The parts there are. Listed once: the directory has files of every tenant.
    numbers: Mutex<HashMap<TenantId, BTreeSet<u64>>>,
}

impl Parts {
    pub(super) fn find(files: Arc<dyn Files>) -> io::Result<Parts> {
        let mut numbers: HashMap<TenantId, BTreeSet<u64>> = HashMap::new();
        for (tenant, number) in files.list()?.iter().filter_map(|name| parse(name)) {
            numbers.entry(tenant).or_default().insert(number);
        }
        Ok(Parts { files, numbers: Mutex::new(numbers) })
    }

    pub(super) fn tenants(&self) -> Vec<TenantId> {
        self.numbers.lock().keys().copied().collect()
    }

    pub(super) fn numbers(&self, tenant: TenantId) -> BTreeSet<u64> {
        self.numbers.lock().get(&tenant).cloned().unwrap_or_default()
    }

    /// Writes the entries of `outline` that cannot stay where `last` has them; durable when it returns.
    pub(super) fn write(
        &self,
        seal: Option<&Seal>,
        tenant: TenantId,
        outline: Outline,
        mut last: Manifest,
        mode: Mode,
    ) -> io::Result<Manifest> {
        let length = |number: u64| self.files.open(&name(tenant, number))?.length();
        // What was lost under a running replica is written again from memory.
        last.parts.retain(|number, part| length(*number).is_ok_and(|bytes| bytes == part.bytes));
        let mut spans = last.reusable(&outline, mode);
        let kept: BTreeSet<u64> = spans.iter().flatten().map(|span| span.part).collect();
        let mut parts = last.parts;
        parts.retain(|number, _| kept.contains(number));
        // By age: what was written together tends to go together.
        let mut missing: Vec<usize> = (0..spans.len()).filter(|place| spans[*place].is_none()).collect();
        missing.sort_by_cached_key(|place| outline.entries[*place].1.modified);
        let mut missing = missing.into_iter().peekable();
        let mut part = self.numbers(tenant).last().copied().unwrap_or(0);
        while missing.peek().is_some() {
            part += 1;
            let mut to = Writer::with_capacity(PART_BYTES + PART_BYTES / 8);
            while let Some(place) = missing.next_if(|_| to.offset() < PART_BYTES) {
                let offset = to.offset();
                outline.entries[place].1.encode(&mut to);
                spans[place] = Some(Span { part, offset, length: to.offset() - offset });
            }
            parts.insert(part, self.write_one(seal, tenant, part, to.finish())?);
        }
        self.files.sync_directory()?;
        let entries = outline.entries.iter().zip(spans).map(|((at, entry), span)| Placed {
            at: *at,
            revision: entry.modified,
            span: span.expect("kept, or written above"),
        });
        Ok(Manifest { parts, entries: entries.collect(), outline: outline.bytes })
    }

    fn write_one(
        &self,
        seal: Option<&Seal>,
        tenant: TenantId,
        number: u64,
        mut bytes: Vec<u8>,
    ) -> io::Result<Part> {
        if let Some(seal) = seal {
            seal.seal(Piece::Part(number), 0, &mut bytes);
        }
        self.numbers.lock().entry(tenant).or_default().insert(number);
        let file = self.files.create(&name(tenant, number), 0)?;
        file.write_at(0, &bytes)?;
        file.sync()?;
        Ok(Part { bytes: bytes.len() as u64, sum: crc32fast::hash(&bytes) })
    }

    /// The encoded image that `manifest` describes.
    pub(super) fn read(
        &self,
        seal: Option<&Seal>,
        tenant: TenantId,
        manifest: &Manifest,
    ) -> Result<Vec<u8>, HostError> {
        let entries_bytes: usize = manifest.entries.iter().map(|one| one.span.length).sum();
        let mut image = vec![0; manifest.outline.len() + entries_bytes];
        let mut holes: BTreeMap<u64, Vec<(usize, Span)>> = BTreeMap::new();
        let (mut copied, mut shift) = (0, 0);
        for Placed { at, span, .. } in &manifest.entries {
            image[copied + shift..at + shift].copy_from_slice(&manifest.outline[copied..*at]);
            holes.entry(span.part).or_default().push((at + shift, *span));
            (copied, shift) = (*at, shift + span.length);
        }
        image[copied + shift..].copy_from_slice(&manifest.outline[copied..]);
        for (number, part) in &manifest.parts {
            let name = name(tenant, *number);
            let path = || self.files.path(&name);
            let damaged =
                |what| HostError::Checkpoint { path: path(), source: DecodeError::Invalid { at: 0, what } };
            let read = read_file(&*self.files, &name);
            let mut bytes = read.map_err(|source| HostError::Io { doing: "read", path: path(), source })?;
            if bytes.len() as u64 != part.bytes || crc32fast::hash(&bytes) != part.sum {
                return Err(damaged("checksum mismatch"));
            }
            if seal.is_some_and(|seal| seal.unseal(Piece::Part(*number), &mut bytes).is_none()) {
                return Err(damaged("a part is encrypted with another key"));
            }
            for (at, Span { offset, length, .. }) in holes.remove(number).unwrap_or_default() {
                image[at..at + length].copy_from_slice(&bytes[offset..offset + length]);
            }
        }
        Ok(image)
    }

    /// Removes the tenant's parts, but for those that `stays` names.
    pub(super) fn retain(&self, tenant: TenantId, stays: impl Fn(&u64) -> bool) -> io::Result<()> {
        let (kept, gone): (BTreeSet<u64>, BTreeSet<u64>) = self.numbers(tenant).into_iter().partition(stays);
        if gone.is_empty() {
            return Ok(());
        }
        // The manifest that does without them must not be undone by a crash.
        self.files.sync_directory()?;
        for number in gone {
            remove_file(&*self.files, &name(tenant, number))?;
        }
        match kept.is_empty() {
            true => self.numbers.lock().remove(&tenant),
            false => self.numbers.lock().insert(tenant, kept),
        };
        self.files.sync_directory()
    }
}

pub(super) fn name(tenant: TenantId, number: u64) -> String {
    format!("{tenant}.{number}.part")
}

fn parse(name: &str) -> Option<(TenantId, u64)> {
    let (tenant, number) = name.strip_suffix(".part")?.split_once('.')?;
    Some((tenant.parse().ok()?, number.parse().ok()?))
}
