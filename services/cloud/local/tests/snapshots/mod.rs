//! Tests the snapshots of volumes that are being written to.

use std::assert_matches;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use base_poll::Wait;
use cloud_interface::suite::SuiteHarness;
use cloud_interface::{
    CloudError, CloudProvider, DesiredResource, ResourceKind, ResourceSpec, SnapshotSetMember,
    SnapshotSetSpec, VolumeSpec,
};
use cloud_local::{LocalProvider, LocalProviderConfig};
use node_network::host::{DEFAULT_RANGE, HostNetwork};
use node_network::{RunId, run};
use tokio::process::{Child, Command};

use crate::{config, is_root, start, until_running};

/// Mounts the device `$1` at `$2`. Then writes each number to two files that are 100 MiB apart, and reports it in `$3`.
const FILE_WRITER: &str = r#"set -e
mount "$1" "$2" && cd "$2"
durably() { printf '%9d' "$2" | dd of="$1" conv=notrunc,fsync status=none; }
durably first 0
yes | head -c 100M > filler
while number=$((number + 1)); do
    durably first $number && durably second $number && echo $number >> "$3"
done"#;

/// Overwrites unused blocks of the device `$1` without a pause. That fails until the last writer has unmounted it.
const RAW_WRITER: &str = r#"while :; do
    dd if=/dev/zero of="$1" bs=4k seek=200000 count=64 oflag=direct status=none && echo 1 >> "$3"
done"#;

/// Runs a script in a mount namespace of its own, as a machine would.
fn spawn(script: &str, arguments: [&Path; 3]) -> Child {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--kill-child", "sh", "-c", script, "sh"]).args(arguments);
    command.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap()
}

/// Waits until a writer has reported more than `count` writes, and returns their number.
async fn writes_after(progress: &Path, count: usize) -> usize {
    let read = async || Ok(std::fs::read_to_string(progress).unwrap_or_default().lines().count());
    let wait = Wait::up_to(Duration::from_secs(60)).every_ms(20);
    wait.until("the writer goes on", read, |reported| *reported > count).await.unwrap()
}

/// Returns a new bridge, a configuration that uses it, and the program of a machine that does nothing.
async fn prepare_host(data: &Path) -> (HostNetwork, LocalProviderConfig, PathBuf) {
    assert!(is_root(), "this test mounts a loop device: run it as root");
    let run_id = RunId::from_data_dir(data);
    let bridge = HostNetwork::create(&run_id, DEFAULT_RANGE.parse().unwrap()).await.unwrap();
    let script = data.join("machine");
    std::fs::write(&script, "#!/bin/sh\necho '{}'\nsleep 1000 & wait\n").unwrap();
    run("chmod", &["755", script.to_str().unwrap()], None).await.unwrap();

    let mut config = config(&data.join("cloud"), "127.78.9.0/24");
    config.bridge_of = Some(data.to_owned());
    (bridge, config, script)
}

/// Starts a machine, and describes a volume that is attached to it.
async fn attached_volume(local: &LocalProvider, cluster: ClusterId) -> DesiredResource {
    let machine = SuiteHarness::new(std::sync::Arc::new(local.clone())).machine(cluster, "one", "one");
    local.create_machine(&machine).await.unwrap();
    let machine = until_running(local, cluster, 1).await.remove(0);
    let attached_to = Some(machine.id);
    DesiredResource::Volume(VolumeSpec {
        size_bytes: 1 << 30,
        zone: machine.zone,
        attached_to,
        ..VolumeSpec::default()
    })
}

fn request(cluster: ClusterId, token: &str, desired: DesiredResource) -> ResourceSpec {
    ResourceSpec {
        cluster,
        client_token: token.parse().unwrap(),
        id: None,
        name: String::new(),
        tags: Default::default(),
        desired,
    }
}

async fn read_number(image: &str, file: &str) -> usize {
    run("debugfs", &["-R", &format!("cat {file}"), image], None).await.unwrap().trim().parse().unwrap()
}

#[tokio::test]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn a_snapshot_shows_one_moment_and_never_leaves_its_volume_frozen() {
    let data = tempfile::tempdir().unwrap();
    let (bridge, config, script) = prepare_host(data.path()).await;
    let store = config.data_dir.join("volumes");
    let tasks = TaskGroup::new();
    let local = start(&config, &script, &tasks).await;

    let cluster = ClusterId::generate();
    let attached = attached_volume(&local, cluster).await;
    let volume = local.ensure_resource(&request(cluster, "data", attached)).await.unwrap();
    let device = PathBuf::from(volume.attachment.unwrap().device_path.unwrap());
    let of_volume = || DesiredResource::Snapshot { volume_id: volume.id.clone(), retain: false };
    run("mkfs.ext4", &["-q", device.to_str().unwrap()], None).await.unwrap();

    let mount_point = data.path().join("mount");
    std::fs::create_dir(&mount_point).unwrap();
    let progress = data.path().join("progress");
    let mut writer = spawn(FILE_WRITER, [&device, &mount_point, &progress]);
    let mut acknowledged = 0;
    for round in 0..3 {
        acknowledged = writes_after(&progress, acknowledged + 2).await;
        let snapshot =
            local.ensure_resource(&request(cluster, &format!("round-{round}"), of_volume())).await.unwrap();

        let image = store.join(&snapshot.id).join("data.img");
        assert!(image.metadata().unwrap().blocks() * 512 < 200 << 20, "the copy is sparse");
        let image = image.to_str().unwrap();
        run("e2fsck", &["-fn", image], None).await.unwrap();
        let first = read_number(image, "first").await;
        let second = read_number(image, "second").await;
        assert!(second >= acknowledged && (second..=second + 1).contains(&first), "{first}, {second}");
        local.delete_resource(cluster, ResourceKind::Snapshot, &snapshot.id).await.unwrap();
    }
    writes_after(&progress, writes_after(&progress, 0).await).await;
    writer.kill().await.unwrap();

    // Nothing can hold back the writers of a raw device, so the snapshot fails, and leaves nothing.
    let raw_progress = data.path().join("raw-progress");
    let mut writer = spawn(RAW_WRITER, [&device, &mount_point, &raw_progress]);
    writes_after(&raw_progress, 0).await;
    let refusal = local.ensure_resource(&request(cluster, "raw", of_volume())).await.unwrap_err();
    assert_matches!(&refusal, CloudError::Unsupported(text) if text.contains("written to"), "{refusal}");
    assert_eq!(std::fs::read_dir(&store).unwrap().count(), 1);
    writer.kill().await.unwrap();

    // Simulate `kill -9` of the provider, its machines and the copy, while the file system is frozen.
    let unfinished = store.join("snap-0123456789ab");
    std::fs::create_dir(&unfinished).unwrap();
    std::fs::write(unfinished.join("data.img"), "a part").unwrap();
    std::fs::write(unfinished.join("frozen"), &volume.id).unwrap();
    let freeze = r#"mount "$1" "$2" && fsfreeze --freeze "$2""#;
    assert!(spawn(freeze, [&device, &mount_point, &progress]).wait().await.unwrap().success());
    assert_eq!(local.list_resources(cluster, ResourceKind::Snapshot).await.unwrap(), []);
    local.stop().await;

    let tasks = TaskGroup::new();
    let local = start(&config, &script, &tasks).await;
    assert!(!unfinished.exists());
    // Only a file system that is not frozen can be frozen.
    let check = format!(r#"{freeze}; status=$?; fsfreeze --unfreeze "$2" && exit $status"#);
    assert!(spawn(&check, [&device, &mount_point, &progress]).wait().await.unwrap().success());
    local.stop().await;
    bridge.remove().await.unwrap();
}

/// Mounts the devices `$1/first` and `$1/second` below `$2`. Then writes each number to both, and reports it in `$3`.
/// The first is much fuller, so its copy takes longer.
const PAIR_WRITER: &str = r#"set -e
cd "$2" && mkdir first second && mount "$1/first" first && mount "$1/second" second
durably() { printf '%9d' "$2" | dd of="$1/number" conv=notrunc,fsync status=none; }
yes | head -c 100M > first/filler
while number=$((number + 1)); do
    durably first $number && durably second $number && echo $number >> "$3"
done"#;

#[tokio::test]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn a_set_shows_one_moment_of_all_its_volumes_or_is_unsupported() {
    let data = tempfile::tempdir().unwrap();
    let (bridge, config, script) = prepare_host(data.path()).await;
    let store = config.data_dir.join("volumes");
    let tasks = TaskGroup::new();
    let local = start(&config, &script, &tasks).await;

    let cluster = ClusterId::generate();
    let attached = attached_volume(&local, cluster).await;
    let mut volume_ids = Vec::new();
    for name in ["first", "second", "raw"] {
        let volume = local.ensure_resource(&request(cluster, name, attached.clone())).await.unwrap();
        let device = volume.attachment.unwrap().device_path.unwrap();
        run("mkfs.ext4", &["-q", &device], None).await.unwrap();
        std::os::unix::fs::symlink(device, data.path().join(name)).unwrap();
        volume_ids.push(volume.id);
    }
    let set_of = |token: &str, volume_ids: &[String]| {
        let member = |id: &String| SnapshotSetMember {
            client_token: format!("{token}-{id}").parse().unwrap(),
            name: String::new(),
            volume_id: id.clone(),
        };
        let members = volume_ids.iter().map(member).collect();
        SnapshotSetSpec { cluster, set_token: token.parse().unwrap(), tags: Default::default(), members }
    };

    let mount_point = data.path().join("mount");
    std::fs::create_dir(&mount_point).unwrap();
    let progress = data.path().join("progress");
    let mut writer = spawn(PAIR_WRITER, [data.path(), &mount_point, &progress]);
    let mut acknowledged = 0;
    for round in 0..3 {
        acknowledged = writes_after(&progress, acknowledged + 2).await;
        let spec = set_of(&format!("round-{round}"), &volume_ids[..2]);
        let mut numbers = Vec::new();
        for snapshot in local.ensure_snapshot_set(&spec).await.unwrap() {
            let image = store.join(&snapshot.id).join("data.img");
            run("e2fsck", &["-fn", image.to_str().unwrap()], None).await.unwrap();
            numbers.push(read_number(image.to_str().unwrap(), "number").await);
            local.delete_resource(cluster, ResourceKind::Snapshot, &snapshot.id).await.unwrap();
        }
        let second = numbers[1];
        assert!(second >= acknowledged && (second..=second + 1).contains(&numbers[0]), "{numbers:?}");
    }

    // A busy raw device makes the set unsupported. Nothing is left, and the file systems are thawed.
    let raw_progress = data.path().join("raw-progress");
    let mut raw_writer = spawn(RAW_WRITER, [&data.path().join("raw"), &mount_point, &raw_progress]);
    writes_after(&raw_progress, 0).await;
    let refusal = local.ensure_snapshot_set(&set_of("raw", &volume_ids)).await;
    assert_matches!(refusal, Err(CloudError::Unsupported(_)));
    assert_eq!(std::fs::read_dir(&store).unwrap().count(), 3);
    writes_after(&progress, writes_after(&progress, 0).await + 1).await;

    raw_writer.kill().await.unwrap();
    writer.kill().await.unwrap();
    local.stop().await;
    bridge.remove().await.unwrap();
}
