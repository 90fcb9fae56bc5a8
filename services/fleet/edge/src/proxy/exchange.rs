//! One request to an application with its response, or one WebSocket.
//!
//! Everything that holds data of an [`Exchange`] holds the exchange too. So it counts against the limits until its last
//! byte has left the edge's buffers.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::sync::{Arc, Weak};

use base_net::eviction::client_network;
use bytes::{Buf, Bytes};
use futures::future::AbortHandle;
use parking_lot::Mutex;

use crate::table::{Admission, Link, Table};
use crate::visitors::{Problem, Visitor};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Upload,
    Download,
}

pub(crate) struct Exchange {
    pub(crate) link: Arc<Link>,
    pub(crate) visitor: Arc<Visitor>,
    pub(crate) admission: Admission,
    /// Set while the application waits for more of a request body that should not pause.
    pub(crate) awaits_upload: AtomicBool,
    number: u64,
    task: AbortHandle,
    /// Indexed by [`Direction`].
    flows: [Flow; 2],
    /// The number of calls of [`Exchange::end`].
    end_calls: AtomicU32,
}

#[derive(Default)]
struct Flow {
    /// The chunks that the receiver has not taken yet.
    unsent_chunks: AtomicU32,
    /// The number of sweeps since the last progress.
    sweeps: AtomicU32,
}

/// The time without progress, as a number of sweeps. The first of them can come right after the progress.
pub(crate) struct Inactivity {
    /// Neither direction has moved data.
    pub(crate) silent_sweeps: u32,
    /// Data has waited for a receiver.
    pub(crate) stalled_sweeps: u32,
}

/// The exchanges of one link.
#[derive(Default)]
pub(crate) struct ExchangeSet(Mutex<Exchanges>);

#[derive(Default)]
struct Exchanges {
    open: HashMap<u64, Weak<Exchange>>,
    per_source: HashMap<IpAddr, usize>,
    next_number: u64,
    /// True while the link is among the edge's active links.
    is_active: bool,
}

impl Exchange {
    /// Registers a request that `table` has admitted. Call it in the task that serves the request.
    pub(crate) fn begin(
        visitor: &Arc<Visitor>,
        table: &Table,
        link: &Arc<Link>,
        admission: Admission,
    ) -> Result<Arc<Exchange>, Problem> {
        let state = &visitor.state;
        let exchange = Exchange::register(visitor, link, admission).ok_or(Problem::TooManyRequests)?;

        // The writer of a newer table may have looked for this exchange too early.
        let guard = state.table.load();
        let current: &Table = &guard;
        if !std::ptr::eq(current, table) && !current.admits(link, &exchange.admission, state.now_ms()) {
            return Err(Problem::Changed);
        }
        visitor.charge_to(&link.cluster.organization);
        Ok(exchange)
    }

    /// Returns `None` at a limit. Threads that check at the same time can exceed a limit by one each.
    fn register(visitor: &Arc<Visitor>, link: &Arc<Link>, admission: Admission) -> Option<Arc<Exchange>> {
        let state = &visitor.state;
        let limits = &state.limits;
        let [_, of_cluster, of_organization, of_edge] =
            counters(visitor, link).map(|count| count.load(Relaxed));
        let left_in_edge = limits.max_requests.saturating_sub(of_edge);
        let left_in_organization = limits.max_requests_per_organization.saturating_sub(of_organization);
        if of_organization >= left_in_edge || of_cluster >= left_in_organization {
            return None;
        }

        let source = client_network(visitor.address);
        let task = visitor.current_request_task();
        let mut set = link.exchanges.0.lock();
        let of_source = set.per_source.get(&source).copied().unwrap_or(0);
        if set.open.len() >= limits.max_requests_per_link || of_source >= limits.max_requests_per_source {
            return None;
        }

        let exchange = Arc::new(Exchange {
            link: link.clone(),
            visitor: visitor.clone(),
            admission,
            awaits_upload: AtomicBool::new(false),
            number: set.next_number,
            task,
            flows: Default::default(),
            end_calls: AtomicU32::new(0),
        });
        set.next_number += 1;
        set.open.insert(exchange.number, Arc::downgrade(&exchange));
        set.per_source.insert(source, of_source + 1);
        for count in counters(visitor, link) {
            count.fetch_add(1, Relaxed);
        }
        if !std::mem::replace(&mut set.is_active, true) {
            state.active_links.lock().push(link.clone());
        }
        Some(exchange)
    }

    /// Breaks the exchange off. If it outlasts three calls, its data is stuck in the visitor's connection, which is
    /// then closed.
    pub(crate) fn end(&self) {
        self.task.abort();
        if self.end_calls.fetch_add(1, Relaxed) >= 2 {
            self.visitor.close();
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.end_calls.load(Relaxed) > 0
    }

    /// Counts bytes that were sent to the visitor.
    pub(crate) fn bill(&self, bytes: usize) {
        self.link.cluster.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Counts one sweep.
    pub(crate) fn count_sweep(&self) -> Inactivity {
        let mut inactivity = Inactivity { silent_sweeps: u32::MAX, stalled_sweeps: 0 };
        for flow in &self.flows {
            let sweeps = flow.sweeps.fetch_add(1, Relaxed).saturating_add(1);
            inactivity.silent_sweeps = inactivity.silent_sweeps.min(sweeps);
            if flow.unsent_chunks.load(Relaxed) > 0 {
                inactivity.stalled_sweeps = inactivity.stalled_sweeps.max(sweeps);
            }
        }
        inactivity
    }
}

/// Returns the counts of open requests: the connection's, the cluster's, the organization's and the edge's.
fn counters<'a>(visitor: &'a Visitor, link: &'a Link) -> [&'a AtomicUsize; 4] {
    let cluster = &link.cluster;
    [
        &visitor.open_requests,
        &cluster.open_requests,
        &cluster.organization.open_requests,
        &visitor.state.open_requests,
    ]
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.visitor.mark_active();
        for count in counters(&self.visitor, &self.link) {
            count.fetch_sub(1, Relaxed);
        }

        let source = client_network(self.visitor.address);
        let mut set = self.link.exchanges.0.lock();
        set.open.remove(&self.number);
        match set.per_source.get_mut(&source) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = set.per_source.remove(&source),
        }
    }
}

impl ExchangeSet {
    pub(crate) fn list(&self) -> Vec<Arc<Exchange>> {
        self.0.lock().open.values().filter_map(Weak::upgrade).collect()
    }

    /// Frees the set's memory and returns true if it is empty, and `is_unused` agrees. The caller must then take the
    /// link off the list of active links.
    pub(crate) fn deactivate_if(&self, is_unused: impl FnOnce() -> bool) -> bool {
        let mut set = self.0.lock();
        let is_inactive = set.open.is_empty() && is_unused();
        if is_inactive {
            *set = Exchanges::default();
        }
        is_inactive
    }
}

/// Data on its way through the edge. Dropping it counts as progress of its exchange.
pub(crate) struct Chunk {
    bytes: Bytes,
    length: usize,
    /// `None` for the edge's own pages.
    owner: Option<(Arc<Exchange>, Direction)>,
}

impl Chunk {
    pub(crate) fn new(bytes: Bytes, exchange: &Arc<Exchange>, direction: Direction) -> Chunk {
        let flow = &exchange.flows[direction as usize];
        if flow.unsent_chunks.load(Relaxed) == 0 {
            flow.sweeps.store(0, Relaxed);
        }
        flow.unsent_chunks.fetch_add(1, Relaxed);
        Chunk { length: bytes.len(), bytes, owner: Some((exchange.clone(), direction)) }
    }

    pub(crate) fn local(bytes: Bytes) -> Chunk {
        Chunk { length: bytes.len(), bytes, owner: None }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let Some((exchange, direction)) = &self.owner else { return };
        let flow = &exchange.flows[*direction as usize];
        flow.sweeps.store(0, Relaxed);
        flow.unsent_chunks.fetch_sub(1, Relaxed);
        if *direction == Direction::Download {
            exchange.bill(self.length - self.bytes.len());
        }
    }
}
