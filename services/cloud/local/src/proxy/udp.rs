//! Forwards UDP datagrams. Each client address and port is pinned to one target until the session is idle, or the
//! target is removed.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use base_net::tasks::TaskGroup;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::Notify;

use super::ProxyState;

/// Maximum sessions per port. Each uses a socket. Datagrams from further clients are dropped until a session
/// expires.
const MAX_SESSIONS: usize = 1024;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_DATAGRAM_BYTES: usize = 65_535;

struct UdpSession {
    target: IpAddr,
    to_target: Arc<UdpSocket>,
    /// Notified when the client sends a datagram.
    alive: Arc<Notify>,
}

type SessionTable = Arc<Mutex<HashMap<SocketAddr, UdpSession>>>;

pub(super) async fn run(
    socket: UdpSocket,
    node_port: Arc<AtomicU16>,
    shared: Arc<ProxyState>,
    tasks: TaskGroup,
) {
    let socket = Arc::new(socket);
    let sessions = SessionTable::default();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];

    loop {
        let (length, peer) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            // A client rejected an earlier response. The socket is still usable.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => continue,
            Err(error) => {
                tracing::warn!(
                    error = %base_error::chain(&error),
                    "failed to receive a load balancer datagram"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        if !shared.allows_peer(peer.ip()) {
            continue;
        }

        let existing = {
            let mut sessions = sessions.lock();
            if sessions.get(&peer).is_some_and(|session| !shared.is_target(session.target)) {
                sessions.remove(&peer);
            }
            sessions.get(&peer).map(|item| (item.to_target.clone(), item.alive.clone()))
        };
        let to_target = match existing {
            Some((to_target, alive)) => {
                alive.notify_one();
                to_target
            }
            None => {
                if sessions.lock().len() >= MAX_SESSIONS {
                    continue;
                }

                let Some(backend) = shared.targets_in_order().into_iter().next() else { continue };
                let target = SocketAddr::new(backend.target.address, node_port.load(Ordering::Relaxed));
                let to_target = match open(target).await {
                    Ok(opened) => Arc::new(opened),
                    Err(error) => {
                        tracing::debug!(
                            %target,
                            error = %base_error::chain(&error),
                            "failed to open a socket to the target"
                        );
                        continue;
                    }
                };

                let alive = Arc::new(Notify::new());
                let session =
                    UdpSession { target: target.ip(), to_target: to_target.clone(), alive: alive.clone() };
                sessions.lock().insert(peer, session);
                let relay = relay_responses(socket.clone(), peer, to_target.clone(), alive, sessions.clone());
                tasks.spawn(relay);
                to_target
            }
        };

        // Ignore errors, because UDP allows datagrams to be lost.
        let _ = to_target.send(&buffer[..length]).await;
    }
}

async fn open(target: SocketAddr) -> std::io::Result<UdpSocket> {
    let unspecified = match target {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((unspecified, 0)).await?;
    socket.connect(target).await?;
    Ok(socket)
}

/// Relays the target's datagrams to the client until both sides have been idle for `IDLE_TIMEOUT`.
async fn relay_responses(
    socket: Arc<UdpSocket>,
    peer: SocketAddr,
    to_target: Arc<UdpSocket>,
    alive: Arc<Notify>,
    sessions: SessionTable,
) {
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        tokio::select! {
            received = to_target.recv(&mut buffer) => match received {
                Ok(length) => drop(socket.send_to(&buffer[..length], peer).await),
                // The target is not listening. End the session, so that the client's next datagram is sent to
                // another target.
                Err(_) => break,
            },
            () = alive.notified() => {}
            () = tokio::time::sleep(IDLE_TIMEOUT) => break,
        }
    }

    // The client may have a newer session with another target.
    let mut sessions = sessions.lock();
    if sessions.get(&peer).is_some_and(|session| Arc::ptr_eq(&session.to_target, &to_target)) {
        sessions.remove(&peer);
    }
}
