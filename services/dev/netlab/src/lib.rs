//! Network namespaces for tests and benchmarks that send real packets.
//!
//! A [`NetnsHost`] is an anonymous namespace that is kept alive by a file descriptor. It cannot collide with
//! the namespace of another test, and it disappears when the process exits for any reason. All functions
//! panic on failure.
//!
//! Not here: containers, or anything specific to Kubernetes.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use base_poll::Wait;
use nix::sched::{CloneFlags, setns, unshare};
use tokio::net::TcpSocket;

/// Timeout for events that are expected. It can be long, because only a failing test waits for all of it.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for a response that must not arrive. It can be short, because a slow machine cannot make such
/// a test fail.
const NO_RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The next UDP source port. A port chosen by the kernel could match an earlier flow that conntrack still
/// tracks.
static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);

/// Polls `condition` every 10 ms until it returns true. Panics with `description` after [`TEST_TIMEOUT`].
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let wait = Wait::up_to(TEST_TIMEOUT).every_ms(10);
    wait.blocking_until(description, || Ok(condition()), |is_done| *is_done).unwrap();
}

/// A network namespace that acts as a node, pod or router. It forwards IPv4 and IPv6 packets.
pub struct NetnsHost(File);

impl NetnsHost {
    /// Creates a namespace that has only a loopback interface.
    pub fn create() -> NetnsHost {
        let thread = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace needs root");
            for (key, value) in [
                ("ipv4/ip_forward", "1"),
                ("ipv4/conf/all/rp_filter", "2"),
                ("ipv6/conf/all/forwarding", "1"),
                ("ipv6/conf/default/accept_dad", "0"),
            ] {
                std::fs::write(format!("/proc/sys/net/{key}"), value).unwrap();
            }
            File::open("/proc/thread-self/ns/net").unwrap()
        });
        let host = NetnsHost(thread.join().unwrap());
        host.sh("ip link set lo up");
        host
    }

    /// Returns the path through which other processes can open the namespace.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Runs `work` in the namespace. Threads, processes and sockets that it creates stay in the namespace.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let run_in_namespace = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(run_in_namespace).join().unwrap())
    }

    /// Runs `work` in the namespace on a new runtime.
    pub fn block_on<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        self.enter(|| {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
        })
    }

    /// Runs `task` in the namespace until the returned runtime is dropped.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> tokio::runtime::Runtime {
        let build = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = self.enter(build).unwrap();
        runtime.spawn(task);
        runtime
    }

    /// Runs a shell script in the namespace and returns its standard output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let path = "/usr/sbin:/usr/bin:/sbin:/bin";
        let output =
            self.enter(|| Command::new("sh").env("PATH", path).args(["-ec", script]).output().unwrap());
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Creates a host that is connected to this one through the new interface `link`, with the routes that
    /// the `ptp` plug-in gives a pod. Each pair in `addresses` is an address of the new host and its gateway.
    pub fn attach(&self, link: &str, addresses: &[(&str, &str)]) -> NetnsHost {
        let peer = NetnsHost::create();
        self.sh(&format!("ip link add {link} up type veth peer name eth0 netns {}", peer.path()));
        peer.sh("ip link set eth0 up");
        for (address, gateway) in addresses {
            self.sh(&format!(
                "ip addr add {gateway} dev {link} nodad; ip route replace {address} dev {link}"
            ));
            peer.sh(&format!(
                "ip addr add {address} dev eth0 nodad; ip route add {gateway} dev eth0; ip route add default via {gateway}"
            ));
        }
        peer
    }

    /// Serves `port` over TCP and UDP. Each response contains `name` and the client's address.
    pub fn serve(&self, name: &'static str, port: u16) {
        let response_for = move |peer: SocketAddr| format!("{name} {}", peer.ip().to_canonical());
        let (listener, socket) =
            self.enter(|| (TcpListener::bind(("::", port)).unwrap(), UdpSocket::bind(("::", port)).unwrap()));
        std::thread::spawn(move || {
            while let Ok((mut stream, peer)) = listener.accept() {
                let _ = stream.write_all(response_for(peer).as_bytes());
            }
        });
        std::thread::spawn(move || {
            while let Ok((_, peer)) = socket.recv_from(&mut [0; 64]) {
                let _ = socket.send_to(response_for(peer).as_bytes(), peer);
            }
        });
    }

    /// Sends a request to `10.0.0.1:80`, `10.0.0.1:80 from 10.0.0.9` (with a fixed source address), `udp 10.0.0.1:53`,
    /// or `udp 10.0.0.1:53 from 4000` (with a fixed source port).
    /// Returns the response, `refused` or `dropped`.
    pub fn request(&self, target: &str, timeout: Duration) -> String {
        let response = self.enter(|| match target.strip_prefix("udp ") {
            None => match target.split_once(" from ") {
                Some((target, source)) => {
                    request_tcp(connect_from(source.parse().unwrap(), target.parse().unwrap(), timeout)?)
                }
                None => request_tcp(TcpStream::connect_timeout(&target.parse().unwrap(), timeout)?),
            },
            Some(target) => {
                let (target, port) = match target.split_once(" from ") {
                    Some((target, port)) => (target, port.parse().unwrap()),
                    None => (target, NEXT_PORT.fetch_add(1, Ordering::Relaxed)),
                };
                request_udp(target.parse().unwrap(), port, timeout)
            }
        });
        response.unwrap_or_else(|error| match error.kind() {
            ErrorKind::ConnectionRefused => "refused".to_owned(),
            ErrorKind::TimedOut | ErrorKind::WouldBlock => "dropped".to_owned(),
            other => other.to_string(),
        })
    }

    /// Asserts the result of [`NetnsHost::request`]. If `expected` is only a server name, any client address
    /// matches.
    #[track_caller]
    pub fn expect(&self, target: &str, expected: &str) {
        let response =
            self.request(target, if expected == "dropped" { NO_RESPONSE_TIMEOUT } else { TEST_TIMEOUT });
        let is_match = response == expected || response.starts_with(&format!("{expected} "));
        assert!(is_match, "{target}: got {response:?}, expected {expected:?}");
    }

    /// Repeats the request until the response starts with `expected`.
    #[track_caller]
    pub fn expect_eventually(&self, target: &str, expected: &str) {
        wait_until(&format!("{target} responds with {expected:?}"), || {
            self.request(target, NO_RESPONSE_TIMEOUT).starts_with(expected)
        });
    }
}

/// The standard library cannot bind a socket before it connects.
fn connect_from(source: IpAddr, target: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.bind(SocketAddr::new(source, 0))?;
        tokio::time::timeout(timeout, socket.connect(target)).await??.into_std()
    })?;
    stream.set_nonblocking(false)?;
    Ok(stream)
}

fn request_tcp(mut stream: TcpStream) -> io::Result<String> {
    stream.set_read_timeout(Some(TEST_TIMEOUT))?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn request_udp(target: SocketAddr, port: u16, timeout: Duration) -> io::Result<String> {
    let wildcard = if target.is_ipv4() { IpAddr::from([0u8; 4]) } else { IpAddr::from([0u8; 16]) };
    let socket = UdpSocket::bind((wildcard, port))?;
    socket.set_read_timeout(Some(NO_RESPONSE_TIMEOUT))?;
    socket.connect(target)?;
    let started = Instant::now();
    let mut buffer = [0; 64];
    loop {
        socket.send(b"?")?;
        match socket.recv(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock && started.elapsed() < timeout => {}
            received => return Ok(String::from_utf8_lossy(&buffer[..received?]).into_owned()),
        }
    }
}
