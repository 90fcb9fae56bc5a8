//! Creates a machine at its provider, and manages the machine's join token.

use std::collections::BTreeMap;
use std::time::Duration;

use base_ids::NodePoolId;
use cloud_interface::{
    CloudError, JoinParameters, Machine, MachineOptions, MachineSpec, ProviderDescription, SharedCloud,
};

use super::{
    MachineChoice, back_off_pool, choices, find_pool, live_entry, record_pool_error, remove_machine,
};
use crate::history::PoolError;
use crate::ledger::{LedgerEntry, LedgerResource};
use crate::model::NodePoolSpec;
use crate::node_marks;
use crate::pools::{TAG_CLUSTER, TAG_POOL};
use crate::runner::{CloudContext, JobOutcome, WorkKey};

/// Time for which a choice without capacity is skipped. Karpenter uses the same.
const UNAVAILABLE_PERIOD: Duration = Duration::from_secs(180);

/// Time for which retries reuse a join token. The token is valid for an hour.
const JOIN_TOKEN_REUSE_PERIOD: Duration = Duration::from_secs(20 * 60);

/// Revokes the join token of a machine that has joined. Runs once per leadership term, because the machine
/// may have joined under an earlier leader.
pub(super) async fn revoke_join_token(context: &CloudContext, entry: &LedgerEntry) -> JobOutcome {
    context.state.lock().boot_spans.remove(&entry.token);
    if context.state.lock().joined.contains(&entry.token) {
        return JobOutcome::done();
    }
    match context.join_tokens.revoke(entry.name()).await {
        Ok(()) => {
            let mut state = context.state.lock();
            state.join_parameters.remove(&entry.token);
            state.joined.insert(entry.token.clone());
            JobOutcome::done()
        }
        Err(reason) => JobOutcome::failed(reason),
    }
}

/// Starts the step of the current trace that lasts until the machine is a Ready node.
fn start_boot_span(context: &CloudContext, entry: &LedgerEntry) {
    let span = base_telemetry::TraceSpan::step("boot and join");
    if span.is_recording() {
        span.set("k8s.node.name", &entry.name());
        context.state.lock().boot_spans.insert(entry.token.clone(), span);
    }
}

pub(super) async fn create(context: &CloudContext, entry: &LedgerEntry) -> JobOutcome {
    let LedgerResource::Machine { pool: id, name, machine_type, placement, .. } = &entry.resource else {
        return JobOutcome::done();
    };
    // The pool was deleted concurrently. The next plan handles the machine.
    let Some(pool) = find_pool(context, *id) else { return JobOutcome::enqueue(WorkKey::Pools) };

    let retry = |error: PoolError| {
        let outcome = JobOutcome::failed(&error.message);
        record_pool_error(context, pool.id, error);
        outcome
    };

    let prepare = async {
        let cloud = context.cloud(&entry.provider).map_err(CloudError::Unavailable)?;
        crate::networks::ensure(context, &entry.provider).await?;
        Ok::<_, CloudError>((cloud, context.description(&entry.provider).await?))
    };
    let (cloud, description) = match prepare.await {
        Ok(prepared) => prepared,
        Err(error) => return retry(PoolError::from(&error)),
    };

    let choice = MachineChoice {
        machine_type: machine_type.clone(),
        zone: placement.zone.clone(),
        spot: placement.spot,
    };
    let mut labels = node_marks::node_labels(&pool, &choice, &description.region);
    labels.retain(|key, _| node_marks::can_register_with(key));
    let join = match join_parameters(context, entry, &pool, labels).await {
        Ok(join) => join,
        Err(reason) => return retry(PoolError::new("JoinTokenFailed", reason)),
    };

    let spec = MachineSpec {
        cluster: context.cluster,
        client_token: entry.token.clone(),
        name: name.clone(),
        machine_type: machine_type.clone(),
        join,
        // The name is not a tag, because each cloud stores names in its own way.
        tags: [
            (TAG_CLUSTER.to_owned(), context.cluster.to_string()),
            (TAG_POOL.to_owned(), pool.id.to_string()),
        ]
        .into(),
        options: MachineOptions {
            zone: placement.zone.clone(),
            spot: placement.spot,
            is_repair: placement.is_repair,
            machine: pool.config.machine.clone(),
            node: pool.config.node.clone(),
        },
    };

    if live_entry(context, &entry.token).is_none() {
        return JobOutcome::enqueue(WorkKey::Machine(entry.token.clone()));
    }

    let was_uncreated =
        std::mem::take(&mut context.state.lock().history.machine_mut(&entry.token).is_uncreated);
    let error = match create_at_provider(&cloud, &spec).await {
        Ok(machine) => {
            start_boot_span(context, entry);
            return record_created(context, entry, pool.id, machine).await;
        }
        Err(error) => error,
    };

    let is_uncreated = was_uncreated && error.is_outcome_certain();
    context.state.lock().history.machine_mut(&entry.token).is_uncreated = is_uncreated;
    match &error {
        CloudError::Unavailable(_) | CloudError::Throttled(_) | CloudError::Denied(_) => {
            return retry(PoolError::from(&error));
        }
        CloudError::NoCapacity(_) | CloudError::Exhausted(_) => {
            skip_choice(context, &pool, &description, &choice, &error);
        }
        CloudError::Invalid(_) | CloudError::TokenUsed(_) | CloudError::Unsupported(_) => {
            back_off_pool(context, pool.id, PoolError::from(&error));
        }
    }

    // The next attempt uses a new entry and token. An earlier call may have created this machine, though.
    if !is_uncreated {
        return remove_machine(context, &entry.token)
            .await
            .map_or_else(JobOutcome::failed, |()| JobOutcome::done());
    }

    // If this fails, the token still expires within an hour.
    if let Err(reason) = context.join_tokens.revoke(name).await {
        tracing::warn!(cluster = %context.cluster, machine = %name, reason, "failed to revoke a join token");
    }
    match context.discard(&entry.token).await {
        Ok(()) => JobOutcome::enqueue(WorkKey::Pools),
        Err(error) => error.into(),
    }
}

async fn record_created(
    context: &CloudContext,
    entry: &LedgerEntry,
    pool: NodePoolId,
    machine: Machine,
) -> JobOutcome {
    // The machine may have become unneeded during the call.
    let change = |current: &LedgerEntry| match current.is_deleting() {
        true => Some(current.as_deleting_with_id(&machine.id)),
        false => Some(current.as_created(&machine.id, context.now())),
    };
    if let Err(error) = context.update_machine(&entry.token, change).await {
        return error.into();
    }
    let now = context.clock.monotonic();
    let mut state = context.state.lock();
    // Only a machine that works shows that the failures of machines have ended.
    if state.pool_backoffs.get(&pool).is_none_or(|(until, _)| *until <= now)
        && state.pool_errors.get(&pool).is_some_and(|error| error.reason != PoolError::MACHINE_FAILED)
    {
        state.pool_errors.remove(&pool);
    }
    if let Some(listing) = state.listings.get_mut(&entry.provider) {
        listing.machines.retain(|item| item.client_token != machine.client_token);
        let index = listing.machines.partition_point(|item| item.client_token < machine.client_token);
        listing.machines.insert(index, machine);
    }
    JobOutcome::enqueue(WorkKey::Provider(entry.provider.clone()))
}

/// Makes the pool use other choices than `failed` for a while. When none is left, the pool backs off and starts over.
fn skip_choice(
    context: &CloudContext,
    pool: &NodePoolSpec,
    description: &ProviderDescription,
    failed: &MachineChoice,
    error: &CloudError,
) {
    // A quota applies to all zones.
    let is_quota = matches!(error, CloudError::Exhausted(_));
    let is_affected = |choice: &MachineChoice| {
        choice.machine_type == failed.machine_type
            && choice.spot == failed.spot
            && (is_quota || choice.zone == failed.zone)
    };
    let (affected, remaining): (Vec<MachineChoice>, Vec<MachineChoice>) =
        choices(context, pool, description).into_iter().partition(is_affected);
    if remaining.is_empty() {
        context.state.lock().history.unavailable.retain(|(id, _), _| *id != pool.id);
        return back_off_pool(context, pool.id, PoolError::from(error));
    }
    let until = context.clock.monotonic() + UNAVAILABLE_PERIOD;
    context
        .state
        .lock()
        .history
        .unavailable
        .extend(affected.into_iter().map(|choice| ((pool.id, choice), until)));
    record_pool_error(context, pool.id, PoolError::from(error));
}

async fn create_at_provider(cloud: &SharedCloud, spec: &MachineSpec) -> Result<Machine, CloudError> {
    let machine = cloud.create_machine(spec).await?;
    // A provider that returns a different machine is faulty. Anything that it created is found by listing.
    match machine.client_token == spec.client_token && machine.cluster == spec.cluster {
        true => Ok(machine),
        false => Err(CloudError::Unavailable("the provider returned a different machine".to_owned())),
    }
}

/// Returns the machine's join parameters. Retries for the same machine share a join token.
async fn join_parameters(
    context: &CloudContext,
    entry: &LedgerEntry,
    pool: &NodePoolSpec,
    labels: BTreeMap<String, String>,
) -> Result<JoinParameters, String> {
    let now = context.clock.monotonic();
    let cached = context.state.lock().join_parameters.get(&entry.token).cloned();
    if let Some((join, since)) = cached
        && now < since + JOIN_TOKEN_REUSE_PERIOD
    {
        return Ok(join);
    }
    let description = format!("node pool {}, machine {}", pool.name, entry.name());
    let mut join = context.join_tokens.issue(entry.name(), &description).await?;
    join.labels = labels;
    join.taints = pool.taints.clone();
    context.state.lock().join_parameters.insert(entry.token.clone(), (join.clone(), now));
    Ok(join)
}
