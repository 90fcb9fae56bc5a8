//! What is read from an archive is what the key space held, whatever happened to writers and to the store.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::{fs, io};

use base_ids::TenantId;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use store_archive::{Archive, ArchiveError, Backlog, Condition, Directory, ObjectStore, Point, Retention};
use store_mvcc::{Command, Entries, Expect, Key, Limits, Op, Revision, Space, Term, Value};
use store_raft::KeyFile;
use tempfile::TempDir;

const FOREVER: Retention = Retention { age_ms: i64::MAX, bytes: u64::MAX };

/// A key space whose every write takes a second, and its archive.
struct World {
    dir: TempDir,
    tenant: TenantId,
    archive: Archive,
    backlog: Backlog,
    space: Space,
    now_ms: i64,
}

impl World {
    fn new(retention: Retention) -> World {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("bucket")).unwrap();
        let vault = KeyFile::make(&dir.path().join("fleet.key")).unwrap();
        let archive =
            Archive::new(Arc::new(Directory::new(dir.path().join("bucket"), 0)), Arc::new(vault), retention);
        let (backlog, space) = (Backlog::new(archived), Space::new(Limits::default()));
        World { dir, tenant: TenantId::generate(), archive, backlog, space, now_ms: 0 }
    }

    /// With a snapshot, two segments and a tail.
    fn filled() -> World {
        let mut world = World::new(FOREVER);
        for length in [1, 5_000, 5_000, 1] {
            world.put("a", &"confidential".repeat(length));
            world.flush().unwrap();
        }
        world
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn reopen(&mut self, objects: Arc<dyn ObjectStore>, retention: Retention) {
        self.archive =
            Archive::new(objects, Arc::new(KeyFile::read(&self.path("fleet.key")).unwrap()), retention);
    }

    fn bucket(&self, reserve_bytes: u64) -> Arc<Directory> {
        Arc::new(Directory::new(self.path("bucket"), reserve_bytes))
    }

    fn write(&mut self, key: Key, body: Option<&str>) {
        self.now_ms += 1000;
        let op = match body {
            None => Op::Delete { key, expect: Expect::Any },
            Some(body) => {
                let value = Value { body: body.to_owned().into(), stamp: "stamp".into() };
                Op::Put { key, value, expect: Expect::Any, expires_at_ms: None, shared: false }
            }
        };
        self.space
            .apply(Term(1), &Command { ops: vec![op], at_ms: self.now_ms, ..Command::default() })
            .unwrap();
    }

    fn put(&mut self, name: &str, body: &str) {
        self.write(Key::new("things", name), Some(body));
    }

    fn flush(&self) -> Result<Revision, ArchiveError> {
        self.archive.flush(self.tenant, &self.backlog, &self.space, self.now_ms)
    }

    fn read(&self, point: Point) -> Result<Vec<Row>, String> {
        let past = self.archive.read(self.tenant, point).map_err(|error| error.to_string())?;
        Ok(rows(&past.entries))
    }

    fn now(&self) -> Result<Vec<Row>, String> {
        Ok(rows(&self.space.entries()))
    }

    fn windows(&self) -> Vec<(u64, u64)> {
        let windows = self.archive.windows(self.tenant).unwrap();
        windows.iter().map(|one| (one.first.revision.0, one.last.revision.0)).collect()
    }

    fn files(&self, with: &str) -> Vec<PathBuf> {
        let folder = self.path("bucket").join(self.tenant.to_string());
        let names = self.bucket(0).list(self.tenant).unwrap();
        names.iter().filter(|name| name.contains(with)).map(|name| folder.join(name)).collect()
    }
}

type Row = (Key, Value, Revision, Revision);

fn rows(entries: &Entries) -> Vec<Row> {
    let entries = entries.values().filter(|one| archived(&one.key.collection));
    entries.map(|one| (one.key.clone(), one.value.clone(), one.created, one.modified)).collect()
}

fn archived(collection: &str) -> bool {
    collection != "heartbeats"
}

/// Goes away at its nth put, before or after that took effect.
#[derive(Debug)]
struct Failing {
    inner: Arc<Directory>,
    puts_left: AtomicI64,
    takes_effect: AtomicBool,
}

impl ObjectStore for Failing {
    fn get(&self, tenant: TenantId, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.inner.get(tenant, name)
    }
    fn put(&self, tenant: TenantId, name: &str, bytes: &[u8], condition: Condition<'_>) -> io::Result<bool> {
        if self.puts_left.fetch_sub(1, Ordering::Relaxed) > 0 {
            return self.inner.put(tenant, name, bytes, condition);
        }
        if self.takes_effect.load(Ordering::Relaxed) {
            self.inner.put(tenant, name, bytes, condition)?;
        }
        Err(io::ErrorKind::TimedOut.into())
    }
    fn list(&self, tenant: TenantId) -> io::Result<Vec<String>> {
        self.inner.list(tenant)
    }
    fn delete(&self, _: TenantId, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::TimedOut.into())
    }
    fn destroy(&self, tenant: TenantId, secret: &str) -> io::Result<()> {
        self.inner.destroy(tenant, secret)
    }
}

#[test]
fn every_revision_and_second_comes_back_whoever_flushed_and_whatever_failed() {
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut world = World::new(FOREVER);
        let store =
            Arc::new(Failing { inner: world.bucket(0), puts_left: 0.into(), takes_effect: false.into() });
        world.reopen(store.clone(), Retention { age_ms: 210_000, ..FOREVER });
        let mut other_replica = Backlog::new(archived);
        let mut history = Vec::new();
        world.put("first", "");
        for step in 0..150 {
            let collection = ["things", "others", "heartbeats"][random.random_range(0..3)];
            let body = format!("{step:4}").repeat(random.random_range(0..2_000));
            let key = Key::new(collection, random.random_range(0..5).to_string());
            world.write(key, random.random_bool(0.7).then_some(&body));
            history.push((world.space.revision(), world.now_ms, world.now()));
            store.puts_left.store(random.random_range(0..5), Ordering::Relaxed);
            store.takes_effect.store(random.random(), Ordering::Relaxed);
            match random.random_range(0..10) {
                0 => world.backlog.release(),
                1 => std::mem::swap(&mut world.backlog, &mut other_replica),
                2..=4 => {
                    assert!(matches!(world.flush(), Ok(_) | Err(ArchiveError::Unreachable(_))), "seed {seed}")
                }
                _ => _ = world.backlog.collect(&world.space),
            }
        }
        world.reopen(world.bucket(0), FOREVER);
        let last = world.flush().unwrap();
        world.archive.prune(world.tenant, world.now_ms).unwrap();
        assert_eq!(world.windows(), [(1, last.0)], "seed {seed}");
        assert!(world.files("snapshot").len() > 1, "seed {seed}: one generation only");
        for (revision, at_ms, state) in history {
            assert!(world.read(Point::Revision(revision)) == state, "seed {seed}, revision {revision}");
            assert!(world.read(Point::Time(at_ms + 999)) == state, "seed {seed}, {at_ms} ms");
        }
    }
}

#[test]
fn an_idle_tenant_has_nothing_to_flush() {
    let mut world = World::filled();
    world.write(Key::new("heartbeats", "node"), Some("alive"));
    assert_eq!(world.backlog.collect(&world.space), None);
    world.put("b", "new");
    assert!(world.backlog.collect(&world.space).is_some());
}

#[test]
fn packed_history_is_archived_and_a_new_leader_leaves_it_to_the_flush() {
    for is_new_leader in [false, true] {
        let mut world = World::filled();
        world.put("a", "in between");
        let (revision, then) = (world.space.revision(), world.now());
        world.put("a", "last");
        assert_eq!(world.space.pack_history(i64::MAX), 5);
        if is_new_leader {
            world.backlog.release();
        }
        assert_eq!(world.backlog.collect(&world.space).unwrap() > 100 << 20, is_new_leader);
        world.flush().unwrap();
        assert_eq!(world.read(Point::Revision(revision)), then);
        assert_eq!(world.backlog.collect(&world.space), None);
    }
}

#[test]
fn history_that_left_the_rings_uncollected_is_a_gap_and_never_a_wrong_state() {
    for (collected, windows) in [(true, vec![(1, 5)]), (false, vec![(1, 1), (5, 5)])] {
        let mut world = World::new(FOREVER);
        world.space = Space::new(Limits { ring_bytes: 1, ..Limits::default() });
        world.put("a", "first");
        world.flush().unwrap();
        for name in ["b", "c", "d", "e"] {
            world.put(name, "later");
            if collected {
                world.backlog.collect(&world.space);
            }
        }
        world.flush().unwrap();
        assert_eq!(world.windows(), windows);
        assert_eq!(world.read(Point::Latest), world.now());
        assert_eq!(world.read(Point::Revision(Revision(3))).is_ok(), collected);
        assert_eq!(world.read(Point::Time(3000)).is_ok(), collected);
    }
}

#[test]
fn a_group_that_lost_revisions_begins_a_generation_and_what_it_lost_stays_readable() {
    for writes in [2, 4, 6] {
        let mut world = World::filled();
        let (lost, lost_at_ms) = (world.now(), world.now_ms);
        (world.space, world.backlog) = (Space::new(Limits::default()), Backlog::new(archived));
        (0..writes).for_each(|_| world.put("b", "another history"));
        if writes < 4 {
            assert!(
                matches!(world.flush(), Err(ArchiveError::Ahead(Revision(4)))),
                "the replica may only be lagging"
            );
            world.backlog.confirm_rewind(Revision(4));
        }
        world.flush().unwrap();
        assert_eq!(world.windows(), [(1, 4), (writes, writes)]);
        assert_eq!(world.read(Point::Latest), world.now());
        assert_eq!(world.read(Point::Time(lost_at_ms)), lost);
    }
}

#[test]
fn every_object_is_encrypted_and_any_damage_to_it_is_named() {
    let world = World::filled();
    let files = world.files("");
    assert_eq!(files.len(), 5, "{files:?}");
    for file in &files {
        let whole = fs::read(file).unwrap();
        assert!(!whole.windows(12).any(|bytes| bytes == b"confidential"), "{file:?}");
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 1;
        let other = world.files(".log.").into_iter().find(|other| other != file).unwrap();
        let wanted = if file.ends_with("key") {
            "a key that this fleet does not have"
        } else {
            "altered or truncated"
        };
        for bytes in [flipped, whole[..whole.len() - 1].to_vec(), Vec::new(), fs::read(other).unwrap()] {
            fs::write(file, bytes).unwrap();
            let said = world.read(Point::Latest).unwrap_err();
            assert!(said.ends_with(wanted), "{file:?}: {said}");
        }
        fs::remove_file(file).unwrap();
        assert!(world.read(Point::Latest).unwrap_err().ends_with("is missing"), "{file:?}");
        fs::write(file, whole).unwrap();
        assert_eq!(world.read(Point::Latest), world.now());
    }
}

#[test]
fn damage_that_was_found_is_followed_by_a_snapshot() {
    let world = World::filled();
    fs::write(&world.files("snapshot")[0], [9; 64]).unwrap();
    assert!(world.read(Point::Latest).unwrap_err().contains("format 9"));
    world.flush().unwrap();
    assert_eq!(world.read(Point::Latest), world.now());
}

#[test]
fn a_full_or_unreachable_store_says_so_and_is_caught_up_with() {
    let mut world = World::filled();
    world.put("b", "waits");
    world.reopen(world.bucket(u64::MAX), FOREVER);
    assert!(matches!(world.flush(), Err(ArchiveError::Full(_))));
    assert!(world.read(Point::Latest).is_ok());
    world.reopen(world.bucket(0), FOREVER);
    fs::rename(world.path("bucket"), world.path("away")).unwrap();
    assert!(matches!(world.flush(), Err(ArchiveError::Unreachable(_))));
    assert!(matches!(world.archive.windows(world.tenant), Err(ArchiveError::Unreachable(_))));
    assert!(matches!(world.archive.destroy(world.tenant), Err(ArchiveError::Unreachable(_))));
    fs::rename(world.path("away"), world.path("bucket")).unwrap();
    world.flush().unwrap();
    assert_eq!(world.windows(), [(1, 5)]);
}

#[test]
fn the_fleets_key_is_needed_and_can_be_rotated() {
    let mut world = World::filled();
    let old = fs::read_to_string(world.path("fleet.key")).unwrap();
    let new = format!("{}\n", "ab".repeat(32));
    for (keys, readable) in [(new.clone(), false), (format!("{new}{old}"), true), (new, true), (old, false)] {
        fs::write(world.path("fleet.key"), keys).unwrap();
        world.reopen(world.bucket(0), FOREVER);
        assert_eq!(world.read(Point::Latest).is_ok(), readable);
        assert_eq!(matches!(world.archive.rewrap(world.tenant), Err(ArchiveError::ForeignKey(_))), !readable);
    }
}

#[test]
fn history_expires_by_age_and_by_size_and_the_latest_state_never() {
    // A generation is three writes long.
    for (bytes, oldest) in [(u64::MAX, 13), (1, 28)] {
        let mut world = World::new(Retention { age_ms: 14_000, bytes });
        for _ in 0..30 {
            world.put("a", "again");
            world.flush().unwrap();
        }
        assert_eq!(world.windows(), [(oldest, 30)]);
        let said = world.read(Point::Revision(Revision(2))).unwrap_err();
        assert!(said.starts_with("revision 2 is not in the backup, which contains revisions"), "{said}");
        world.archive.prune(world.tenant, i64::MAX).unwrap();
        assert_eq!(world.files("snapshot").len(), 1);
        assert_eq!(world.read(Point::Latest), world.now());
    }
}

#[test]
fn the_last_state_with_a_key_is_found_across_generations() {
    let mut world = World::new(Retention { age_ms: 14_000, ..FOREVER });
    let key = Key::new("things", "a");
    world.put("a", "live");
    world.put("b", "beside it");
    let before = world.now();
    world.put("a", "terminating");
    world.write(key.clone(), None);
    for _ in 0..6 {
        world.put("b", "later");
        world.flush().unwrap();
    }
    let find =
        |body: &str| world.archive.last_with(world.tenant, &key, |entry| entry.value.body == body).unwrap();
    assert_eq!(world.read(find("live").unwrap()), before);
    assert_eq!(find("never"), None);
}

#[test]
fn destroying_one_archive_overwrites_its_key_and_leaves_the_others() {
    let world = World::filled();
    let other = TenantId::generate();
    world.archive.flush(other, &Backlog::new(archived), &world.space, world.now_ms).unwrap();
    fs::hard_link(&world.files("key")[0], world.path("same-blocks")).unwrap();
    world.archive.destroy(world.tenant).unwrap();
    world.archive.destroy(world.tenant).unwrap();
    assert!(fs::read(world.path("same-blocks")).unwrap().iter().all(|byte| *byte == 0));
    assert_eq!(fs::read_dir(world.path("bucket")).unwrap().count(), 1);
    assert!(world.archive.read(other, Point::Latest).is_ok());
}

#[test]
fn a_put_happens_only_if_its_condition_holds() {
    let world = World::new(FOREVER);
    for (bytes, condition, happens) in [
        (b"0", Condition::Is(b""), false),
        (b"1", Condition::Absent, true),
        (b"2", Condition::Absent, false),
        (b"3", Condition::Is(b"1"), true),
        (b"4", Condition::Is(b"1"), false),
    ] {
        assert_eq!(
            world.bucket(0).put(world.tenant, "one", bytes, condition).unwrap(),
            happens,
            "{condition:?}"
        );
    }
    assert_eq!(world.bucket(0).get(world.tenant, "one").unwrap().unwrap(), b"3");
}
