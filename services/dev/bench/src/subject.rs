//! The API server under test: how clients reach it, and its processes.

use anyhow::Result;
pub use dev_testkit::usage::{CpuReading, cpu_ticks, proc_file_bytes, proc_status_bytes};
use dev_testkit::{ApiClient, Kubeconfig, TestFleet};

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
        CpuReading::read(&self.processes)
    }

    /// Waits until the server is idle, and returns the reading from the start of the idle period.
    pub async fn cpu_when_idle(&self) -> Result<CpuReading> {
        CpuReading::when_idle(&self.processes).await
    }

    /// Returns the total resident memory of the processes, excluding mapped files.
    pub fn memory_bytes(&self) -> Result<u64> {
        self.processes.iter().map(|pid| proc_status_bytes(*pid, "RssAnon:")).sum()
    }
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
