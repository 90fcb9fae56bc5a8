//! Tests pod features and the node's fault tolerance on a real containerd.
//!
//! Each scenario has its own pods, and most run concurrently on one node. Containers record their progress
//! in `/out/journal`, which the test reads.

mod environment;
mod images;
mod lifecycle;
mod node;
mod probes;
mod resources;
mod security;
mod survival;

use dev_testkit::Scenarios;
use futures::FutureExt;
use futures::future::join_all;

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn pod_specs_are_applied() {
    node::on_a_node(async |node| {
        let scenarios = Scenarios::from_env();
        join_all([
            scenario!(scenarios, lifecycle::containers_start_and_stop_in_order(node)).boxed_local(),
            scenario!(scenarios, lifecycle::a_shorter_grace_period_interrupts_a_hook(node)).boxed_local(),
            scenario!(scenarios, lifecycle::a_crash_loop_backs_off(node)).boxed_local(),
            scenario!(scenarios, lifecycle::rules_restart_one_container_or_all(node)).boxed_local(),
            scenario!(scenarios, lifecycle::a_running_pod_follows_its_spec(node)).boxed_local(),
            scenario!(scenarios, lifecycle::static_pods_follow_their_files(node)).boxed_local(),
            scenario!(scenarios, probes::every_probe_kind_can_succeed_and_fail(node)).boxed_local(),
            scenario!(scenarios, probes::a_probe_waits_its_delay_and_counts_its_successes(node))
                .boxed_local(),
            scenario!(scenarios, probes::unhealthy_containers_are_restarted(node)).boxed_local(),
            scenario!(scenarios, security::restricted_pod_is_confined_by_its_security_context(node))
                .boxed_local(),
            scenario!(scenarios, security::privileged_pod_shares_host_namespaces(node)).boxed_local(),
            scenario!(scenarios, security::the_node_opens_no_device_or_pipe_for_a_pod(node)).boxed_local(),
            scenario!(scenarios, security::unsatisfiable_pods_are_rejected(node)).boxed_local(),
            scenario!(scenarios, security::user_namespace_is_used_or_pod_does_not_start(node)).boxed_local(),
            scenario!(scenarios, security::strict_groups_are_reported_or_refused(node)).boxed_local(),
            scenario!(scenarios, resources::containers_are_resized_in_place(node)).boxed_local(),
            scenario!(scenarios, resources::pod_level_limits_apply_to_containers(node)).boxed_local(),
            scenario!(scenarios, images::private_image_requires_pull_secret(node)).boxed_local(),
            scenario!(scenarios, environment::resolv_conf_follows_dns_policy(node)).boxed_local(),
            scenario!(scenarios, environment::a_pod_with_a_mistyped_bandwidth_can_be_deleted(node))
                .boxed_local(),
            scenario!(scenarios, environment::a_host_path_is_waited_for_until_it_has_its_type(node))
                .boxed_local(),
            scenario!(scenarios, environment::container_over_memory_limit_is_reported_as_oom_killed(node))
                .boxed_local(),
            scenario!(scenarios, environment::a_pod_with_too_many_containers_is_rejected(node)).boxed_local(),
            scenario!(scenarios, environment::a_running_pod_cannot_outgrow_its_limit(node)).boxed_local(),
            scenario!(scenarios, images::image_can_be_mounted_as_volume(node)).boxed_local(),
        ])
        .await;

        // Runs alone, because it uses all image pull slots.
        scenario!(scenarios, images::pulls_run_in_parallel_with_node_credentials(node)).await;
        // These run alone, because they use the namespace's whole share.
        scenario!(scenarios, probes::exec_probes_take_turns_but_hooks_do_not(node)).await;
        scenario!(scenarios, environment::environments_are_limited_for_the_namespace(node)).await;
        // Runs alone, because it fills the node.
        scenario!(scenarios, resources::a_full_node_defers_refuses_and_preempts(node)).await;
        scenarios.finish().unwrap();
    });
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_node_survives() {
    node::on_a_node(survival::survives_a_sequence_of_faults);
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn pods_of_a_full_node_start_concurrently() {
    node::on_a_node_with_max_pods(20, survival::fill_node_concurrently);
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn pods_of_a_full_node_start_concurrently_long() {
    node::on_a_node(survival::fill_node_concurrently);
}
