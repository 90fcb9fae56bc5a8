//! The file `faults`, which tells the next process which clusters are at fault.
//!
//! The file has a fixed size and is overwritten in place, so it can be written on a full disk. It consists of slots
//! of one sector: the fault that ends this process, the likely victim of the kernel's OOM killer, and then the
//! table of known faults. A slot has this layout, with little-endian numbers:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | CRC-32 of the rest. A slot with a wrong checksum is empty. |
//! | 16 | cluster ID |
//! | 8 | time in milliseconds since the Unix epoch |
//! | 8 | generation of the assignment |
//! | 1 | cause |
//! | 475 | activity, padded with zeros |

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use base_ids::ClusterId;
use fleet_rpc::ClusterFault;
use fleet_rpc::cluster_fault::Cause;
use parking_lot::{Mutex, RwLock};

const FILE_NAME: &str = "faults";
const SLOT_BYTES: usize = 512;
const CHECKSUM_BYTES: usize = 4;
const MAX_ACTIVITY_BYTES: usize = 475;
const EXIT_SLOT: usize = 0;
const SUSPECT_SLOT: usize = 1;
const FIRST_TABLE_SLOT: usize = 2;

/// Size of the table. A new record replaces the oldest one, whose cluster the manager has quarantined long ago.
const MAX_RECORDS: usize = 126;
const FILE_BYTES: usize = (FIRST_TABLE_SLOT + MAX_RECORDS) * SLOT_BYTES;

type Slot = [u8; SLOT_BYTES];

const EMPTY_SLOT: Slot = [0; SLOT_BYTES];

/// A fault and the cluster that caused it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FaultRecord {
    pub(crate) cluster: ClusterId,
    pub(crate) fault: ClusterFault,
}

impl FaultRecord {
    /// Creates a record whose activity fits into a slot.
    pub(crate) fn new(
        cluster: ClusterId,
        cause: Cause,
        activity: &str,
        unix_ms: i64,
        generation: i64,
    ) -> FaultRecord {
        let activity = truncate(activity).to_owned();
        FaultRecord { cluster, fault: ClusterFault { cause: cause.into(), activity, unix_ms, generation } }
    }
}

/// The faults that this cell knows of. Clones refer to the same records.
#[derive(Clone)]
pub(crate) struct FaultRecords(Arc<RecordsState>);

struct RecordsState {
    file: File,
    last_exit: Option<FaultRecord>,
    /// A record keeps its index, so a torn write cannot damage a record that did not change.
    table: RwLock<Vec<Option<FaultRecord>>>,
    /// Held while the table is written. Every request reads `table`, so that lock must not wait for the disk.
    write_lock: Mutex<()>,
}

impl FaultRecords {
    /// Reads the file in `data_dir`, and creates it if it is missing.
    pub(crate) fn open(data_dir: &Path) -> io::Result<FaultRecords> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(data_dir.join(FILE_NAME))?;
        let mut bytes = Vec::new();
        (&file).take(FILE_BYTES as u64).read_to_end(&mut bytes)?;
        if bytes.len() < FILE_BYTES {
            let allocated = file
                .write_all_at(&vec![0; FILE_BYTES - bytes.len()], bytes.len() as u64)
                .and_then(|()| file.sync_all())
                .and_then(|()| File::open(data_dir)?.sync_all());
            // A cell must start on a full disk, because deleting clusters frees space.
            log_failure(allocated);
        }
        let mut slots = bytes.as_chunks::<SLOT_BYTES>().0.iter().map(decode);
        let exit = slots.next().flatten();
        let suspect = slots.next().flatten();
        let mut table: Vec<_> = slots.collect();
        table.truncate(table.iter().rposition(Option::is_some).map_or(0, |last| last + 1));
        Ok(FaultRecords(Arc::new(RecordsState {
            file,
            last_exit: exit.or(suspect),
            table: RwLock::new(table),
            write_lock: Mutex::default(),
        })))
    }

    /// Returns the fault that ended the previous process. Its generation is not set.
    pub(crate) fn last_exit(&self) -> Option<FaultRecord> {
        self.0.last_exit.clone()
    }

    /// Stores the table, and then removes the fault of [`FaultRecords::last_exit`] from the disk.
    pub(crate) async fn finish_recovery(&self) {
        if self.0.last_exit.is_some() {
            self.run_blocking(|state| {
                state.write_table()?;
                state.write(SUSPECT_SLOT, &EMPTY_SLOT)?;
                state.write(EXIT_SLOT, &EMPTY_SLOT)?;
                state.file.sync_data()
            })
            .await;
        }
    }

    /// Records the fault that ends this process. It neither allocates nor locks. The record survives the end of the
    /// process at once, and a power failure after [`FaultRecords::sync`].
    pub(crate) fn write_exit(
        &self,
        cluster: ClusterId,
        cause: Cause,
        activity: &str,
        unix_ms: i64,
    ) -> io::Result<()> {
        self.0.write(EXIT_SLOT, &encode(cluster, cause, activity, unix_ms, 0))
    }

    /// Names the cluster to blame if this process is killed. It does not wait for the disk, because the record need
    /// not survive a power failure.
    pub(crate) fn write_suspect(&self, cluster: Option<ClusterId>, unix_ms: i64) {
        let slot = cluster.map_or(EMPTY_SLOT, |cluster| encode(cluster, Cause::OutOfMemory, "", unix_ms, 0));
        log_failure(self.0.write(SUSPECT_SLOT, &slot));
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.0.file.sync_data()
    }

    pub(crate) fn contains(&self, cluster: ClusterId) -> bool {
        self.0.table.read().iter().flatten().any(|record| record.cluster == cluster)
    }

    pub(crate) fn list(&self) -> Vec<FaultRecord> {
        self.0.table.read().iter().flatten().cloned().collect()
    }

    /// Adds a record in memory. [`FaultRecords::persist`] stores it.
    pub(crate) fn insert(&self, record: FaultRecord) {
        let mut table = self.0.table.write();
        if table.len() < MAX_RECORDS && table.iter().all(Option::is_some) {
            table.push(None);
        }
        // `None` sorts first, so a free slot is preferred to the oldest record.
        if let Some(slot) = table.iter_mut().min_by_key(|slot| slot.as_ref().map(|old| old.fault.unix_ms)) {
            *slot = Some(record);
        }
    }

    /// Durably removes the cluster's records from before `generation`.
    pub(crate) async fn forget_before(&self, cluster: ClusterId, generation: i64) {
        let is_old =
            |record: &mut FaultRecord| record.cluster == cluster && record.fault.generation < generation;
        let removed = self.0.table.write().iter_mut().filter_map(|slot| slot.take_if(is_old)).count();
        if removed > 0 {
            self.persist().await;
        }
    }

    /// Stores the table durably. A failure is only logged, because the table in memory still protects this process.
    pub(crate) async fn persist(&self) {
        self.run_blocking(RecordsState::write_table).await;
    }

    async fn run_blocking(&self, write: fn(&RecordsState) -> io::Result<()>) {
        let state = self.0.clone();
        #[expect(clippy::disallowed_methods, reason = "the records belong to the cell")]
        let written = tokio::task::spawn_blocking(move || write(&state)).await;
        log_failure(written.unwrap_or_else(|error| Err(error.into())));
    }
}

impl RecordsState {
    fn write(&self, first_slot: usize, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, (first_slot * SLOT_BYTES) as u64)
    }

    fn write_table(&self) -> io::Result<()> {
        let _guard = self.write_lock.lock();
        let to_slot = |FaultRecord { cluster, fault }: &FaultRecord| {
            encode(*cluster, fault.cause(), &fault.activity, fault.unix_ms, fault.generation)
        };
        let bytes: Vec<u8> =
            self.table.read().iter().flat_map(|record| record.as_ref().map_or(EMPTY_SLOT, to_slot)).collect();
        self.write(FIRST_TABLE_SLOT, &bytes)?;
        self.file.sync_data()
    }
}

pub(crate) fn log_failure(written: io::Result<()>) {
    if let Err(error) = written {
        tracing::error!(error = %base_error::chain(&error), "failed to write the record of faults");
    }
}

fn truncate(activity: &str) -> &str {
    &activity[..activity.floor_char_boundary(MAX_ACTIVITY_BYTES)]
}

fn encode(cluster: ClusterId, cause: Cause, activity: &str, unix_ms: i64, generation: i64) -> Slot {
    let fields: [&[u8]; 5] = [
        cluster.as_uuid().as_bytes(),
        &unix_ms.to_le_bytes(),
        &generation.to_le_bytes(),
        &[cause as u8],
        truncate(activity).as_bytes(),
    ];
    let mut slot = EMPTY_SLOT;
    let (checksum, content) = slot.split_at_mut(CHECKSUM_BYTES);
    for (target, byte) in content.iter_mut().zip(fields.into_iter().flatten()) {
        *target = *byte;
    }
    checksum.copy_from_slice(&crc32fast::hash(content).to_le_bytes());
    slot
}

fn decode(slot: &[u8; SLOT_BYTES]) -> Option<FaultRecord> {
    let (checksum, content) = slot.split_first_chunk()?;
    if u32::from_le_bytes(*checksum) != crc32fast::hash(content) {
        return None;
    }
    let (cluster, rest) = content.split_first_chunk()?;
    let (unix_ms, rest) = rest.split_first_chunk()?;
    let (generation, rest) = rest.split_first_chunk()?;
    let (cause, activity) = rest.split_first()?;
    Some(FaultRecord::new(
        ClusterId::from_uuid(uuid::Uuid::from_bytes(*cluster)),
        Cause::try_from(i32::from(*cause)).unwrap_or(Cause::Crash),
        String::from_utf8_lossy(activity).trim_end_matches('\0'),
        i64::from_le_bytes(*unix_ms),
        i64::from_le_bytes(*generation),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_have_the_bytes_of_release_0_2() {
        let cluster = ClusterId::from_uuid(uuid::Uuid::from_bytes([0x11; 16]));
        let fields: [&[u8]; 4] =
            [b"\x49\x14\xb1\x5d", &[0x11; 16], b"\x05\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0", b"\x02GET"];
        let mut expected = fields.concat();
        expected.resize(512, 0);

        let slot = encode(cluster, Cause::OutOfMemory, "GET", 5, 7);
        assert_eq!(slot.to_vec(), expected);
        assert_eq!(decode(&slot), Some(FaultRecord::new(cluster, Cause::OutOfMemory, "GET", 5, 7)));
    }

    #[tokio::test]
    async fn last_exit_is_the_recorded_fault_or_else_the_suspect() {
        let faulty = ClusterId::generate();
        let suspect = ClusterId::generate();
        let activity = "é".repeat(400);
        let stall = FaultRecord::new(faulty, Cause::Stall, &activity, 5, 0);
        let out_of_memory = FaultRecord::new(suspect, Cause::OutOfMemory, "", 4, 0);
        for (case, suspects, has_fault, expected) in [
            ("a kill without memory pressure", vec![], false, None),
            ("a kill under pressure", vec![Some(suspect)], false, Some(out_of_memory)),
            ("a kill after the pressure has ended", vec![Some(suspect), None], false, None),
            ("another cluster's stall under pressure", vec![Some(suspect)], true, Some(stall)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let records = FaultRecords::open(dir.path()).unwrap();
            for suspect in suspects {
                records.write_suspect(suspect, 4);
            }
            if has_fault {
                records.write_exit(faulty, Cause::Stall, &activity, 5).unwrap();
            }
            let restarted = FaultRecords::open(dir.path()).unwrap();
            assert_eq!(restarted.last_exit(), expected, "{case}");
            restarted.finish_recovery().await;
            assert_eq!(FaultRecords::open(dir.path()).unwrap().last_exit(), None, "{case}");
        }
    }

    #[tokio::test]
    async fn table_is_bounded_and_survives_restarts_and_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        let stored = || FaultRecords::open(dir.path()).unwrap();
        let records = stored();
        let clusters: Vec<_> = (0..=MAX_RECORDS).map(|_| ClusterId::generate()).collect();
        for (unix_ms, cluster) in (0..).zip(&clusters) {
            records.insert(FaultRecord::new(*cluster, Cause::Crash, "GET /api", unix_ms, 7));
        }
        records.persist().await;
        assert_eq!(stored().list(), records.list());
        assert_eq!((records.list().len(), records.contains(clusters[0])), (MAX_RECORDS, false));

        records.forget_before(clusters[1], 7).await;
        records.forget_before(clusters[2], 8).await;
        assert_eq!((stored().contains(clusters[1]), stored().contains(clusters[2])), (true, false));

        let mut bytes = std::fs::read(&path).unwrap();
        assert_eq!(bytes.len(), FILE_BYTES);
        bytes[FIRST_TABLE_SLOT * SLOT_BYTES + 9] ^= 1;
        bytes.pop();
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(stored().list().len(), MAX_RECORDS - 3, "only the damaged slots are lost");
    }
}
