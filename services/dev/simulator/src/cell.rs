//! A machine, and the process of a cell on it.
//!
//! A process is a paused runtime that is given a few milliseconds at a time. To kill it is to drop the runtime, to
//! stop it is to give it none, and its clock is its own to drift and jump.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use store_log::{Log, LogError};
use store_raft::{Group, Host, HostError};
use tokio::runtime::Runtime;
use tokio::task::{AbortHandle, LocalSet};

use crate::disk::{Disk, Mishap};
use crate::journal::{self, now_ms};
use crate::network::Endpoint;
use crate::world::{CELLS, World, cell_id};
use crate::{operator, random};

/// The longest latency of the disk whose cell is running.
static DISK_LATENCY_MS: AtomicU64 = AtomicU64::new(0);

pub struct Machine {
    pub number: usize,
    pub disk: Disk,
    pub disk_latency_ms: u64,
    /// How many times as fast as it should its clock runs.
    pub clock_rate: u64,
    /// What its clock gains at once when it runs next.
    pub clock_jump_ms: u64,
    /// Until then its process is paused, or is not started again.
    pub idle_until_ms: u64,
    process: Option<Process>,
    world: Rc<World>,
}

struct Process {
    tasks: LocalSet,
    runtime: Runtime,
    cell: Rc<Cell>,
}

/// What the tasks of one process share.
pub struct Cell {
    pub number: usize,
    pub world: Rc<World>,
    pub host: Arc<Host>,
    /// The replicas that it serves, by the number of their cluster.
    pub groups: RefCell<BTreeMap<usize, Group>>,
    boot: u64,
    disk: Disk,
}

impl Cell {
    /// False from the call to the disk at which the process ended; nothing that it does afterwards counts.
    pub fn is_alive(&self) -> bool {
        self.disk.ended().is_none()
    }

    pub fn group(&self, cluster: usize) -> Option<Group> {
        self.groups.borrow().get(&cluster).cloned()
    }
}

impl Machine {
    pub fn new(number: usize, disk: Disk, world: Rc<World>) -> Machine {
        Machine {
            number,
            disk,
            disk_latency_ms: 0,
            clock_rate: 1,
            clock_jump_ms: 0,
            idle_until_ms: 0,
            process: None,
            world,
        }
    }

    pub fn cell(&self) -> Option<&Rc<Cell>> {
        self.process.as_ref().map(|process| &process.cell)
    }

    /// Gives its process a task, if it has one.
    pub fn spawn<F: Future + 'static>(&self, task: impl FnOnce(Rc<Cell>) -> F) -> Option<AbortHandle> {
        let process = self.process.as_ref()?;
        Some(process.tasks.spawn_local(task(process.cell.clone())).abort_handle())
    }

    /// Lets `step_ms` of true time pass.
    pub fn step(&mut self, step_ms: u64) {
        if now_ms() < self.idle_until_ms {
            self.world.network.lock().answering[self.number] = None;
            return;
        }
        journal::running(Some(self.number));
        DISK_LATENCY_MS.store(self.disk_latency_ms, Ordering::Relaxed);
        match &self.process {
            Some(process) => process.run(std::mem::take(&mut self.clock_jump_ms), step_ms * self.clock_rate),
            None => self.boot(),
        }
        if let Some(how) = self.disk.ended() {
            self.end(how);
        }
        journal::running(None);
    }

    /// Ends the process, which is started again after a while.
    pub fn end(&mut self, how: Mishap) {
        tracing::info!(cell = self.number, ?how, "process terminated");
        self.disk.set_ended(Some(how));
        if let Some(Process { tasks, runtime, cell }) = self.process.take() {
            let _entered = runtime.enter();
            drop((tasks, cell));
        }
        self.disk.set_ended(None);
        let mut network = self.world.network.lock();
        network.answering[self.number] = None;
        (0..CELLS).for_each(|other| network.reset(self.number, other));
        match how {
            Mishap::PowerLoss => self.disk.lose_power(),
            // The kernel closes the connections of a process that ends.
            Mishap::Kill | Mishap::Error => (0..CELLS).for_each(|other| network.reset(other, self.number)),
        }
        self.idle_until_ms = now_ms() + random::within(0..random::pick(&[100, 2_000]));
    }

    fn boot(&mut self) {
        tracing::info!("booting");
        store_raft::blocking::run_inline(disk_latency);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_start(|| panic!("the store started a thread; it has to use `blocking::spawn`"))
            .build()
            .expect("building a runtime without I/O cannot fail");
        let tasks = LocalSet::new();
        match tasks.block_on(&runtime, self.open()) {
            Ok(cell) => self.process = Some(Process { tasks, runtime, cell }),
            Err(HostError::Io { .. } | HostError::Log(LogError::Io { .. } | LogError::Failed(_))) => {
                self.disk.set_ended(self.disk.ended().or(Some(Mishap::Error)));
            }
            Err(error) => {
                assert!(
                    self.world.may_be_damaged(self.number),
                    "violated: synced data stays readable: cell {} failed to start: {error:?}",
                    self.number
                );
                tracing::info!(?error, "replacing the disk");
                self.disk.wipe();
            }
        }
    }

    async fn open(&self) -> Result<Rc<Cell>, HostError> {
        let (number, world, disk) = (self.number, self.world.clone(), self.disk.clone());
        let mut config = world.config.clone();
        config.cell = cell_id(number);
        config.transport =
            Some(Arc::new(Endpoint { cell: number, network: world.network.clone(), disk: disk.clone() }));
        let (log, writer) = Log::open_paced(disk.directory("log"), config.log, disk_latency)?;
        tokio::task::spawn_local(writer);
        let host = Host::start(log, disk.directory("checkpoints"), config).await?;
        let cell = Rc::new(Cell { number, world, host, groups: RefCell::default(), boot: now_ms(), disk });
        for cluster in 0..cell.world.clusters.len() {
            tokio::task::spawn_local(operator::keep_replica(cell.clone(), cluster));
        }
        tokio::task::spawn_local(exit_on_failure(cell.clone()));
        Ok(cell)
    }
}

impl Process {
    fn run(&self, jump_ms: u64, for_ms: u64) {
        let calls = {
            let mut network = self.cell.world.network.lock();
            network.answering[self.cell.number] = Some(self.cell.boot);
            network.poll(self.cell.number)
        };
        for call in calls {
            let cell = self.cell.clone();
            self.tasks.spawn_local(async move {
                let answer = cell.host.receive(call.tenant, cell_id(call.from), &call.message).await;
                if cell.is_alive() {
                    cell.world.network.lock().answer(cell.number, &call, answer);
                }
            });
        }
        self.tasks.block_on(&self.runtime, async {
            if jump_ms > 0 {
                tokio::time::advance(Duration::from_millis(jump_ms)).await;
            }
            tokio::time::sleep(Duration::from_millis(for_ms)).await;
        });
    }
}

/// As a real cell does, and no more promptly.
async fn exit_on_failure(cell: Rc<Cell>) {
    if cell.host.failure().wait_for(Option::is_some).await.is_ok() {
        tokio::time::sleep(random::millis(0..200)).await;
        cell.disk.set_ended(cell.disk.ended().or(Some(Mishap::Error)));
    }
}

fn disk_latency() -> Duration {
    random::millis(0..3 + DISK_LATENCY_MS.load(Ordering::Relaxed))
}
