//! `cargo xtask image` builds the disk image of cloud machines, and `cargo xtask test-boot` boots it.
//!
//! Not here: the image's contents, which are in `services/run/packaging/node-image`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{build_programs, cargo, output, run};
use crate::{kubectl, nextest, packages, python, root, target_dir};

const SOURCES: &str = "services/run/packaging/node-image";
const IMAGE: &str = "node-image/roadstead-node.raw";

/// The release files of the container runtime. Either all four options are given, or none.
#[derive(Debug, clap::Args)]
#[group(requires_all = ["containerd", "containerd_sha256", "runc", "runc_sha256"])]
pub struct RuntimeFiles {
    /// containerd's release archive, such as containerd-2.2.0-linux-amd64.tar.gz
    #[arg(long, required = false, value_name = "FILE")]
    containerd: PathBuf,
    /// The checksum that containerd has published for that file
    #[arg(long, required = false, value_name = "HEX")]
    containerd_sha256: String,
    /// runc's release file runc.amd64
    #[arg(long, required = false, value_name = "FILE")]
    runc: PathBuf,
    /// The checksum that runc has published for that file
    #[arg(long, required = false, value_name = "HEX")]
    runc_sha256: String,
}

/// Builds the image from Debian's current packages and `runtime`, and returns its path.
pub fn build(runtime: Option<RuntimeFiles>) -> Result<PathBuf> {
    ensure!(packages::is_root(), "building the image needs root");
    ensure!(cfg!(target_arch = "x86_64"), "the image can be built only on x86-64");
    let runtime_files = match runtime {
        Some(files) => vec![
            verified(files.containerd, &files.containerd_sha256)?,
            verified(files.runc, &files.runc_sha256)?,
        ],
        None => Vec::new(),
    };
    packages::install_for_image()?;

    let image = target_dir()?.join(IMAGE);
    std::fs::create_dir_all(image.parent().context("the image has no directory")?)?;
    run(Command::new(root()?.join(SOURCES).join("build.sh")).arg(&image).args(&runtime_files))?;
    if runtime_files.is_empty() {
        eprintln!(
            "xtask: warning: the image has Debian's containerd 1.7, but Kubernetes 1.36 is paired with 2.2 or later; \
             pass --containerd and --runc"
        );
    }
    eprintln!("xtask: the image is {}; docs/operations/images.md shows how to import it", image.display());
    Ok(image)
}

/// Returns `file` if it has the SHA-256 checksum `expected`.
fn verified(file: PathBuf, expected: &str) -> Result<PathBuf> {
    let content = std::fs::File::open(&file).with_context(|| format!("failed to open {}", file.display()))?;
    let listing = output(Command::new("sha256sum").stdin(content))?;
    let actual = listing.split_whitespace().next().unwrap_or_default();
    ensure!(
        actual.eq_ignore_ascii_case(expected),
        "{} has the checksum {actual}, not {expected}",
        file.display()
    );
    Ok(file)
}

/// Returns the path of the image, which is built only if it is missing or older than its sources.
pub fn build_if_outdated() -> Result<PathBuf> {
    let image = target_dir()?.join(IMAGE);
    if is_current(&image)? { Ok(image) } else { build(None) }
}

/// Runs the test that boots the image for the AWS provider.
pub fn test_boot() -> Result<()> {
    let target = target_dir()?;
    let image = build_if_outdated()?;

    nextest::install(&target)?;
    packages::install_for_nodes()?;
    packages::install_for_vm()?;
    kubectl::install(&target)?;
    python::moto(&target)?;
    build_programs()?;

    let mut test = cargo();
    test.args(["nextest", "run", "--package", "cloud-aws", "--run-ignored", "all", "--no-capture"]);
    run(test.args(["--filterset", "test(/^boot::/)"]).env("ROADSTEAD_IMAGE", image))
}

fn is_current(image: &Path) -> Result<bool> {
    if !image.exists() {
        return Ok(false);
    }
    Ok(output(Command::new("find").arg(root()?.join(SOURCES)).arg("-newer").arg(image))?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_file_must_have_its_checksum() {
        const EMPTY: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        for (expected, is_accepted) in [(EMPTY, true), (&EMPTY.replace('e', "f"), false), ("", false)] {
            assert_eq!(verified("/dev/null".into(), expected).is_ok(), is_accepted, "{expected}");
        }
    }
}
