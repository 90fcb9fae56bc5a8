//! The files and certificates of one run, and its child processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use base_poll::Wait;
use dev_testkit::LINK_DOMAIN;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::application::ApplicationAddresses;
use crate::edge::EdgeSetup;

pub const START_TIMEOUT: Duration = Duration::from_secs(60);
pub const START_WAIT: Wait = Wait::up_to(START_TIMEOUT).every_ms(20);

pub struct Lab {
    /// It stands for the fleet's CA, every cluster's CA, and the issuer of the wildcard certificate.
    pub ca: Ca,
    pub files: LabFiles,
    dir: TempDir,
}

/// The paths of PEM files.
#[derive(Serialize, Deserialize)]
pub struct LabFiles {
    pub ca_certificate: PathBuf,
    ca_key: PathBuf,
    pub wildcard_certificate: PathBuf,
    pub wildcard_key: PathBuf,
}

/// The roles in which this program starts itself.
#[derive(Serialize, Deserialize)]
pub enum ChildRole {
    Application(ApplicationAddresses),
    Edge(EdgeSetup),
    Node { state_dir: PathBuf },
}

impl Lab {
    pub fn new() -> Result<Lab> {
        let dir = tempfile::Builder::new().prefix("roadstead-link-bench-").tempdir()?;
        let ca = Ca::generate("links")?;
        let wildcard = ca.issue(&CertificateProfile {
            common_name: LINK_DOMAIN.to_owned(),
            dns_names: vec![format!("*.{LINK_DOMAIN}")],
            server: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })?;

        let write = |name: &str, pem: &str| {
            let path = dir.path().join(name);
            fs::write(&path, pem).map(|()| path)
        };
        let files = LabFiles {
            ca_certificate: write("ca.pem", ca.cert_pem())?,
            ca_key: write("ca-key.pem", ca.key_pem())?,
            wildcard_certificate: write("wildcard.pem", &wildcard.cert_pem)?,
            wildcard_key: write("wildcard-key.pem", &wildcard.key_pem)?,
        };
        Ok(Lab { ca, files, dir })
    }

    /// Creates an empty directory, which is removed with the lab.
    pub fn new_dir(&self) -> Result<PathBuf> {
        Ok(tempfile::tempdir_in(self.dir.path())?.keep())
    }

    pub fn start_child(&self, role: &ChildRole) -> Result<Process> {
        let argument = format!("--child={}", serde_json::to_string(&(&self.files, role))?);
        Process::start(&std::env::current_exe()?, &[argument])
    }
}

impl LabFiles {
    pub fn load_ca(&self) -> Result<Ca> {
        Ok(Ca::from_pem(&fs::read_to_string(&self.ca_certificate)?, &fs::read_to_string(&self.ca_key)?)?)
    }
}

/// A child process. Dropping it kills the process.
pub struct Process(Child);

impl Process {
    pub fn start(program: &Path, arguments: &[String]) -> Result<Process> {
        let mut command = dev_testkit::command_with_death_signal(program, Signal::SIGKILL);
        // Standard output is for the results, and Traefik logs to it.
        command.args(arguments).stdin(Stdio::null()).stdout(std::io::stderr());
        let child = dev_testkit::spawn_child(command);
        Ok(Process(child.with_context(|| format!("failed to start {}", program.display()))?))
    }

    pub fn pid(&self) -> i32 {
        self.0.id().cast_signed()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
