//! A group's state on disk, so that its log can be short.
//!
//! ```text
//! "RDSTCKPT"  checksum u32  format u8  tenant 16 bytes  applied position  membership  image, packed or not
//! ```
//! On the disk the image is sealed, in pieces that each begin with their length, so that neither writing nor
//! sealing it takes more memory than one of them; to peers it goes as it is.
//!
//! A new one is written beside the old and renamed over it, both synced, so that there is always exactly
//! one that is whole.
//!
//! A large group's is incremental: in the place of the image the file has a `manifest`, and the entries are in
//! `parts`, which one checkpoint takes over from the last.

mod manifest;
mod parts;

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use base_ids::TenantId;
use bytes::Bytes;
use store_log::{File, Files, Log, Position};
use store_mvcc::{DecodeError, Image, Reader, Writer};

use self::manifest::Manifest;
use self::parts::Parts;
use crate::HostError;
use crate::codec;
use crate::data_keys::{self, DataKeys};
use crate::replica::group_of;
use crate::seal::{self, Piece, Seal, Vault};
use crate::types::StoredMembership;

const MAGIC: [u8; 8] = *b"RDSTCKPT";
const OPEN_FORMAT: u8 = 1;
const SEALED_FORMAT: u8 = 2;
const OPEN_MANIFEST_FORMAT: u8 = 3;
const SEALED_MANIFEST_FORMAT: u8 = 4;
const SUM_AT: usize = 8;
const CONTENT_AT: usize = 12;

const PLAIN: u8 = 0;
const DEFLATED: u8 = 1;
/// Larger images are written as they are: a restart has to be quick, and packing costs a second per 100 MB.
const COMPRESS_UP_TO: usize = 1 << 20;
/// Sealed at once.
const PIECE_BYTES: usize = 256 << 10;

/// Values of so many bytes are written whole each time: one small file is cheaper than keeping track.
pub(crate) const WHOLE_UP_TO: u64 = 1 << 20;

/// How much of the last checkpoint the next one takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// As much as is worth keeping.
    Incremental,
    /// For a full disk: no history, and the emptiest parts are given up, as far as `copy_bytes` of them are of use.
    Compact { copy_bytes: u64 },
    /// Nothing: its key is being retired, or it is damaged.
    Rewrite,
}

/// What a file's format number says.
#[derive(Clone, Copy)]
struct Format {
    sealed: bool,
    manifest: bool,
}

impl Format {
    fn from_byte(found: u8) -> Result<Format, DecodeError> {
        match found {
            OPEN_FORMAT => Ok(Format { sealed: false, manifest: false }),
            SEALED_FORMAT => Ok(Format { sealed: true, manifest: false }),
            OPEN_MANIFEST_FORMAT => Ok(Format { sealed: false, manifest: true }),
            SEALED_MANIFEST_FORMAT => Ok(Format { sealed: true, manifest: true }),
            _ => Err(DecodeError::Version { found, known: SEALED_MANIFEST_FORMAT }),
        }
    }

    fn to_byte(self) -> u8 {
        match (self.sealed, self.manifest) {
            (false, false) => OPEN_FORMAT,
            (true, false) => SEALED_FORMAT,
            (false, true) => OPEN_MANIFEST_FORMAT,
            (true, true) => SEALED_MANIFEST_FORMAT,
        }
    }
}

/// The state of a group at one position of its log.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub(crate) applied: Position,
    pub(crate) membership: StoredMembership,
    /// [`store_mvcc::Image`], encoded.
    pub(crate) image: Bytes,
}

/// What comes before the image, with room for the checksum.
fn head(format: u8, tenant: TenantId, applied: Position, membership: &StoredMembership) -> Writer {
    let mut to = Writer::with_capacity(256);
    to.raw(&MAGIC);
    to.raw(&[0; CONTENT_AT - SUM_AT]);
    to.byte(format);
    to.raw(tenant.as_uuid().as_bytes());
    codec::write_position(&mut to, Some(applied));
    codec::write_stored_membership(&mut to, membership);
    to
}

impl Checkpoint {
    /// As it goes to a peer.
    pub(crate) fn encode(&self, tenant: TenantId) -> Vec<u8> {
        let mut to = head(OPEN_FORMAT, tenant, self.applied, &self.membership);
        if self.image.len() <= COMPRESS_UP_TO {
            to.byte(DEFLATED);
            codec::deflate(&mut to, &self.image);
        } else {
            to.byte(PLAIN);
            to.raw(&self.image);
        }
        let mut bytes = to.finish();
        let sum = crc32fast::hash(&bytes[CONTENT_AT..]);
        bytes[SUM_AT..CONTENT_AT].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// As a peer has sent it.
    pub(crate) fn decode(tenant: TenantId, bytes: &Bytes) -> Result<Checkpoint, DecodeError> {
        match Checkpoint::read(tenant, bytes, None)? {
            (_, Format { manifest: true, .. }) => {
                Err(Reader::new(bytes).invalid("a manifest without its parts"))
            }
            (checkpoint, _) => Ok(checkpoint),
        }
    }

    /// One file; where the format says so, `image` is a manifest.
    fn read(
        tenant: TenantId,
        bytes: &Bytes,
        seal: Option<&Seal>,
    ) -> Result<(Checkpoint, Format), DecodeError> {
        let mut from = Reader::new(bytes);
        if from.take(MAGIC.len())? != MAGIC {
            return Err(from.invalid("not a checkpoint"));
        }
        let sum = from.take(4)?;
        if crc32fast::hash(&bytes[CONTENT_AT..]).to_le_bytes() != sum {
            return Err(from.invalid("checksum mismatch"));
        }
        let format = Format::from_byte(from.byte()?)?;
        if from.take(16)? != tenant.as_uuid().as_bytes() {
            return Err(from.invalid("the checkpoint of another cluster"));
        }
        let applied = codec::read_position(&mut from)?
            .ok_or_else(|| from.invalid("a checkpoint without an applied position"))?;
        let membership = codec::read_stored_membership(&mut from)?;
        let image = match (format.sealed, seal) {
            (true, Some(seal)) => {
                let opened = Bytes::from(unseal(&mut from, seal, applied)?);
                read_image(&mut Reader::new(&opened), &opened)?
            }
            (true, None) => return Err(from.invalid("the checkpoint is encrypted, but there is no key")),
            (_, Some(seal)) if !seal.allows_plain(applied.index) => {
                return Err(from.invalid("the checkpoint is unexpectedly unencrypted"));
            }
            _ => read_image(&mut from, bytes)?,
        };
        Ok((Checkpoint { applied, membership, image }, format))
    }
}

/// The rest of `from`, which reads `all`.
fn read_image(from: &mut Reader<'_>, all: &Bytes) -> Result<Bytes, DecodeError> {
    match from.byte()? {
        PLAIN => Ok(all.slice(all.len() - from.left()..)),
        DEFLATED => Ok(codec::inflate(from)?.into()),
        _ => Err(from.invalid("compression tag")),
    }
}

/// All pieces that are left, opened and put together.
fn unseal(from: &mut Reader<'_>, seal: &Seal, applied: Position) -> Result<Vec<u8>, DecodeError> {
    let mut whole = Vec::with_capacity(from.left());
    let mut piece = Vec::with_capacity(PIECE_BYTES + seal::OVERHEAD);
    for number in 0.. {
        piece.clear();
        piece.extend_from_slice(from.slice()?);
        let last = from.left() == 0;
        let opened = seal.unseal(Piece::Checkpoint { applied, number, last }, &mut piece);
        whole.extend_from_slice(opened.ok_or_else(|| from.invalid("a chunk is encrypted with another key"))?);
        if last {
            break;
        }
    }
    Ok(whole)
}

/// Where checkpoints are, and the keys to them. Of one tenant's, only one is written or read at a time: its
/// replica sees to that.
#[derive(Clone)]
pub(crate) struct Checkpoints {
    files: Arc<dyn Files>,
    parts: Arc<Parts>,
    pub(crate) keys: Arc<DataKeys>,
}

impl Checkpoints {
    pub(crate) fn new(
        files: Arc<dyn Files>,
        vault: Option<Arc<dyn Vault>>,
    ) -> Result<Checkpoints, HostError> {
        let parts = Parts::find(files.clone()).map_err(|source| HostError::Io {
            doing: "list",
            path: files.path(""),
            source,
        })?;
        Ok(Checkpoints { parts: Arc::new(parts), keys: Arc::new(DataKeys::new(files.clone(), vault)), files })
    }

    /// The key of a tenant in `log`; made now if it never had one. Blocks.
    pub(crate) fn open_seal(&self, tenant: TenantId, log: &Log) -> Result<Option<Seal>, HostError> {
        if let Some(seal) = self.keys.open(tenant)? {
            return Ok(Some(seal));
        }
        // A new key in the place of a lost one would make whole data look damaged.
        let next_index = log.state(group_of(tenant))?.ok_or(HostError::Unknown(tenant))?.next_index();
        let newest = log.read(group_of(tenant), next_index.saturating_sub(1)..next_index)?;
        if newest.iter().any(codec::is_sealed) || self.format(tenant).is_some_and(|format| format.sealed) {
            return Err(self.keys.missing(tenant));
        }
        self.keys.make(tenant, next_index)
    }

    /// The key of a tenant that is only being made. Blocks.
    pub(crate) fn make_seal(&self, tenant: TenantId) -> Result<Option<Seal>, HostError> {
        // A replica that was here before and was removed halfway has left a checkpoint, which is not the new one's.
        let path = self.files.path(&name(tenant));
        if self.files.open(&name(tenant)).is_ok() {
            self.remove(tenant).map_err(|source| HostError::Io { doing: "remove", path, source })?;
        }
        self.keys.make(tenant, 0)
    }

    /// Makes `checkpoint` the tenant's, whatever came before it; durable when it returns. Blocks.
    pub(crate) fn save(
        &self,
        seal: Option<&Seal>,
        tenant: TenantId,
        checkpoint: &Checkpoint,
    ) -> io::Result<()> {
        self.replace(tenant, || {
            let mut file =
                Unfinished::begin(self, seal, tenant, checkpoint.applied, &checkpoint.membership, false)?;
            file.take(&checkpoint.image)?;
            Ok((file.finish()?, Manifest::default()))
        })?;
        Ok(())
    }

    /// The same for a state in memory that has followed from the last checkpoint; no second copy of it is made.
    /// Returns the bytes that the checkpoint takes on the disk.
    pub(crate) fn save_image(
        &self,
        seal: Option<&Seal>,
        tenant: TenantId,
        applied: Position,
        membership: &StoredMembership,
        image: &Image,
        mode: Mode,
    ) -> io::Result<u64> {
        let outline = image.outline();
        let values_bytes: u64 = outline.entries.iter().map(|(_, entry)| entry.value.len() as u64).sum();
        if values_bytes <= WHOLE_UP_TO {
            return self.replace(tenant, || {
                let mut file = Unfinished::begin(self, seal, tenant, applied, membership, false)?;
                image.write(|piece| file.take(piece))?;
                Ok((file.finish()?, Manifest::default()))
            });
        }
        let last = self.last_manifest(tenant, seal);
        if let Some(last) = &last {
            // What a crash has left may be the room that is needed now.
            self.parts.retain(tenant, |number| last.parts.contains_key(number))?;
        }
        self.replace(tenant, || {
            let manifest = self.parts.write(seal, tenant, outline, last.unwrap_or_default(), mode)?;
            let mut file = Unfinished::begin(self, seal, tenant, applied, membership, true)?;
            file.take(&manifest.encode())?;
            Ok((file.finish()?, manifest))
        })
    }

    /// Puts what `write` leaves unfinished in the place of the last checkpoint, or gives back the room it took.
    fn replace(
        &self,
        tenant: TenantId,
        write: impl FnOnce() -> io::Result<(u64, Manifest)>,
    ) -> io::Result<u64> {
        let before = self.parts.numbers(tenant);
        let (bytes, manifest) = write().inspect_err(|_| {
            // The first error is the one to tell; what stays is removed the next time.
            let _ = remove_file(&*self.files, &unfinished(tenant));
            let _ = self.parts.retain(tenant, |number| before.contains(number));
        })?;
        self.files.rename(&unfinished(tenant), &name(tenant))?;
        self.files.sync_directory()?;
        if let Err(error) = self.parts.retain(tenant, |number| manifest.parts.contains_key(number)) {
            tracing::warn!(%tenant, %error, "failed to remove parts of an old checkpoint");
        }
        Ok(bytes + manifest.parts_bytes())
    }

    /// The manifest on the disk, if there is one to build on.
    fn last_manifest(&self, tenant: TenantId, seal: Option<&Seal>) -> Option<Manifest> {
        self.format(tenant).filter(|format| format.manifest && format.sealed == seal.is_some())?;
        let bytes = read_file(&*self.files, &name(tenant)).ok()?;
        Manifest::decode(&Checkpoint::read(tenant, &bytes.into(), seal).ok()?.0.image).ok()
    }

    fn format(&self, tenant: TenantId) -> Option<Format> {
        let mut byte = [0];
        self.files.open(&name(tenant)).ok()?.read_at(CONTENT_AT as u64, &mut byte).ok()?;
        Format::from_byte(byte[0]).ok()
    }

    /// Whether the tenant's checkpoint is one that the next can build on. Blocks.
    pub(crate) fn is_incremental(&self, tenant: TenantId) -> bool {
        self.format(tenant).is_some_and(|format| format.manifest)
    }

    /// Bytes of the tenant's checkpoint on the disk. Blocks.
    pub(crate) fn bytes(&self, tenant: TenantId) -> u64 {
        let names = self.parts.numbers(tenant).into_iter().map(|number| parts::name(tenant, number));
        names.chain([name(tenant)]).filter_map(|name| self.files.open(&name).ok()?.length().ok()).sum()
    }

    /// The tenant's checkpoint, or `None` if it never had one. Blocks.
    pub(crate) fn load(
        &self,
        tenant: TenantId,
        seal: Option<&Seal>,
    ) -> Result<Option<Checkpoint>, HostError> {
        let path = self.files.path(&name(tenant));
        let bytes = match read_file(&*self.files, &name(tenant)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(HostError::Io { doing: "read", path, source }),
        };
        let unreadable = |source| HostError::Checkpoint { path: path.clone(), source };
        let (mut checkpoint, format) = Checkpoint::read(tenant, &bytes.into(), seal).map_err(unreadable)?;
        if format.manifest {
            let manifest = Manifest::decode(&checkpoint.image).map_err(unreadable)?;
            checkpoint.image = self.parts.read(seal.filter(|_| format.sealed), tenant, &manifest)?.into();
        }
        Ok(Some(checkpoint))
    }

    /// Removes whatever there is of the tenant.
    pub(crate) fn remove(&self, tenant: TenantId) -> io::Result<()> {
        self.keys.destroy(tenant)?;
        remove_file(&*self.files, &name(tenant))?;
        remove_file(&*self.files, &unfinished(tenant))?;
        self.parts.retain(tenant, |_| false)?;
        self.files.sync_directory()
    }

    /// Removes what belongs to none of `tenants`: files of deleted ones, and unfinished ones.
    pub(crate) fn sweep(&self, tenants: &[TenantId]) -> io::Result<()> {
        let files = self.files.list()?;
        // More likely the log is not the one that belongs to them than that all were deleted halfway; and a key that
        // is destroyed does not come back.
        if tenants.is_empty() && !files.is_empty() {
            tracing::warn!("the log contains no cluster but checkpoints exist; keeping them");
            return Ok(());
        }
        let tenants: HashSet<TenantId> = tenants.iter().copied().collect();
        for tenant in self.parts.tenants() {
            self.parts.retain(tenant, |_| tenants.contains(&tenant))?;
        }
        for file in files {
            if let Some(tenant) = data_keys::owner(&file)
                && !tenants.contains(&tenant)
            {
                self.keys.destroy(tenant)?;
                continue;
            }
            let keep = match file.strip_suffix(".checkpoint") {
                Some(stem) => stem.parse().is_ok_and(|tenant: TenantId| tenants.contains(&tenant)),
                // Not of our making, so not ours to remove.
                None => !file.ends_with(".unfinished"),
            };
            if !keep {
                remove_file(&*self.files, &file)?;
            }
        }
        self.files.sync_directory()
    }
}

/// A checkpoint on its way to the disk. What is short enough to be packed waits in memory until it is whole.
struct Unfinished<'a> {
    seal: Option<&'a Seal>,
    applied: Position,
    file: Arc<dyn File>,
    length: u64,
    sum: crc32fast::Hasher,
    waiting: Vec<u8>,
    image_bytes: u64,
    /// What is to be sealed next, behind the pieces that were.
    piece: Vec<u8>,
    pieces: u64,
}

impl Unfinished<'_> {
    fn begin<'a>(
        of: &'a Checkpoints,
        seal: Option<&'a Seal>,
        tenant: TenantId,
        applied: Position,
        membership: &StoredMembership,
        manifest: bool,
    ) -> io::Result<Unfinished<'a>> {
        let file = of.files.create(&unfinished(tenant), 0)?;
        let format = Format { sealed: seal.is_some(), manifest }.to_byte();
        let head = head(format, tenant, applied, membership).finish();
        file.write_at(0, &head)?;
        let mut sum = crc32fast::Hasher::new();
        sum.update(&head[CONTENT_AT..]);
        Ok(Unfinished {
            seal,
            applied,
            file,
            length: head.len() as u64,
            sum,
            waiting: Vec::new(),
            image_bytes: 0,
            piece: Vec::new(),
            pieces: 0,
        })
    }

    /// The next bytes of the image.
    fn take(&mut self, bytes: &[u8]) -> io::Result<()> {
        let before = self.image_bytes;
        self.image_bytes += bytes.len() as u64;
        if self.image_bytes <= COMPRESS_UP_TO as u64 {
            self.waiting.extend_from_slice(bytes);
            return Ok(());
        }
        if before <= COMPRESS_UP_TO as u64 {
            self.put(&[PLAIN])?;
            let waiting = std::mem::take(&mut self.waiting);
            self.put(&waiting)?;
        }
        self.put(bytes)
    }

    fn put(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if self.seal.is_none() {
            return self.write(bytes);
        }
        while self.piece.len() + bytes.len() > PIECE_BYTES {
            let (now, later) = bytes.split_at(PIECE_BYTES - self.piece.len());
            self.piece.extend_from_slice(now);
            bytes = later;
            self.write_piece(false)?;
        }
        self.piece.extend_from_slice(bytes);
        Ok(())
    }

    fn write_piece(&mut self, last: bool) -> io::Result<()> {
        let Some(seal) = self.seal else { return Ok(()) };
        let piece = Piece::Checkpoint { applied: self.applied, number: self.pieces, last };
        self.pieces += 1;
        let mut sealed = std::mem::take(&mut self.piece);
        seal.seal(piece, 0, &mut sealed);
        let mut length = Writer::default();
        length.number(sealed.len() as u64);
        self.write(&length.finish())?;
        self.write(&sealed)?;
        sealed.clear();
        self.piece = sealed;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(self.length, bytes)?;
        self.sum.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Syncs the file, and says how long it is.
    fn finish(mut self) -> io::Result<u64> {
        if self.image_bytes <= COMPRESS_UP_TO as u64 {
            let mut packed = Writer::with_capacity(self.waiting.len() / 2);
            packed.byte(DEFLATED);
            codec::deflate(&mut packed, &self.waiting);
            self.put(&packed.finish())?;
        }
        self.write_piece(true)?;
        self.file.write_at(SUM_AT as u64, &self.sum.clone().finalize().to_le_bytes())?;
        self.file.sync()?;
        Ok(self.length)
    }
}

/// All of one file.
pub(crate) fn read_file(files: &dyn Files, name: &str) -> io::Result<Vec<u8>> {
    let file = files.open(name)?;
    let mut bytes = vec![0; usize::try_from(file.length()?).unwrap_or(0)];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Removes a file, if it is there.
fn remove_file(files: &dyn Files, name: &str) -> io::Result<()> {
    match files.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn unfinished(tenant: TenantId) -> String {
    format!("{tenant}.unfinished")
}

fn name(tenant: TenantId) -> String {
    format!("{tenant}.checkpoint")
}
