//! Network namespaces for tests and benches that send real packets.
//!
//! A [`Host`] is a namespace without a name, held by a descriptor: it cannot collide with another test's and
//! ends with the process, however that ends. Everything here panics on failure, as a test wants it.
//!
//! Not here: containers, or anything of Kubernetes.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns, unshare};

/// For what should happen. Long, since only a failing test waits that long.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// For what should not happen. Short: a slow machine can only make that look true.
const SILENCE: Duration = Duration::from_millis(200);

/// Source ports of datagrams. One that the kernel chose might be that of an earlier flow, which is still tracked.
static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);

/// False, and said so, without root.
pub fn is_available() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        eprintln!("skipped: needs root");
    }
    root
}

/// Waits until something is so.
#[track_caller]
pub fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "timed out after {PATIENCE:?} waiting until: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A node, a pod or a router. It forwards packets of both families.
pub struct Host(File);

impl Host {
    /// A namespace with nothing but its loopback interface.
    pub fn create() -> Host {
        let made = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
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
        let host = Host(made.join().unwrap());
        host.sh("ip link set lo up");
        host
    }

    /// Where other processes find the namespace.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Runs `work` inside. Threads, processes and sockets that it makes stay there.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    /// Runs `work` inside, on a runtime of its own.
    pub fn block_on<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        self.enter(|| {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
        })
    }

    /// Runs `task` inside until what is returned is dropped.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> tokio::runtime::Runtime {
        let build = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = self.enter(build).unwrap();
        runtime.spawn(task);
        runtime
    }

    /// What a shell script prints inside.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let path = "/usr/sbin:/usr/bin:/sbin:/bin";
        let output =
            self.enter(|| Command::new("sh").env("PATH", path).args(["-ec", script]).output().unwrap());
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// A new host behind this one's new interface `link`, routed as the plug-in `ptp` routes a pod. Each pair
    /// is an address of the new host and its gateway.
    pub fn attach(&self, link: &str, addresses: &[(&str, &str)]) -> Host {
        let other = Host::create();
        self.sh(&format!("ip link add {link} up type veth peer name eth0 netns {}", other.path()));
        other.sh("ip link set eth0 up");
        for (address, gateway) in addresses {
            self.sh(&format!(
                "ip addr add {gateway} dev {link} nodad; ip route replace {address} dev {link}"
            ));
            other.sh(&format!(
                "ip addr add {address} dev eth0 nodad; ip route add {gateway} dev eth0; ip route add default via {gateway}"
            ));
        }
        other
    }

    /// Answers on `port`, over TCP and UDP, with `name` and the address that asked.
    pub fn serve(&self, name: &'static str, port: u16) {
        let answer = move |peer: SocketAddr| format!("{name} {}", peer.ip().to_canonical());
        let (listener, socket) =
            self.enter(|| (TcpListener::bind(("::", port)).unwrap(), UdpSocket::bind(("::", port)).unwrap()));
        std::thread::spawn(move || {
            while let Ok((mut stream, peer)) = listener.accept() {
                let _ = stream.write_all(answer(peer).as_bytes());
            }
        });
        std::thread::spawn(move || {
            while let Ok((_, peer)) = socket.recv_from(&mut [0; 64]) {
                let _ = socket.send_to(answer(peer).as_bytes(), peer);
            }
        });
    }

    /// Asks `10.0.0.1:80`, `udp 10.0.0.1:53`, or `udp 10.0.0.1:53 from 4000` for a fixed source port. Returns the
    /// answer, `refused` or `dropped`.
    pub fn ask(&self, to: &str, patience: Duration) -> String {
        let answer = self.enter(|| match to.strip_prefix("udp ") {
            None => ask_tcp(to.parse().unwrap(), patience),
            Some(to) => {
                let (to, port) = match to.split_once(" from ") {
                    Some((to, port)) => (to, port.parse().unwrap()),
                    None => (to, NEXT_PORT.fetch_add(1, Ordering::Relaxed)),
                };
                ask_udp(to.parse().unwrap(), port, patience)
            }
        });
        answer.unwrap_or_else(|error| match error.kind() {
            ErrorKind::ConnectionRefused => "refused".to_owned(),
            ErrorKind::TimedOut | ErrorKind::WouldBlock => "dropped".to_owned(),
            other => other.to_string(),
        })
    }

    /// Asserts what [`Host::ask`] returns; a name alone stands for that name with any address.
    #[track_caller]
    pub fn expect(&self, to: &str, expected: &str) {
        let answer = self.ask(to, if expected == "dropped" { SILENCE } else { PATIENCE });
        let fits = answer == expected || answer.starts_with(&format!("{expected} "));
        assert!(fits, "{to}: got {answer:?}, expected {expected:?}");
    }

    /// Asks until the answer begins with `expected`.
    #[track_caller]
    pub fn expect_soon(&self, to: &str, expected: &str) {
        until(&format!("{to} responds with {expected:?}"), || self.ask(to, SILENCE).starts_with(expected));
    }
}

fn ask_tcp(to: SocketAddr, patience: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, patience)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

fn ask_udp(to: SocketAddr, port: u16, patience: Duration) -> io::Result<String> {
    let any = if to.is_ipv4() { IpAddr::from([0u8; 4]) } else { IpAddr::from([0u8; 16]) };
    let socket = UdpSocket::bind((any, port))?;
    socket.set_read_timeout(Some(SILENCE))?;
    socket.connect(to)?;
    let (started, mut buffer) = (Instant::now(), [0; 64]);
    loop {
        socket.send(b"?")?;
        match socket.recv(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock && started.elapsed() < patience => {}
            received => return Ok(String::from_utf8_lossy(&buffer[..received?]).into_owned()),
        }
    }
}
