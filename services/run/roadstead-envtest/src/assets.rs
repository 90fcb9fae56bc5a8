//! The directory for `KUBEBUILDER_ASSETS`: links to this program and to kubectl, and a file with the Kubernetes version.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use anyhow::{Context, Result, ensure};
use tenant_registry::EmulationVersion;

use crate::features;

pub const API_SERVER: &str = "kube-apiserver";
pub const ETCD: &str = "etcd";
const KUBECTL: &str = "kubectl";
const VERSION_FILE: &str = "kubernetes-version";

/// Fills `dir`, or a directory in the user's cache, and returns its absolute path. Tests may be using it meanwhile.
///
/// # Errors
/// Fails if the directory cannot be written, or if it contains other programs with these names.
pub fn create(dir: Option<PathBuf>, version: EmulationVersion) -> Result<PathBuf> {
    let program = env::current_exe().context("failed to find this program's path")?;
    let version = format!("1.{}", version.minor());
    let dir = std::path::absolute(dir.map_or_else(|| cache_dir(&program, &version), Ok)?)?;
    for path in [dir.join(API_SERVER), dir.join(ETCD)] {
        ensure!(path.is_symlink() || !path.exists(), "{} exists; choose another directory", path.display());
    }

    fill(&dir, &program, &version).with_context(|| format!("failed to write to {}", dir.display()))?;
    if !dir.join(KUBECTL).exists() {
        eprintln!("roadstead-envtest: kubectl is not on PATH; tests that run it will fail");
    }
    Ok(dir)
}

/// Returns the version of the directory that contains `program`, if [`create`] has filled it.
pub fn version_beside(program: &Path) -> Result<Option<EmulationVersion>> {
    let file = program.with_file_name(VERSION_FILE);
    let read = || features::parse_version(fs::read_to_string(&file)?.trim());
    file.exists().then(read).transpose().with_context(|| format!("failed to read {}", file.display()))
}

fn fill(dir: &Path, program: &Path, version: &str) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let staging = tempfile::tempdir_in(dir)?;
    let staged = staging.path().join("entry");
    let link = |name: &str, target: &Path| {
        std::os::unix::fs::symlink(target, &staged)?;
        fs::rename(&staged, dir.join(name))
    };

    fs::write(&staged, format!("{version}\n"))?;
    fs::rename(&staged, dir.join(VERSION_FILE))?;
    link(API_SERVER, program)?;
    link(ETCD, program)?;

    let has_own_kubectl = dir.join(KUBECTL).symlink_metadata().is_ok_and(|file| !file.is_symlink());
    find_kubectl(dir).filter(|_| !has_own_kubectl).map_or(Ok(()), |kubectl| link(KUBECTL, &kubectl))
}

/// Searches `PATH`, except for `assets` itself.
fn find_kubectl(assets: &Path) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    let assets = assets.canonicalize().ok()?;
    let dirs = env::split_paths(&path).filter_map(|dir| dir.canonicalize().ok()).filter(|dir| *dir != assets);
    dirs.map(|dir| dir.join(KUBECTL)).find(|file| file.is_file())
}

/// Each copy of the program has its own directory, because projects may pin different releases.
fn cache_dir(program: &Path, version: &str) -> Result<PathBuf> {
    let configured = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
    let cache = configured.or_else(|| Some(env::home_dir()?.join(".cache")));
    let cache = cache.context("there is no home directory; use --dir")?;

    let mut hasher = DefaultHasher::new();
    program.hash(&mut hasher);
    Ok(cache.join(format!("roadstead-envtest/{version}-{:016x}", hasher.finish())))
}
