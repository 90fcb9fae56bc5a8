//! Answers load balancers that ask which nodes have an endpoint of a Service (externalTrafficPolicy Local).
//!
//! On each Service's healthCheckNodePort, any request gets what upstream's kube-proxy says: 200 with the number
//! of endpoints on this node, 503 when there are none. The body's fields are upstream's too
//! (`pkg/proxy/healthcheck`), since some balancers read them. Balancers of all other Services ask `/healthz` on one
//! port of the node.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tracing::{debug, warn};

use crate::model::ServiceKey;

/// Questions answered at a time on one port; balancers ask every few seconds.
const AT_ONCE: usize = 64;
/// For a question to arrive.
const PATIENCE: Duration = Duration::from_secs(5);

/// What a port says.
#[derive(Debug, Clone)]
pub(crate) enum Health {
    Service { service: ServiceKey, endpoints: usize, healthy: bool },
    Node { healthy: bool, eligible: bool },
}

/// The ports that are answered now. Each is listened on until its sender is dropped.
#[derive(Default)]
pub(crate) struct Answering {
    ports: HashMap<u16, watch::Sender<Health>>,
    /// Ports that somebody else has, which is said once.
    taken: Vec<u16>,
}

impl Answering {
    /// Answers on these ports from now on. False when one is taken by somebody else; the caller tries again.
    pub(crate) async fn become_(&mut self, wanted: BTreeMap<u16, Health>) -> bool {
        self.ports.retain(|port, _| wanted.contains_key(port));
        let said = std::mem::take(&mut self.taken);
        for (port, health) in wanted {
            if let Some(known) = self.ports.get(&port) {
                known.send_replace(health);
                continue;
            }
            // The first takes both families, where the machine has both.
            let any: [SocketAddr; 2] =
                [(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
            match TcpListener::bind(&any[..]).await {
                Ok(listener) => {
                    let (sender, health) = watch::channel(health);
                    tokio::spawn(serve(listener, health));
                    self.ports.insert(port, sender);
                }
                Err(error) => {
                    if !said.contains(&port) {
                        warn!(port, %error, "failed to listen for load balancer health checks");
                    }
                    self.taken.push(port);
                }
            }
        }
        self.taken.is_empty()
    }
}

async fn serve(listener: TcpListener, mut health: watch::Receiver<Health>) {
    let slots = Arc::new(Semaphore::new(AT_ONCE));
    loop {
        let stream = tokio::select! {
            () = async { while health.changed().await.is_ok() {} } => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    debug!(%error, "failed to accept a health check connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            },
        };
        let Ok(slot) = slots.clone().try_acquire_owned() else { continue };
        let health = health.borrow().clone();
        tokio::spawn(async move {
            let _slot = slot;
            // Whoever hangs up early has its answer, or wanted none.
            let _ = tokio::time::timeout(PATIENCE, reply(stream, &health)).await;
        });
    }
}

async fn reply(mut stream: TcpStream, health: &Health) -> std::io::Result<()> {
    // The head of the question, whatever it is, or as much of it as there is room for.
    let mut question = [0; 4096];
    let mut length = 0;
    while length < question.len() && !question[..length].windows(4).any(|end| end == b"\r\n\r\n") {
        match stream.read(&mut question[length..]).await? {
            0 => break,
            read => length += read,
        }
    }
    stream.write_all(answer(health, &question).as_bytes()).await?;
    stream.shutdown().await
}

fn answer(health: &Health, question: &[u8]) -> String {
    let (fine, weight, body) = match health {
        Health::Service { service: ServiceKey { namespace, name }, endpoints, healthy } => {
            // Names of Services are DNS labels: nothing in them needs escaping.
            let service = format!(r#"{{"namespace":"{namespace}","name":"{name}"}}"#);
            let body = format!(
                r#"{{"service":{service},"localEndpoints":{endpoints},"serviceProxyHealthy":{healthy}}}"#
            );
            (*healthy && *endpoints > 0, format!("X-Load-Balancing-Endpoint-Weight: {endpoints}\r\n"), body)
        }
        Health::Node { healthy, eligible } => {
            let fine = *healthy && (*eligible || question.starts_with(b"GET /livez"));
            (fine, String::new(), format!(r#"{{"healthy":{healthy},"nodeEligible":{eligible}}}"#))
        }
    };
    let status = if fine { "200 OK" } else { "503 Service Unavailable" };
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n\
         {weight}Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ask(port: u16) -> Option<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.ok()?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n").await.ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.ok()?;
        Some(answer)
    }

    fn web(endpoints: usize) -> Health {
        Health::Service { service: ServiceKey::new("default", "web"), endpoints, healthy: true }
    }

    fn free_port() -> u16 {
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    }

    #[tokio::test]
    async fn a_balancer_hears_how_many_endpoints_are_here() {
        let port = free_port();
        let mut answering = Answering::default();
        for (endpoints, status) in [(2, "HTTP/1.1 200"), (0, "HTTP/1.1 503"), (1, "HTTP/1.1 200")] {
            assert!(answering.become_([(port, web(endpoints))].into()).await);
            let said = ask(port).await.unwrap();
            assert!(said.starts_with(status), "{said}");
            assert!(said.contains(&format!("\"localEndpoints\":{endpoints}")), "{said}");
        }
        assert!(answering.become_(BTreeMap::new()).await);
        for _ in 0..100 {
            if ask(port).await.is_none_or(|said| said.is_empty()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the port is still open");
    }

    #[tokio::test]
    async fn a_port_that_is_taken_is_tried_again() {
        let taken = TcpListener::bind("0.0.0.0:0").await.unwrap();
        let port = taken.local_addr().unwrap().port();
        let wanted = || BTreeMap::from([(port, web(1))]);
        let mut answering = Answering::default();
        assert!(!answering.become_(wanted()).await);
        drop(taken);
        assert!(answering.become_(wanted()).await);
        assert!(ask(port).await.unwrap().starts_with("HTTP/1.1 200"));
    }
}
