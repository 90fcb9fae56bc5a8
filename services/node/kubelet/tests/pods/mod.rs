//! What a pod's spec can ask for, and what a node must live through, on a real containerd.
//!
//! Every case has pods of its own, and all cases run at once on one node. Containers note what happens to them in
//! `/out/journal`, a file of the test's.

mod images;
mod lifecycle;
mod node;
mod probes;
mod resources;
mod security;
mod surroundings;
mod survival;

use futures::FutureExt;
use futures::future::join_all;

#[test]
fn pods_get_what_they_ask_for() {
    node::on_a_node("pods::pods_get_what_they_ask_for", async |node| {
        join_all([
            lifecycle::containers_start_and_stop_in_order(node).boxed_local(),
            lifecycle::a_crash_loop_backs_off(node).boxed_local(),
            lifecycle::rules_restart_one_container_or_all(node).boxed_local(),
            lifecycle::a_running_pod_follows_its_spec(node).boxed_local(),
            lifecycle::static_pods_follow_their_files(node).boxed_local(),
            probes::every_kind_of_probe_says_yes_and_no(node).boxed_local(),
            probes::a_probe_waits_its_delay_and_counts_its_successes(node).boxed_local(),
            probes::the_unhealthy_are_restarted(node).boxed_local(),
            security::a_restricted_pod_is_held_to_its_context(node).boxed_local(),
            security::a_privileged_pod_has_the_machine(node).boxed_local(),
            security::the_node_opens_no_device_or_pipe_for_a_pod(node).boxed_local(),
            security::what_cannot_be_kept_is_refused(node).boxed_local(),
            security::a_pod_has_users_of_its_own_or_does_not_start(node).boxed_local(),
            security::strict_groups_are_reported_or_refused(node).boxed_local(),
            resources::containers_are_resized_in_place(node).boxed_local(),
            resources::a_pod_shares_its_own_limits(node).boxed_local(),
            images::a_private_image_is_for_those_with_its_secret(node).boxed_local(),
            surroundings::a_pod_is_told_how_to_resolve(node).boxed_local(),
            surroundings::a_pod_with_a_mistyped_bandwidth_can_be_deleted(node).boxed_local(),
            surroundings::a_host_path_is_waited_for_until_it_has_its_type(node).boxed_local(),
            surroundings::a_container_over_its_memory_is_said_to_be(node).boxed_local(),
            images::an_image_is_a_volume(node).boxed_local(),
        ])
        .await;
        // Alone, since it takes every turn to pull.
        images::pulls_run_side_by_side_with_the_nodes_credentials(node).await;
        // Alone, since it fills the node.
        resources::a_full_node_defers_refuses_and_preempts(node).await;
    });
}

#[test]
fn a_node_survives() {
    node::on_a_node("pods::a_node_survives", survival::one_blow_after_another);
}

#[test]
fn a_full_node_starts_at_once() {
    node::on_a_node("pods::a_full_node_starts_at_once", survival::the_node_is_filled_at_once);
}
