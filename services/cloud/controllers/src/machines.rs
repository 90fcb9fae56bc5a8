//! Executes machine actions against the cloud provider. Each call performs one step for one machine.
//!
//! [`reconcile_pools`] writes the plan's decisions to the ledger, and [`reconcile_machine`] carries them out. The
//! autoscaler makes its own decisions with [`add_machine`] and [`remove_machine`].

use std::collections::BTreeMap;
use std::time::Duration;

use api_helpers::{TaintView, tolerates};
use api_machinery::{Document, FieldSelector, Gvr, Object, Status, truncate_text};
use api_reconcile::{EventText, InvolvedObject};
use base_backoff::ExponentialBackoff;
use base_clock::Timestamp;
use base_ids::NodePoolId;
use cloud_interface::{
    ClientToken, CloudError, JoinParameters, Machine, MachineOptions, MachineSpec, MachineState,
    ProviderDescription, SharedCloud,
};
use rand::Rng;
use serde_json::{Value, json};
use tenant_client::{CreateOptions, DeleteOptions, ListOptions, PatchRequest, SharedApi};

use crate::history::PoolError;
use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource, MachinePlacement};
use crate::model::{NodePoolSpec, NodeView, PoolCondition};
pub(crate) use crate::node_marks::node_labels;
pub(crate) use crate::placement::MachineChoice;
use crate::pools::{self, DrainProgress, MachineStep, PoolAction, RemovalCause, TAG_CLUSTER, TAG_POOL};
use crate::runner::{CloudContext, JobOutcome, NODES, WorkKey};
use crate::{node_marks, placement, scaling};

const PERSISTENT_VOLUMES: Gvr = Gvr::core("persistentvolumes");
const PODS: Gvr = Gvr::core("pods");

/// The source of the Events about pools.
const COMPONENT: &str = "node-pool-controller";

/// Time for which a choice without capacity is skipped. Karpenter uses the same.
const UNAVAILABLE_PERIOD: Duration = Duration::from_secs(180);

/// Time after its backoff for which an autoscaled pool keeps its error, so that the next attempt counts as a repeat.
const AUTOSCALED_ERROR_PERIOD: Duration = Duration::from_secs(60);

/// Backoff before a pool whose machines fail creates another one.
const POOL_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(5), max: Duration::from_secs(300) };

/// Time for which retries reuse a join token. The token is valid for an hour.
const JOIN_TOKEN_REUSE_PERIOD: Duration = Duration::from_secs(20 * 60);

/// Interval between checks of whether a node has been drained. A blocked drain is retried as often as `kubectl drain`
/// does.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const BLOCKED_DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Time after the end of its grace period for which a drain waits for a pod. Only finalizers hold it for longer.
const POD_DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// Time for which a machine's evictions, and its deletion, wait for load balancers to stop using it. They are limited,
/// because a Service with a bad annotation is never updated.
const TARGET_TIMEOUT_FOR_EVICTION: Duration = Duration::from_secs(10);
const TARGET_TIMEOUT_FOR_DELETION: Duration = Duration::from_secs(300);

/// Delay after a conflict with the kubelet, which updates a new Node often.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time that the deletion of a cluster waits for the deletion of one Node. It is the default timeout of a webhook.
const NODE_DELETION_TIMEOUT: Duration = Duration::from_secs(10);

/// Plans all pools and records the decisions in the ledger.
pub(crate) async fn reconcile_pools(context: &CloudContext) -> JobOutcome {
    let now = context.clock.monotonic();
    let (providers, has_failures, is_draining) = {
        let mut guard = context.state.lock();
        let state = &mut *guard;
        let has_failures = !state.pool_backoffs.is_empty() || !state.history.unavailable.is_empty();
        (state.history.observe(&state.entries, &state.nodes, now), has_failures, state.draining)
    };

    // The provider may know why a node has become NotReady.
    if !providers.is_empty() {
        context.enqueue(providers.into_iter().map(WorkKey::Provider));
    }
    if has_failures {
        // The autoscaler has no timer for the end of a backoff.
        context.changes.send_replace(());
    }

    let mut actions = context.with_inputs(|observed, _| pools::plan(observed, &BTreeMap::new()));
    let can_lose_data = |action: &PoolAction| {
        matches!(action, PoolAction::RemoveMachine { .. } | PoolAction::ReplaceMachine { .. })
    };
    if !is_draining && actions.iter().any(can_lose_data) {
        match local_volumes(context).await {
            Ok(volumes) => actions = context.with_inputs(|observed, _| pools::plan(observed, &volumes)),
            Err(status) => return JobOutcome::failed(status.message),
        }
    }

    context.state.lock().history.repair_blockers.retain(|id, _| {
        actions
            .iter()
            .any(|action| matches!(action, PoolAction::ReportBlockedRepair { pool, .. } if *pool == *id))
    });

    let mut outcome = JobOutcome::done();
    for action in actions {
        // The failure of one pool must not stop the others.
        if let Err(reason) = execute(context, action).await {
            outcome.failure = Some(reason);
        }
    }
    if outcome.failure.is_none() {
        clear_pool_errors(context, now);
    }

    // An autoscaled pool without machines would otherwise reveal a mistake only when it is needed.
    let unproven: Vec<NodePoolSpec> = context.with_inputs(|observed, _| {
        let is_unproven = |pool: &&NodePoolSpec| {
            pool.config.autoscaling.is_some()
                && !pool.config.zones.is_empty()
                && observed.active_pool(pool.id).is_some()
                && observed.machines_of(pool.id).next().is_none()
        };
        observed.pools.iter().filter(is_unproven).cloned().collect()
    });
    for pool in unproven {
        outcome.failure = choose(context, &pool, None).await.err().or(outcome.failure);
    }

    outcome.requeue_after =
        next_deadline(context, now).map(|due| due.saturating_sub(context.clock.monotonic()));
    outcome
}

/// Returns the first time after `now` at which a backoff ends or a repair is due.
fn next_deadline(context: &CloudContext, now: Duration) -> Option<Duration> {
    context.with_inputs(|observed, state| {
        let mut deadlines: Vec<Duration> = state.pool_backoffs.values().map(|(until, _)| *until).collect();
        deadlines.extend(state.history.unavailable.values().copied());
        for pool in observed.pools {
            let machines = observed.machines_of(pool.id);
            deadlines.extend(machines.filter_map(|entry| scaling::repair_time(observed, pool, entry)));
        }
        deadlines.into_iter().filter(|due| *due > now).min()
    })
}

/// Forgets the failures of the pools whose backoff had ended at `now`, and whose machines have all registered.
fn clear_pool_errors(context: &CloudContext, now: Duration) {
    let recovered: Vec<NodePoolId> = context.with_inputs(|observed, state| {
        let has_recovered = |pool: &&NodePoolSpec| {
            let period = pool.config.autoscaling.as_ref().map_or(Duration::ZERO, |_| AUTOSCALED_ERROR_PERIOD);
            let mut machines = observed.machines_of(pool.id);
            state.pool_backoffs.get(&pool.id).is_none_or(|(until, _)| *until + period <= now)
                && state.history.unavailable.keys().all(|(id, _)| *id != pool.id)
                && machines.all(|entry| entry.is_deleting() || observed.nodes.contains_key(entry.name()))
        };
        observed.pools.iter().filter(has_recovered).map(|pool| pool.id).collect()
    });
    let mut state = context.state.lock();
    for pool in recovered {
        state.pool_backoffs.remove(&pool);
        state.pool_errors.remove(&pool);
    }
}

async fn execute(context: &CloudContext, action: PoolAction) -> Result<(), String> {
    match action {
        PoolAction::AddMachine { pool } => {
            let Some(pool) = find_pool(context, pool) else { return Ok(()) };
            if let Some(choice) = choose(context, &pool, None).await? {
                let name = add_machine(context, &pool, &choice).await?;
                let message =
                    format!("Adding machine {name} ({}) to reach the pool's size", describe_choice(&choice));
                record_pool_event(context, pool.id, EventText::normal("AddingMachine", message));
            }
        }
        PoolAction::RemoveMachine { token, cause } => {
            let Some(entry) = live_entry(context, &token) else { return Ok(()) };
            remove_machine(context, &token).await?;
            report_removal(context, &entry, cause, None);
        }
        PoolAction::ReplaceMachine { token, cause } => {
            let Some(entry) = live_entry(context, &token) else { return Ok(()) };
            let Some(pool) = pools::pool_id(&entry).and_then(|id| find_pool(context, id)) else {
                return Ok(());
            };

            let is_lost = matches!(cause, RemovalCause::Failed(_) | RemovalCause::Interrupted);
            let is_repair = is_lost || cause == RemovalCause::NotReady;
            let choice = choose(context, &pool, Some(&entry)).await?;
            if choice.is_none() && !is_lost {
                return Ok(());
            }

            if cause == RemovalCause::OutdatedWithoutSurge {
                remove_machine(context, &token).await?;
            }
            let mut successor = None;
            if let Some(choice) = &choice {
                let name = insert_machine(context, &pool, choice, Some(token.clone()), is_repair).await?;
                successor = Some(format!("{name} ({})", describe_choice(choice)));
            }
            if is_repair {
                remove_machine(context, &token).await?;
            }
            report_removal(context, &entry, cause, successor);
        }
        PoolAction::ReportBlockedRepair { pool, condition } => {
            let previous = context.state.lock().history.repair_blockers.insert(pool, condition.clone());
            if previous.as_ref() != Some(&condition) {
                record_pool_event(context, pool, EventText::warning(condition.kind, condition.message));
            }
        }
        PoolAction::Adopt { machine, provider, keep } => {
            let Machine { id, client_token, name, machine_type, created_at, zone, spot, .. } = *machine;
            // The machine's settings are unknown. Assuming that they are current avoids a needless replacement.
            let pool = keep.and_then(|id| find_pool(context, id));
            let template_hash = pool.map(|pool| pool.config.template_hash()).unwrap_or_default();
            let entry = LedgerEntry {
                token: client_token.clone(),
                provider,
                resource: LedgerResource::Machine {
                    // A machine that belongs to no pool is recorded only so that it gets deleted.
                    pool: keep.unwrap_or(NodePoolId::generate()),
                    name,
                    machine_type,
                    placement: MachinePlacement { zone, spot, template_hash, ..MachinePlacement::default() },
                },
                phase: LedgerPhase::Created { id, at: created_at },
                created_at,
            };

            tracing::warn!(
                tenant = %context.cluster, token = %client_token, kept = keep.is_some(),
                "found a machine that is not in the ledger"
            );
            let entry = if keep.is_some() { entry } else { entry.as_deleting(context.now()) };
            context.put(entry).await.map_err(|error| error.to_string())?;
            context.enqueue([WorkKey::Machine(client_token), WorkKey::Pools]);
        }
        PoolAction::DeleteNode { name } => {
            delete_node(&context.api, &name).await.map_err(|status| status.message)?
        }
    }
    Ok(())
}

fn find_pool(context: &CloudContext, id: NodePoolId) -> Option<NodePoolSpec> {
    context.desired.borrow().pools.iter().find(|pool| pool.id == id).cloned()
}

/// Returns the current entry, unless it is being deleted.
fn live_entry(context: &CloudContext, token: &ClientToken) -> Option<LedgerEntry> {
    context.state.lock().entries.get(token).filter(|entry| !entry.is_deleting()).cloned()
}

fn provider_of(context: &CloudContext, pool: &NodePoolSpec) -> Result<String, String> {
    let fallback = context.desired.borrow().provider.clone();
    Ok(context.providers.choose(&pool.provider, &fallback)?.0.clone())
}

/// Returns the pool's choices in order of preference, without those that failed recently. Returns none while the pool is
/// in backoff. Locks the state.
pub(crate) fn choices(
    context: &CloudContext,
    pool: &NodePoolSpec,
    description: &ProviderDescription,
) -> Vec<MachineChoice> {
    context.with_inputs(|observed, state| {
        if (observed.is_in_backoff)(pool.id) {
            return Vec::new();
        }
        let offered = placement::offered_choices(pool, description, &scaling::zone_sizes(observed, pool));
        let is_available = |choice: &MachineChoice| {
            state
                .history
                .unavailable
                .get(&(pool.id, choice.clone()))
                .is_none_or(|until| *until <= observed.monotonic)
        };
        offered.unwrap_or_default().into_iter().filter(is_available).collect()
    })
}

/// Returns the best choice for a new machine, or for the one that takes the place of `replaced`. Reports it if the
/// provider offers nothing that the pool allows.
async fn choose(
    context: &CloudContext,
    pool: &NodePoolSpec,
    replaced: Option<&LedgerEntry>,
) -> Result<Option<MachineChoice>, String> {
    let provider = provider_of(context, pool)?;
    let description = context.description(&provider).await.map_err(|error| {
        record_pool_error(context, pool.id, PoolError::from(&error));
        error.to_string()
    })?;
    if let Err(error) = placement::offered_choices(pool, &description, &BTreeMap::new()) {
        if !context.with_inputs(|observed, _| (observed.is_in_backoff)(pool.id)) {
            back_off_pool(context, pool.id, PoolError::from(&error));
        }
        return Ok(None);
    }
    let choices = choices(context, pool, &description);
    let Some(entry) = replaced else { return Ok(choices.into_iter().next()) };
    Ok(context.with_inputs(|observed, _| {
        // Volumes cannot leave their zone, and the autoscaler has chosen the type for the machine's pods.
        let is_autoscaled = pool.config.autoscaling.is_some();
        let zone = observed.zone(entry);
        let machine_type = observed.machine_type(entry);
        let distance = |choice: &MachineChoice| {
            (choice.zone != zone, is_autoscaled && choice.machine_type != machine_type)
        };
        choices.into_iter().min_by_key(distance)
    }))
}

fn describe_choice(choice: &MachineChoice) -> String {
    let capacity_type = if choice.spot { "spot" } else { "on-demand" };
    match choice.zone.as_str() {
        "" => format!("{}, {capacity_type}", choice.machine_type),
        zone => format!("{}, {capacity_type}, zone {zone}", choice.machine_type),
    }
}

/// Writes the intent for a new machine, enqueues its creation, and returns the name of its Node.
pub(crate) async fn add_machine(
    context: &CloudContext,
    pool: &NodePoolSpec,
    choice: &MachineChoice,
) -> Result<String, String> {
    let name = insert_machine(context, pool, choice, None, false).await?;
    context.metrics.operations.increment("scale_up");
    Ok(name)
}

async fn insert_machine(
    context: &CloudContext,
    pool: &NodePoolSpec,
    choice: &MachineChoice,
    replaces: Option<ClientToken>,
    is_repair: bool,
) -> Result<String, String> {
    let token: ClientToken =
        random_name(context, 24).parse().map_err(|error: CloudError| error.to_string())?;
    let name = format!("{}-{}", pool.name, random_name(context, 5));
    let MachineChoice { machine_type, zone, spot } = choice.clone();
    let placement =
        MachinePlacement { zone, spot, template_hash: pool.config.template_hash(), replaces, is_repair };
    let entry = LedgerEntry {
        token: token.clone(),
        provider: provider_of(context, pool)?,
        resource: LedgerResource::Machine { pool: pool.id, name: name.clone(), machine_type, placement },
        phase: LedgerPhase::Intended,
        created_at: context.now(),
    };
    context.put(entry).await.map_err(|error| error.to_string())?;
    context.state.lock().history.machine_mut(&token).is_uncreated = true;
    context.enqueue([WorkKey::Machine(token), WorkKey::Pools]);
    Ok(name)
}

/// Marks a machine as deleting. The runner then cordons, drains and deletes it.
pub(crate) async fn remove_machine(context: &CloudContext, token: &ClientToken) -> Result<(), String> {
    let Some(entry) = live_entry(context, token) else { return Ok(()) };
    context.put(entry.as_deleting(context.now())).await.map_err(|error| error.to_string())?;
    // Load balancers must stop using the machine.
    let services: Vec<WorkKey> =
        context.state.lock().services.keys().cloned().map(WorkKey::Service).collect();
    context.enqueue(services);
    context.enqueue([WorkKey::Machine(token.clone()), WorkKey::Provider(entry.provider), WorkKey::Pools]);
    Ok(())
}

/// Records the Event about a machine that leaves its pool, and counts repairs and failures.
fn report_removal(
    context: &CloudContext,
    entry: &LedgerEntry,
    cause: RemovalCause,
    successor: Option<String>,
) {
    let Some(pool) = pools::pool_id(entry) else { return };
    let name = entry.name();
    let (reason, explanation) = match &cause {
        RemovalCause::Unneeded => ("RemovingMachine", "the pool no longer needs it"),
        RemovalCause::Replaced => ("RemovingMachine", "its replacement has taken over"),
        RemovalCause::Outdated | RemovalCause::OutdatedWithoutSurge => {
            ("RollingUpdate", "the pool's spec has changed")
        }
        RemovalCause::NotReady => ("RepairingMachine", "its node has been NotReady for too long"),
        RemovalCause::Interrupted => ("SpotInterruption", "the cloud is taking it back"),
        RemovalCause::Failed(reason) => ("RepairingMachine", reason.as_str()),
    };

    let message = match successor {
        Some(successor) => format!("Replacing machine {name} with {successor}: {explanation}"),
        None => format!("Removing machine {name}: {explanation}"),
    };
    record_pool_event(context, pool, EventText::normal(reason, message));

    match cause {
        RemovalCause::Unneeded => context.metrics.operations.increment("scale_down"),
        RemovalCause::NotReady | RemovalCause::Failed(_) => context.metrics.operations.increment("repair"),
        _ => {}
    }
    if cause == RemovalCause::NotReady {
        context.state.lock().history.repairs.push((pool, context.clock.monotonic()));
    }

    if let RemovalCause::Failed(reason) = cause {
        let error = PoolError::new(PoolError::MACHINE_FAILED, format!("machine {name}: {reason}"));
        // If the machine never worked, the next one will probably fail too.
        let has_worked = context.with_inputs(|observed, _| {
            observed.nodes.contains_key(name)
                && observed.predecessor(entry).is_none_or(LedgerEntry::is_deleting)
        });
        match has_worked {
            true => record_pool_error(context, pool, error),
            false => back_off_pool(context, pool, error),
        }
    }
}

/// Returns the object to which the Events of a pool refer. They are in the namespace `default`.
pub(crate) fn pool_reference(pool: &NodePoolSpec) -> InvolvedObject {
    InvolvedObject {
        api_version: "roadstead.dev/v1".to_owned(),
        kind: "NodePool".to_owned(),
        namespace: None,
        name: pool.name.clone(),
        uid: pool.id.to_string(),
        resource_version: String::new(),
    }
}

/// Records an Event about a pool, unless the whole cluster is being deleted.
pub(crate) fn record_pool_event(context: &CloudContext, pool: NodePoolId, text: EventText) {
    let is_draining = context.state.lock().draining;
    if let Some(pool) = find_pool(context, pool).filter(|_| !is_draining) {
        context.record_event(COMPONENT, pool_reference(&pool), text);
    }
}

/// Returns, for each node to which a bound hostPath or local PersistentVolume is pinned, the name of one such volume.
pub(crate) async fn local_volumes(context: &CloudContext) -> Result<BTreeMap<String, String>, Status> {
    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }

    let mut volumes = BTreeMap::new();
    for volume in context.api.list(&PERSISTENT_VOLUMES, ListOptions::default()).await?.items {
        tokio::task::consume_budget().await;
        base_fair_cpu::yield_if_overdue().await;
        let spec = volume.field("spec").unwrap_or_default();
        let phase = volume.field("status.phase").unwrap_or_default();
        let is_bound =
            phase == "Bound" || (spec["claimRef"].is_object() && phase != "Released" && phase != "Failed");
        if !is_bound || (spec["hostPath"].is_null() && spec["local"].is_null()) {
            continue;
        }

        let terms = items(&spec["nodeAffinity"]["required"]["nodeSelectorTerms"]);
        for rule in terms.flat_map(|term| items(&term["matchExpressions"]).chain(items(&term["matchFields"])))
        {
            if rule["operator"] == "In"
                && (rule["key"] == "kubernetes.io/hostname" || rule["key"] == "metadata.name")
            {
                let nodes = items(&rule["values"]).filter_map(Value::as_str);
                volumes.extend(nodes.map(|node| (node.to_owned(), volume.header.name.to_string())));
            }
        }
    }

    Ok(volumes)
}

/// Records a failure and pauses the pool's machine creation with exponential backoff. Failures during the backoff do not
/// extend it, because they come from the same batch.
fn back_off_pool(context: &CloudContext, pool: NodePoolId, error: PoolError) {
    let now = context.clock.monotonic();
    {
        let mut state = context.state.lock();
        let (until, failures) = state.pool_backoffs.entry(pool).or_default();
        if *until <= now {
            *failures = failures.saturating_add(1);
            *until = now + POOL_BACKOFF.after(*failures);
        }
    }
    record_pool_error(context, pool, error);
}

/// Sets the pool's condition `ProvisioningFailed`, and records an Event if it has changed.
fn record_pool_error(context: &CloudContext, pool: NodePoolId, error: PoolError) {
    let previous = context.state.lock().pool_errors.insert(pool, error.clone());
    if previous.as_ref() != Some(&error) {
        record_pool_event(context, pool, EventText::warning(error.reason, error.message));
    }
}

/// Performs the next step for one machine.
pub(crate) async fn reconcile_machine(context: &CloudContext, token: &ClientToken) -> JobOutcome {
    let next = context.with_inputs(|observed, state| {
        let entry = state.entries.get(token)?.clone();
        let next =
            pools::next_step(observed, &entry, state.drain_progress.get(token).copied().unwrap_or_default());
        Some((entry, next))
    });
    let Some((entry, next)) = next else { return JobOutcome::done() };

    if waits_for_balancers(context, &entry, &next) {
        return JobOutcome::requeue_after(DRAIN_POLL_INTERVAL);
    }

    let requeue = || JobOutcome::enqueue(WorkKey::Machine(token.clone()));
    let api = &context.api;
    let name = entry.name();
    let outcome = match next {
        MachineStep::Create => return create(context, &entry).await,
        MachineStep::Rest => return revoke_join_token(context, &entry).await,
        MachineStep::Wait => Ok(JobOutcome::done()),
        MachineStep::Mark => mark_node(context, &entry).await.map(|()| requeue()),
        MachineStep::Cordon => {
            let change = PatchRequest::Merge(json!({"spec": {"unschedulable": true}}));
            api.patch(&NODES, None, None, name, change).await.map(|node| {
                record_node_write(context, &node);
                requeue()
            })
        }
        MachineStep::Drain => {
            let is_ready = context.with_inputs(|observed, _| observed.is_joined(&entry));
            drain(api, name, is_ready, deleting_since(&entry), context.now()).await.map(|drain_status| {
                let is_blocked = drain_status.blocked.is_some();
                set_drain_blocker(context, &entry, drain_status.blocked);
                if drain_status.remaining > 0 {
                    let wait = if is_blocked { BLOCKED_DRAIN_POLL_INTERVAL } else { DRAIN_POLL_INTERVAL };
                    return JobOutcome::requeue_after(wait);
                }
                context.state.lock().drain_progress.insert(token.clone(), DrainProgress::Drained);
                requeue()
            })
        }
        MachineStep::DeleteNode => delete_machine_node(context, name).await.map(|()| {
            // Update the state now, so that the next step does not wait for the watch.
            let mut state = context.state.lock();
            state.nodes.remove(name);
            state.drain_blockers.remove(token);
            state.drain_progress.insert(token.clone(), DrainProgress::NodeDeleted);
            requeue()
        }),
        MachineStep::Delete { id } => match context.cloud(&entry.provider) {
            Err(reason) => return JobOutcome::failed(reason),
            Ok(cloud) if entry.id().is_none() => {
                // The machine was created after all. Record its ID, so that its absence later proves its
                // deletion.
                drop(cloud);
                return match context.put(entry.as_deleting_with_id(&id)).await {
                    Ok(()) => requeue(),
                    Err(error) => error.into(),
                };
            }
            Ok(cloud) => match cloud.delete_machine(context.cluster, &id).await {
                Ok(()) => {
                    let now = context.clock.monotonic();
                    let mut state = context.state.lock();
                    state.history.machine_mut(token).delete_sent_at = Some(now);
                    state.history.changed_at = now;
                    state.drain_blockers.remove(token);
                    Ok(JobOutcome::enqueue(WorkKey::Provider(entry.provider.clone())))
                }
                Err(error) => {
                    let reason = format!("{}: {}", pools::DELETION_FAILED, error.with_remedy());
                    set_drain_blocker(context, &entry, Some(reason));
                    return JobOutcome::failed(error);
                }
            },
        },
        MachineStep::Close => {
            // Revoke the join token, so that a copy of the machine's join parameters cannot be used.
            if let Err(reason) = context.join_tokens.revoke(name).await {
                return JobOutcome::failed(reason);
            }
            match context.close(&entry).await {
                Ok(()) => {
                    let state = context.state.lock();
                    let is_successor = |other: &&LedgerEntry| {
                        pools::placement_of(other)
                            .is_some_and(|placement| placement.replaces.as_ref() == Some(token))
                    };
                    let successors = state.entries.values().filter(is_successor).map(crate::runner::key_of);
                    Ok(JobOutcome {
                        enqueue: successors.chain([WorkKey::Pools]).collect(),
                        ..JobOutcome::done()
                    })
                }
                Err(error) => return error.into(),
            }
        }
    };

    match outcome {
        Ok(outcome) => outcome,
        // The Node was deleted concurrently. Retry after `DRAIN_POLL_INTERVAL`, which gives the watch time to
        // deliver the deletion.
        Err(status) if status.is_not_found() => JobOutcome::requeue_after(DRAIN_POLL_INTERVAL),
        Err(status) if status.is_conflict() => JobOutcome::requeue_after(CONFLICT_RETRY_DELAY),
        Err(status) => {
            if entry.is_deleting() {
                let reason = format!("cannot remove node {name}: {}", truncate_text(&status.message, 512));
                set_drain_blocker(context, &entry, Some(reason));
            }
            JobOutcome::failed(status.message)
        }
    }
}

fn deleting_since(entry: &LedgerEntry) -> Timestamp {
    match entry.phase {
        LedgerPhase::Deleting { since, .. } => since,
        LedgerPhase::Intended | LedgerPhase::Created { .. } => entry.created_at,
    }
}

/// Records or clears the reason why a machine's removal cannot continue.
fn set_drain_blocker(context: &CloudContext, entry: &LedgerEntry, blocker: Option<String>) {
    let Some(blocker) = blocker else {
        context.state.lock().drain_blockers.remove(&entry.token);
        return;
    };
    let previous = context.state.lock().drain_blockers.insert(entry.token.clone(), blocker.clone());
    if let Some(pool) = pools::pool_id(entry).filter(|_| previous.as_ref() != Some(&blocker)) {
        let PoolCondition { kind, message, .. } = pools::drain_condition(entry.name(), &blocker);
        record_pool_event(context, pool, EventText::warning(kind, message));
    }
}

/// Returns true if `step` must wait, because it would fail requests that come through a load balancer.
fn waits_for_balancers(context: &CloudContext, entry: &LedgerEntry, step: &MachineStep) -> bool {
    let timeout = match step {
        MachineStep::Drain => TARGET_TIMEOUT_FOR_EVICTION,
        MachineStep::DeleteNode => TARGET_TIMEOUT_FOR_DELETION,
        _ => return false,
    };
    let can_serve = context.with_inputs(|observed, _| {
        observed.is_joined(entry)
            && observed.machine(entry).is_some_and(|item| item.state == MachineState::Running)
    });
    can_serve
        && context.now() < deleting_since(entry) + timeout
        && crate::balancers::is_still_target(context, entry.name())
}

/// Gives a machine's Node its provider ID, and its pool's current labels and taints.
async fn mark_node(context: &CloudContext, entry: &LedgerEntry) -> Result<(), Status> {
    let machine = context.with_inputs(|observed, _| observed.machine(entry).cloned());
    let pool = pools::pool_id(entry).and_then(|id| find_pool(context, id));
    let (Some(machine), Some(pool)) = (machine, pool) else { return Ok(()) };
    let patch_for = |node: &Object| {
        let annotations = node.field("metadata.annotations").unwrap_or_default();
        let spec = node.field("spec").unwrap_or_default();
        let taints = spec["taints"].as_array().map(Vec::as_slice).unwrap_or_default();
        let recorded = annotations[node_marks::ANNOTATION].as_str();
        node_marks::node_patch(&pool, &machine, &NodeView::from_object(node), recorded, taints)
    };
    let mut node = context.api.get(&NODES, None, entry.name()).await?;
    if let Some(mut change) = patch_for(&node) {
        // A merge patch replaces the whole list of taints, so it must apply to the version that was read.
        change["metadata"]["resourceVersion"] = json!(node.header.revision.to_string());
        node = context.api.patch(&NODES, None, None, entry.name(), PatchRequest::Merge(change)).await?;
        if patch_for(&node).is_some() {
            return Err(Status::internal("admission has reverted the labels of a pool's node"));
        }
    }
    record_node_write(context, &node);
    let marked = (node.header.uid.to_string(), node_marks::annotation(&pool));
    context.state.lock().history.machine_mut(&entry.token).marked = Some(marked);
    Ok(())
}

/// Deletes the Node of a machine. While the whole cluster is being deleted, a failure is ignored, so that a
/// webhook cannot keep the machine running.
async fn delete_machine_node(context: &CloudContext, name: &str) -> Result<(), Status> {
    let is_draining = context.state.lock().draining;
    let deletion = delete_node(&context.api, name);
    if !is_draining {
        return deletion.await;
    }
    if !matches!(tokio::time::timeout(NODE_DELETION_TIMEOUT, deletion).await, Ok(Ok(()))) {
        tracing::info!(tenant = %context.cluster, node = name, "failed to delete a Node; deleting its machine anyway");
    }
    Ok(())
}

/// Applies a write response to the state, so that the next step neither waits for the watch nor repeats this
/// one. Skips it if the watch is already ahead, because the watch would not deliver the newer changes again.
fn record_node_write(context: &CloudContext, node: &Object) {
    let view = NodeView::from_object(node);
    let mut state = context.state.lock();
    if node.header.revision > state.nodes_revision {
        state.nodes.insert(view.name.clone(), view);
    }
}

/// Revokes the join token of a machine that has joined. Runs once per leadership term, because the machine
/// may have joined under an earlier leader.
async fn revoke_join_token(context: &CloudContext, entry: &LedgerEntry) -> JobOutcome {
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

async fn create(context: &CloudContext, entry: &LedgerEntry) -> JobOutcome {
    let LedgerResource::Machine { pool: id, name, machine_type, placement } = &entry.resource else {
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
    let mut labels = node_labels(&pool, &choice, &description.region);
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
        Ok(machine) => return record_created(context, entry, pool.id, machine).await,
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
        tracing::warn!(tenant = %context.cluster, machine = %name, reason, "failed to revoke a join token");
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
    let current = context.state.lock().entries.get(&entry.token).cloned();
    let created = match current.filter(LedgerEntry::is_deleting) {
        Some(deleting) => deleting.as_deleting_with_id(&machine.id),
        None => entry.as_created(&machine.id, context.now()),
    };
    if let Err(error) = context.put(created).await {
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

/// The progress of draining a node.
struct DrainStatus {
    /// The number of pods that remain.
    remaining: usize,
    /// Names a pod that cannot be evicted, with the reason.
    blocked: Option<String>,
}

/// Requests the eviction of every pod that must leave the node. The drain began at `since`.
async fn drain(
    api: &SharedApi,
    node: &str,
    is_ready: bool,
    since: Timestamp,
    now: Timestamp,
) -> Result<DrainStatus, Status> {
    let fields = FieldSelector::parse(&format!("spec.nodeName={node}"))
        .map_err(|_| Status::internal("the node name is not valid in a field selector"))?;
    let pods = api.list(&PODS, ListOptions { fields, ..ListOptions::default() }).await?.items;

    let mut drain_status = DrainStatus { remaining: 0, blocked: None };
    for pod in pods.iter().filter(|pod| needs_eviction(pod)) {
        if let Some(deadline) = pod.header.deleting_since {
            // A node that is not Ready never confirms that a pod has stopped.
            drain_status.remaining += usize::from(is_ready && now < deadline + POD_DELETION_TIMEOUT);
            continue;
        }
        // Such a pod would return after every eviction.
        if pod.header.created > since && tolerates_cordon(pod) {
            continue;
        }

        drain_status.remaining += 1;
        let namespace = pod.header.namespace.as_deref().unwrap_or_default();
        let name = &*pod.header.name;
        let eviction = Document::from_value(json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"name": name, "namespace": namespace},
        }))
        .unwrap_or_default();
        let options = CreateOptions {
            namespace: Some(namespace.to_owned()),
            subresource: Some((name.to_owned(), "eviction")),
        };

        match api.create(&PODS, eviction, options).await {
            Ok(_) => {}
            Err(status) if status.is_not_found() => drain_status.remaining -= 1,
            // For a disruption budget, the cause names it.
            Err(status) => {
                let causes = status.details.as_ref().map(|details| details.causes.as_slice());
                let reason = causes.and_then(<[_]>::first).map_or(&*status.message, |cause| &*cause.message);
                let reason = truncate_text(reason, 512);
                drain_status
                    .blocked
                    .get_or_insert_with(|| format!("cannot evict pod {namespace}/{name}: {reason}"));
            }
        }
    }

    Ok(drain_status)
}

fn tolerates_cordon(pod: &Object) -> bool {
    let spec = pod.field("spec").unwrap_or_default();
    let cordon = TaintView { key: "node.kubernetes.io/unschedulable", value: "", effect: "NoSchedule" };
    spec["tolerations"].as_array().into_iter().flatten().any(|toleration| tolerates(toleration, cordon))
}

/// Returns false for DaemonSet pods, static pods and finished pods, like `kubectl drain --ignore-daemonsets`.
pub(crate) fn needs_eviction(pod: &Object) -> bool {
    let is_daemon_set_pod = pod.controller().is_some_and(|owner| owner.kind == "DaemonSet");
    let annotations = pod.field("metadata.annotations").unwrap_or_default();
    let phase = pod.field("status.phase").unwrap_or_default();
    !is_daemon_set_pod
        && annotations["kubernetes.io/config.mirror"].is_null()
        && phase != "Succeeded"
        && phase != "Failed"
}

async fn delete_node(api: &SharedApi, name: &str) -> Result<(), Status> {
    match api.delete(&NODES, None, name, DeleteOptions::default()).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

/// Returns random letters and digits that start with a letter, which are valid in client tokens and as the
/// suffix of a DNS label.
fn random_name(context: &CloudContext, length: usize) -> String {
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz";
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut random = context.random.lock();
    (0..length)
        .map(|index| {
            let characters = if index == 0 { LETTERS } else { ALPHABET };
            char::from(characters[random.random_range(0..characters.len())])
        })
        .collect()
}
