//! Provides Terraform for the tests, and publishes our provider on a local fleet.
//!
//! Not here: the provider (`terraform/provider`).

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::command::{cargo, find_program, output, run};
use crate::{clients, tools};

/// The user ID of the OpenPGP key that signs the provider for a local fleet.
const GPG_KEY_NAME: &str = "roadstead-up";

/// The first release series with ephemeral resources and write-only arguments.
const OPENTOFU_PACKAGE: &str = "opentofu=1.11.5";
const PROVIDER_PACKAGES: &str = "terraform-provider-kubernetes=3.1.0 terraform-provider-helm=3.1.2";

/// Installs OpenTofu, unless it is on `PATH`, and the providers that the tests configure from a cluster.
pub fn install_from_conda(target: &Path) -> Result<()> {
    if find_program("tofu").is_none() {
        tools::from_conda(target, "opentofu", OPENTOFU_PACKAGE)?;
    }
    tools::from_conda(target, "terraform-providers", PROVIDER_PACKAGES).map(drop)
}

/// Returns the Terraform binary on `PATH`, or else conda-forge's.
pub fn find(target: &Path) -> Result<PathBuf> {
    if let Some(installed) = find_program("terraform") {
        return Ok(installed);
    }
    Ok(tools::from_conda(target, "terraform", "terraform=1.15.5")?.join("terraform"))
}

/// Builds the provider with the profile `quick`, and publishes it and the module on the fleet of `roadstead up` whose
/// data directory is `data`.
pub fn publish(root: &Path, target: &Path, data: &Path) -> Result<()> {
    let key_file = data.join("release.key");
    ensure!(key_file.exists(), "{} has no fleet; run `cargo xtask up` first, or pass --data", data.display());
    run(cargo().args(["build", "--profile", "quick", "--package", clients::PROVIDER]))?;

    // `up` offers its clients without the version's suffix.
    let version = env!("CARGO_PKG_VERSION").split('-').next().unwrap_or_default();
    let releases = data.join("clients");
    clients::package(root, &releases, version, &target.join("quick").join(clients::PROVIDER), None)?;

    // `up` has put its own binary there. A keyring in the data directory leaves the user's own alone.
    let release = releases.join(version);
    let mut sign =
        Command::new(release.join(format!("roadstead_{version}_linux_{}", crate::go_architecture())));
    sign.args(["fleet", "client-release", "sign"]).arg(&release).arg("--key-file").arg(key_file);
    let keyring = std::path::absolute(data.join("gnupg"))?;
    let outcome = create_gpg_key(&keyring)
        .and_then(|()| run(sign.args(["--gpg-key", GPG_KEY_NAME]).env("GNUPGHOME", &keyring)));
    run(Command::new("gpgconf").args(["--kill", "gpg-agent"]).env("GNUPGHOME", &keyring))?;
    outcome?;

    // The lock files of the examples have the checksum of the previous build.
    for example in std::fs::read_dir(root.join("terraform/examples"))? {
        let lock = example?.path().join(".terraform.lock.hcl");
        if lock.exists() {
            std::fs::remove_file(lock)?;
        }
    }
    let ca_file = std::path::absolute(data.join("fleet-ca.pem"))?;
    eprintln!(
        "xtask: the fleet offers the provider; run `terraform init` with SSL_CERT_FILE={}",
        ca_file.display()
    );
    Ok(())
}

/// Creates the keyring and its key, unless they exist.
fn create_gpg_key(keyring: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(keyring)?;
    let gpg = || {
        let mut command = Command::new("gpg");
        command.env("GNUPGHOME", keyring).arg("--batch");
        command
    };
    if output(gpg().args(["--list-secret-keys", GPG_KEY_NAME])).is_err() {
        run(gpg().args(["--passphrase=", "--quick-generate-key", GPG_KEY_NAME, "rsa3072", "sign", "never"]))?;
    }
    Ok(())
}
