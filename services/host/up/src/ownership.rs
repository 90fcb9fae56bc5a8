//! Decides who owns the data directory when a user starts `up` with sudo: root owns the servers' data, and the user the
//! directory itself and the files that the CLI reads.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base_net::tasks::TaskGroup;
use client_cli::layout::DataDirLayout;
use host_roles::manager::CA_CHECK_INTERVAL;
use rustix::process::geteuid;

/// Refuses to start as an ordinary user with the data of another user.
pub(super) fn check(layout: &DataDirLayout) -> Result<()> {
    let is_foreign = match fs::metadata(layout.logs()) {
        Ok(logs) => logs.uid() != geteuid().as_raw(),
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    };
    ensure!(
        geteuid().is_root() || !is_foreign,
        "{} has the files of a fleet that root or another user has started. Start it with `cargo xtask up --sudo` or \
         `sudo roadstead up`, or pass another directory with --data",
        layout.root().display()
    );
    Ok(())
}

/// Gives root the data of the cells, the gateway and the edge, if an ordinary user has run them before. They drop the
/// capability to change the mode of another user's files.
pub(super) fn take_over(layout: &DataDirLayout) -> Result<()> {
    if !geteuid().is_root()
        || !layout.fleet_record().exists()
        || owner(&layout.logs()).is_none_or(|user| user == 0)
    {
        return Ok(());
    }

    // The logs are last, so that the next start repeats an interrupted change.
    let dirs = [
        layout.root().join("cells"),
        layout.root().join("backups"),
        layout.gateway(),
        layout.edge(),
        layout.logs(),
    ];
    let status = Command::new("chown")
        .args(["-R", "-h", "0:0"])
        .args(dirs.iter().filter(|dir| dir.exists()))
        .status()
        .context("failed to start chown")?;
    ensure!(status.success(), "failed to make root the owner of the data in {}", layout.root().display());
    Ok(())
}

/// Lets the user who ran sudo use the CLI without it, until `tasks` is stopped.
///
/// This applies only if that user owns the data directory or its parent, and could therefore replace its files anyway.
pub(super) fn share_client_files(layout: &DataDirLayout, tasks: &TaskGroup) {
    let id = |name| std::env::var(name).ok()?.parse::<u32>().ok();
    let Some(user) = id("SUDO_UID").filter(|user| *user != 0 && geteuid().is_root()) else { return };
    if !layout.root().ancestors().take(2).any(|dir| owner(dir) == Some(user)) {
        return;
    }

    let group = id("SUDO_GID");
    let paths = [
        layout.root().to_owned(),
        layout.admin_token(),
        layout.admin_password(),
        layout.manager_url(),
        layout.fleet_ca(),
        layout.default_cluster(),
        layout.demo_kubeconfig(),
        layout.image_socket(),
    ];
    let share = move || {
        // A hard link could lead to any of root's files.
        let is_due = |file: fs::Metadata| file.uid() == 0 && (file.is_dir() || file.nlink() == 1);
        let mut due = paths.iter().filter(|path| fs::symlink_metadata(path).is_ok_and(is_due));
        due.try_for_each(|path| lchown(path, Some(user), group))
    };

    // The manager replaces the CA file during a rotation.
    let mut result = share();
    tasks.spawn(async move {
        while result.is_ok() {
            base_ticks::tick(CA_CHECK_INTERVAL).await;
            result = share();
        }
        if let Err(error) = result {
            tracing::warn!(error = %base_error::chain(&error), "failed to share the CLI's files; run the CLI with sudo");
        }
    });
}

fn owner(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().map(|file| file.uid())
}
