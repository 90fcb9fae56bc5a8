//! Installs tools from PyPI, each in its own virtual environment under the target directory.
//!
//! `python/NAME.txt` in this crate pins a tool and all its dependencies. A stamp file records the installed
//! pins, so a tool is not installed twice. Tests find a tool in `target/tools/NAME/bin`
//! (`dev_testkit::tool`).

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::run;
use crate::packages;

/// Returns the directory with the tool's programs. Installs the tool if it is missing or its pins have
/// changed.
pub fn tool(target: &Path, name: &str, pins: &str) -> Result<PathBuf> {
    let venv_dir = target.join("tools").join(name);
    let programs = venv_dir.join("bin");
    let stamp = venv_dir.join(".pins");
    if std::fs::read_to_string(&stamp).is_ok_and(|text| text == pins) {
        return Ok(programs);
    }
    packages::install_for_python()?;
    // Remove any partial installation from an interrupted run.
    if venv_dir.exists() {
        std::fs::remove_dir_all(&venv_dir)
            .with_context(|| format!("failed to remove {}", venv_dir.display()))?;
    }
    run(Command::new("python3").args(["-m", "venv"]).arg(&venv_dir))
        .with_context(|| format!("{name} needs a Python with venv; install python3-venv"))?;
    let requirements = venv_dir.join("pins.txt");
    std::fs::write(&requirements, pins)
        .with_context(|| format!("failed to write {}", requirements.display()))?;
    run(Command::new(programs.join("pip"))
        .args(["install", "--quiet", "--disable-pip-version-check", "--no-deps", "--requirement"])
        .arg(&requirements))
    .with_context(|| format!("failed to install {name}; is PyPI reachable?"))?;
    std::fs::write(&stamp, pins).with_context(|| format!("failed to write {}", stamp.display()))?;
    Ok(programs)
}

/// Installs moto, a mock of AWS that serves EC2, ELBv2 and S3 over HTTP.
pub fn moto(target: &Path) -> Result<PathBuf> {
    tool(target, "moto", include_str!("../python/moto.txt"))
}

/// Installs aiosmtpd, an SMTP server.
pub fn aiosmtpd(target: &Path) -> Result<PathBuf> {
    tool(target, "aiosmtpd", include_str!("../python/aiosmtpd.txt"))
}

/// Installs the dependencies of the scripts in `tests/conformance` and `tests/apidiff`.
pub fn conformance(target: &Path) -> Result<PathBuf> {
    tool(target, "conformance", include_str!("../python/conformance.txt"))
}

/// Installs Schemathesis, which tests a REST API with valid and invalid requests generated from its OpenAPI
/// document.
pub fn schemathesis(target: &Path) -> Result<PathBuf> {
    tool(target, "schemathesis", include_str!("../python/schemathesis.txt"))
}

/// Installs kopf and lightkube, with which Python programs implement operators.
pub fn operators(target: &Path) -> Result<PathBuf> {
    tool(target, "operators", include_str!("../python/operators.txt"))
}

/// Installs the official Kubernetes client for Python.
pub fn kubernetes(target: &Path) -> Result<PathBuf> {
    tool(target, "kubernetes", include_str!("../python/kubernetes.txt"))
}
