//! Reads the configuration and the credentials of a cell that `roadstead up` has created.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::TestFleet;

/// The files in a cell's data directory.
#[derive(Debug, Clone)]
pub struct CellFiles(PathBuf);

impl TestFleet {
    /// Returns the files of the cell with this number, which starts at 1.
    pub fn cell_files(&self, number: u8) -> CellFiles {
        CellFiles(self.data().join(format!("cells/cell-{number}")))
    }
}

impl CellFiles {
    pub fn config_path(&self) -> PathBuf {
        self.0.join("cell.yaml")
    }

    /// Returns the listen address in a section of the configuration: `rpc` or `api`.
    pub fn address(&self, section: &str) -> Result<SocketAddr> {
        let config: Value = base_yaml::from_slice(&fs::read(self.config_path())?)?;
        Ok(config[section]["listen"].as_str().with_context(|| format!("no {section}.listen"))?.parse()?)
    }

    /// Sets `capacity.connections` of a stopped cell.
    pub fn set_max_connections(&self, connections: usize) -> Result<()> {
        let mut config: Value = base_yaml::from_slice(&fs::read(self.config_path())?)?;
        config["capacity"]["connections"] = connections.into();
        Ok(fs::write(self.config_path(), base_yaml::to_string(&config)?)?)
    }

    /// Returns a text field of the member's record, such as `id`, `certificate_pem` or `ca_bundle_pem`.
    pub fn member_field(&self, field: &str) -> Result<String> {
        Ok(self.record()?[field].as_str().with_context(|| format!("no {field}"))?.to_owned())
    }

    /// Returns the cell's certificate and its key, in PEM.
    pub fn credentials(&self) -> Result<(String, String)> {
        Ok((self.member_field("certificate_pem")?, fs::read_to_string(self.0.join("member/key.pem"))?))
    }

    /// Replaces the certificate and the key of a stopped cell.
    pub fn set_credentials(&self, (cert_pem, key_pem): &(String, String)) -> Result<()> {
        let mut record = self.record()?;
        record["certificate_pem"] = cert_pem.as_str().into();
        fs::write(self.0.join("member/member.json"), record.to_string())?;
        Ok(fs::write(self.0.join("member/key.pem"), key_pem)?)
    }

    fn record(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&fs::read(self.0.join("member/member.json"))?)?)
    }
}
