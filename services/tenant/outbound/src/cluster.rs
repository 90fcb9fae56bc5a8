//! The outbound client of one cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use base_net::limiter::PermitStream;
use base_net::tasks::TaskGroup;
use bytes::Bytes;
use http::header::HOST;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use tenant_client::{NodeDialer, NodeStream};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::destination::{CallLimits, Destination, DestinationLocation, OutboundError};
use crate::egress::{EgressClientId, EgressDialer};
use crate::endpoints::{DialTarget, NoServices, ServiceResolver, resolve_service};
use crate::pool::{ConnectionPool, PoolKey, RequestSender, TlsConfigRef};
use crate::tls::{TlsConfigCache, go_tls_error};

/// Reads a response within the running request's memory budget, and reserves what decoding it as JSON takes.
async fn read_response(mut body: Incoming, max_bytes: usize) -> Result<Bytes, OutboundError> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|cause| OutboundError::Http(cause.to_string()))?;
        let data = frame.into_data().unwrap_or_default();
        if bytes.len() + data.len() > max_bytes {
            return Err(OutboundError::TooLarge(max_bytes));
        }
        tenant_request_budget::reserve(2 * (bytes.len() + data.len())).await;
        bytes.extend_from_slice(&data);
    }
    tenant_request_budget::reserve_to_decode(&bytes).await;
    Ok(bytes.into())
}

/// Sends requests to addresses that a tenant chose. No other code may connect to such an address.
#[async_trait]
pub trait Outbound: Send + Sync + 'static {
    /// Sends one HTTPS request and returns the complete response, regardless of its status code. Redirects
    /// are returned, not followed. The request's URI must be a path ([`Destination::target`]), and the `Host`
    /// header is set here.
    ///
    /// # Errors
    /// `Refused` if the address is not allowed, `NoHost` or `NoEndpoint` if it cannot be resolved, `Timeout`
    /// or `TooLarge` if a limit is exceeded, and otherwise a connection, TLS or HTTP error.
    async fn call(
        &self,
        destination: &Destination,
        request: Request<Bytes>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, OutboundError>;

    /// Opens a TLS connection for streaming or upgraded requests. `timeout` covers only the connection setup.
    async fn connect(
        &self,
        destination: &Destination,
        timeout: Duration,
    ) -> Result<OutboundConnection, OutboundError>;
}

/// A TLS connection to a destination, verified according to its [`ServerTrust`](crate::ServerTrust).
pub struct OutboundConnection {
    pub stream: Box<dyn NodeStream>,
    /// For the `Host` header.
    pub authority: String,
}

/// Maximum number of concurrent calls per cluster. It is more than responsive webhooks need, and low enough
/// that hanging webhooks use few of the process's resources.
const MAX_CONCURRENT_CALLS: usize = 128;

/// Finding a route usually takes microseconds. If it takes this long, the cluster's next one waits for as long.
const SLOW_ROUTE_TIME: Duration = Duration::from_millis(2);

/// The [`Outbound`] implementation of one cluster, with its own call budget and connection pool.
pub struct ClusterOutbound {
    service_resolver: Arc<dyn ServiceResolver>,
    dialer: Option<Arc<dyn NodeDialer>>,
    egress: Arc<EgressDialer>,
    egress_client: EgressClientId,
    is_confined: AtomicBool,
    call_permits: Semaphore,
    /// The time before which no route is looked up.
    next_route_at: Mutex<Instant>,
    tls_configs: TlsConfigCache,
    pool: Arc<ConnectionPool>,
    /// Runs the connections, which close when this group is stopped.
    tasks: TaskGroup,
}

/// The current route to a destination.
struct OutboundRoute {
    key: PoolKey,
    server_name: ServerName<'static>,
}

impl ClusterOutbound {
    /// Creates the client. Without a `dialer`, no node can be used, so only external hosts are reachable.
    pub fn new(
        service_resolver: Arc<dyn ServiceResolver>,
        dialer: Option<Arc<dyn NodeDialer>>,
        egress: Arc<EgressDialer>,
        tasks: TaskGroup,
    ) -> Arc<ClusterOutbound> {
        ClusterOutbound::with_id(EgressClientId::default(), service_resolver, dialer, egress, tasks)
    }

    /// Like [`ClusterOutbound::new`], but all clients with this `egress_client` have one share of `egress` together.
    pub fn with_id(
        egress_client: EgressClientId,
        service_resolver: Arc<dyn ServiceResolver>,
        dialer: Option<Arc<dyn NodeDialer>>,
        egress: Arc<EgressDialer>,
        tasks: TaskGroup,
    ) -> Arc<ClusterOutbound> {
        Arc::new(ClusterOutbound {
            service_resolver,
            dialer,
            egress,
            egress_client,
            is_confined: AtomicBool::new(false),
            call_permits: Semaphore::new(MAX_CONCURRENT_CALLS),
            next_route_at: Mutex::new(Instant::now()),
            tls_configs: TlsConfigCache::default(),
            pool: Arc::default(),
            tasks,
        })
    }

    /// Creates a client that belongs to no cluster, and so reaches only URLs.
    pub fn external_only(egress: Arc<EgressDialer>, tasks: TaskGroup) -> Arc<ClusterOutbound> {
        ClusterOutbound::external_with_id(EgressClientId::default(), egress, tasks)
    }

    /// Like [`ClusterOutbound::external_only`], but within the share of `egress_client`.
    pub fn external_with_id(
        egress_client: EgressClientId,
        egress: Arc<EgressDialer>,
        tasks: TaskGroup,
    ) -> Arc<ClusterOutbound> {
        ClusterOutbound::with_id(egress_client, Arc::new(NoServices), None, egress, tasks)
    }

    /// Creates a client that reaches only URLs, within this client's share. It is never confined.
    pub fn external_client(&self) -> Arc<ClusterOutbound> {
        ClusterOutbound::external_with_id(self.egress_client, self.egress.clone(), self.tasks.clone())
    }

    /// A confined client refuses URLs and ExternalName Services.
    pub fn set_confined(&self, is_confined: bool) {
        self.is_confined.store(is_confined, Ordering::Release);
    }

    /// Finds the route, and pauses after a slow lookup. One task may call a thousand webhooks at once. Yielding would
    /// not help, because all of them would then decode their Services in its next poll.
    async fn route(&self, destination: &Destination) -> Result<OutboundRoute, OutboundError> {
        loop {
            let next_route_at = *self.next_route_at.lock();
            let now = Instant::now();
            if now >= next_route_at {
                let route = self.find_route(destination);
                if now.elapsed() >= SLOW_ROUTE_TIME {
                    *self.next_route_at.lock() = Instant::now() + SLOW_ROUTE_TIME;
                }
                return route;
            }
            tokio::time::sleep_until(next_route_at).await;
        }
    }

    fn find_route(&self, destination: &Destination) -> Result<OutboundRoute, OutboundError> {
        let config = self.tls_configs.get_or_build(destination)?;
        let (name, dial_target) = match &destination.location {
            DestinationLocation::Url(url) => {
                let host = url.host().unwrap_or_default().to_owned();
                (host.clone(), DialTarget::External(host, url.port_u16().unwrap_or(443)))
            }
            DestinationLocation::Service { namespace, name, port, .. } => {
                let connected = self.dialer.as_ref().map(|dialer| dialer.connected()).unwrap_or_default();
                let dial_target =
                    resolve_service(&*self.service_resolver, namespace, name, *port, &connected)
                        .map_err(OutboundError::NoEndpoint)?;
                (format!("{name}.{namespace}.svc"), dial_target)
            }
        };
        if matches!(dial_target, DialTarget::External(..)) && self.is_confined.load(Ordering::Acquire) {
            return Err(OutboundError::Confined);
        }

        let unbracketed = name.trim_start_matches('[').trim_end_matches(']').to_owned();
        let server_name = ServerName::try_from(unbracketed)
            .map_err(|_| OutboundError::Tls(format!("tls: {name:?} is not a valid server name")))?;
        Ok(OutboundRoute {
            key: PoolKey { authority: destination.authority(), dial_target, tls: TlsConfigRef(config) },
            server_name,
        })
    }

    async fn open(&self, route: &OutboundRoute) -> Result<Box<dyn NodeStream>, OutboundError> {
        let tcp: Box<dyn NodeStream> = match &route.key.dial_target {
            DialTarget::ViaNode(node, address) => {
                if !self.egress.may_reach_inside(*address) {
                    return Err(OutboundError::Refused(*address));
                }
                let dialer = self.dialer.as_ref().ok_or_else(|| {
                    OutboundError::NoEndpoint(format!("dial tcp {address}: no tunnel to node {node:?}"))
                })?;
                dialer.dial(node, *address, None).await.map_err(|cause| OutboundError::Connect {
                    address: *address,
                    cause: crate::egress::go_connect_error(cause),
                })?
            }
            DialTarget::External(host, port) => {
                let permit = self.egress.connection_permit(self.egress_client)?;
                Box::new(PermitStream::new(self.egress.dial(self.egress_client, host, *port).await?, permit))
            }
        };
        let tls = tokio_rustls::TlsConnector::from(route.key.tls.0.clone())
            .connect(route.server_name.clone(), tcp)
            .await
            .map_err(|cause| OutboundError::Tls(go_tls_error(&cause, &route.server_name.to_str())))?;
        Ok(Box::new(tls))
    }

    async fn new_http_connection(&self, route: &OutboundRoute) -> Result<RequestSender, OutboundError> {
        let stream = self.open(route).await?;
        let (sender, connection) =
            crate::http1_handshake(stream).await.map_err(|cause| OutboundError::Http(cause.to_string()))?;
        let drive = async move {
            // A connection error is reported to the caller that waits for the response.
            let _ = connection.await;
        };
        #[expect(clippy::disallowed_methods, reason = "the task keeps the caller's share")]
        match base_fair_cpu::TenantShare::current() {
            Some(share) => self.tasks.spawn(share.schedule(drive)),
            None => self.tasks.spawn(drive),
        }
        Ok(sender)
    }

    async fn exchange(
        &self,
        destination: &Destination,
        request: Request<Bytes>,
        response_bytes: usize,
    ) -> Result<Response<Bytes>, OutboundError> {
        let _permit = self.call_permits.acquire().await.map_err(|_| OutboundError::Busy)?;
        let route = self.route(destination).await?;
        let mut request = request.map(Full::new);
        let host = HeaderValue::from_str(&route.key.authority)
            .map_err(|_| OutboundError::Http(format!("{:?} is not a valid host", route.key.authority)))?;
        request.headers_mut().insert(HOST, host);

        let mut pooled = self.pool.take(&route.key);
        loop {
            let reused = pooled.is_some();
            let (mut sender, opened_at) = match pooled.take() {
                Some(connection) => connection,
                None => (self.new_http_connection(&route).await?, Instant::now()),
            };
            if sender.ready().await.is_err() && reused {
                continue;
            }

            let response = sender.try_send_request(request);
            let response = base_net::http_client::unless_lost(response, sender.is_closed()).await;
            match response.ok_or_else(|| OutboundError::Http("EOF".to_owned()))? {
                Ok(response) => {
                    let (parts, body) = response.into_parts();
                    let body = read_response(body, response_bytes).await?;
                    self.pool.put(route.key, sender, opened_at, &self.tasks);
                    return Ok(Response::from_parts(parts, body));
                }
                // If the server had closed the idle connection and the request was not sent, retry on a new
                // one.
                Err(mut failed) => match failed.take_message() {
                    Some(unsent) if reused => request = unsent,
                    _ => return Err(OutboundError::Http(go_http_error(&failed.into_error()))),
                },
            }
        }
    }
}

fn go_http_error(cause: &hyper::Error) -> String {
    if cause.is_incomplete_message() || cause.is_canceled() {
        return "EOF".to_owned();
    }
    if cause.is_parse() {
        return format!("net/http: HTTP/1.x transport connection broken: {cause}");
    }
    cause.to_string()
}

#[async_trait]
impl Outbound for ClusterOutbound {
    async fn call(
        &self,
        destination: &Destination,
        request: Request<Bytes>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, OutboundError> {
        let exchange = self.exchange(destination, request, limits.response_bytes);
        tokio::time::timeout(limits.timeout, exchange).await.map_err(|_| OutboundError::Timeout)?
    }

    async fn connect(
        &self,
        destination: &Destination,
        timeout: Duration,
    ) -> Result<OutboundConnection, OutboundError> {
        let open = async {
            let route = self.route(destination).await?;
            let stream = self.open(&route).await?;
            Ok(OutboundConnection { stream, authority: route.key.authority })
        };
        tokio::time::timeout(timeout, open).await.map_err(|_| OutboundError::Timeout)?
    }
}

#[cfg(test)]
mod tests {
    use api_machinery::Document;

    use super::*;
    use crate::destination::ServerTrust;
    use crate::egress::EgressConfig;

    /// Records the start and the end of each lookup.
    #[derive(Default)]
    struct SlowResolver(Mutex<Vec<(Instant, Instant)>>);

    impl ServiceResolver for SlowResolver {
        fn service(&self, _namespace: &str, _name: &str) -> Option<Document> {
            let started = Instant::now();
            while started.elapsed() < SLOW_ROUTE_TIME {
                std::hint::spin_loop();
            }
            self.0.lock().push((started, Instant::now()));
            None
        }

        fn endpoint_slices(&self, _namespace: &str, _service: &str) -> Vec<Document> {
            Vec::new()
        }
    }

    #[tokio::test]
    async fn concurrent_calls_pause_after_a_slow_lookup() {
        let resolver = Arc::new(SlowResolver::default());
        let egress = EgressDialer::new(&EgressConfig::default()).unwrap();
        let outbound = ClusterOutbound::new(resolver.clone(), None, egress, TaskGroup::new());
        let location = DestinationLocation::Service {
            namespace: "default".to_owned(),
            name: "web".to_owned(),
            port: 443,
            path: "/".to_owned(),
        };
        let destination = Destination { location, trust: ServerTrust::Insecure, identity: None };
        let (first, second) = tokio::join!(outbound.route(&destination), outbound.route(&destination));
        assert!(first.is_err() && second.is_err());
        let lookups = resolver.0.lock().clone();
        assert!(lookups[1].0 >= lookups[0].1 + SLOW_ROUTE_TIME);
    }
}
