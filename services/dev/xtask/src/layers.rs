//! Checks the allowed dependencies between planes (`docs/architecture.md`), and that the CLI needs no server code.

use anyhow::{Context, Result, bail};
use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::command::{cargo, output};

/// The planes that each plane may depend on, in addition to itself.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("base", &[]),
    ("api", &["base"]),
    ("store", &["base"]),
    ("tenant", &["store", "api", "base"]),
    ("node", &["api", "base"]),
    ("cloud", &["api", "base"]),
    ("fleet", &["cloud", "api", "base"]),
    ("cell", &["fleet", "cloud", "tenant", "store", "api", "base"]),
    ("manager", &["fleet", "cloud", "api", "base"]),
    ("client", &["api", "base"]),
    ("cluster-api", &["client", "base"]),
    ("terraform", &["client", "base"]),
    ("host", &["client", "manager", "cell", "fleet", "node", "cloud", "api", "base"]),
    ("run", &["host", "client", "manager", "cell", "fleet", "node", "cloud", "api", "base"]),
    ("dev", &["client", "fleet", "node", "cloud", "tenant", "store", "api", "base"]),
    ("tests", &["dev", "client", "fleet", "api", "base"]),
];

/// Packages that connect planes, with the extra planes that they may depend on.
const BRIDGE_PACKAGES: &[(&str, &[&str])] = &[
    // It runs one control plane without a cell.
    ("roadstead-envtest", &["tenant", "store"]),
    // Its machines are local nodes.
    ("cloud-local", &["node"]),
];

/// Individual dependencies that are allowed as exceptions, each with its reason.
const EXCEPTIONS: &[(&str, &str)] = &[
    // Only for the API trait. The cloud loops watch and write through it, as other controllers do.
    ("cloud-autoscaler", "tenant-client"),
    ("cloud-controllers", "tenant-client"),
    // A test calls a provider as a compromised cell would.
    ("end-to-end", "cloud-interface"),
    // The URLs that tenants give to the manager obey the same egress rules as their webhooks.
    ("manager-server", "tenant-outbound"),
    ("manager-core", "tenant-outbound"),
    ("manager-events", "tenant-outbound"),
    ("manager-identity", "tenant-outbound"),
    ("manager-lifecycle", "tenant-outbound"),
];

/// The CLI that tenants download, which must also compile for macOS and stay small.
const CLIENT_PACKAGE: &str = crate::clients::CLI;

/// Libraries that only servers need, or that work only on Linux. The manager, the cell and the node all depend on some.
const SERVER_LIBRARIES: &[&str] =
    &["axum", "k8s-openapi", "nix", "object_store", "openraft", "rtnetlink", "sd-notify", "sqlx", "tonic"];

pub fn check() -> Result<()> {
    check_planes()?;
    check_client()
}

fn check_client() -> Result<()> {
    let arguments = ["tree", "--edges=normal", "--prefix=none", "--package", CLIENT_PACKAGE];
    let tree = output(cargo().args(arguments))?;
    let mut dependencies = tree.lines().filter_map(|line| line.split(' ').next());
    if let Some(library) = dependencies.find(|name| SERVER_LIBRARIES.contains(name)) {
        bail!(
            "{CLIENT_PACKAGE} must not depend on {library}; `cargo tree -p {CLIENT_PACKAGE} -e normal -i {library}` shows why it does"
        );
    }
    Ok(())
}

fn check_planes() -> Result<()> {
    let metadata = MetadataCommand::new().exec().context("cargo metadata failed")?;
    let root = metadata.workspace_root.as_std_path();
    let plane_of = |manifest: &std::path::Path| -> Option<String> {
        let relative = manifest.strip_prefix(root).ok()?;
        let mut parts = relative.iter().map(|part| part.to_string_lossy().into_owned());
        let first = parts.next()?;
        if first == "services" { parts.next() } else { Some(first) }
    };

    let mut violations = Vec::new();
    let packages = metadata.workspace_packages();
    for package in &packages {
        let Some(plane) = plane_of(package.manifest_path.as_std_path()) else { continue };
        for dependency in &package.dependencies {
            // Dev-dependencies may cross planes, but shipped code may not.
            if dependency.kind == DependencyKind::Development && plane != "tests" {
                continue;
            }

            let Some(path) = &dependency.path else { continue };
            let Some(used_plane) = plane_of(&path.as_std_path().join("Cargo.toml")) else { continue };
            if !is_allowed(&package.name, &plane, &used_plane)
                && !EXCEPTIONS.contains(&(package.name.as_str(), dependency.name.as_str()))
            {
                violations
                    .push(format!("{} ({plane}) uses {} ({used_plane})", package.name, dependency.name));
            }
        }
    }

    if !violations.is_empty() {
        bail!("forbidden dependencies between planes:\n  {}", violations.join("\n  "));
    }
    eprintln!("xtask: layers OK: {} packages", packages.len());
    Ok(())
}

fn is_allowed(package: &str, plane: &str, used_plane: &str) -> bool {
    let in_table = |table: &[(&str, &[&str])], name: &str| {
        table.iter().any(|(entry_name, uses)| *entry_name == name && uses.contains(&used_plane))
    };
    plane == used_plane || in_table(ALLOWED_DEPENDENCIES, plane) || in_table(BRIDGE_PACKAGES, package)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_point_to_lower_planes() {
        for (package, plane, used_plane, expected) in [
            ("store-raft", "store", "base", true),
            ("store-raft", "store", "store", true),
            ("store-raft", "store", "api", false),
            ("node-kubelet", "node", "tenant", false),
            ("manager-server", "fleet", "store", false),
            ("cell-server", "fleet", "store", true),
            ("roadstead", "run", "node", true),
            ("api-kinds", "api", "dev", false),
            ("terraform-provider-roadstead", "terraform", "fleet", true),
            ("terraform-provider-roadstead", "terraform", "tenant", false),
        ] {
            assert_eq!(is_allowed(package, plane, used_plane), expected, "{package} -> {used_plane}");
        }
    }
}
