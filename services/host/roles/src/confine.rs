//! Confines a cell, a gateway or an edge to the files that its configuration names.
//!
//! Only the configuration file decides. The data directory and the fleet's settings must not, because a process that an
//! attacker controls can rewrite them for its next start.

use std::path::Path;

use anyhow::{Context, Result};
use base_confine::{AllowedPaths, Confinement};
use fleet_model::fleet::FleetRole;
use host_config::{CellFile, EdgeFile, GatewayFile};

use crate::RunOptions;
use crate::member::{cell_id, load_member};

/// Confines this process if it is to run a cell, a gateway or an edge. Call it before any thread starts.
///
/// # Errors
/// Fails if the configuration is invalid, if the member has not joined, or if the kernel refuses a feature that it has.
pub fn confine(role: FleetRole, options: &RunOptions) -> Result<Confinement> {
    let config = options.config_path(role);
    let mut paths = match role {
        FleetRole::Cell => prepare_cell(&config)?,
        FleetRole::Gateway => {
            let file = GatewayFile::load(&config)?;
            AllowedPaths { read: file.allow_paths.read.clone(), write: file.writable_paths() }
        }
        FleetRole::Edge => {
            let file = EdgeFile::load(&config)?;
            let mut read = file.allow_paths.read.clone();
            for path in file.certificate_paths() {
                read.extend(base_confine::directories_of_replaceable_file(&path));
            }
            AllowedPaths { read, write: file.writable_paths() }
        }
        // A manager holds the fleet's keys, so confinement would protect little. A provider runs a program.
        FleetRole::Manager | FleetRole::Provider => return Ok(Confinement::default()),
    };

    paths.read.push(config);
    base_confine::confine(&paths).with_context(|| format!("failed to confine the {role}"))
}

/// Returns the paths of a cell. Creates its key file first, because the cell may later only read it.
fn prepare_cell(config: &Path) -> Result<AllowedPaths> {
    let file = CellFile::load(config)?;
    let settings = file.member();
    cell_server::check_format(&settings.data_dir).map_err(cell_server::CellError::from)?;
    let member = load_member(&settings)?;
    if file.encryption.key_file.is_some() {
        cell_server::create_missing_key_file(&file.to_cell_config(cell_id(&member)))?;
    }

    let mut read = file.allow_paths.read.clone();
    read.extend(file.encryption.key_file.clone());
    // A dedicated cell always gets its cluster's backup key from a manager.
    let backup = file.backup.as_ref().filter(|_| !member.link().is_dedicated());
    read.extend(backup.and_then(|backup| backup.key_file.clone()));
    Ok(AllowedPaths { read, write: file.writable_paths() })
}
