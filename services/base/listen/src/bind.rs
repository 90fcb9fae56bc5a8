//! Binds the listen addresses, so that wildcard and specific addresses with one port do not collide.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use base_net::listener::BACKLOG;
use nix::errno::Errno;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{IpFreebind, Ipv6V6Only, ReusePort};
use tokio::net::{TcpListener, TcpSocket};

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {cause}")]
pub struct ListenError {
    pub address: SocketAddr,
    pub cause: io::Error,
}

/// Binds every address that no other one covers. Only the first must exist already: the network of machines
/// can be created after the gateway starts, and a floating address can be on another machine.
pub fn bind_all(addresses: &[SocketAddr]) -> Result<Vec<TcpListener>, ListenError> {
    let bind_one = |address: SocketAddr| bind_or_use_ipv4(address, Some(&address) != addresses.first());
    without_covered(addresses).into_iter().map(bind_one).collect()
}

/// Binds one address that exists already. `[::]` accepts IPv4 too.
pub fn bind_local(address: SocketAddr) -> Result<TcpListener, ListenError> {
    bind_or_use_ipv4(address, false)
}

fn bind_or_use_ipv4(address: SocketAddr, free_bind: bool) -> Result<TcpListener, ListenError> {
    let bound = match bind(address, free_bind) {
        Err(error)
            if address.ip().is_unspecified() && error.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) =>
        {
            // The kernel has no IPv6.
            bind(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()), false)
        }
        bound => bound,
    };
    bound.map_err(|cause| ListenError { address, cause })
}

/// If one of `listeners` is bound to 127.0.0.1, adds a listener for all other loopback addresses on its port.
///
/// That is one socket for any number of clusters: a wildcard that is restricted to the loopback interface. The port
/// therefore does not open to the network.
pub fn add_whole_loopback(listeners: &mut Vec<TcpListener>) -> Result<(), ListenError> {
    let mut addresses = listeners.iter().filter_map(|listener| listener.local_addr().ok());
    let Some(localhost) = addresses.find(|address| address.ip() == Ipv4Addr::LOCALHOST) else {
        return Ok(());
    };
    let wildcard = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), localhost.port());
    let bind_wildcard = || -> io::Result<TcpListener> {
        // The wildcard overlaps the other listeners. They allow that only now that they are bound, so that a second
        // gateway still fails to bind their addresses.
        for listener in listeners.iter() {
            setsockopt(listener, ReusePort, &true)?;
        }
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind_device(Some(b"lo"))?;
        socket.bind(wildcard)?;
        socket.listen(BACKLOG)
    };
    let listener = bind_wildcard().map_err(|cause| ListenError { address: wildcard, cause })?;
    listeners.push(listener);
    Ok(())
}

/// Removes duplicates and the addresses that a wildcard covers.
fn without_covered(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut kept: Vec<SocketAddr> = Vec::new();
    for &address in addresses {
        if !kept.iter().any(|&other| covers(other, address)) {
            kept.retain(|&other| !covers(address, other));
            kept.push(address);
        }
    }
    kept
}

/// Returns true if a socket that is bound to `outer` accepts all connections to `inner`.
fn covers(outer: SocketAddr, inner: SocketAddr) -> bool {
    let is_wildcard_for_inner = outer.ip().is_unspecified() && (outer.is_ipv6() || inner.is_ipv4());
    outer.port() != 0 && outer.port() == inner.port() && (outer == inner || is_wildcard_for_inner)
}

fn bind(address: SocketAddr, free_bind: bool) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    if address.is_ipv6() {
        // The default depends on `net.ipv6.bindv6only`.
        setsockopt(&socket, Ipv6V6Only, &false)?;
    }
    if free_bind {
        setsockopt(&socket, IpFreebind, &true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Vec<SocketAddr> {
        text.split(' ').map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn wildcards_replace_the_addresses_that_they_cover() {
        for (configured, expected) in [
            ("0.0.0.0:443 172.31.240.1:443", "0.0.0.0:443"),
            ("127.0.0.1:443 0.0.0.0:443 [::1]:443", "0.0.0.0:443 [::1]:443"),
            ("0.0.0.0:443 [::1]:443 [::]:443 10.0.0.1:443", "[::]:443"),
            ("[::]:443 10.0.0.1:6443 10.0.0.1:6443", "[::]:443 10.0.0.1:6443"),
            ("0.0.0.0:0 127.0.0.1:0", "0.0.0.0:0 127.0.0.1:0"),
        ] {
            assert_eq!(without_covered(&parse(configured)), parse(expected), "{configured}");
        }
    }

    #[tokio::test]
    async fn whole_loopback_does_not_admit_a_second_gateway() {
        let mut listeners = bind_all(&parse("127.0.0.1:0")).unwrap();
        add_whole_loopback(&mut listeners).unwrap();
        assert_eq!(listeners.len(), 2);
        assert!(bind_all(&[listeners[0].local_addr().unwrap()]).is_err());
    }

    #[tokio::test]
    async fn only_the_first_address_must_exist() {
        // TEST-NET-3 is not assigned to any machine.
        assert!(bind_all(&parse("203.0.113.1:0")).is_err());
        let listeners = bind_all(&parse("127.0.0.1:0 203.0.113.1:0")).unwrap();
        let taken = listeners[0].local_addr().unwrap();
        assert!(bind_all(&parse(&format!("127.0.0.1:0 {taken}"))).is_err(), "a taken port is still taken");
    }
}
