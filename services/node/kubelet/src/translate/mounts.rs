//! A container's `volumeMounts` and `volumeDevices`, in the runtime's words.

use std::cell::RefCell;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::VolumeMount;
use node_runtime::cri::{Device, Mount, MountPropagation};
use node_volumes::{MountRequest, whole};

use crate::translate::container::Start;
use crate::translate::env::expand;

/// The container's volumes, and its hosts file and termination message unless a volume is in their place.
pub fn mounts(start: &Start<'_>, message_path: &str) -> Result<Vec<Mount>, String> {
    let wanted = start.container.volume_mounts.iter().flatten().enumerate();
    let mut mounts =
        wanted.map(|(index, wanted)| mount(start, index, wanted)).collect::<Result<Vec<_>, _>>()?;
    for (path, source) in [("/etc/hosts", start.hosts_file), (message_path, start.message_file.as_path())] {
        if !mounts.iter().any(|mount| mount.container_path.trim_end_matches('/') == path) {
            let host_path = source.display().to_string();
            mounts.push(Mount { container_path: path.to_owned(), host_path, ..Mount::default() });
        }
    }
    Ok(mounts)
}

/// The container's raw block volumes.
pub fn devices(start: &Start<'_>) -> Result<Vec<Device>, String> {
    let mut devices = Vec::new();
    for wanted in start.container.volume_devices.iter().flatten() {
        let volume = start.mounted.volume(&wanted.name).map_err(|error| whole(&error))?;
        if !volume.block {
            return Err(format!(
                "volume {} has volumeMode Filesystem, but is specified in volumeDevices",
                wanted.name
            ));
        }
        devices.push(Device {
            container_path: wanted.device_path.clone(),
            host_path: volume.path.display().to_string(),
            permissions: if volume.read_only { "r" } else { "mrw" }.to_owned(),
        });
    }
    Ok(devices)
}

fn mount(start: &Start<'_>, index: usize, wanted: &VolumeMount) -> Result<Mount, String> {
    let volume = start.mounted.volume(&wanted.name).map_err(|error| whole(&error))?;
    if volume.block {
        return Err(format!("volume {} has volumeMode Block, but is specified in volumeMounts", wanted.name));
    }
    let propagation = match wanted.mount_propagation.as_deref() {
        Some("HostToContainer") => MountPropagation::PropagationHostToContainer,
        Some("Bidirectional") => MountPropagation::PropagationBidirectional,
        _ => MountPropagation::PropagationPrivate,
    };
    let request = MountRequest {
        volume: &wanted.name,
        sub_path: &sub_path(wanted, start.environment)?,
        container: &start.container.name,
        index,
        bidirectional: propagation == MountPropagation::PropagationBidirectional,
        recursive_read_only: matches!(wanted.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible")),
    };
    Ok(Mount {
        // A path without a root is meant from the container's.
        container_path: format!("/{}", wanted.mount_path.trim_start_matches('/')),
        host_path: start.mounted.path(request).map_err(|error| whole(&error))?.display().to_string(),
        readonly: volume.read_only || wanted.read_only == Some(true),
        propagation: propagation.into(),
        ..Mount::default()
    })
}

/// A variable without a value is refused: it would show the container the parts of all other pods.
fn sub_path(wanted: &VolumeMount, environment: &BTreeMap<String, String>) -> Result<String, String> {
    let Some(expression) = wanted.sub_path_expr.as_deref().filter(|text| !text.is_empty()) else {
        return Ok(wanted.sub_path.clone().unwrap_or_default());
    };
    let missing = RefCell::new(Vec::new());
    let path = expand(expression, &|name: &str| {
        let value = environment.get(name).filter(|value| !value.is_empty()).cloned();
        missing.borrow_mut().extend(value.is_none().then(|| name.to_owned()));
        value
    });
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
            let wanted = VolumeMount { sub_path_expr: Some(expression.into()), ..VolumeMount::default() };
            assert_eq!(sub_path(&wanted, &environment).as_deref().map_err(String::as_str), expected);
        }
    }
}
