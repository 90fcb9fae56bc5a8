//! Translates a container's `volumeMounts` and `volumeDevices` to the CRI.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, VolumeMount};
use node_runtime::cri::{Device, Mount, MountPropagation};
use node_volumes::{ByteBudget, MountRequest, PodVolumes, format_with_source};

use crate::config::KubeletConfig;
use crate::log_links::LINKS_DIR;
use crate::translate::container::ContainerStart;
use crate::translate::env::expand;

/// Returns the container's volume mounts, plus its hosts file and termination message file unless a volume is
/// mounted at those paths.
pub fn mounts(start: &ContainerStart<'_>, message_path: &str) -> Vec<Mount> {
    let mut mounts = start.volume_mounts.clone();
    for (path, source) in [("/etc/hosts", start.hosts_file), (message_path, start.message_file.as_path())] {
        if !mounts.iter().any(|mount| mount.container_path.trim_end_matches('/') == path) {
            let host_path = source.display().to_string();
            mounts.push(Mount { container_path: path.to_owned(), host_path, ..Mount::default() });
        }
    }
    mounts
}

/// Mounts the kubelet's directory and the log directories read-only wherever a read-only hostPath, such as `/var/log`,
/// contains them. Unlike on a stock node, they are mounts of their own, which `readOnly` would leave writable.
pub fn keep_read_only(config: &KubeletConfig, start: &ContainerStart<'_>, mounts: &mut Vec<Mount>) {
    let dirs = [config.root_dir.clone(), config.logs_dir.join("pods"), config.logs_dir.join(LINKS_DIR)];
    for (requested, parent) in start.container.volume_mounts.iter().flatten().zip(&start.volume_mounts) {
        let Ok(volume) = start.mounted.volume(&requested.name) else { continue };
        // Below a bidirectional mount, further mounts would propagate to the host and outlive the container.
        let is_bidirectional = parent.propagation() == MountPropagation::PropagationBidirectional;
        if !parent.readonly || is_bidirectional || is_recursive_read_only(requested) {
            continue;
        }

        let Ok(sub_path) = sub_path(requested, start.environment) else { continue };
        let parent_path = Path::new(&parent.container_path);
        for dir in &dirs {
            let Ok(relative) = dir.strip_prefix(volume.path.join(&sub_path)) else { continue };
            let path = parent_path.join(relative);
            let is_covered = mounts.iter().any(|other| {
                path.starts_with(&other.container_path) && !parent_path.starts_with(&other.container_path)
            });
            if path != parent_path && !is_covered && dir.canonicalize().is_ok_and(|real| real == *dir) {
                let [container_path, host_path] = [&path, dir].map(|path| path.display().to_string());
                mounts.push(Mount { container_path, host_path, ..parent.clone() });
            }
        }
    }
}

fn is_recursive_read_only(requested: &VolumeMount) -> bool {
    matches!(requested.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"))
}

/// The container's raw block volumes.
pub fn devices(start: &ContainerStart<'_>) -> Result<Vec<Device>, String> {
    let mut devices = Vec::new();
    for requested in start.container.volume_devices.iter().flatten() {
        let volume = start.mounted.volume(&requested.name).map_err(|error| format_with_source(&error))?;
        if !volume.block {
            return Err(format!(
                "volume {} has volumeMode Filesystem, but is specified in volumeDevices",
                requested.name
            ));
        }
        devices.push(Device {
            container_path: requested.device_path.clone(),
            host_path: volume.path.display().to_string(),
            permissions: if volume.read_only { "r" } else { "mrw" }.to_owned(),
        });
    }
    Ok(devices)
}

/// Returns the container's volume mounts, and creates the bind mounts that its `subPath`s need.
pub async fn volume_mounts(
    container: &Container,
    environment: &BTreeMap<String, String>,
    mounted: &PodVolumes,
) -> Result<Vec<Mount>, String> {
    let mut mounts = Vec::new();
    for (index, requested) in container.volume_mounts.as_deref().unwrap_or_default().iter().enumerate() {
        let volume = mounted.volume(&requested.name).map_err(|error| format_with_source(&error))?;
        if volume.block {
            return Err(format!(
                "volume {} has volumeMode Block, but is specified in volumeMounts",
                requested.name
            ));
        }

        let propagation = match requested.mount_propagation.as_deref() {
            Some("HostToContainer") => MountPropagation::PropagationHostToContainer,
            Some("Bidirectional") => MountPropagation::PropagationBidirectional,
            _ => MountPropagation::PropagationPrivate,
        };
        let sub_path = sub_path(requested, environment)?;
        let request = MountRequest {
            volume: &requested.name,
            sub_path: &sub_path,
            container: &container.name,
            index,
            bidirectional: propagation == MountPropagation::PropagationBidirectional,
            recursive_read_only: is_recursive_read_only(requested),
        };

        let host_path = mounted.resolve(request).await.map_err(|error| format_with_source(&error))?;
        mounts.push(Mount {
            // A relative path is relative to the container's root.
            container_path: format!("/{}", requested.mount_path.trim_start_matches('/')),
            host_path: host_path.display().to_string(),
            readonly: volume.read_only || requested.read_only == Some(true),
            propagation: propagation.into(),
            ..Mount::default()
        });
    }
    Ok(mounts)
}

/// Returns the `subPath`, with `subPathExpr` expanded. A variable without a value is an error, because the
/// container could then see the subdirectories of other pods.
fn sub_path(requested: &VolumeMount, environment: &BTreeMap<String, String>) -> Result<String, String> {
    let Some(expression) = requested.sub_path_expr.as_deref().filter(|text| !text.is_empty()) else {
        return Ok(requested.sub_path.clone().unwrap_or_default());
    };
    let missing = RefCell::new(Vec::new());
    let value_of = |name: &str| {
        let value = environment.get(name).filter(|value| !value.is_empty()).cloned();
        missing.borrow_mut().extend(value.is_none().then(|| name.to_owned()));
        value
    };
    let path = expand(expression, &value_of, &mut ByteBudget::new("subPathExpr", 1))?;
    let missing = missing.into_inner();
    if missing.is_empty() { Ok(path) } else { Err(format!("missing value for {}", missing.join(", "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sub_path_needs_all_its_variables() {
        let environment = BTreeMap::from([("POD".into(), "web".into()), ("EMPTY".into(), String::new())]);
        for (expression, expected) in [
            ("logs/$(POD)", Ok("logs/web")),
            ("$(EMPTY)", Err("missing value for EMPTY")),
            ("$(POD)/$(A)/$(B)", Err("missing value for A, B")),
        ] {
            let requested = VolumeMount { sub_path_expr: Some(expression.into()), ..VolumeMount::default() };
            assert_eq!(sub_path(&requested, &environment).as_deref().map_err(String::as_str), expected);
        }
    }
}
