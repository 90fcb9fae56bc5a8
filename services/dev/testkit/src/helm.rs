//! Runs the real Helm.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

/// Returns a Helm command for one namespace, without starting it. Its caches and settings are in `home`.
pub fn helm_command(home: &Path, kubeconfig: &Path, namespace: &str) -> Result<Command> {
    let mut command = Command::new(crate::tool("helm-4", "helm")?);
    command.args(["--namespace", namespace]).env("KUBECONFIG", kubeconfig);
    for variable in ["HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME", "KUBECACHEDIR"] {
        command.env(variable, home);
    }
    Ok(command)
}
