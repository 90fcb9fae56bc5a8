//! Volumes, CSI, pinning, devices, the kubelet's API, eviction, garbage collection and shutdown, on a real containerd.
//!
//! The kubelet runs in this process, so that it can be started again with other settings. Its cluster is a real one,
//! whose Node authorizer and validation judge all that it asks. Everything is in namespaces of the test's own.

mod csi;
mod driver;
mod hardware;
mod pressure;
mod rig;
mod server;
mod vendor;
mod volumes;

use std::panic::AssertUnwindSafe;

use dev_testkit::{Fleet, Options, alone, is_root};
use futures::FutureExt;

use crate::rig::Rig;

#[test]
fn a_node_looks_after_its_volumes_and_its_machine() {
    assert!(is_root(), "namespaces and containerd need root");
    let first = "ip link set lo up && mount --make-rshared / && mount -t tmpfs tmpfs /run && \
                 mount -t tmpfs tmpfs /var/log && ";
    if let Some(status) = alone("a_node_looks_after_its_volumes_and_its_machine", &["--net"], first).unwrap()
    {
        return assert!(status.success());
    }
    let fleet = Fleet::start(Options::default()).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut rig = Rig::start(&fleet).await;
        let outcome = AssertUnwindSafe(Box::pin(cases(&mut rig))).catch_unwind().await;
        rig.stop().await;
        outcome.unwrap();
    });
}

async fn cases(rig: &mut Rig) {
    tokio::join!(
        volumes::claims_keep_their_data_until_it_is_to_be_deleted(rig),
        volumes::mounts_show_what_they_should_and_no_more(rig),
        server::figures_are_served_to_whoever_may_read_them(rig),
        server::settings_are_shown_in_upstreams_words(rig),
        server::a_collector_finds_logs_in_var_log(rig),
    );
    server::a_large_log_is_rotated(rig).await;
    csi::a_driver_serves_pods_and_gets_its_volumes_back(rig).await;
    hardware::a_guaranteed_container_has_its_cpu_to_itself(rig).await;
    hardware::a_plugins_device_is_one_containers(rig).await;
    hardware::a_claim_is_prepared_until_its_last_pod_is_gone(rig).await;
    hardware::huge_pages_are_a_medium(rig).await;
    pressure::a_pod_over_its_storage_limit_is_evicted(rig).await;
    pressure::whoever_causes_a_shortage_is_evicted(rig).await;
    pressure::critical_pods_are_the_last_to_end_at_shutdown(rig).await;
}
