//! Checks that shipped code which renames a file also syncs the directory. No test can cut the power, so this one
//! reads the sources.

use std::path::Path;

/// The sync must follow within this many lines.
const MAX_DISTANCE: usize = 3;

/// Files below `services` whose renames need no sync of their own, each with the reason.
const EXEMPT: &[(&str, &str)] = &[
    ("cell/backup/src/audit/spool.rs", "it survives only a crash of the process"),
    ("cell/server/src/assignments.rs", "`change_file` syncs"),
    ("client/cli/src/commands/token_cache.rs", "a cache"),
    ("node/dataplane/src/process.rs", "a socket"),
    ("node/devices/src/checkpoint.rs", "a damaged file is set aside again at the next start"),
    ("node/kubelet/src/gc/mod.rs", "a log is readable under both names"),
    ("node/kubelet/src/logs.rs", "a log is readable under both names"),
    ("node/volumes/src/atomic.rs", "a projection is compared and written again after a boot"),
    ("run/roadstead-envtest/src/assets.rs", "links that each call creates again"),
    ("store/log/src/files.rs", "the callers sync, which the simulator checks"),
];

fn find_unsynced(path: &Path, found: &mut Vec<String>) {
    let skipped = ["dev", "tests", "tests.rs", "node_modules"].into_iter();
    if skipped.chain(EXEMPT.iter().map(|(file, _)| *file)).any(|name| path.ends_with(name)) {
        return;
    }

    if path.is_dir() {
        path.read_dir().unwrap().for_each(|entry| find_unsynced(&entry.unwrap().path(), found));
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = std::fs::read_to_string(path).unwrap();
        let lines: Vec<&str> = source.lines().take_while(|line| !line.ends_with("mod tests {")).collect();
        for (index, line) in lines.iter().enumerate() {
            let is_rename = line.contains("fs::rename(") || line.contains(".persist(&");
            if is_rename && !lines[index..].iter().take(MAX_DISTANCE + 1).any(|line| line.contains("sync_")) {
                found.push(format!("{}:{}", path.display(), index + 1));
            }
        }
    }
}

#[test]
fn every_rename_is_followed_by_a_sync_of_its_directory() {
    let mut found = Vec::new();
    find_unsynced(&crate::root().unwrap().join("services"), &mut found);
    assert!(found.is_empty(), "use `base_files::write_private` or `rename_durably` at {found:#?}");
}
