//! Waits for an operation, and says on standard error what it is waiting for.
//!
//! Each new message gets a line, which may be as long as it needs and reads well in a log. On a terminal, a last line
//! also counts the time.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use anyhow::Result;
use base_ids::{OperationId, Slug};
use client_rest::ManagerClient;
use fleet_model::{Operation, OperationKind, OperationState};

use crate::args::{OutputFormat, WaitArgs};
use crate::output::{format_duration, print_result, print_stderr, sanitize};

/// Returns to the start of the line, and erases it.
const ERASE_LINE: &str = "\r\u{1b}[K";

/// Waits until the operation succeeds. Fails if it fails, is canceled or times out.
pub(super) async fn with_progress(
    client: &ManagerClient,
    org: &Slug,
    id: OperationId,
    timeout: Duration,
) -> Result<Operation> {
    let is_terminal = std::io::stderr().is_terminal();
    let write_counter = |text: &str| {
        if is_terminal {
            let _ = write!(std::io::stderr(), "{ERASE_LINE}{text}");
        }
    };

    let started = Instant::now();
    let mut last_message = None;
    let show = |operation: &Operation| {
        write_counter("");
        if last_message.is_none() {
            print_stderr(&format!("{}…", describe(operation)));
        }

        let previous = last_message.replace(operation.message.clone());
        if operation.state == OperationState::Running {
            if previous != last_message && !operation.message.is_empty() {
                print_stderr(&format!("  {}", sanitize(&operation.message)));
            }
            let elapsed = format_duration(started.elapsed().as_secs());
            write_counter(&format!("  {}% after {elapsed}", operation.progress));
        }
    };

    let outcome = client.wait_for_operation(org, id, timeout, show).await;
    write_counter("");
    Ok(outcome?)
}

/// Waits for an operation that a command has started, unless `--wait=false` is given, and prints the result. `done`
/// is the sentence for its success.
pub(super) async fn report(
    client: &ManagerClient,
    operation: Operation,
    wait: &WaitArgs,
    output: OutputFormat,
    done: &str,
) -> Result<()> {
    if !wait.wait {
        let sentence =
            format!("{}.\n{}", describe(&operation), follow_hint(&operation.organization, operation.id));
        return print_result(output, &operation, &sentence);
    }
    let finished = with_progress(client, &operation.organization, operation.id, wait.timeout).await?;
    print_result(output, &finished, done)
}

/// Like [`report`], for an operation whose last message is its result.
pub(super) async fn report_message(
    client: &ManagerClient,
    operation: Operation,
    wait: &WaitArgs,
    output: OutputFormat,
) -> Result<()> {
    if !wait.wait {
        return report(client, operation, wait, output, "").await;
    }
    let finished = with_progress(client, &operation.organization, operation.id, wait.timeout).await?;
    print_result(output, &finished, &format!("{} has succeeded: {}.", describe(&finished), finished.message))
}

/// Returns the sentence that says how to wait for an operation later.
pub(super) fn follow_hint(org: &Slug, id: OperationId) -> String {
    format!("To follow it, run `roadstead operation wait {id} --org {org}`.")
}

/// Says what an operation does, such as "Creating cluster shop".
fn describe(operation: &Operation) -> String {
    let activity = match operation.kind {
        OperationKind::ClusterCreate => "Creating cluster",
        OperationKind::ClusterDelete => "Deleting cluster",
        OperationKind::ClusterResize => "Changing the replicas of cluster",
        OperationKind::ClusterMove => "Moving cluster",
        OperationKind::ClusterQuarantine => "Quarantining cluster",
        OperationKind::ClusterRotate => "Rotating a key of cluster",
        OperationKind::ClusterUpgrade => "Upgrading cluster",
        OperationKind::ClusterRehearse => "Rehearsing an upgrade with cluster",
        OperationKind::ClusterRollback => "Rolling back cluster",
        OperationKind::ClusterRestore => "Restoring cluster",
        OperationKind::ClusterFork => "Creating fork",
        OperationKind::VolumesCopy => "Copying volumes into cluster",
        OperationKind::NodePoolCreate => "Creating node pool",
        OperationKind::NodePoolResize => "Resizing node pool",
        OperationKind::NodePoolUpdate => "Updating node pool",
        OperationKind::NodePoolDelete => "Deleting node pool",
        OperationKind::MachineRemove => "Removing machine",
        OperationKind::MachineReplace => "Replacing machine",
        OperationKind::MachineReboot => "Rebooting machine",
        OperationKind::Unknown => "Changing",
    };
    sanitize(&format!("{activity} {}", operation.target))
}
