//! Injects faults and operator actions.
//!
//! Each seed uses only some kinds of faults. With all kinds at once, clusters would stay unavailable and the
//! faults would mask each other.

use dev_invariants::WritePrecondition;

use crate::cell::SimulatedMachine;
use crate::disk::{DiskFault, SimulatedDisk};
use crate::journal::{self, now_ms};
use crate::world::{CELLS, SimulationState, UNRELIABLE_CELL, cell_id, choose_cells};
use crate::{clients, random};

/// The cluster and cell that a fault affects.
struct FaultTarget<'a> {
    world: &'a SimulationState,
    machines: &'a mut [SimulatedMachine],
    cluster: usize,
    /// One of the cluster's cells. The leader's cell is chosen at least half of the time.
    cell: usize,
}

type Fault = (&'static str, fn(FaultTarget<'_>));

/// The number of entries at the start of [`FAULTS`] that depose a leader.
const LEADER_FAULT_COUNT: usize = 5;

const FAULTS: [Fault; 22] = [
    ("kill", |at| crash(at, DiskFault::Kill)),
    ("power-loss", |at| crash(at, DiskFault::PowerLoss)),
    ("blackout", |at| at.machines.iter_mut().for_each(|machine| machine.terminate(DiskFault::PowerLoss))),
    ("pause", pause),
    ("partition", partition),
    ("clock-jump", |at| at.machines[at.cell].clock_jump_ms += random::pick(&[300, 5_000, 3_600_000])),
    ("clock-drift", |at| at.machines[at.cell].clock_rate = random::within(2..5)),
    ("cut-link", |at| at.world.network.lock().cut.extend([(at.cell, random::below(CELLS))])),
    ("reset", |at| (0..CELLS).for_each(|other| at.world.network.lock().reset(at.cell, other))),
    ("delay", |at| at.world.network.lock().delay_ms[at.cell] = random::pick(&[20, 100, 500])),
    ("slow-disk", |at| at.machines[at.cell].disk_latency_ms = random::pick(&[20, 100, 700])),
    ("full-disk", |at| failing_disk(at).set_full(true)),
    ("disk-error", |at| failing_disk(at).schedule_fault(random::below(12), DiskFault::Error)),
    ("bit-flip", |at| damage(at).disk.flip_bit()),
    ("wipe", |at| damage(at).disk.wipe()),
    ("checkpoint", checkpoint),
    ("neighbor", noisy_neighbor),
    ("close", close),
    ("move", move_replicas),
    ("transfer", transfer_leadership),
    ("rotate-data-key", rotate_data_key),
    ("rotate-provider-key", rotate_key_encryption_key),
];

pub struct FaultInjector {
    faults: Vec<Fault>,
    max_interval_ms: u64,
    next_ms: u64,
    /// The time at which each cell's persistent faults are healed.
    heal_ms: [Option<u64>; CELLS],
}

impl FaultInjector {
    pub fn new() -> FaultInjector {
        let mut faults: Vec<Fault> = (0..random::within(3..12)).map(|_| random::pick(&FAULTS)).collect();
        // Always include checkpoints, which would never be due in such a short run, and a leader change,
        // which most bugs need in order to appear.
        faults.extend([
            ("checkpoint", checkpoint as fn(FaultTarget<'_>)),
            random::pick(&FAULTS[..LEADER_FAULT_COUNT]),
        ]);
        FaultInjector {
            faults,
            max_interval_ms: random::pick(&[300, 600, 1_200]),
            next_ms: 0,
            heal_ms: [None; CELLS],
        }
    }

    /// Injects and heals the faults that are due.
    pub fn step(&mut self, world: &SimulationState, machines: &mut [SimulatedMachine]) {
        for machine in machines.iter_mut() {
            if self.heal_ms[machine.number].take_if(|at_ms| *at_ms <= now_ms()).is_some() {
                heal(world, machine);
            }
        }
        if now_ms() < self.next_ms {
            return;
        }
        // Faults often follow each other quickly, so that one hits while the store is recovering from
        // another.
        self.next_ms =
            now_ms() + random::within(0..random::pick(&[30, self.max_interval_ms, self.max_interval_ms]));
        let cluster = random::below(world.clusters.len());
        let leads = |machine: &SimulatedMachine| {
            machine
                .cell()
                .and_then(|cell| cell.group(cluster))
                .is_some_and(|group| group.leader_term().is_some())
        };
        let any = random::pick(&world.clusters[cluster].placement.borrow().staying);
        let cell = machines.iter().position(leads).filter(|_| random::one_in(2)).unwrap_or(any);
        let (name, inject) = random::pick(&self.faults);
        tracing::info!(cluster, cell, "{name}");
        journal::count(name);
        self.heal_ms[cell].get_or_insert(now_ms() + random::within(200..4_000));
        inject(FaultTarget { world, machines, cluster, cell });
    }
}

/// Heals all faults of a machine's disk, clock and network links.
pub fn heal(world: &SimulationState, machine: &mut SimulatedMachine) {
    tracing::info!(cell = machine.number, "healed");
    machine.disk.heal();
    (machine.disk_latency_ms, machine.clock_rate) = (0, 1);
    let mut network = world.network.lock();
    network.delay_ms[machine.number] = 0;
    network.cut.retain(|(from, to)| *from != machine.number && *to != machine.number);
}

fn crash(at: FaultTarget<'_>, cause: DiskFault) {
    if random::one_in(3) {
        return at.machines[at.cell].terminate(cause);
    }
    at.machines[at.cell].disk.schedule_fault(random::below(16), cause);
    // Start an operation with many disk calls, so that the crash interrupts it.
    random::pick::<fn(FaultTarget<'_>)>(&[checkpoint, rotate_data_key, noisy_neighbor, |_| {}])(at);
}

/// Simulates SIGSTOP, or a frozen virtual machine whose clock does not advance during the freeze.
fn pause(at: FaultTarget<'_>) {
    let (machine, for_ms) = (&mut at.machines[at.cell], random::within(100..3_000));
    machine.idle_until_ms = now_ms() + for_ms;
    machine.clock_jump_ms += random::pick(&[0, for_ms, 30_000]);
}

fn partition(at: FaultTarget<'_>) {
    let side = [at.cell, random::pick(&[at.cell, random::below(CELLS)])];
    for other in (0..CELLS).filter(|other| !side.contains(other)) {
        at.world.network.lock().cut.extend(side.iter().flat_map(|cell| [(*cell, other), (other, *cell)]));
    }
}

fn failing_disk(at: FaultTarget<'_>) -> &SimulatedDisk {
    at.world.short_of_space.set(true);
    &at.machines[at.cell].disk
}

fn damage(at: FaultTarget<'_>) -> &mut SimulatedMachine {
    at.world.damaged.set(true);
    at.machines[UNRELIABLE_CELL].terminate(DiskFault::PowerLoss);
    &mut at.machines[UNRELIABLE_CELL]
}

fn checkpoint(at: FaultTarget<'_>) {
    for machine in at.machines.iter().filter(|machine| machine.number == at.cell || random::one_in(3)) {
        for id in at.world.clusters.iter().map(|cluster| cluster.id) {
            machine.spawn(async move |cell| cell.host.checkpoint(id).await);
        }
    }
}

/// Creates a cluster, fills segments of the shared log with its writes, and deletes it. The entries of the
/// other clusters must then be copied forward.
fn noisy_neighbor(at: FaultTarget<'_>) {
    let id = base_ids::TenantId::from_uuid(uuid::Uuid::from_u64_pair(1, random::within(0..u64::MAX)));
    at.machines[at.cell].spawn(async move |cell| {
        let group = cell.host.create(id, store_mvcc::WriteCommand::default()).await?;
        for value in 0..random::within(1..30) {
            group.write(clients::put(0, value, WritePrecondition::Any, 6_000)).await?;
        }
        anyhow::Ok(cell.host.delete(id).await?)
    });
}

/// Closes a replica, either with a leadership transfer or, as for hibernation, without one. `operator`
/// reopens it.
fn close(FaultTarget { world, machines, cluster, cell }: FaultTarget<'_>) {
    let id = world.clusters[cluster].id;
    machines[cell].spawn(async move |cell| match cell.group(cluster) {
        Some(group) if random::one_in(2) => group.close().await,
        Some(_) if cell.host.hibernate(id, b"", b"").await.is_ok() => drop(cell.host.remove_stub(id)),
        _ => {}
    });
}

fn move_replicas(at: FaultTarget<'_>) {
    let mut placement = at.world.clusters[at.cluster].placement.borrow_mut();
    if placement.is_settled() {
        let staying = choose_cells(random::pick(&[1, 3, 3, 5]));
        placement.leaving =
            placement.staying.iter().copied().filter(|cell| !staying.contains(cell)).collect();
        (placement.staying, placement.changing) = (staying, true);
        placement.generation += 1;
        tracing::info!(?placement);
    }
}

fn transfer_leadership(FaultTarget { world, machines, cluster, cell }: FaultTarget<'_>) {
    let to = cell_id(random::pick(&world.clusters[cluster].placement.borrow().staying));
    machines[cell].spawn(async move |cell| cell.group(cluster)?.transfer_leadership(to).await.ok());
}

fn rotate_data_key(at: FaultTarget<'_>) {
    let id = at.world.clusters[at.cluster].id;
    at.machines[at.cell]
        .spawn(async move |cell| cell.host.rotate_key(id).await.map(|_| journal::count("rotated")));
}

fn rotate_key_encryption_key(at: FaultTarget<'_>) {
    at.world.key_provider.rotate();
    let id = at.world.clusters[at.cluster].id;
    at.machines[at.cell].spawn(async move |cell| cell.host.rewrap_key(id).await);
}
