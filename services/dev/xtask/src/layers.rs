//! Checks the dependencies between planes (`services/README.md`), and that the CLI and the node need no server code.

use anyhow::{Context, Result, bail};
use cargo_metadata::DependencyKind;
use cargo_metadata::camino::Utf8Path;

use crate::command::{cargo, output};
use crate::workspace;

/// Each plane or package, with the planes and packages that it may depend on in addition to its own plane.
/// `services/README.md` gives the reasons.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("api", &["base"]),
    ("store", &["base"]),
    ("tenant", &["store", "api", "base"]),
    ("node", &["api", "base"]),
    ("cloud", &["api", "base"]),
    ("fleet", &["cloud", "api", "base"]),
    ("cell", &["fleet", "cloud", "tenant", "store", "api", "base"]),
    ("manager", &["fleet", "cloud", "tenant-outbound", "api", "base"]),
    // Clients use only the REST API. They know its types and the signatures of its downloads.
    ("client", &["fleet-model", "fleet-release", "api", "base"]),
    ("cluster-api", &["client", "fleet-model", "base"]),
    ("terraform", &["client", "fleet-model", "base"]),
    ("host", &["client", "manager", "cell", "fleet", "node", "cloud", "api", "base"]),
    ("run", &["host", "client", "manager", "cell", "fleet", "node", "cloud", "api", "base"]),
    ("dev", &["client", "fleet", "node", "cloud", "tenant", "store", "api", "base"]),
    ("tests", &["dev", "client", "fleet", "cloud-interface", "api", "base"]),
    ("roadstead-envtest", &["tenant", "store"]),
    ("cloud-local", &["node"]),
    ("cloud-autoscaler", &["tenant-client"]),
    ("cloud-controllers", &["tenant-client"]),
];

/// Programs that tenants download, with the packages that they must not depend on, even indirectly.
const FORBIDDEN_IN_PROGRAMS: &[(&str, &[&str])] = &[
    // Only servers need these, or they work only on Linux. The CLI must also compile for macOS.
    (
        crate::clients::CLI,
        &[
            "axum",
            "k8s-openapi",
            "nix",
            "object_store",
            "openraft",
            "rtnetlink",
            "sd-notify",
            "sqlx",
            "tonic",
        ],
    ),
    // The manager, the gateway and the cell each depend on at least one of these.
    ("roadstead-node", &["fleet-rpc", "object_store", "openraft", "sqlx"]),
];

pub fn check() -> Result<()> {
    check_planes()?;
    FORBIDDEN_IN_PROGRAMS.iter().try_for_each(|(program, forbidden)| check_program(program, forbidden))
}

fn check_program(program: &str, forbidden: &[&str]) -> Result<()> {
    let tree = output(cargo().args(["tree", "--edges=normal", "--prefix=none", "--package", program]))?;
    let mut dependencies = tree.lines().filter_map(|line| line.split(' ').next());
    if let Some(library) = dependencies.find(|name| forbidden.contains(name)) {
        bail!(
            "{program} must not depend on {library}; `cargo tree -p {program} -e normal -i {library}` shows why it does"
        );
    }
    Ok(())
}

fn check_planes() -> Result<()> {
    let metadata = workspace()?;
    let plane_of = |path: &Utf8Path| -> Result<String> {
        let plane = path.strip_prefix(&metadata.workspace_root)?.iter().find(|part| *part != "services");
        plane.map(str::to_owned).with_context(|| format!("{path} is in no plane"))
    };

    let mut violations = Vec::new();
    let packages = metadata.workspace_packages();
    for package in &packages {
        let plane = plane_of(&package.manifest_path)?;
        for dependency in &package.dependencies {
            // Dev-dependencies may cross planes, but shipped code may not.
            if dependency.kind == DependencyKind::Development && plane != "tests" {
                continue;
            }

            let Some(path) = &dependency.path else { continue };
            let used_plane = plane_of(path)?;
            if !is_allowed(&package.name, &plane, &dependency.name, &used_plane) {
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

fn is_allowed(package: &str, plane: &str, used_package: &str, used_plane: &str) -> bool {
    let mut rules = ALLOWED_DEPENDENCIES.iter().filter(|(user, _)| [package, plane].contains(user));
    plane == used_plane
        || rules.any(|(_, allowed)| allowed.contains(&used_package) || allowed.contains(&used_plane))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_point_to_lower_planes() {
        let plane_of = |package: &'static str| package.split('-').next().unwrap();
        for (package, used, expected) in [
            ("store-raft", "base-ids", true),
            ("store-raft", "store-log", true),
            ("store-raft", "api-kinds", false),
            ("base-net", "api-kinds", false),
            ("node-kubelet", "tenant-client", false),
            ("cloud-controllers", "tenant-client", true),
            ("cloud-controllers", "tenant-registry", false),
            ("cell-server", "store-raft", true),
            ("manager-server", "store-raft", false),
            ("manager-server", "cell-server", false),
            ("api-kinds", "dev-testkit", false),
            ("client-cli", "fleet-model", true),
            ("client-cli", "fleet-rpc", false),
            ("client-cli", "manager-db", false),
            ("terraform-provider-roadstead", "client-rest", true),
            ("terraform-provider-roadstead", "fleet-member", false),
        ] {
            let actual = is_allowed(package, plane_of(package), used, plane_of(used));
            assert_eq!(actual, expected, "{package} -> {used}");
        }
    }
}
