//! Tests of signing and verifying. The end-to-end tests `downloads::` cover the OpenPGP signature.

use std::fs;
use std::path::{Path, PathBuf};

use super::*;

const CLI: &str = "roadstead_1.2.3_linux_amd64";

/// Returns a signed release below `root`, and its key.
fn signed_release(root: &Path) -> (PathBuf, ReleaseKey) {
    let dir = root.join("1.2.3");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join(CLI), "linux").unwrap();
    fs::write(dir.join("roadstead_1.2.3_windows_arm64.exe"), "windows").unwrap();
    let key = ReleaseKey::create(&root.join("release.key")).unwrap();
    sign(&dir, &key, None).unwrap();
    (dir, key)
}

#[test]
fn only_signed_files_belong_to_a_release() {
    let root = tempfile::tempdir().unwrap();
    let (dir, key) = signed_release(root.path());
    fs::write(dir.join("roadstead_1.2.3_darwin_arm64"), "added later").unwrap();

    let release = verify(&dir, &key.public_key().to_string().parse().unwrap()).unwrap();
    let names: Vec<String> = release.files.keys().map(|file| file.name(&release.version)).collect();
    assert_eq!(names, [CLI, "roadstead_1.2.3_windows_arm64.exe"]);

    let cli = ClientFile::Cli(Platform { os: "linux", arch: "amd64" });
    assert_eq!(release.read(cli).unwrap().unwrap(), b"linux");
    fs::write(dir.join(CLI), "other").unwrap();
    assert!(release.read(cli).is_err());
}

#[test]
fn a_changed_release_is_refused() {
    fn check(change: impl Fn(&mut PathBuf), expected: &str) {
        let root = tempfile::tempdir().unwrap();
        let (mut dir, key) = signed_release(root.path());
        change(&mut dir);
        let error = format!("{:#}", verify(&dir, &key.public_key()).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }

    let sign_with_other_key = |dir: &mut PathBuf| {
        sign(dir, &ReleaseKey::create(&dir.with_file_name("other.key")).unwrap(), None).unwrap();
    };
    let pose_as_newer = |dir: &mut PathBuf| {
        let newer = dir.with_file_name("2.0.0");
        fs::rename(&dir, &newer).unwrap();
        *dir = newer;
    };
    check(|dir| fs::write(dir.join(CLI), "LINUX").unwrap(), "does not match its signed checksum");
    check(|dir| fs::remove_file(dir.join(CLI)).unwrap(), CLI);
    check(|dir| fs::write(dir.join(CHECKSUMS), "").unwrap(), "is not a signature");
    check(|dir| fs::remove_file(dir.join(SIGNATURE)).unwrap(), SIGNATURE);
    check(sign_with_other_key, "is not a signature");
    check(pose_as_newer, "is not a client of version 2.0.0");
}

#[test]
fn signing_explains_what_it_cannot_sign() {
    for (name, expected) in [
        ("roadstead_1.2.4_linux_amd64", "is not a client of version 1.2.3"),
        ("release.key", "is not a client of version 1.2.3"),
        ("terraform-provider-roadstead_1.2.3_linux_amd64.zip", "pass --gpg-key"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let (dir, key) = signed_release(root.path());
        fs::write(dir.join(name), "").unwrap();
        let error = sign(&dir, &key, None).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_key_is_never_replaced() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("release.key");
    let key = ReleaseKey::create(&path).unwrap();
    assert!(ReleaseKey::create(&path).is_err());
    assert_eq!(ReleaseKey::load(&path).unwrap().public_key(), key.public_key());
}
