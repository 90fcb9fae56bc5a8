//! Records creations until Terraform has them in its state, so that a killed apply creates no duplicates.
//!
//! Terraform saves a new resource only after the provider responds. If either process is killed before that,
//! the next apply would create the resource again. Each creation is therefore recorded first, with its
//! idempotency key. The next apply with an identical request reuses the key, and the manager returns the
//! original result. The entry is removed when the resource appears in a state or is deleted.
//!
//! The journal is a small file in Terraform's data directory. It holds no secrets, because the keys are
//! useless without the token. A corrupt file is treated as empty. A repeated creation then fails with a name
//! conflict or, for resources without names, creates a duplicate.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const FILE: &str = "roadstead-creations.json";

/// Lifetime of an entry. The manager stores responses for 24 hours, so an older key would create a new
/// resource.
const LIFETIME: SignedDuration = SignedDuration::from_hours(23);

/// Maximum number of entries, which bounds the file size. The oldest entry is dropped first.
const MAX_ENTRIES: usize = 10_000;

#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
struct JournalEntry {
    /// Digest of the request and of the manager that it is sent to.
    digest: String,
    key: String,
    at: Timestamp,
    /// The PID of the provider process that owns the entry. If that process has exited, another one can take
    /// the entry over.
    process: u32,
    /// The PID of the Terraform process that started the owner.
    #[serde(default)]
    parent: u32,
    /// The resource ID, once the manager has responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct JournalFile {
    creations: Vec<JournalEntry>,
}

/// The idempotency key for a create request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreationKey {
    pub key: String,
    /// True if the key was already used by a process that exited before Terraform saved the result.
    pub repeated: bool,
}

#[derive(Debug, Clone)]
pub struct CreationJournal {
    /// `None` if Terraform has no data directory.
    file: Option<PathBuf>,
    process: u32,
}

impl CreationJournal {
    /// Opens the journal in `dir`, Terraform's data directory (`TF_DATA_DIR`, or else `.terraform`).
    pub fn in_dir(dir: &Path) -> CreationJournal {
        let file = dir.is_dir().then(|| dir.join(FILE));
        CreationJournal { file, process: std::process::id() }
    }

    /// Returns a journal that records nothing, for objects that no state will refer to.
    pub fn disabled() -> CreationJournal {
        CreationJournal { file: None, process: std::process::id() }
    }

    /// Returns a digest that identifies a request by its target, its resource type and all its values.
    pub fn digest(parts: &[&str]) -> String {
        let mut hash = Sha256::new();
        for part in parts {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part.as_bytes());
        }
        hex::encode(hash.finalize())
    }

    /// Returns the key of an unfinished identical creation. Otherwise records `new_key` and returns it.
    pub fn begin(&self, digest: &str, new_key: &str, now: Timestamp) -> std::io::Result<CreationKey> {
        self.update(|entries| begin(entries, digest, new_key, now, self.process, is_owner_running)).map(
            |creation_key| {
                creation_key.unwrap_or_else(|| CreationKey { key: new_key.to_owned(), repeated: false })
            },
        )
    }

    /// Records the ID of the resource that was created with `key`.
    pub fn record_created(&self, key: &str, id: &str) -> std::io::Result<()> {
        self.update(|entries| {
            for entry in entries.iter_mut().filter(|entry| entry.key == key) {
                entry.id = Some(id.to_owned());
            }
        })
        .map(drop)
    }

    /// Removes the entry for `key`, because the request was rejected or its resource no longer exists.
    pub fn forget(&self, key: &str) -> std::io::Result<()> {
        self.update(|entries| entries.retain(|entry| entry.key != key)).map(drop)
    }

    /// Removes the entry of the resource `id`, because Terraform has it in its state or it was deleted.
    pub fn confirm(&self, id: &str) -> std::io::Result<()> {
        // Fast path: this runs for every resource in every plan, and there is almost never an entry.
        let mentions_id = |file: &PathBuf| std::fs::read_to_string(file).is_ok_and(|text| text.contains(id));
        if !self.file.as_ref().is_some_and(mentions_id) {
            return Ok(());
        }
        self.update(|entries| entries.retain(|entry| entry.id.as_deref() != Some(id))).map(drop)
    }

    /// Updates the entries under a file lock, because two configurations of this provider run as two
    /// processes in one directory.
    fn update<T>(&self, work: impl FnOnce(&mut Vec<JournalEntry>) -> T) -> std::io::Result<Option<T>> {
        let Some(path) = &self.file else { return Ok(None) };
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        flock(&file, FlockOperation::LockExclusive)?;
        let mut text = String::new();
        file.read_to_string(&mut text).or_else(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => Ok(0),
            _ => Err(error),
        })?;
        let mut entries: JournalFile = serde_json::from_str(&text).unwrap_or_default();
        let before = entries.creations.clone();
        let result = work(&mut entries.creations);
        if entries.creations != before {
            write(&mut file, &entries)?;
        }
        Ok(Some(result))
    }
}

fn write(file: &mut File, entries: &JournalFile) -> std::io::Result<()> {
    let mut text = serde_json::to_vec(entries)?;
    let length = text.len();
    // Overwrite the old text with spaces before truncating it, so that a kill in between leaves valid JSON.
    text.resize(length.max(file.metadata()?.len() as usize), b' ');
    file.rewind()?;
    file.write_all(&text)?;
    file.set_len(length as u64)?;
    // The entry must be durable before the request is sent.
    file.sync_all()
}

fn begin(
    entries: &mut Vec<JournalEntry>,
    digest: &str,
    new_key: &str,
    now: Timestamp,
    process: u32,
    is_owner_running: impl Fn(&JournalEntry) -> bool,
) -> CreationKey {
    entries.retain(|entry| now.duration_since(entry.at) < LIFETIME);
    let abandoned = entries
        .iter_mut()
        .find(|entry| entry.digest == digest && entry.process != process && !is_owner_running(entry));
    if let Some(entry) = abandoned {
        (entry.process, entry.parent) = (process, std::os::unix::process::parent_id());
        return CreationKey { key: entry.key.clone(), repeated: true };
    }
    if entries.len() >= MAX_ENTRIES {
        entries.remove(0);
    }
    entries.push(JournalEntry {
        digest: digest.to_owned(),
        key: new_key.to_owned(),
        at: now,
        process,
        parent: std::os::unix::process::parent_id(),
        id: None,
    });
    CreationKey { key: new_key.to_owned(), repeated: false }
}

/// Returns true if the entry's owner is still running under the same Terraform process. A killed process can
/// remain a zombie for a long time, and a process whose Terraform was killed is about to exit.
fn is_owner_running(entry: &JournalEntry) -> bool {
    // macOS has no `/proc`, so only the existence of both processes can be checked there.
    if !cfg!(target_os = "linux") {
        return [entry.process, entry.parent].into_iter().all(process_exists);
    }
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", entry.process)).unwrap_or_default();
    is_running_under(&stat, entry.parent)
}

fn process_exists(id: u32) -> bool {
    let pid = i32::try_from(id).ok().and_then(rustix::process::Pid::from_raw);
    pid.is_some_and(|pid| rustix::process::test_kill_process(pid).is_ok())
}

/// Parses `/proc/PID/stat` (`PID (NAME) STATE PPID ...`) and returns true if the process is alive with this
/// parent. The name can contain any character.
fn is_running_under(stat: &str, parent: u32) -> bool {
    let Some((_, rest)) = stat.rsplit_once(") ") else { return false };
    let mut fields = rest.split(' ');
    let has_exited = matches!(fields.next(), None | Some("Z" | "X" | "x"));
    !has_exited && fields.next().and_then(|word| word.parse().ok()) == Some(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(hour: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(hour)
    }

    #[test]
    fn takes_over_the_key_of_an_exited_process() {
        // Columns: digest, PID, hour, expected key. Processes with a PID below 10 have exited.
        let mut entries = Vec::new();
        for (step, (digest, process, hour, expected)) in [
            ("a", 1, 0, "key-0"),
            ("a", 1, 0, "key-1"),
            // Two identical requests have two entries, and each is taken over once.
            ("a", 2, 1, "key-0 again"),
            ("a", 2, 1, "key-1 again"),
            ("a", 2, 1, "key-4"),
            ("b", 2, 1, "key-5"),
            ("b", 10, 1, "key-5 again"),
            // The owner of this entry is still running.
            ("b", 11, 1, "key-7"),
            // Entries expire.
            ("a", 12, 23, "key-4 again"),
            ("a", 13, 24, "key-9"),
        ]
        .into_iter()
        .enumerate()
        {
            let creation_key =
                begin(&mut entries, digest, &format!("key-{step}"), at(hour), process, |entry| {
                    entry.process >= 10
                });
            let actual = creation_key.key + if creation_key.repeated { " again" } else { "" };
            assert_eq!(actual, expected, "step {step}");
        }
    }

    #[test]
    fn zombies_and_orphans_do_not_own_entries() {
        for (stat, expected) in [
            ("7 (terraform-provi) S 5 7 7", true),
            ("7 (a) b) R 5 7 7", true),
            ("7 (terraform-provi) Z 5 7 7", false),
            ("7 (terraform-provi) S 1 7 7", false),
            ("", false),
            ("7 (x) ", false),
        ] {
            assert_eq!(is_running_under(stat, 5), expected, "{stat}");
        }
    }

    #[test]
    fn entries_persist_until_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let current = CreationJournal::in_dir(dir.path());
        let next = CreationJournal { process: u32::MAX, ..current.clone() };
        let exited = CreationJournal { process: u32::MAX - 1, ..current.clone() };
        let digest = CreationJournal::digest(&["https://m", "roadstead_cluster", "{}"]);
        assert_ne!(digest, CreationJournal::digest(&["https://mroadstead_cluster", "", "{}"]));

        let begin = |journal: &CreationJournal, key: &str| journal.begin(&digest, key, at(0)).unwrap();
        assert_eq!(begin(&exited, "k1"), CreationKey { key: "k1".to_owned(), repeated: false });
        exited.record_created("k1", "id-1").unwrap();
        assert_eq!(begin(&next, "k2"), CreationKey { key: "k1".to_owned(), repeated: true });
        next.confirm("id-1").unwrap();
        assert_eq!(begin(&next, "k3"), CreationKey { key: "k3".to_owned(), repeated: false });
        next.forget("k3").unwrap();

        std::fs::write(dir.path().join(FILE), "\u{0}{damaged").unwrap();
        assert_eq!(begin(&current, "k4"), CreationKey { key: "k4".to_owned(), repeated: false });
        assert!(std::fs::read_to_string(dir.path().join(FILE)).unwrap().contains("k4"));
    }

    #[test]
    fn works_without_a_data_directory() {
        let journal = CreationJournal::in_dir(Path::new("/nonexistent"));
        let creation_key = journal.begin("d", "k", at(0)).unwrap();
        assert_eq!(creation_key, CreationKey { key: "k".to_owned(), repeated: false });
        journal.record_created("k", "id").unwrap();
        journal.confirm("id").unwrap();
    }
}
