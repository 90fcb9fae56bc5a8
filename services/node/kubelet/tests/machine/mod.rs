//! Tests volumes, CSI, pinning, devices, the kubelet's API, eviction, garbage collection and shutdown on a
//! real containerd.
//!
//! The kubelet runs in this process, so that it can be restarted with other settings. It uses a real cluster,
//! whose Node authorizer and validation check all its requests. Everything runs in the test's own namespaces.

mod authorization;
mod csi;
mod deletion;
mod driver;
mod hardware;
mod pressure;
mod recovery;
mod rig;
mod server;
mod vendor;
mod version_37;
mod volumes;
mod write_pause;

use std::panic::AssertUnwindSafe;

use dev_testkit::{FleetOptions, Scenarios, TestFleet, is_root, rerun_in_namespaces};
use futures::FutureExt;

use crate::machine::rig::NodeRig;

#[test]
#[ignore = "needs root; run `cargo xtask test`"]
fn authorization_matches_the_matrix() {
    on_a_rig(None, async |_, rig| {
        let scrapers_token = server::scrapers_token(rig).await;
        authorization::every_route_and_every_caller(rig, &scrapers_token).await;
    });
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_node_looks_after_its_volumes_and_its_machine() {
    on_a_rig(None, run_scenarios);
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_node_has_the_features_of_37() {
    on_a_rig(Some("1.37"), async |scenarios, rig| {
        tokio::join!(
            scenario!(scenarios, version_37::trust_bundles_are_selected_merged_and_updated(rig)),
            scenario!(scenarios, version_37::a_pod_waits_for_its_trust_bundle(rig)),
            scenario!(scenarios, version_37::a_pod_gets_a_certificate_for_each_key_type(rig)),
            scenario!(scenarios, version_37::the_pods_api_follows_a_pod(rig)),
            scenario!(scenarios, version_37::the_node_reports_its_user_namespace(rig)),
        );
    });
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_node_pauses_the_writes_of_a_pod() {
    on_a_rig(None, async |scenarios, rig| {
        scenario!(scenarios, write_pause::a_pause_stops_writes_and_fails_no_probe(rig)).await;
        scenario!(scenarios, write_pause::a_deletion_ends_the_pause(rig)).await;
        scenario!(scenarios, write_pause::an_unknown_pod_is_refused(rig)).await;
        scenario!(scenarios, write_pause::a_pause_does_not_outlive_the_kubelet(rig)).await;
    });
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn a_node_recovers_from_exhaustion_long() {
    on_a_rig(None, async |scenarios, rig| {
        scenario!(scenarios, recovery::a_disk_that_a_container_fills_is_freed(rig)).await;
        scenario!(scenarios, recovery::exhausted_inodes_are_freed(rig)).await;
        scenario!(scenarios, deletion::a_pod_whose_shim_hangs_is_deleted(rig)).await;
        scenario!(scenarios, recovery::a_dead_container_is_emptied_instead_of_evicting_a_pod(rig)).await;
        scenario!(scenarios, recovery::process_ids_are_freed_without_containerd(rig)).await;
        scenario!(scenarios, recovery::pods_stay_ready_while_containerd_is_away_for_11_seconds(rig)).await;
    });
}

/// Re-executes the calling test in its own namespaces, and runs `test` there on a new node.
fn on_a_rig(upgrade_to: Option<&str>, test: impl AsyncFnOnce(&Scenarios, &mut NodeRig)) {
    assert!(is_root(), "namespaces and containerd need root");
    let setup_script = "ip link set lo up && mount --make-rshared / && mount -t tmpfs tmpfs /run && \
                 mount -t tmpfs tmpfs /var/log && ";
    if let Some(status) = rerun_in_namespaces(&["--net"], setup_script).unwrap() {
        return assert!(status.success());
    }

    let fleet = TestFleet::start(FleetOptions::default()).unwrap();
    if let Some(version) = upgrade_to {
        fleet.roadstead(&["cluster", "upgrade", "demo", "--to", version, "--yes"]).unwrap();
    }

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let scenarios = Scenarios::from_env();
    runtime.block_on(async {
        let mut rig = NodeRig::start(&fleet).await;
        let outcome = AssertUnwindSafe(Box::pin(test(&scenarios, &mut rig))).catch_unwind().await;
        rig.stop().await;
        outcome.unwrap();
    });
    scenarios.finish().unwrap();
}

async fn run_scenarios(scenarios: &Scenarios, rig: &mut NodeRig) {
    let scrapers_token = server::scrapers_token(rig).await;
    scenario!(scenarios, deletion::a_forced_deletion_kills_the_pod(rig)).await;
    scenario!(scenarios, deletion::terminations_continue_after_a_restart(rig)).await;
    scenario!(scenarios, deletion::a_deleted_node_returns_unless_it_was_cordoned(rig)).await;
    tokio::join!(
        scenario!(scenarios, deletion::a_recreated_account_gives_its_pods_new_tokens(rig)),
        scenario!(scenarios, volumes::claim_data_is_kept_until_the_claim_is_deleted(rig)),
        scenario!(scenarios, volumes::mounts_respect_read_only_sub_path_and_propagation(rig)),
        scenario!(scenarios, server::metrics_are_served_to_authorized_callers(rig, &scrapers_token)),
        scenario!(scenarios, server::configz_uses_upstream_field_names(rig)),
        scenario!(scenarios, server::capacity_that_others_write_becomes_allocatable(rig)),
        scenario!(scenarios, server::a_mounted_secret_follows_changes(rig)),
        scenario!(scenarios, server::a_collector_finds_logs_in_var_log(rig)),
    );

    scenario!(scenarios, server::a_large_log_is_rotated(rig)).await;
    scenario!(scenarios, deletion::the_lease_belongs_to_the_current_node(rig)).await;
    scenario!(scenarios, csi::csi_driver_publishes_and_unpublishes_volumes(rig)).await;
    scenario!(scenarios, hardware::guaranteed_container_gets_exclusive_cpu(rig)).await;
    scenario!(scenarios, hardware::plugin_device_is_allocated_to_one_container(rig)).await;
    scenario!(scenarios, hardware::claim_stays_prepared_until_its_last_pod_is_deleted(rig)).await;
    scenario!(scenarios, hardware::empty_dir_supports_huge_pages(rig)).await;
    scenario!(scenarios, recovery::the_node_stays_ready_while_containerd_is_away(rig)).await;
    scenario!(scenarios, recovery::a_disk_at_95_percent_evicts_only_the_writer(rig)).await;
    scenario!(scenarios, recovery::a_disk_that_an_empty_dir_fills_is_freed(rig)).await;
    scenario!(scenarios, recovery::a_disk_that_a_deleted_file_fills_is_freed(rig)).await;
    scenario!(scenarios, recovery::a_critical_pod_that_fills_the_disk_is_evicted(rig)).await;
    scenario!(scenarios, recovery::a_fork_bomb_is_evicted(rig)).await;
    recovery::clean_up(rig).await;
    scenario!(scenarios, pressure::a_pod_over_its_storage_limit_is_evicted(rig)).await;
    scenario!(scenarios, pressure::pod_that_causes_pressure_is_evicted(rig)).await;
    scenario!(scenarios, pressure::critical_pods_terminate_last_at_shutdown(rig)).await;
}
