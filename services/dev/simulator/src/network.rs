//! The simulated network between cells. It has the same contract as the real transport (`peers` in
//! `cell/server`).
//!
//! A message arrives at most once, after any delay and in any order, even after its sender has seen the
//! connection break. A connection ends immediately when the remote process exits, and otherwise after 600 ms
//! of silence.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use store_raft::{PeerStatus, PeerTransport, ResponseUrgency, TransportError};
use tokio::sync::{Notify, oneshot};

use crate::disk::SimulatedDisk;
use crate::journal::{self, now_ms};
use crate::random;
use crate::world::{CELLS, cell_id, cell_number};

const IDLE_TIMEOUT_MS: u64 = 600;
const REDIAL_MS: u64 = 100;
/// A deferred response waits for the next heartbeat at most.
const HEARTBEAT_INTERVAL_MS: u64 = 150;

#[derive(Default)]
pub struct SimulatedNetwork {
    /// Blocked links, as (from, to).
    pub cut: BTreeSet<(usize, usize)>,
    /// The maximum extra delay of messages from and to each cell.
    pub delay_ms: [u64; CELLS],
    /// The boot ID of each cell that is running and not paused.
    pub responsive: [Option<u64>; CELLS],
    /// Indexed by the dialing cell, then by the dialed cell.
    links: [[LinkState; CELLS]; CELLS],
    /// Packets in flight, indexed by destination cell.
    in_flight: [Vec<Packet>; CELLS],
    calls: u64,
    /// For each cell, the statuses of its peers when it was last notified, and the notification.
    statuses: [([Option<u64>; CELLS], Arc<Notify>); CELLS],
}

#[derive(Default)]
struct LinkState {
    /// The boot ID of the remote cell, while connected.
    boot: Option<u64>,
    last_contact_ms: u64,
    redial_ms: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Bytes>>,
}

struct Packet {
    due_ms: u64,
    from: usize,
    call: u64,
    /// For a request, its destination. `None` for a response.
    request: Option<RequestHeader>,
    bytes: Bytes,
}

struct RequestHeader {
    /// The boot ID of the destination process.
    boot: u64,
    tenant: ClusterId,
    urgency: ResponseUrgency,
}

/// A request that has arrived.
pub struct IncomingCall {
    pub from: usize,
    pub tenant: ClusterId,
    pub message: Bytes,
    number: u64,
    urgency: ResponseUrgency,
}

impl SimulatedNetwork {
    /// Updates the connections of a running cell, delivers its responses and returns its incoming requests.
    pub fn poll(&mut self, cell: usize) -> Vec<IncomingCall> {
        let now_ms = now_ms();
        for (other, link) in self.links[cell].iter_mut().enumerate() {
            let is_cut = self.cut.contains(&(cell, other)) || self.cut.contains(&(other, cell));
            let remote_boot = self.responsive[other].filter(|_| !is_cut);
            match (link.boot, remote_boot) {
                (Some(connected_boot), Some(boot)) if connected_boot != boot => link.reset(),
                (Some(_), None) if now_ms > link.last_contact_ms + IDLE_TIMEOUT_MS => link.reset(),
                (_, Some(_)) if now_ms >= link.redial_ms => {
                    (link.boot, link.last_contact_ms) = (remote_boot, now_ms)
                }
                _ => {}
            }
        }

        let boots = self.links[cell].each_ref().map(|link| link.boot);
        let (notified_boots, status_changed) = &mut self.statuses[cell];
        if std::mem::replace(notified_boots, boots) != boots {
            status_changed.notify_one();
        }

        let mut calls = Vec::new();
        let has_arrived =
            |packet: &mut Packet| packet.due_ms <= now_ms && !self.cut.contains(&(packet.from, cell));
        for Packet { from, call, request, bytes, .. } in self.in_flight[cell].extract_if(.., has_arrived) {
            journal::record((from, cell, &bytes));
            match request {
                Some(RequestHeader { boot, tenant, urgency }) if Some(boot) == self.responsive[cell] => {
                    calls.push(IncomingCall { from, tenant, message: bytes, number: call, urgency });
                }
                Some(_) => {}
                None => {
                    if let Some(waiting) = self.links[cell][from].waiting.remove(&call) {
                        // The caller may have timed out.
                        let _ = waiting.send(bytes);
                    }
                }
            }
        }

        calls
    }

    pub fn respond(&mut self, cell: usize, call: &IncomingCall, bytes: Bytes) {
        let deferred_ms = match call.urgency {
            ResponseUrgency::Prompt => 0,
            ResponseUrgency::Deferred => random::within(0..HEARTBEAT_INTERVAL_MS),
        };
        let due_ms = self.due_ms(cell, call.from) + deferred_ms;
        self.in_flight[call.from].push(Packet {
            due_ms,
            from: cell,
            call: call.number,
            request: None,
            bytes,
        });
    }

    /// Breaks the connection from `from` to `to`, and drops some of its requests in flight.
    pub fn reset(&mut self, from: usize, to: usize) {
        self.links[from][to].reset();
        // The link may be back by the next poll, which must then report a change.
        self.statuses[from].0[to] = Some(u64::MAX);
        self.in_flight[to]
            .retain(|packet| packet.from != from || packet.request.is_none() || random::one_in(2));
    }

    fn due_ms(&self, from: usize, to: usize) -> u64 {
        now_ms() + random::within(0..2 + self.delay_ms[from] + self.delay_ms[to])
    }
}

impl LinkState {
    fn reset(&mut self) {
        *self = LinkState { redial_ms: now_ms() + random::within(0..REDIAL_MS), ..LinkState::default() };
    }
}

/// One cell's end of the network.
pub struct SimulatedTransport {
    pub cell: usize,
    pub network: Arc<Mutex<SimulatedNetwork>>,
    /// Used to detect that the process has crashed during the current step.
    pub disk: SimulatedDisk,
}

impl fmt::Debug for SimulatedTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimulatedTransport({})", cell_id(self.cell))
    }
}

impl PeerTransport for SimulatedTransport {
    fn call(
        &self,
        cell: CellId,
        tenant: ClusterId,
        bytes: Bytes,
        urgency: ResponseUrgency,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let mut network = self.network.lock();
        let from = self.cell;
        let to = cell_number(cell);
        let Some(boot) = network.links[from][to].boot.filter(|_| self.disk.crash_cause().is_none()) else {
            let reason = "not connected".to_owned();
            return std::future::ready(Err(TransportError::Unreachable { cell, reason })).boxed();
        };
        network.calls += 1;
        let call = network.calls;
        let due_ms = network.due_ms(from, to);
        let (sender, receiver) = oneshot::channel();
        network.links[from][to].waiting.insert(call, sender);
        let request = Some(RequestHeader { boot, tenant, urgency });
        network.in_flight[to].push(Packet { due_ms, from, call, request, bytes });
        async move { receiver.await.map_err(|_| TransportError::Broken { cell, reason: "reset".to_owned() }) }
            .boxed()
    }

    fn peer_status(&self, cell: CellId) -> PeerStatus {
        let boot = self.network.lock().links[self.cell][cell_number(cell)].boot;
        boot.map_or(PeerStatus::Down, |boot| PeerStatus::Up { boot })
    }

    fn status_changed(&self) -> BoxFuture<'_, ()> {
        self.network.lock().statuses[self.cell].1.clone().notified_owned().boxed()
    }
}
