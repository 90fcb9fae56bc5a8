//! One run: clusters are founded, used under faults, healed, and judged.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, bail};
use dev_invariants::{Expect, History, Request, Response};
use store_raft::Group;
use tokio::task::AbortHandle;

use crate::cell::Machine;
use crate::disk::{Disk, Mishap};
use crate::journal::{self, now_ms};
use crate::nemesis::{self, Nemesis};
use crate::world::{CELLS, WATCHERS, World, cell_number};
use crate::{clients, random};

/// Short, so that a failure's trace can be read; more seeds find more than longer ones.
const FAULTS_MS: std::ops::Range<u64> = 3_000..15_000;
/// For anything to come right once nothing is wrong: several times the store's longest wait before it retries.
const PATIENCE_MS: u64 = 60_000;

/// Runs the seed that `random` was given. Returns a summary; the error is the promise that was broken.
pub fn run(lying_disks: bool) -> Result<String> {
    let world = Rc::new(World::new());
    let machines = (0..CELLS).map(|number| Machine::new(number, Disk::default(), world.clone())).collect();
    let mut simulation = Simulation { world, machines, watchers: BTreeMap::new() };
    let outcome = simulation.run(lying_disks).map(|()| journal::summary());
    simulation.machines.iter_mut().for_each(|machine| machine.end(Mishap::Kill));
    outcome
}

struct Simulation {
    world: Rc<World>,
    machines: Vec<Machine>,
    /// By cluster and watcher.
    watchers: BTreeMap<(usize, usize), AbortHandle>,
}

impl Simulation {
    fn run(&mut self, lying_disks: bool) -> Result<()> {
        let world = self.world.clone();
        for (number, cluster) in world.clusters.iter().enumerate() {
            self.ask_every_replica(number, |_| Request::List)?;
            cluster.placement.borrow_mut().generation += 1;
            tracing::info!(cluster = number, cells = ?self.cells(number), "bootstrapped");
        }
        if lying_disks {
            self.machines.iter().for_each(|machine| machine.disk.lie());
        }
        self.use_under_faults();
        // Whatever has been living in a page cache is found out.
        if lying_disks || random::one_in(3) {
            self.machines.iter_mut().for_each(|machine| machine.end(Mishap::PowerLoss));
        }
        self.machines.iter_mut().for_each(|machine| nemesis::heal(&world, machine));
        (0..world.clusters.len()).try_for_each(|cluster| self.judge(cluster))
    }

    fn use_under_faults(&mut self) {
        let (mut nemesis, end_ms) = (Nemesis::new(), now_ms() + random::within(FAULTS_MS));
        let mut next_request_ms = vec![0; self.world.clusters.len()];
        while now_ms() < end_ms {
            nemesis.step(&self.world, &mut self.machines);
            for (cluster, next_ms) in next_request_ms.iter_mut().enumerate() {
                if *next_ms > now_ms() {
                    continue;
                }
                // In bursts, with silences between them: a group that is idle sends no heartbeats.
                *next_ms = now_ms() + random::within(0..if random::one_in(30) { 3_000 } else { 80 });
                let cell = random::pick(&self.cells(cluster));
                self.ask(cluster, cell, |history| clients::choose(history, cell));
                if random::one_in(10) {
                    self.watchers.get(&(cluster, random::below(WATCHERS))).inspect(|watch| watch.abort());
                }
                self.reconnect_watchers(cluster);
            }
            self.step();
        }
    }

    fn judge(&mut self, cluster: usize) -> Result<()> {
        let world = self.world.clone();
        let (placement, history) = (&world.clusters[cluster].placement, &world.clusters[cluster].history);
        self.until(cluster, "its membership change completes", |_| placement.borrow().is_settled())?;
        // Without a request first, then with reads: a write would bring a replica up to date that has been forgotten.
        self.converge(cluster)?;
        self.ask_every_replica(cluster, |_| Request::List)?;
        self.ask_every_replica(cluster, |history| Request::Put {
            key: 0,
            value: history.operations.len() as u64,
            expect: Expect::Any,
            fence: None,
        })?;
        self.converge(cluster)?;
        self.reconnect_watchers(cluster);
        self.step();
        let mut history = history.borrow_mut();
        for cell in self.cells(cluster) {
            let group = self.group(cluster, cell).context("a replica has disappeared again")?;
            history.replicas.insert(format!("cell {cell}"), clients::state(group.space()));
        }
        history.committed = world.clusters[cluster].events.take().into_values().collect();
        journal::record(&*history);
        dev_invariants::check(&history).map_err(|violations| anyhow!("cluster {cluster}: {violations}"))
    }

    fn converge(&mut self, cluster: usize) -> Result<()> {
        let mut cells = self.cells(cluster);
        cells.sort_unstable();
        self.until(
            cluster,
            "there is one leader, and all replicas are voters and have every write",
            |simulation| {
                let seen = |cell: &usize| {
                    let group = simulation.group(cluster, *cell)?;
                    let members = group.membership();
                    let mut voters: Vec<usize> = members.voters.into_iter().map(cell_number).collect();
                    voters.sort_unstable();
                    (voters == cells && members.learners.is_empty() && !members.joint)
                        .then(|| group.space().revision())
                };
                let groups = cells.iter().filter_map(|cell| simulation.group(cluster, *cell));
                groups.filter(|group| group.leads_in().is_some()).count() == 1
                    && cells.iter().all(|cell| seen(cell).is_some() && seen(cell) == seen(&cells[0]))
            },
        )
    }

    /// Asks each replica again and again until it has succeeded.
    fn ask_every_replica(&mut self, cluster: usize, request: fn(&History) -> Request) -> Result<()> {
        let world = self.world.clone();
        let history = &world.clusters[cluster].history;
        for cell in self.cells(cluster) {
            let mut asked: Option<(usize, AbortHandle)> = None;
            let what = format!("cell {cell} responds to {:?}", request(&history.borrow()));
            self.until(cluster, &what, |simulation| {
                if asked.is_none() {
                    asked = simulation.ask(cluster, cell, request);
                }
                asked.take_if(|(_, task)| task.is_finished()).is_some_and(|(number, _)| {
                    !matches!(
                        history.borrow().operations[number].response,
                        Response::Refused | Response::Unknown
                    )
                })
            })?;
        }
        Ok(())
    }

    /// Sends a request, if the cell serves the cluster.
    fn ask(
        &self,
        cluster: usize,
        cell: usize,
        request: impl Fn(&History) -> Request,
    ) -> Option<(usize, AbortHandle)> {
        self.group(cluster, cell)?;
        let mut history = self.world.clusters[cluster].history.borrow_mut();
        let request = request(&history);
        let number = history.invoke(request);
        Some((number, self.machines[cell].spawn(|cell| clients::request(cell, cluster, number))?))
    }

    fn reconnect_watchers(&mut self, cluster: usize) {
        for watcher in 0..WATCHERS {
            if self.watchers.get(&(cluster, watcher)).is_none_or(AbortHandle::is_finished) {
                let machine = &self.machines[random::pick(&self.cells(cluster))];
                let watch = machine.spawn(|cell| clients::watch(cell, cluster, watcher));
                self.watchers.extend(watch.map(|watch| ((cluster, watcher), watch)));
            }
        }
    }

    fn until(
        &mut self,
        cluster: usize,
        what: &str,
        mut holds: impl FnMut(&Simulation) -> bool,
    ) -> Result<()> {
        let deadline_ms = now_ms() + PATIENCE_MS;
        while !holds(self) {
            if now_ms() > deadline_ms {
                bail!(
                    "cluster {cluster}: violated: a healed cluster recovers: timed out waiting until {what}{}",
                    self.describe(cluster)
                );
            }
            self.step();
        }
        Ok(())
    }

    /// Lets a few milliseconds pass on every machine.
    fn step(&mut self) {
        let (step_ms, first) = (random::within(1..12), random::below(CELLS));
        for cell in first..first + CELLS {
            self.machines[cell % CELLS].step(step_ms);
        }
        journal::advance(step_ms);
    }

    fn cells(&self, cluster: usize) -> Vec<usize> {
        let placement = self.world.clusters[cluster].placement.borrow();
        [&placement.staying[..], &placement.leaving].concat()
    }

    fn group(&self, cluster: usize, cell: usize) -> Option<Group> {
        self.machines[cell].cell()?.group(cluster)
    }

    fn describe(&self, cluster: usize) -> String {
        let mut text = format!("\n  {:?}", self.world.clusters[cluster].placement.borrow());
        for (cell, group) in (0..CELLS).filter_map(|cell| Some((cell, self.group(cluster, cell)?))) {
            let numbers = |cells: Vec<_>| cells.into_iter().map(cell_number).collect::<Vec<_>>();
            let (members, leader) =
                (group.membership(), group.leader().map(|(id, term)| (cell_number(id), term)));
            text += &format!(
                "\n  cell {cell}: revision {}, leader {leader:?}, voters {:?}, learners {:?}, joint {}",
                group.space().revision(),
                numbers(members.voters),
                numbers(members.learners),
                members.joint
            );
        }
        text
    }
}
