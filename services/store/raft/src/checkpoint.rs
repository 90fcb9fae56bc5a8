//! Checkpoints: a group's state on disk, which allows its log to be truncated.
//!
//! ```text
//! "RDSTCKPT"  checksum u32  format u8  tenant 16 bytes  applied position  membership  image, compressed or not
//! ```
//! On disk, the image is encrypted in length-prefixed chunks, so that writing and encrypting need memory for
//! only one chunk. Peers receive it unencrypted.
//!
//! A new checkpoint is written next to the old one and renamed over it, with a sync after each step, so that
//! there is always exactly one complete checkpoint.
//!
//! The checkpoint of a large group is incremental: the file contains a `manifest` instead of the image, and
//! the entries are in `parts`, which later checkpoints reuse.

mod manifest;
mod parts;

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use base_ids::ClusterId;
use base_memory::MemoryAccount;
use bytes::Bytes;
use store_log::{FileSystem, LogPosition, StorageFile, WriteAheadLog};
use store_mvcc::{DecodeError, KeySpace, KeySpaceImage, KeySpaceLimits, WireReader, WireWriter};

use self::manifest::CheckpointManifest;
use self::parts::PartStore;
use crate::HostError;
use crate::codec;
use crate::data_keys::{self, DataKeys};
use crate::encryption::{self, EncryptionContext, KeyProvider, ReplicaCipher};
use crate::replica::group_of;
use crate::types::StoredMembership;

const MAGIC: [u8; 8] = *b"RDSTCKPT";
const PLAINTEXT_FORMAT: u8 = 1;
const ENCRYPTED_FORMAT: u8 = 2;
const PLAINTEXT_MANIFEST_FORMAT: u8 = 3;
const ENCRYPTED_MANIFEST_FORMAT: u8 = 4;
const CHECKSUM_OFFSET: usize = 8;
const CONTENT_OFFSET: usize = 12;

const UNCOMPRESSED: u8 = 0;
const DEFLATED: u8 = 1;
/// Larger images are not compressed: a restart must be fast, and compression costs one second per 100 MB.
const MAX_COMPRESSED_IMAGE_BYTES: usize = 1 << 20;
/// Size of the chunks that are encrypted separately. It bounds the memory needed for encryption.
const CHUNK_BYTES: usize = 256 << 10;

/// Up to this total size of values, every checkpoint is written in full: one small file is cheaper than
/// tracking parts.
pub(crate) const MAX_SINGLE_FILE_BYTES: u64 = 1 << 20;

/// Controls how much of the previous checkpoint is reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointMode {
    /// Reuses all parts that are worth keeping.
    Incremental,
    /// For a full disk: drops the event history and rewrites the emptiest parts, copying up to `copy_bytes`
    /// of live data.
    Compact { copy_bytes: u64 },
    /// Reuses nothing, because the old key is being retired or the checkpoint is damaged.
    Rewrite,
}

/// The meaning of a file's format number.
#[derive(Clone, Copy)]
struct CheckpointFormat {
    encrypted: bool,
    manifest: bool,
}

impl CheckpointFormat {
    fn from_byte(byte: u8) -> Result<CheckpointFormat, DecodeError> {
        match byte {
            PLAINTEXT_FORMAT => Ok(CheckpointFormat { encrypted: false, manifest: false }),
            ENCRYPTED_FORMAT => Ok(CheckpointFormat { encrypted: true, manifest: false }),
            PLAINTEXT_MANIFEST_FORMAT => Ok(CheckpointFormat { encrypted: false, manifest: true }),
            ENCRYPTED_MANIFEST_FORMAT => Ok(CheckpointFormat { encrypted: true, manifest: true }),
            _ => Err(DecodeError::Version { found: byte, known: ENCRYPTED_MANIFEST_FORMAT }),
        }
    }

    fn to_byte(self) -> u8 {
        match (self.encrypted, self.manifest) {
            (false, false) => PLAINTEXT_FORMAT,
            (true, false) => ENCRYPTED_FORMAT,
            (false, true) => PLAINTEXT_MANIFEST_FORMAT,
            (true, true) => ENCRYPTED_MANIFEST_FORMAT,
        }
    }
}

/// The state of a group at one position of its log.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub(crate) applied: LogPosition,
    pub(crate) membership: StoredMembership,
    /// The encoded [`store_mvcc::KeySpaceImage`].
    pub(crate) image: Bytes,
}

/// Information about the checkpoint on disk.
#[derive(Clone)]
pub(crate) struct SavedCheckpoint {
    pub(crate) applied: LogPosition,
    pub(crate) membership: StoredMembership,
    pub(crate) bytes: u64,
}

/// Encodes the fields before the image, with a placeholder for the checksum.
fn encode_header(
    format: u8,
    tenant: ClusterId,
    applied: LogPosition,
    membership: &StoredMembership,
) -> WireWriter {
    let mut writer = WireWriter::with_capacity(256);
    writer.raw(&MAGIC);
    writer.raw(&[0; CONTENT_OFFSET - CHECKSUM_OFFSET]);
    writer.byte(format);
    writer.raw(tenant.as_uuid().as_bytes());
    codec::write_position(&mut writer, Some(applied));
    codec::write_stored_membership(&mut writer, membership);
    writer
}

impl Checkpoint {
    /// Encodes the checkpoint for sending to a peer.
    pub(crate) fn encode(&self, tenant: ClusterId) -> Vec<u8> {
        let mut writer = encode_header(PLAINTEXT_FORMAT, tenant, self.applied, &self.membership);
        if self.image.len() <= MAX_COMPRESSED_IMAGE_BYTES {
            writer.byte(DEFLATED);
            codec::deflate(&mut writer, &self.image);
        } else {
            writer.byte(UNCOMPRESSED);
            writer.raw(&self.image);
        }
        let mut bytes = writer.finish();
        let checksum = crc32fast::hash(&bytes[CONTENT_OFFSET..]);
        bytes[CHECKSUM_OFFSET..CONTENT_OFFSET].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes a checkpoint received from a peer.
    pub(crate) fn decode(tenant: ClusterId, bytes: &Bytes) -> Result<Checkpoint, DecodeError> {
        match Checkpoint::read(tenant, bytes, None)? {
            (_, CheckpointFormat { manifest: true, .. }) => {
                Err(WireReader::new(bytes).invalid("a manifest without its parts"))
            }
            (checkpoint, _) => Ok(checkpoint),
        }
    }

    /// Decodes one checkpoint file. If the format is a manifest format, `image` holds the manifest.
    fn read(
        tenant: ClusterId,
        bytes: &Bytes,
        cipher: Option<&ReplicaCipher>,
    ) -> Result<(Checkpoint, CheckpointFormat), DecodeError> {
        let mut reader = WireReader::new(bytes);
        if reader.take(MAGIC.len())? != MAGIC {
            return Err(reader.invalid("not a checkpoint"));
        }
        let checksum = reader.take(4)?;
        if crc32fast::hash(&bytes[CONTENT_OFFSET..]).to_le_bytes() != checksum {
            return Err(reader.invalid("checksum mismatch"));
        }

        let format = CheckpointFormat::from_byte(reader.byte()?)?;
        if reader.take(16)? != tenant.as_uuid().as_bytes() {
            return Err(reader.invalid("the checkpoint of another cluster"));
        }

        let applied = codec::read_position(&mut reader)?
            .ok_or_else(|| reader.invalid("a checkpoint without an applied position"))?;
        let membership = codec::read_stored_membership(&mut reader)?;

        let image = match (format.encrypted, cipher) {
            (true, Some(cipher)) => {
                let decrypted = Bytes::from(decrypt_chunks(&mut reader, cipher, applied)?);
                read_image(&mut WireReader::new(&decrypted), &decrypted)?
            }
            (true, None) => return Err(reader.invalid("the checkpoint is encrypted, but there is no key")),
            (false, Some(_)) => {
                return Err(reader.invalid("the checkpoint is unexpectedly unencrypted"));
            }
            (false, None) => read_image(&mut reader, bytes)?,
        };
        Ok((Checkpoint { applied, membership, image }, format))
    }
}

/// Reads the image from the rest of `reader`. `input` is the whole buffer that `reader` reads from.
fn read_image(reader: &mut WireReader<'_>, input: &Bytes) -> Result<Bytes, DecodeError> {
    match reader.byte()? {
        UNCOMPRESSED => Ok(input.slice(input.len() - reader.remaining()..)),
        DEFLATED => Ok(codec::inflate(reader)?.into()),
        _ => Err(reader.invalid("compression tag")),
    }
}

/// Decrypts and concatenates all remaining chunks.
fn decrypt_chunks(
    reader: &mut WireReader<'_>,
    cipher: &ReplicaCipher,
    applied: LogPosition,
) -> Result<Vec<u8>, DecodeError> {
    let mut plaintext = Vec::with_capacity(reader.remaining());
    let mut chunk = Vec::with_capacity(CHUNK_BYTES + encryption::OVERHEAD);
    for number in 0.. {
        chunk.clear();
        chunk.extend_from_slice(reader.slice()?);
        let last = reader.remaining() == 0;
        let decrypted = cipher.decrypt(EncryptionContext::Checkpoint { applied, number, last }, &mut chunk);
        plaintext.extend_from_slice(
            decrypted.ok_or_else(|| reader.invalid("a chunk is encrypted with another key"))?,
        );
        if last {
            break;
        }
    }
    Ok(plaintext)
}

/// Stores the checkpoints and data keys of all tenants. A tenant's replica ensures that only one of its
/// checkpoints is read or written at a time.
#[derive(Clone)]
pub(crate) struct CheckpointStore {
    files: Arc<dyn FileSystem>,
    parts: Arc<PartStore>,
    pub(crate) keys: Arc<DataKeys>,
}

impl CheckpointStore {
    pub(crate) fn new(
        files: Arc<dyn FileSystem>,
        key_provider: Option<Arc<dyn KeyProvider>>,
    ) -> Result<CheckpointStore, HostError> {
        let parts = PartStore::scan(files.clone()).map_err(|source| HostError::Io {
            operation: "list",
            path: files.path(""),
            source,
        })?;
        Ok(CheckpointStore {
            parts: Arc::new(parts),
            keys: Arc::new(DataKeys::new(files.clone(), key_provider)),
            files,
        })
    }

    /// Loads the data key of a tenant in `log`, or creates one if the tenant has no data. Blocks.
    pub(crate) fn open_cipher(
        &self,
        tenant: ClusterId,
        log: &WriteAheadLog,
    ) -> Result<Option<ReplicaCipher>, HostError> {
        if let Some(cipher) = self.keys.open(tenant)? {
            return Ok(Some(cipher));
        }
        // Replacing a lost key with a new one would make intact data look damaged.
        let next_index = log.state(group_of(tenant))?.ok_or(HostError::Unknown(tenant))?.next_index();
        let newest = log.read(group_of(tenant), next_index.saturating_sub(1)..next_index)?;
        let format = self.format(tenant);
        let is_encrypted =
            newest.iter().any(codec::is_encrypted) || format.is_some_and(|format| format.encrypted);
        let has_data = next_index > 0 || format.is_some();
        if is_encrypted || has_data && self.keys.has_provider() {
            return Err(self.keys.missing_key_error(tenant));
        }
        self.keys.create(tenant)
    }

    /// Creates the data key of a new replica. Blocks.
    pub(crate) fn create_cipher(&self, tenant: ClusterId) -> Result<Option<ReplicaCipher>, HostError> {
        // Remove any checkpoint left by the interrupted deletion of an earlier replica.
        let path = self.files.path(&checkpoint_file_name(tenant));
        if self.files.open(&checkpoint_file_name(tenant)).is_ok() {
            self.remove(tenant).map_err(|source| HostError::Io { operation: "remove", path, source })?;
        }
        self.keys.create(tenant)
    }

    /// Replaces the tenant's checkpoint with `checkpoint`, reusing nothing. It is durable on return. Blocks.
    pub(crate) fn save(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        checkpoint: &Checkpoint,
    ) -> io::Result<()> {
        self.replace(tenant, || {
            let mut file = CheckpointWriter::begin(
                self,
                cipher,
                tenant,
                checkpoint.applied,
                &checkpoint.membership,
                false,
            )?;
            file.append(&checkpoint.image)?;
            Ok((file.finish()?, CheckpointManifest::default()))
        })?;
        Ok(())
    }

    /// Like `save`, for an in-memory state that evolved from the last checkpoint. Does not build a second
    /// copy in memory. Returns the checkpoint's size on disk.
    pub(crate) fn save_image(
        &self,
        cipher: Option<&ReplicaCipher>,
        tenant: ClusterId,
        applied: LogPosition,
        membership: &StoredMembership,
        image: &KeySpaceImage,
        mode: CheckpointMode,
    ) -> io::Result<u64> {
        let outline = image.outline();
        let values_bytes: u64 = outline.entries.iter().map(|(_, entry)| entry.value.len() as u64).sum();
        if values_bytes <= MAX_SINGLE_FILE_BYTES {
            return self.replace(tenant, || {
                let mut file = CheckpointWriter::begin(self, cipher, tenant, applied, membership, false)?;
                image.write(|chunk| file.append(chunk))?;
                Ok((file.finish()?, CheckpointManifest::default()))
            });
        }
        let previous_manifest = self.last_manifest(tenant, cipher);
        if let Some(previous_manifest) = &previous_manifest {
            // Remove parts left by a crash, because their space may be needed now.
            self.parts.retain(tenant, |number| previous_manifest.parts.contains_key(number))?;
        }
        self.replace(tenant, || {
            let manifest =
                self.parts.write(cipher, tenant, outline, previous_manifest.unwrap_or_default(), mode)?;
            let mut file = CheckpointWriter::begin(self, cipher, tenant, applied, membership, true)?;
            file.append(&manifest.encode())?;
            Ok((file.finish()?, manifest))
        })
    }

    /// Replaces the checkpoint with the temporary file that `write` creates. If `write` fails, frees the
    /// space that it used.
    fn replace(
        &self,
        tenant: ClusterId,
        write: impl FnOnce() -> io::Result<(u64, CheckpointManifest)>,
    ) -> io::Result<u64> {
        let existing_parts = self.parts.numbers(tenant);
        let (bytes, manifest) = write().inspect_err(|_| {
            // Report the first error. Leftover files are removed next time.
            let _ = remove_file(&*self.files, &temp_name(tenant));
            let _ = self.parts.retain(tenant, |number| existing_parts.contains(number));
        })?;
        self.files.rename(&temp_name(tenant), &checkpoint_file_name(tenant))?;
        self.files.sync_directory()?;
        if let Err(error) = self.parts.retain(tenant, |number| manifest.parts.contains_key(number)) {
            tracing::warn!(
                cluster = %tenant,
                error = %base_error::chain(&error),
                "failed to remove parts of an old checkpoint"
            );
        }
        Ok(bytes + manifest.parts_bytes())
    }

    /// Returns the manifest on disk, if the next checkpoint can build on it.
    fn last_manifest(&self, tenant: ClusterId, cipher: Option<&ReplicaCipher>) -> Option<CheckpointManifest> {
        self.format(tenant).filter(|format| format.manifest && format.encrypted == cipher.is_some())?;
        let bytes = read_file(&*self.files, &checkpoint_file_name(tenant)).ok()?;
        CheckpointManifest::decode(&Checkpoint::read(tenant, &bytes.into(), cipher).ok()?.0.image).ok()
    }

    fn format(&self, tenant: ClusterId) -> Option<CheckpointFormat> {
        let mut byte = [0];
        self.files
            .open(&checkpoint_file_name(tenant))
            .ok()?
            .read_at(CONTENT_OFFSET as u64, &mut byte)
            .ok()?;
        CheckpointFormat::from_byte(byte[0]).ok()
    }

    /// Returns true if the next checkpoint can build on the tenant's current one. Blocks.
    pub(crate) fn is_incremental(&self, tenant: ClusterId) -> bool {
        self.format(tenant).is_some_and(|format| format.manifest)
    }

    /// Returns the size of the tenant's checkpoint on disk. Blocks.
    pub(crate) fn size_on_disk(&self, tenant: ClusterId) -> u64 {
        let names = self.parts.numbers(tenant).into_iter().map(|number| parts::file_name(tenant, number));
        names
            .chain([checkpoint_file_name(tenant)])
            .filter_map(|name| self.files.open(&name).ok()?.length().ok())
            .sum()
    }

    /// Loads the tenant's checkpoint for a peer, or returns `None` if it never had one. Blocks.
    pub(crate) fn load(
        &self,
        tenant: ClusterId,
        cipher: Option<&ReplicaCipher>,
    ) -> Result<Option<Checkpoint>, HostError> {
        let Some((mut checkpoint, format)) = self.read(tenant, cipher)? else { return Ok(None) };
        if format.manifest {
            let manifest = CheckpointManifest::decode(&checkpoint.image).map_err(self.unreadable(tenant))?;
            checkpoint.image =
                self.parts.read_image(cipher.filter(|_| format.encrypted), tenant, &manifest)?.into();
        }
        Ok(Some(checkpoint))
    }

    /// Builds the key space of the tenant's checkpoint and charges it to `account`, or returns `None` if the tenant
    /// never had a checkpoint. Blocks.
    pub(crate) fn restore(
        &self,
        tenant: ClusterId,
        cipher: Option<&ReplicaCipher>,
        limits: KeySpaceLimits,
        account: Option<&MemoryAccount>,
    ) -> Result<Option<(SavedCheckpoint, KeySpace)>, HostError> {
        let Some((checkpoint, format)) = self.read(tenant, cipher)? else { return Ok(None) };
        let Checkpoint { applied, membership, image } = checkpoint;
        let saved = SavedCheckpoint { applied, membership, bytes: self.size_on_disk(tenant) };
        let _account = account.map(MemoryAccount::enter);
        let space = if format.manifest {
            let manifest = CheckpointManifest::decode(&image).map_err(self.unreadable(tenant))?;
            let entries =
                self.parts.read_entries(cipher.filter(|_| format.encrypted), tenant, &manifest, account)?;
            KeySpace::restore_outline(limits, &manifest.outline, entries)
        } else {
            KeySpace::restore(limits, &image)
        };
        Ok(Some((saved, space.map_err(self.unreadable(tenant))?)))
    }

    /// Reads the tenant's checkpoint file, but not its parts.
    fn read(
        &self,
        tenant: ClusterId,
        cipher: Option<&ReplicaCipher>,
    ) -> Result<Option<(Checkpoint, CheckpointFormat)>, HostError> {
        let name = checkpoint_file_name(tenant);
        match read_file(&*self.files, &name) {
            Ok(bytes) => {
                Checkpoint::read(tenant, &bytes.into(), cipher).map(Some).map_err(self.unreadable(tenant))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(HostError::Io { operation: "read", path: self.files.path(&name), source }),
        }
    }

    fn unreadable(&self, tenant: ClusterId) -> impl FnOnce(DecodeError) -> HostError {
        move |source| HostError::Checkpoint { path: self.files.path(&checkpoint_file_name(tenant)), source }
    }

    /// Returns the paths that the tenant's checkpoint and its parts have, if they exist.
    pub(crate) fn paths(&self, tenant: ClusterId) -> Vec<std::path::PathBuf> {
        let names = self.parts.numbers(tenant).into_iter().map(|number| parts::file_name(tenant, number));
        names.chain([checkpoint_file_name(tenant)]).map(|name| self.files.path(&name)).collect()
    }

    /// Removes all of the tenant's files, starting with its data key.
    pub(crate) fn remove(&self, tenant: ClusterId) -> io::Result<()> {
        self.keys.destroy(tenant)?;
        remove_file(&*self.files, &checkpoint_file_name(tenant))?;
        remove_file(&*self.files, &temp_name(tenant))?;
        self.parts.retain(tenant, |_| false)?;
        self.files.sync_directory()
    }

    /// Removes temporary files, and the files of all tenants that are not in `tenants`.
    pub(crate) fn remove_orphaned_files(&self, tenants: &[ClusterId]) -> io::Result<()> {
        let files = self.files.list()?;
        // It is more likely that the log does not belong to these checkpoints than that every deletion was
        // interrupted. A destroyed key cannot be recovered, so delete nothing.
        if tenants.is_empty() && !files.is_empty() {
            tracing::warn!("the log contains no cluster but checkpoints exist; keeping them");
            return Ok(());
        }

        let tenants: HashSet<ClusterId> = tenants.iter().copied().collect();
        for tenant in self.parts.tenants() {
            self.parts.retain(tenant, |_| tenants.contains(&tenant))?;
        }

        for file in files {
            if let Some(tenant) = data_keys::tenant_of_key_file(&file)
                && !tenants.contains(&tenant)
            {
                self.keys.destroy(tenant)?;
                continue;
            }

            let keep = match file.strip_suffix(".checkpoint") {
                Some(stem) => stem.parse().is_ok_and(|tenant: ClusterId| tenants.contains(&tenant)),
                // Leave files that the store did not create.
                None => !file.ends_with(".unfinished"),
            };
            if !keep {
                remove_file(&*self.files, &file)?;
            }
        }

        self.files.sync_directory()
    }
}

/// Writes a checkpoint to a temporary file. An image that is small enough to be compressed is buffered until
/// it is complete.
struct CheckpointWriter<'a> {
    cipher: Option<&'a ReplicaCipher>,
    applied: LogPosition,
    file: Arc<dyn StorageFile>,
    length: u64,
    checksum: crc32fast::Hasher,
    buffered: Vec<u8>,
    image_bytes: u64,
    /// The plaintext of the next chunk to encrypt.
    chunk: Vec<u8>,
    chunk_count: u64,
}

impl CheckpointWriter<'_> {
    fn begin<'a>(
        store: &'a CheckpointStore,
        cipher: Option<&'a ReplicaCipher>,
        tenant: ClusterId,
        applied: LogPosition,
        membership: &StoredMembership,
        manifest: bool,
    ) -> io::Result<CheckpointWriter<'a>> {
        let file = store.files.create(&temp_name(tenant), 0)?;
        let format = CheckpointFormat { encrypted: cipher.is_some(), manifest }.to_byte();
        let header = encode_header(format, tenant, applied, membership).finish();
        file.write_at(0, &header)?;
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&header[CONTENT_OFFSET..]);
        Ok(CheckpointWriter {
            cipher,
            applied,
            file,
            length: header.len() as u64,
            checksum,
            buffered: Vec::new(),
            image_bytes: 0,
            chunk: Vec::new(),
            chunk_count: 0,
        })
    }

    /// Appends the next bytes of the image.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let previous_bytes = self.image_bytes;
        self.image_bytes += bytes.len() as u64;
        if self.image_bytes <= MAX_COMPRESSED_IMAGE_BYTES as u64 {
            self.buffered.extend_from_slice(bytes);
            return Ok(());
        }
        if previous_bytes <= MAX_COMPRESSED_IMAGE_BYTES as u64 {
            self.write_payload(&[UNCOMPRESSED])?;
            let buffered = std::mem::take(&mut self.buffered);
            self.write_payload(&buffered)?;
        }
        self.write_payload(bytes)
    }

    fn write_payload(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if self.cipher.is_none() {
            return self.write(bytes);
        }
        while self.chunk.len() + bytes.len() > CHUNK_BYTES {
            let (head, rest) = bytes.split_at(CHUNK_BYTES - self.chunk.len());
            self.chunk.extend_from_slice(head);
            bytes = rest;
            self.write_chunk(false)?;
        }
        self.chunk.extend_from_slice(bytes);
        Ok(())
    }

    fn write_chunk(&mut self, last: bool) -> io::Result<()> {
        let Some(cipher) = self.cipher else { return Ok(()) };
        let context = EncryptionContext::Checkpoint { applied: self.applied, number: self.chunk_count, last };
        self.chunk_count += 1;
        let mut encrypted = std::mem::take(&mut self.chunk);
        cipher.encrypt(context, 0, &mut encrypted);
        let mut length = WireWriter::default();
        length.varint(encrypted.len() as u64);
        self.write(&length.finish())?;
        self.write(&encrypted)?;
        encrypted.clear();
        self.chunk = encrypted;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(self.length, bytes)?;
        self.checksum.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Completes and syncs the file, and returns its length.
    fn finish(mut self) -> io::Result<u64> {
        if self.image_bytes <= MAX_COMPRESSED_IMAGE_BYTES as u64 {
            let mut compressed = WireWriter::with_capacity(self.buffered.len() / 2);
            compressed.byte(DEFLATED);
            codec::deflate(&mut compressed, &self.buffered);
            self.write_payload(&compressed.finish())?;
        }
        self.write_chunk(true)?;
        self.file.write_at(CHECKSUM_OFFSET as u64, &self.checksum.clone().finalize().to_le_bytes())?;
        self.file.sync()?;
        Ok(self.length)
    }
}

/// Reads a whole file.
pub(crate) fn read_file(files: &dyn FileSystem, name: &str) -> io::Result<Vec<u8>> {
    let file = files.open(name)?;
    let mut bytes = vec![0; usize::try_from(file.length()?).unwrap_or(0)];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Removes a file if it exists.
fn remove_file(files: &dyn FileSystem, name: &str) -> io::Result<()> {
    match files.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn temp_name(tenant: ClusterId) -> String {
    format!("{tenant}.unfinished")
}

fn checkpoint_file_name(tenant: ClusterId) -> String {
    format!("{tenant}.checkpoint")
}
