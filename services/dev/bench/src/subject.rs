//! The API server under test: how clients reach it, and its processes.

use std::collections::HashMap;
use std::ffi::OsString;
use std::time::Duration;

use anyhow::{Context, Result};
use dev_testkit::{ApiClient, Kubeconfig, TestFleet};

/// A server is idle if it uses less than a tenth of a core for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(100);
/// Ends the wait for a server whose background work never stops.
const MAX_IDLE_WINDOWS: usize = 50;

pub struct ServerUnderTest {
    access: ServerCredentials,
    /// Access that bypasses the gateway, to each replica that does not lead.
    followers: Vec<Kubeconfig>,
    processes: Vec<i32>,
}

enum ServerCredentials {
    Certificate(Box<Kubeconfig>),
    Token { url: String, token: String },
}

impl ServerUnderTest {
    /// Targets one cluster of a fleet. Resource usage covers the cells, the gateways and the manager.
    pub fn cluster(fleet: &TestFleet, config: Kubeconfig) -> Result<ServerUnderTest> {
        let mut processes = fleet.children("cell")?;
        processes.extend(fleet.children("gateway")?);
        // The manager runs in the process of `roadstead up`.
        processes.push(fleet.pid()?.as_raw());
        let access = ServerCredentials::Certificate(Box::new(config));
        Ok(ServerUnderTest { access, followers: Vec::new(), processes })
    }

    pub fn with_followers(self, followers: Vec<Kubeconfig>) -> ServerUnderTest {
        ServerUnderTest { followers, ..self }
    }

    /// Targets another API server. `processes` must include its database.
    pub fn external(url: &str, token: &str, processes: &[i32]) -> ServerUnderTest {
        let access =
            ServerCredentials::Token { url: url.trim_end_matches('/').to_owned(), token: token.to_owned() };
        ServerUnderTest { access, followers: Vec::new(), processes: processes.to_vec() }
    }

    /// Creates a client with its own connections.
    pub fn client(&self) -> Result<ApiClient> {
        match &self.access {
            ServerCredentials::Certificate(config) => ApiClient::new(config),
            ServerCredentials::Token { url, token } => ApiClient::with_token(url, token),
        }
    }

    /// Like [`ServerUnderTest::client`], but consecutive numbers connect to different followers, if there are any.
    pub fn follower_client(&self, number: usize) -> Result<ApiClient> {
        self.followers.iter().cycle().nth(number).map_or_else(|| self.client(), ApiClient::new)
    }

    /// Returns the total CPU time of the processes, in ticks of 10 ms.
    pub fn cpu_ticks(&self) -> Result<u64> {
        self.processes.iter().map(|pid| cpu_ticks(*pid)).sum()
    }

    pub fn processes(&self) -> &[i32] {
        &self.processes
    }

    /// Reads the CPU time of the processes precisely enough to measure a single request.
    pub fn cpu(&self) -> Result<CpuReading> {
        let mut threads = HashMap::new();
        for pid in &self.processes {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
                // A thread may exit during the scan.
                let Ok(stat) = std::fs::read_to_string(thread.path().join("schedstat")) else { continue };
                let [nanos, _, switches] = stat.split_whitespace().collect::<Vec<_>>()[..] else { continue };
                let usage = ThreadUsage { nanos: nanos.parse()?, switches: switches.parse()? };
                threads.insert(thread.file_name(), usage);
            }
        }
        // User and system time are rounded separately.
        let rounding_ticks = 2 * self.processes.len() as u64;
        Ok(CpuReading { threads, ticks: self.cpu_ticks()?, rounding_ticks })
    }

    /// Waits until the server is idle, and returns the reading from the start of the idle period.
    pub async fn cpu_when_idle(&self) -> Result<CpuReading> {
        let mut reading = self.cpu()?;
        for _ in 0..MAX_IDLE_WINDOWS {
            tokio::time::sleep(IDLE_WINDOW).await;
            let next = self.cpu()?;
            if next.since(&reading) < IDLE_WINDOW / 10 {
                break;
            }
            reading = next;
        }
        Ok(reading)
    }

    /// Returns the total resident memory of the processes, excluding mapped files.
    pub fn memory_bytes(&self) -> Result<u64> {
        self.processes.iter().map(|pid| proc_status_bytes(*pid, "RssAnon:")).sum()
    }
}

/// The CPU time of a server's processes at one moment.
pub struct CpuReading {
    threads: HashMap<OsString, ThreadUsage>,
    ticks: u64,
    /// The largest possible error in a difference of `ticks`.
    rounding_ticks: u64,
}

#[derive(Clone, Copy, Default)]
struct ThreadUsage {
    nanos: u64,
    /// The number of times that the thread got a CPU.
    switches: u64,
}

impl CpuReading {
    /// Returns the CPU time used since `earlier`. The threads' counters are exact, but omit threads that have
    /// exited. The processes' ticks include those, but are coarse. The result is the larger of the two lower
    /// bounds.
    pub fn since(&self, earlier: &CpuReading) -> Duration {
        let nanos = self.growth_since(earlier, |usage| usage.nanos);
        let ticks = self.ticks.saturating_sub(earlier.ticks + self.rounding_ticks);
        Duration::from_nanos(nanos).max(Duration::from_millis(10 * ticks))
    }

    /// Returns the number of context switches since `earlier`, without those of threads that have exited.
    pub fn switches_since(&self, earlier: &CpuReading) -> u64 {
        self.growth_since(earlier, |usage| usage.switches)
    }

    fn growth_since(&self, earlier: &CpuReading, counter: fn(ThreadUsage) -> u64) -> u64 {
        let growth = self.threads.iter().map(|(thread, usage)| {
            counter(*usage).saturating_sub(counter(earlier.threads.get(thread).copied().unwrap_or_default()))
        });
        growth.sum()
    }
}

/// Returns the user and system CPU time of a process, in ticks of 10 ms (`USER_HZ` is 100 on Linux).
pub fn cpu_ticks(pid: i32) -> Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, rest) = stat.rsplit_once(") ").context("no stat")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    Ok(fields[11].parse::<u64>()? + fields[12].parse::<u64>()?)
}

/// The time that all CPUs of the machine have spent, in ticks.
pub struct MachineTicks {
    idle: u64,
    total: u64,
}

impl MachineTicks {
    pub fn read() -> Result<MachineTicks> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        // See proc_stat(5). The fourth and fifth numbers are idle time and the wait for I/O.
        let ticks: Vec<u64> =
            stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<_, _>>()?;
        Ok(MachineTicks { idle: ticks[3] + ticks[4], total: ticks.iter().sum() })
    }

    pub fn idle_share_since(&self, earlier: &MachineTicks) -> f64 {
        (self.idle - earlier.idle) as f64 / (self.total - earlier.total) as f64
    }
}

/// Reads a size from `/proc/PID/status`, in bytes.
pub fn proc_status_bytes(pid: i32, field: &str) -> Result<u64> {
    proc_file_bytes(pid, "status", field)
}

/// Reads a size from a file in `/proc/PID` that has the format of `status`, in bytes.
pub fn proc_file_bytes(pid: i32, file: &str, field: &str) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find(|line| line.starts_with(field)).context("no such field")?;
    let kib: u64 = line.split_whitespace().nth(1).context("the field has no value")?.parse()?;
    Ok(kib * 1024)
}
