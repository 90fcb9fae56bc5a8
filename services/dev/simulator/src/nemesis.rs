//! What goes wrong, and what operators do meanwhile.
//!
//! A seed uses only some kinds of faults: all at once would keep clusters down, and hide one another.

use dev_invariants::Expect;

use crate::cell::Machine;
use crate::disk::{Disk, Mishap};
use crate::journal::{self, now_ms};
use crate::world::{CELLS, UNRELIABLE, World, cell_id, choose_cells};
use crate::{clients, random};

/// Where a fault strikes.
struct Target<'a> {
    world: &'a World,
    machines: &'a mut [Machine],
    cluster: usize,
    /// One of the cluster's; as often as not its leader's.
    cell: usize,
}

type Fault = (&'static str, fn(Target<'_>));

/// So many of the first [`FAULTS`] unseat a leader.
const UNSEATING: usize = 5;

const FAULTS: [Fault; 22] = [
    ("kill", |at| crash(at, Mishap::Kill)),
    ("power-loss", |at| crash(at, Mishap::PowerLoss)),
    ("blackout", |at| at.machines.iter_mut().for_each(|machine| machine.end(Mishap::PowerLoss))),
    ("pause", pause),
    ("partition", partition),
    ("clock-jump", |at| at.machines[at.cell].clock_jump_ms += random::pick(&[300, 5_000, 3_600_000])),
    ("clock-drift", |at| at.machines[at.cell].clock_rate = random::within(2..5)),
    ("cut-link", |at| at.world.network.lock().cut.extend([(at.cell, random::below(CELLS))])),
    ("reset", |at| (0..CELLS).for_each(|other| at.world.network.lock().reset(at.cell, other))),
    ("delay", |at| at.world.network.lock().delay_ms[at.cell] = random::pick(&[20, 100, 500])),
    ("slow-disk", |at| at.machines[at.cell].disk_latency_ms = random::pick(&[20, 100, 700])),
    ("full-disk", |at| refusing_disk(at).set_full(true)),
    ("disk-error", |at| refusing_disk(at).plan(random::below(12), Mishap::Error)),
    ("bit-flip", |at| damage(at).disk.flip_bit()),
    ("wipe", |at| damage(at).disk.wipe()),
    ("checkpoint", checkpoint),
    ("neighbour", neighbour),
    ("close", close),
    ("move", move_replicas),
    ("transfer", transfer_leadership),
    ("rotate-data-key", rotate_data_key),
    ("rotate-provider-key", rotate_provider_key),
];

pub struct Nemesis {
    faults: Vec<Fault>,
    longest_calm_ms: u64,
    next_ms: u64,
    /// When each cell's lasting faults end.
    heal_ms: [Option<u64>; CELLS],
}

impl Nemesis {
    pub fn new() -> Nemesis {
        let mut faults: Vec<Fault> = (0..random::within(3..12)).map(|_| random::pick(&FAULTS)).collect();
        // Runs are too short for checkpoints to fall due, and most faults show only beside a change of leader.
        faults.extend([("checkpoint", checkpoint as fn(Target<'_>)), random::pick(&FAULTS[..UNSEATING])]);
        Nemesis {
            faults,
            longest_calm_ms: random::pick(&[300, 600, 1_200]),
            next_ms: 0,
            heal_ms: [None; CELLS],
        }
    }

    /// Strikes and heals, if it is time.
    pub fn step(&mut self, world: &World, machines: &mut [Machine]) {
        for machine in machines.iter_mut() {
            if self.heal_ms[machine.number].take_if(|at_ms| *at_ms <= now_ms()).is_some() {
                heal(world, machine);
            }
        }
        if now_ms() < self.next_ms {
            return;
        }
        // Often in quick succession, so that one finds the store in the middle of dealing with another.
        self.next_ms =
            now_ms() + random::within(0..random::pick(&[30, self.longest_calm_ms, self.longest_calm_ms]));
        let cluster = random::below(world.clusters.len());
        let leads = |machine: &Machine| {
            machine
                .cell()
                .and_then(|cell| cell.group(cluster))
                .is_some_and(|group| group.leads_in().is_some())
        };
        let any = random::pick(&world.clusters[cluster].placement.borrow().staying);
        let cell = machines.iter().position(leads).filter(|_| random::one_in(2)).unwrap_or(any);
        let (name, strike) = random::pick(&self.faults);
        tracing::info!(cluster, cell, "{name}");
        journal::count(name);
        self.heal_ms[cell].get_or_insert(now_ms() + random::within(200..4_000));
        strike(Target { world, machines, cluster, cell });
    }
}

/// Ends what is wrong with a machine's disk, clock and links.
pub fn heal(world: &World, machine: &mut Machine) {
    tracing::info!(cell = machine.number, "healed");
    machine.disk.heal();
    (machine.disk_latency_ms, machine.clock_rate) = (0, 1);
    let mut network = world.network.lock();
    network.delay_ms[machine.number] = 0;
    network.cut.retain(|(from, to)| *from != machine.number && *to != machine.number);
}

fn crash(at: Target<'_>, how: Mishap) {
    if random::one_in(3) {
        return at.machines[at.cell].end(how);
    }
    at.machines[at.cell].disk.plan(random::below(16), how);
    // Something with many steps to be in the middle of.
    random::pick::<fn(Target<'_>)>(&[checkpoint, rotate_data_key, neighbour, |_| {}])(at);
}

/// SIGSTOP, or a virtual machine that is frozen and whose clock never learns of it.
fn pause(at: Target<'_>) {
    let (machine, for_ms) = (&mut at.machines[at.cell], random::within(100..3_000));
    machine.idle_until_ms = now_ms() + for_ms;
    machine.clock_jump_ms += random::pick(&[0, for_ms, 30_000]);
}

fn partition(at: Target<'_>) {
    let side = [at.cell, random::pick(&[at.cell, random::below(CELLS)])];
    for other in (0..CELLS).filter(|other| !side.contains(other)) {
        at.world.network.lock().cut.extend(side.iter().flat_map(|cell| [(*cell, other), (other, *cell)]));
    }
}

fn refusing_disk(at: Target<'_>) -> &Disk {
    at.world.short_of_space.set(true);
    &at.machines[at.cell].disk
}

fn damage(at: Target<'_>) -> &mut Machine {
    at.world.damaged.set(true);
    at.machines[UNRELIABLE].end(Mishap::PowerLoss);
    &mut at.machines[UNRELIABLE]
}

fn checkpoint(at: Target<'_>) {
    for machine in at.machines.iter().filter(|machine| machine.number == at.cell || random::one_in(3)) {
        for id in at.world.clusters.iter().map(|cluster| cluster.id) {
            machine.spawn(async move |cell| cell.host.checkpoint(id).await);
        }
    }
}

/// A cluster that comes, fills segments of the shared log, and goes: the others' entries are copied forward.
fn neighbour(at: Target<'_>) {
    let id = base_ids::TenantId::from_uuid(uuid::Uuid::from_u64_pair(1, random::within(0..u64::MAX)));
    at.machines[at.cell].spawn(async move |cell| {
        let group = cell.host.create(id, store_mvcc::Command::default()).await?;
        for value in 0..random::within(1..30) {
            group.write(clients::put(0, value, Expect::Any, 6_000)).await?;
        }
        anyhow::Ok(cell.host.delete(id).await?)
    });
}

/// With a handover or, as for hibernation, without. The operator opens the replica again.
fn close(Target { world, machines, cluster, cell }: Target<'_>) {
    let id = world.clusters[cluster].id;
    machines[cell].spawn(async move |cell| match cell.group(cluster) {
        Some(group) if random::one_in(2) => group.close().await,
        Some(_) if cell.host.hibernate(id, b"", b"").await.is_ok() => drop(cell.host.remove_header(id)),
        _ => {}
    });
}

fn move_replicas(at: Target<'_>) {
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

fn transfer_leadership(Target { world, machines, cluster, cell }: Target<'_>) {
    let to = cell_id(random::pick(&world.clusters[cluster].placement.borrow().staying));
    machines[cell].spawn(async move |cell| cell.group(cluster)?.transfer_leadership(to).await.ok());
}

fn rotate_data_key(at: Target<'_>) {
    let id = at.world.clusters[at.cluster].id;
    at.machines[at.cell]
        .spawn(async move |cell| cell.host.rotate_key(id).await.map(|_| journal::count("rotated")));
}

fn rotate_provider_key(at: Target<'_>) {
    at.world.vault.rotate();
    let id = at.world.clusters[at.cluster].id;
    at.machines[at.cell].spawn(async move |cell| cell.host.rewrap_key(id).await);
}
