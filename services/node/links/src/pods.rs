//! Chooses a pod for each stream, and ends the connections to pods that have left their link.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_helpers::links::{LinkProtocol, LinkTargets, ResolvedLink, TargetProblem};
use base_edge_tunnel::{AppConnection, AppProtocol, LinkDialer, MAX_STREAMS, Refusal};
use base_net::limiter::KeyedLimiter;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::debug;

/// Opens a connection to a pod.
pub type PodConnector = Arc<dyn Fn(SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> + Send + Sync>;

/// Maximum number of pods that are tried for one stream. All attempts fit into the 10 seconds that the edge waits.
const MAX_ATTEMPTS: usize = 3;
/// It allows for one lost SYN, which the kernel repeats after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// The timeout for a pod whose policies seem to drop links. It is still tried, because only its node knows.
const BLOCKED_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Time after a failed connection in which a pod is tried only after the others.
const FAILURE_PENALTY: Duration = Duration::from_secs(10);

/// Time for the requests in flight to a pod that has left its link. It equals a pod's default grace period.
const REMOVAL_GRACE: Duration = Duration::from_secs(30);

/// The streams of a tunnel that one link may have. That is room for 2,000 WebSockets and the edge's pool.
const MAX_STREAMS_PER_LINK: usize = MAX_STREAMS / 4 * 3;
/// The last streams of a tunnel are only for links that have few, so that several busy links cannot lock out the rest.
const RESERVED_STREAMS: usize = MAX_STREAMS / 8;
const MAX_RESERVED_STREAMS_PER_LINK: usize = 32;

/// The links and their pods, for all tunnels of the node.
pub(crate) struct PodTable {
    connector: PodConnector,
    links: Mutex<HashMap<String, LinkState>>,
    is_known: watch::Sender<bool>,
    revision: watch::Sender<u64>,
}

#[derive(Default)]
struct LinkState {
    /// `None` for a deleted link whose connections are still open.
    target: Option<String>,
    protocol: LinkProtocol,
    problem: Option<TargetProblem>,
    pods: HashMap<SocketAddr, PodState>,
}

#[derive(Default)]
struct PodState {
    is_blocked: bool,
    /// The end of the grace period of a pod that has left the link.
    closes_at: Option<Instant>,
    failed_at: Option<Instant>,
    chosen_at: Option<Instant>,
    /// Each connection holds a clone, so the reference count is the pod's load.
    load: Arc<()>,
    retire: CancellationToken,
    abort: CancellationToken,
}

/// A pod that was chosen for a stream.
struct ChosenPod {
    address: SocketAddr,
    protocol: AppProtocol,
    is_blocked: bool,
    load: Arc<()>,
    retire: CancellationToken,
    abort: CancellationToken,
}

impl PodTable {
    pub(crate) fn new(connector: PodConnector) -> PodTable {
        PodTable {
            connector,
            links: Mutex::default(),
            is_known: watch::Sender::new(false),
            revision: watch::Sender::new(0),
        }
    }

    /// Waits for the first targets. A tunnel that came before them would refuse every link.
    pub(crate) async fn wait_until_known(&self) {
        // `self` owns the sender, so the channel cannot close during the wait.
        let _ = self.is_known.subscribe().wait_for(|is_known| *is_known).await;
    }

    /// Keeps the table current, until the sender of `targets` is dropped.
    pub(crate) async fn follow(&self, mut targets: watch::Receiver<Option<LinkTargets>>) {
        loop {
            let next_close =
                targets.borrow_and_update().as_ref().and_then(|targets| self.apply(targets, Instant::now()));
            let changed = match next_close {
                Some(deadline) => timeout_at(deadline, targets.changed()).await.unwrap_or(Ok(())),
                None => targets.changed().await,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Returns the time at which the next grace period ends.
    fn apply(&self, targets: &LinkTargets, now: Instant) -> Option<Instant> {
        let desired: HashMap<&str, &ResolvedLink> =
            targets.links.iter().map(|link| (link.id.as_str(), link)).collect();
        let mut links = self.links.lock();
        for link in &targets.links {
            links.entry(link.id.clone()).or_default();
        }
        links.retain(|id, state| {
            state.apply(desired.get(id.as_str()).copied(), now);
            state.target.is_some() || !state.pods.is_empty()
        });

        self.revision.send_replace(targets.revision.unwrap_or(0));
        self.is_known.send_replace(true);
        links.values().flat_map(|link| link.pods.values()).filter_map(|pod| pod.closes_at).min()
    }

    /// Returns the best pod that is not in `tried`.
    fn choose(
        &self,
        link_id: &str,
        target: &str,
        tried: &[SocketAddr],
        now: Instant,
    ) -> Result<ChosenPod, Refusal> {
        let mut links = self.links.lock();
        let link = links.get_mut(link_id).filter(|link| link.target.as_deref() == Some(target));
        let link = link.ok_or(Refusal::UnknownLink)?;

        let candidates =
            link.pods.iter_mut().filter(|(address, pod)| pod.closes_at.is_none() && !tried.contains(address));
        let best = candidates.min_by_key(|(_, pod)| {
            let has_failed = pod.failed_at.is_some_and(|failed_at| now < failed_at + FAILURE_PENALTY);
            (pod.is_blocked, has_failed, Arc::strong_count(&pod.load), pod.chosen_at)
        });
        let Some((address, pod)) = best else {
            return Err(match link.problem {
                Some(TargetProblem::NoService) => Refusal::NoService,
                Some(TargetProblem::NoPort) => Refusal::NoPort,
                Some(TargetProblem::NoSelector) => Refusal::NoSelector,
                Some(TargetProblem::NoReadyPod) | None => Refusal::NoReadyPod,
            });
        };

        pod.chosen_at = Some(now);
        Ok(ChosenPod {
            address: *address,
            protocol: match link.protocol {
                LinkProtocol::Http1 => AppProtocol::Http1,
                LinkProtocol::Http2 => AppProtocol::Http2,
                LinkProtocol::Https => AppProtocol::Https,
            },
            is_blocked: pod.is_blocked,
            load: pod.load.clone(),
            retire: pod.retire.clone(),
            abort: pod.abort.clone(),
        })
    }

    fn record_failure(&self, link_id: &str, address: SocketAddr, now: Instant) {
        if let Some(pod) = self.links.lock().get_mut(link_id).and_then(|link| link.pods.get_mut(&address)) {
            pod.failed_at = Some(now);
        }
    }

    /// Connects to the first of a few pods that accepts.
    async fn connect(&self, link_id: &str, target: &str) -> Result<(TcpStream, ChosenPod), Refusal> {
        let mut tried = Vec::new();
        let mut refusal = Refusal::BlockedByPolicy;
        while tried.len() < MAX_ATTEMPTS {
            let pod = match self.choose(link_id, target, &tried, Instant::now()) {
                Ok(pod) => pod,
                Err(no_pod) if tried.is_empty() => return Err(no_pod),
                Err(_) => break,
            };

            let limit = if pod.is_blocked { BLOCKED_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
            let error = match timeout(limit, (self.connector)(pod.address)).await {
                Ok(Ok(stream)) => return Ok((stream, pod)),
                Ok(Err(error)) => error,
                Err(elapsed) => elapsed.into(),
            };
            debug!(pod = %pod.address, error = %base_error::chain(&error), "failed to connect to a link's pod");
            self.record_failure(link_id, pod.address, Instant::now());
            tried.push(pod.address);
            if !pod.is_blocked {
                refusal = Refusal::Unreachable;
            }
        }
        Err(refusal)
    }
}

impl LinkState {
    fn apply(&mut self, desired: Option<&ResolvedLink>, now: Instant) {
        let protocol = desired.map_or(self.protocol, |link| link.protocol);
        let has_new_protocol = std::mem::replace(&mut self.protocol, protocol) != protocol;
        self.target = desired.map(|link| link.target.clone());
        self.problem = desired.and_then(|link| link.problem);

        let is_blocked: HashMap<SocketAddr, bool> =
            desired.iter().flat_map(|link| &link.pods).map(|pod| (pod.address, pod.blocked)).collect();
        for address in is_blocked.keys() {
            self.pods.entry(*address).or_default();
        }
        self.pods.retain(|address, pod| {
            let is_blocked = is_blocked.get(address).copied();
            if has_new_protocol || is_blocked != Some(pod.is_blocked) {
                std::mem::take(&mut pod.retire).cancel();
            }

            // Policies check only new connections, and the pod's node may get its rules later than we get the hint. So
            // the edge must not reuse any connection to a blocked pod, not even a later one.
            pod.is_blocked = is_blocked.unwrap_or(false);
            if pod.is_blocked {
                pod.retire.cancel();
            }

            // A pod that is ready again in time keeps its connections.
            pod.closes_at = is_blocked.is_none().then(|| pod.closes_at.unwrap_or(now + REMOVAL_GRACE));
            let is_over = pod.closes_at.is_some_and(|closes_at| closes_at <= now);
            if is_over {
                pod.abort.cancel();
            }
            !is_over
        });
    }
}

/// Opens the streams of one tunnel, and divides them between the links.
pub(crate) struct PodDialer {
    pods: Arc<PodTable>,
    streams: KeyedLimiter<String>,
}

impl PodDialer {
    pub(crate) fn new(pods: Arc<PodTable>) -> PodDialer {
        let streams = KeyedLimiter::new(MAX_STREAMS_PER_LINK)
            .with_total(MAX_STREAMS)
            .with_reserve(RESERVED_STREAMS, MAX_RESERVED_STREAMS_PER_LINK);
        PodDialer { pods, streams }
    }
}

impl LinkDialer for PodDialer {
    fn dial<'a>(
        &'a self,
        link_id: &'a str,
        target: &'a str,
    ) -> BoxFuture<'a, Result<AppConnection, Refusal>> {
        Box::pin(async move {
            let permit = self.streams.try_acquire(link_id.to_owned()).ok_or(Refusal::Busy)?;
            let (stream, pod) = self.pods.connect(link_id, target).await?;
            // This fails only for a connection that has ended, which the first read reports.
            let _ = stream.set_nodelay(true);
            Ok(AppConnection {
                io: Box::new(stream),
                protocol: pod.protocol,
                retire: pod.retire,
                abort: pod.abort,
                guard: Box::new((permit, pod.load)),
            })
        })
    }

    fn revision(&self) -> watch::Receiver<u64> {
        self.pods.revision.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use serde_json::{Value, json};

    use super::*;

    const TARGET: &str = "web/api:80";

    fn pod(number: u8) -> SocketAddr {
        ([10, 244, 0, number], 8080).into()
    }

    /// Returns targets with the link `web`. Each pod is a number, and whether it is blocked.
    fn targets(pods: &[(u8, bool)]) -> LinkTargets {
        let pods = Value::from_iter(
            pods.iter().map(|(number, blocked)| json!({"address": pod(*number), "blocked": blocked})),
        );
        serde_json::from_value(json!({"links": [{"id": "web", "target": TARGET, "pods": pods}]})).unwrap()
    }

    /// Returns a table whose pods never respond.
    fn table(targets: &LinkTargets) -> Arc<PodTable> {
        let table = PodTable::new(Arc::new(|_| Box::pin(std::future::pending())));
        table.apply(targets, Instant::now());
        Arc::new(table)
    }

    fn choose(table: &PodTable) -> ChosenPod {
        table.choose("web", TARGET, &[], Instant::now()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_names_its_reason_in_time() {
        let with_problem = |problem| {
            let mut targets = targets(&[]);
            targets.links[0].problem = Some(problem);
            targets
        };
        let many: Vec<_> = (1..=9).map(|number| (number, false)).collect();
        for (targets, target, expected, expected_ms) in [
            (LinkTargets::default(), TARGET, Refusal::UnknownLink, 0),
            (targets(&[(1, false)]), "web/api:81", Refusal::UnknownLink, 0),
            (with_problem(TargetProblem::NoService), TARGET, Refusal::NoService, 0),
            (with_problem(TargetProblem::NoPort), TARGET, Refusal::NoPort, 0),
            (with_problem(TargetProblem::NoSelector), TARGET, Refusal::NoSelector, 0),
            (with_problem(TargetProblem::NoReadyPod), TARGET, Refusal::NoReadyPod, 0),
            (targets(&[(1, true)]), TARGET, Refusal::BlockedByPolicy, 500),
            (targets(&[(1, true), (2, false)]), TARGET, Refusal::Unreachable, 3000),
            (targets(&many), TARGET, Refusal::Unreachable, 7500),
        ] {
            let started = Instant::now();
            let actual = table(&targets).connect("web", target).await.err();
            assert_eq!((actual, started.elapsed().as_millis()), (Some(expected), expected_ms), "{targets:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_least_busy_pod_is_chosen_unless_it_has_failed_or_is_blocked() {
        let table = table(&targets(&[(1, false), (2, false), (3, true)]));
        let mut open: Vec<ChosenPod> = (0..10).map(|_| choose(&table)).collect();
        let count = |number| open.iter().filter(|chosen| chosen.address == pod(number)).count();
        assert_eq!([1, 2, 3].map(count), [5, 5, 0]);

        open.retain(|chosen| chosen.address != pod(1));
        assert_eq!(choose(&table).address, pod(1));
        table.record_failure("web", pod(1), Instant::now());
        assert_eq!(choose(&table).address, pod(2));
        tokio::time::advance(FAILURE_PENALTY).await;
        assert_eq!(choose(&table).address, pod(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_leaves_gets_no_new_requests_and_loses_its_connections_after_a_grace() {
        let one_pod = targets(&[(1, false)]);
        for (change, later, is_aborted) in [
            (targets(&[]), targets(&[]), true),
            (LinkTargets::default(), LinkTargets::default(), true),
            (targets(&[]), one_pod.clone(), false),
            (targets(&[(1, true)]), targets(&[(1, true)]), false),
        ] {
            let table = table(&one_pod);
            let sender = watch::Sender::new(Some(one_pod.clone()));
            let mut following = std::pin::pin!(table.follow(sender.subscribe()));
            let open = choose(&table);
            let _ = timeout(REMOVAL_GRACE, &mut following).await;
            assert!(!open.retire.is_cancelled());

            sender.send_replace(Some(change));
            let _ = timeout(REMOVAL_GRACE / 2, &mut following).await;
            assert!(open.retire.is_cancelled() && !open.abort.is_cancelled());
            let next = table.choose("web", TARGET, &[], Instant::now());
            assert!(next.is_err() || next.is_ok_and(|next| next.is_blocked && next.retire.is_cancelled()));

            sender.send_replace(Some(later));
            let _ = timeout(REMOVAL_GRACE, &mut following).await;
            assert_eq!(open.abort.is_cancelled(), is_aborted);
        }
    }

    #[test]
    fn connections_are_reused_only_while_their_pod_is_not_blocked() {
        let table = table(&LinkTargets::default());
        for is_blocked in [true, true, false, true, false] {
            table.apply(&targets(&[(1, is_blocked)]), Instant::now());
            assert_eq!(choose(&table).retire.is_cancelled(), is_blocked);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn busy_links_leave_streams_for_the_others() {
        let mut all = LinkTargets::default();
        for id in ["a", "b", "c"] {
            all.links.push(ResolvedLink { id: id.to_owned(), ..targets(&[(1, false)]).links.remove(0) });
        }
        let dialer = PodDialer::new(table(&all));

        let mut dialing = Vec::new();
        let mut counts = Vec::new();
        for id in ["a", "b", "c"] {
            let before = dialing.len();
            let refusal = loop {
                let mut dial = dialer.dial(id, TARGET);
                match (&mut dial).now_or_never() {
                    Some(result) => break result.err(),
                    None => dialing.push(dial),
                }
            };
            assert_eq!(refusal, Some(Refusal::Busy));
            counts.push(dialing.len() - before);
        }
        assert_eq!(counts, [3072, 512, 32]);
    }
}
