//! Installs tools from PyPI, each in its own virtual environment under the target directory.
//!
//! `python/NAME.txt` in this crate pins a tool and all its dependencies.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::run;
use crate::{packages, tools};

/// Returns the directory with the tool's programs. Installs the tool if it is missing or its pins have
/// changed.
pub fn tool(target: &Path, name: &str, pins: &str) -> Result<PathBuf> {
    tools::install(target, name, pins, |dir| {
        packages::install_for_python()?;
        create_environment(Path::new("python3"), dir, pins)
    })
}

fn create_environment(python: &Path, dir: &Path, pins: &str) -> Result<()> {
    run(Command::new(python).args(["-m", "venv"]).arg(dir))?;
    let requirements = dir.join("pins.txt");
    std::fs::write(&requirements, pins)
        .with_context(|| format!("failed to write {}", requirements.display()))?;
    run(Command::new(dir.join("bin/pip"))
        .args(["install", "--quiet", "--disable-pip-version-check", "--no-deps", "--requirement"])
        .arg(&requirements))
}

/// Installs the FinOps Foundation's validator for the FOCUS format. It needs a newer Python than Debian 12 has.
pub fn focus_validator(target: &Path) -> Result<PathBuf> {
    let pins = include_str!("../python/focus-validator.txt");
    let python = tools::from_conda(target, "python-3.12", "python=3.12.15")?.join("python");
    tools::install(target, "focus-validator", pins, |dir| create_environment(&python, dir, pins))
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
