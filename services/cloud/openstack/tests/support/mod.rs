//! The provider's configuration and the requests that the tests share.

pub mod installation;
pub mod project;
pub mod proxy;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use base_clock::SharedClock;
use base_ids::ClusterId;
use base_poll::Wait;
use cloud_interface::suite::SuiteHarness;
use cloud_interface::{
    ApplicationCredential, CloudError, CloudResource, DesiredResource, JoinParameters, Machine, MachineState,
    ResourceSpec, ResourceState, SharedCloud, VolumeSpec,
};
use cloud_openstack::{OpenStackConfig, OpenStackProvider};
use serde_json::{Value, json};

/// Allows for Python services that share a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// The images that `services/launch.py` creates. The first is the operator's default.
pub const IMAGES: [&str; 2] =
    ["11111111-1111-4111-8111-111111111111", "22222222-2222-4222-8222-222222222222"];
pub const GIB: u64 = 1 << 30;

/// Returns the provider's configuration, for an OpenStack behind `base_url`.
pub fn config(base_url: &str, external_network_id: &str) -> Value {
    json!({
        "auth_url": format!("{base_url}/identity"), "region": "RegionOne", "credentials_file": "credential.json",
        "external_network_id": external_network_id, "image_id": IMAGES[0], "machine_types": ["small", "diskless", "huge"],
        "gateway": "198.51.100.9:6443", "node_binary": {"url": "https://example.com/roadstead", "sha256": "0".repeat(64)},
    })
}

/// Writes the provider's files as an operator would, and returns the path of its configuration.
pub fn write_config(
    directory: &Path,
    config: &Value,
    project_id: &str,
    credential: &ApplicationCredential,
) -> Result<PathBuf> {
    let mut config = config.clone();
    config["project_id"] = json!(project_id);
    std::fs::write(directory.join("credential.json"), json!(credential).to_string())?;
    let path = directory.join("config.json");
    std::fs::write(&path, config.to_string())?;
    Ok(path)
}

pub async fn connect(config: &Path, clock: SharedClock) -> Result<SharedCloud> {
    base_net::tls::install_crypto_provider();
    Ok(Arc::new(OpenStackProvider::connect(OpenStackConfig::read(config)?, clock).await?))
}

pub fn harness(cloud: SharedCloud) -> SuiteHarness {
    let join = JoinParameters {
        tls_server_name: "blue.example.com".to_owned(),
        token: "abcdef.0123456789abcdef".to_owned(),
        ..JoinParameters::default()
    };
    SuiteHarness { join, timeout: TIMEOUT, ..SuiteHarness::new(cloud) }
}

pub fn resource(cluster: ClusterId, token: &str, desired: DesiredResource) -> ResourceSpec {
    let client_token = token.parse().expect("a valid token");
    ResourceSpec {
        cluster,
        client_token,
        id: None,
        name: token.to_owned(),
        tags: Default::default(),
        desired,
    }
}

pub fn volume(gib: u64, attached_to: Option<&str>) -> DesiredResource {
    DesiredResource::Volume(VolumeSpec {
        size_bytes: gib * GIB,
        zone: "zone-a".to_owned(),
        attached_to: attached_to.map(str::to_owned),
        ..VolumeSpec::default()
    })
}

/// Repeats `read` until its result satisfies `condition`, and returns that result.
pub async fn until<T: std::fmt::Debug>(
    read: impl AsyncFnMut() -> Result<T>,
    condition: impl Fn(&T) -> bool,
) -> Result<T> {
    Wait::up_to(TIMEOUT).every_ms(1000).in_real_time().until("the cloud settles", read, condition).await
}

/// Waits until the cluster has exactly one machine, which is in `state`.
pub async fn only_machine(cloud: &SharedCloud, cluster: ClusterId, state: MachineState) -> Result<Machine> {
    let is_done = |machines: &Vec<Machine>| matches!(&machines[..], [machine] if machine.state == state);
    Ok(until(async || Ok(cloud.list_machines(cluster).await?), is_done).await?.remove(0))
}

/// Repeats the call until the resource is ready and matches `spec`.
pub async fn settle(cloud: &SharedCloud, spec: &ResourceSpec) -> Result<CloudResource> {
    let matches_spec = |resource: &CloudResource| {
        let machine_id = resource.attachment.as_ref().map(|attachment| &attachment.machine_id);
        let has_device = resource.attachment.iter().all(|attachment| attachment.device_path.is_some());
        let has_settled = match &spec.desired {
            DesiredResource::Volume(desired) => {
                resource.size_bytes >= desired.size_bytes
                    && machine_id == desired.attached_to.as_ref()
                    && has_device
            }
            _ => true,
        };
        has_settled && resource.state == ResourceState::Ready
    };
    until(async || Ok(cloud.ensure_resource(spec).await?), matches_spec).await
}

/// Checks that a call has failed with the reason that conditions show, and with a message that contains `text`.
#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T, CloudError>, reason: &str, text: &str) {
    let is_expected = |error: &CloudError| error.reason() == reason && error.with_remedy().contains(text);
    assert!(result.as_ref().is_err_and(is_expected), "expected {reason} with {text:?}: {result:?}");
}
