//! The cells, the gateway and the edge. They have the same configuration files and enroll in the same way as on
//! machines of their own, except that `up` creates their tokens.

use std::net::SocketAddr;
use std::path::{Path, absolute};

use anyhow::{Context, Result};
use base_child::ChildSpec;
use base_files::{ensure_private_dir, write_private};
use base_ids::{CellId, FleetMemberId, Slug};
use base_net::tasks::TaskGroup;
use client_cli::layout::{DataDirLayout, config_file};
use fleet_member::{JoinOptions, Member};
use fleet_model::fleet::{FleetMember, FleetRole};
use host_config::{
    ByteSize, CellFile, GatewayFile, LocalBackupSection, MemberSettings, PortSection, ProviderEntry, TimeSpan,
};
use host_roles::member::{CellReady, cell_id};
use host_roles::process::listen;
use serde::Serialize;
use tokio::net::TcpListener;

use super::manager::LocalManager;
use super::{ANY_LOCAL_PORT, ZONE, progress};
use crate::UpArgs;

/// The default budget on a shared cell. A dedicated cell would otherwise allow most of the machine's memory, because it
/// has no cgroup limit here.
const DEFAULT_CLUSTER_MEMORY: ByteSize = ByteSize { bytes: 1 << 30 };

/// Returns the ID of the cell in `dir`. A damaged file is reported later, when the cell starts.
pub(super) fn stored_cell_id(dir: &Path) -> Option<CellId> {
    Member::load(dir, &[]).ok().flatten().map(|member| cell_id(&member))
}

/// Returns the settings that the cell in `dir` had at the last start, with the key options applied.
pub(super) fn previous_cell_file(options: &UpArgs, dir: &Path) -> Result<CellFile> {
    let path = config_file(dir, FleetRole::Cell);
    let mut file = if path.exists() { CellFile::load(&path)? } else { CellFile::default() };
    if let Some(path) = &options.key_encryption_key {
        file.encryption.key_file = Some(absolute(path)?);
    }
    if let Some(path) = &options.kms_plugin {
        // Also accept the `unix:` form that an EncryptionConfiguration uses.
        let socket =
            path.strip_prefix("unix:").map_or_else(|_| absolute(path), |path| Ok(Path::new("/").join(path)));
        file.encryption.kms_plugin = Some(socket?);
    }
    Ok(file)
}

/// Identifies a cell of the local fleet.
#[derive(Debug, Clone, Copy)]
pub(super) enum LocalCell<'a> {
    Shared(u8),
    /// `host` is that of the shared cell that it accompanies.
    Dedicated {
        number: u8,
        host: &'a str,
    },
}

/// Enrolls and starts the members of the local fleet.
pub(super) struct MemberLauncher<'a> {
    pub options: &'a UpArgs,
    pub layout: &'a DataDirLayout,
    pub binary: &'a Path,
    pub local: &'a LocalManager,
    /// The members that the manager's database had at the start.
    pub known: Vec<FleetMember>,
}

impl MemberLauncher<'_> {
    /// Starts a cell, and returns a message for each cluster that it cannot serve. Returns `None` for a cell that
    /// the operator has removed.
    pub async fn start_cell(
        &self,
        cell: LocalCell<'_>,
        providers: &[ProviderEntry],
        backup: Option<&LocalBackupSection>,
        tasks: &TaskGroup,
    ) -> Result<Option<Vec<String>>> {
        let options = self.options;
        let manager = &self.local.manager;

        let (dir, name, host) = match cell {
            // Two replicas of a cluster never share a host, so each shared cell counts as a host of its own.
            LocalCell::Shared(number) => {
                (self.layout.cell(number), format!("cell-{number}"), format!("cell-{number}"))
            }
            LocalCell::Dedicated { number, host } => {
                (self.layout.dedicated_cell(number), format!("dedicated-{number}"), host.to_owned())
            }
        };

        let name = name.parse::<Slug>()?;
        let dedicated = matches!(cell, LocalCell::Dedicated { .. });
        ensure_private_dir(&dir)?;

        let mut file = CellFile {
            managers: vec![manager.rpc_address.into()],
            name: Some(name.clone()),
            host: Some(host),
            data_dir: Some(dir.clone()),
            admin: PortSection::listening_on(ANY_LOCAL_PORT),
            idle_after: Some(options.idle_after.into()),
            hibernate_after: Some(options.hibernate_after.into()),
            cluster_memory: options.cluster_memory,
            stall_timeout: options.stall_timeout.map(Into::into),
            providers: providers.to_vec(),
            backup: backup.cloned(),
            // The ports stay the same if possible, so that a gateway finds the cell even without the manager.
            ..previous_cell_file(options, &dir)?
        };

        if dedicated {
            file.cluster_memory = file.cluster_memory.or(Some(DEFAULT_CLUSTER_MEMORY));
            // It gets a key-encryption key of its own, which is kept wherever that of the shared cells is.
            file.encryption = previous_cell_file(options, &self.layout.cell(1))?.encryption;
            let shared_key =
                file.encryption.key_file.take().filter(|_| !dir.join("key-encryption.key").exists());
            file.encryption.key_file = shared_key.map(|key| key.with_added_extension(name.as_str()));
        }
        file.egress.allow.clone_from(&options.egress_allow);
        file.egress.never = vec![manager.rest_address, manager.rpc_address, self.local.admin_address];

        let member = Member::load(&dir, &[])?;
        if member.as_ref().is_some_and(|member| manager.removed_members().contains(&member.id())) {
            progress(&format!(
                "{name} was removed from the fleet; delete {} to get a new one",
                dir.display()
            ));
            return Ok(None);
        }

        if !self.is_enrolled(member.as_ref()) || file.rpc.listen.is_none() || file.api.listen.is_none() {
            let mut listeners = Vec::new();
            for port in [&mut file.rpc, &mut file.api] {
                let listener = listen(port.listen.unwrap_or(ANY_LOCAL_PORT), true).await?;
                port.listen = Some(listener.local_addr()?);
                listeners.push(listener);
            }
            self.enroll(&file.member(), &name, None, Some(cell), listeners).await?;
        }

        let path = config_file(&dir, FleetRole::Cell);
        write_private(&path, host_config::to_yaml(&file)?.as_bytes())?;

        let (ready, _running): (CellReady, _) =
            self.child(FleetRole::Cell, &name, &path).keep_running(tasks).await?;
        (file.rpc.listen, file.api.listen) = (Some(ready.rpc), Some(ready.api));
        write_private(&path, host_config::to_yaml(&file)?.as_bytes())?;

        // These do not stop the start, because a damaged cluster must not affect the others.
        ready.unserved.iter().for_each(|message| progress(message));
        Ok(Some(ready.unserved))
    }

    pub async fn start_gateway(&self, listen: Vec<SocketAddr>, tasks: &TaskGroup) -> Result<()> {
        let file = GatewayFile {
            managers: vec![self.local.manager.rpc_address.into()],
            name: Some("gateway".parse()?),
            data_dir: Some(self.layout.gateway()),
            listen,
            whole_loopback: true,
            admin: PortSection::listening_on(ANY_LOCAL_PORT),
            // There is no other gateway to which clients could move.
            drain_delay: TimeSpan { seconds: 0 },
            drain_timeout: TimeSpan { seconds: 0 },
            ..GatewayFile::default()
        };
        self.start_proxy(&file.member(), &file, tasks).await
    }

    /// Starts the gateway or the edge from its configuration `file`. Each is named after its role.
    pub async fn start_proxy(
        &self,
        settings: &MemberSettings,
        file: &(impl Serialize + Sync),
        tasks: &TaskGroup,
    ) -> Result<()> {
        let role = settings.role;
        let name: Slug = role.as_str().parse()?;
        let dir = &settings.data_dir;
        ensure_private_dir(dir)?;

        if !self.is_enrolled(Member::load(dir, &[]).ok().flatten().as_ref()) {
            // It has no data of its own, so it starts over with a new key. That also repairs damaged files.
            let member_dir = dir.join("member");
            if member_dir.exists() {
                std::fs::remove_dir_all(&member_dir)
                    .with_context(|| format!("cannot remove {}", member_dir.display()))?;
            }
            let previous = self.known.iter().find(|known| known.role == role && known.name == name);
            self.enroll(settings, &name, previous.map(|previous| previous.id), None, Vec::new()).await?;
        }

        let path = config_file(dir, role);
        write_private(&path, host_config::to_yaml(file)?.as_bytes())?;
        let ((), _running) = self.child(role, &name, &path).keep_running(tasks).await?;
        Ok(())
    }

    /// Returns false if the member is new, if its certificate is old or not yet valid, or if the database or the CA is
    /// not the one that it knows.
    fn is_enrolled(&self, member: Option<&Member>) -> bool {
        member.is_some_and(|member| {
            !fleet_pki::is_renewal_due(member.link().identity.expires_at(), std::time::SystemTime::now())
                && self.known.iter().any(|known| known.id == member.id())
                && member.credentials().borrow().ca_bundle_pem == self.local.manager.ca_bundle_pem()
        })
    }

    async fn enroll(
        &self,
        settings: &MemberSettings,
        name: &Slug,
        id: Option<FleetMemberId>,
        cell: Option<LocalCell<'_>>,
        listeners: Vec<TcpListener>,
    ) -> Result<()> {
        let dedicated = matches!(cell, Some(LocalCell::Dedicated { .. }));
        let zone = match cell {
            Some(LocalCell::Shared(number)) if self.options.zones > 1 => {
                format!("{ZONE}-{}", (number - 1) % self.options.zones + 1)
            }
            _ => ZONE.to_owned(),
        };
        let token = self.local.manager.create_enrollment_token(settings.role, &zone, dedicated).await?;
        let options = JoinOptions {
            managers: settings.managers.clone(),
            token: token.token,
            ca_hash: token.ca_hash,
            role: settings.role,
            name: name.clone(),
            id,
            dedicated,
            report: settings.report().await?,
        };
        let joined = fleet_member::join(&settings.data_dir, &options, listeners).await;
        joined.map(drop).with_context(|| format!("failed to enroll {name}"))
    }

    fn child(&self, role: FleetRole, name: &Slug, config: &Path) -> ChildSpec {
        let arguments = [role.as_str(), "run", "--supervised", "--config", &config.display().to_string()];
        ChildSpec {
            name: name.to_string(),
            program: self.binary.to_owned(),
            arguments: arguments.map(str::to_owned).to_vec(),
            log: self.layout.log(name.as_str()),
        }
    }
}
