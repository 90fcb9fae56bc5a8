//! What lies between the cells, with the contract of the real transport (`fleet/cell`, `peers`).
//!
//! A message arrives once or never, after any delay and in any order, even after its sender was told that the
//! connection broke. A connection ends at once when the other process does, and after 600 ms of silence otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use base_ids::{CellId, TenantId};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use store_raft::{Standing, Transport, TransportError};
use tokio::sync::oneshot;

use crate::disk::Disk;
use crate::journal::{self, now_ms};
use crate::random;
use crate::world::{CELLS, cell_id, cell_number};

const SILENCE_MS: u64 = 600;
const REDIAL_MS: u64 = 100;

#[derive(Default)]
pub struct Network {
    /// From, to: nothing gets through.
    pub cut: BTreeSet<(usize, usize)>,
    /// The longest delay of messages from and to each cell.
    pub delay_ms: [u64; CELLS],
    /// The boot id of each cell that listens and is not paused.
    pub answering: [Option<u64>; CELLS],
    /// By who dialled, and whom.
    links: [[Link; CELLS]; CELLS],
    /// By the cell that they go to.
    on_the_way: [Vec<Packet>; CELLS],
    calls: u64,
}

#[derive(Default)]
struct Link {
    /// The other cell's, while connected.
    boot: Option<u64>,
    heard_ms: u64,
    redial_ms: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Bytes>>,
}

struct Packet {
    due_ms: u64,
    from: usize,
    call: u64,
    /// For a request, the run of the process that it was sent to and its group; `None` for an answer.
    request: Option<(u64, TenantId)>,
    bytes: Bytes,
}

/// A request that has arrived.
pub struct Call {
    pub from: usize,
    pub tenant: TenantId,
    pub message: Bytes,
    number: u64,
}

impl Network {
    /// Brings the connections of a running cell up to date, hands it its answers, and returns its requests.
    pub fn poll(&mut self, cell: usize) -> Vec<Call> {
        let now_ms = now_ms();
        for (other, link) in self.links[cell].iter_mut().enumerate() {
            let cut = self.cut.contains(&(cell, other)) || self.cut.contains(&(other, cell));
            let heard = self.answering[other].filter(|_| !cut);
            match (link.boot, heard) {
                (Some(known), Some(boot)) if known != boot => link.reset(),
                (Some(_), None) if now_ms > link.heard_ms + SILENCE_MS => link.reset(),
                (_, Some(_)) if now_ms >= link.redial_ms => (link.boot, link.heard_ms) = (heard, now_ms),
                _ => {}
            }
        }
        let mut calls = Vec::new();
        let arrives =
            |packet: &mut Packet| packet.due_ms <= now_ms && !self.cut.contains(&(packet.from, cell));
        for Packet { from, call, request, bytes, .. } in self.on_the_way[cell].extract_if(.., arrives) {
            journal::record((from, cell, &bytes));
            match request {
                Some((boot, tenant)) if Some(boot) == self.answering[cell] => {
                    calls.push(Call { from, tenant, message: bytes, number: call });
                }
                Some(_) => {}
                None => {
                    if let Some(waiting) = self.links[cell][from].waiting.remove(&call) {
                        // The caller may have given up.
                        let _ = waiting.send(bytes);
                    }
                }
            }
        }
        calls
    }

    pub fn answer(&mut self, cell: usize, call: &Call, bytes: Bytes) {
        let due_ms = self.due_ms(cell, call.from);
        self.on_the_way[call.from].push(Packet {
            due_ms,
            from: cell,
            call: call.number,
            request: None,
            bytes,
        });
    }

    /// Breaks the connection that `from` has dialled, and loses some of the requests that were in it.
    pub fn reset(&mut self, from: usize, to: usize) {
        self.links[from][to].reset();
        self.on_the_way[to]
            .retain(|packet| packet.from != from || packet.request.is_none() || random::one_in(2));
    }

    fn due_ms(&self, from: usize, to: usize) -> u64 {
        now_ms() + random::within(0..2 + self.delay_ms[from] + self.delay_ms[to])
    }
}

impl Link {
    fn reset(&mut self) {
        *self = Link { redial_ms: now_ms() + random::within(0..REDIAL_MS), ..Link::default() };
    }
}

/// One cell's end of the network.
pub struct Endpoint {
    pub cell: usize,
    pub network: Arc<Mutex<Network>>,
    /// Knows whether the process has ended within its current step.
    pub disk: Disk,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimulatedTransport({})", cell_id(self.cell))
    }
}

impl Transport for Endpoint {
    fn call(
        &self,
        cell: CellId,
        tenant: TenantId,
        bytes: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let (mut network, from, to) = (self.network.lock(), self.cell, cell_number(cell));
        let Some(boot) = network.links[from][to].boot.filter(|_| self.disk.ended().is_none()) else {
            let reason = "not connected".to_owned();
            return std::future::ready(Err(TransportError::Unreachable { cell, reason })).boxed();
        };
        network.calls += 1;
        let (call, due_ms) = (network.calls, network.due_ms(from, to));
        let (answer, answered) = oneshot::channel();
        network.links[from][to].waiting.insert(call, answer);
        network.on_the_way[to].push(Packet { due_ms, from, call, request: Some((boot, tenant)), bytes });
        async move { answered.await.map_err(|_| TransportError::Broken { cell, reason: "reset".to_owned() }) }
            .boxed()
    }

    fn standing(&self, cell: CellId) -> Standing {
        let boot = self.network.lock().links[self.cell][cell_number(cell)].boot;
        boot.map_or(Standing::Down, |boot| Standing::Up { boot })
    }
}
