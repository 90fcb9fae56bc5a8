//! The API server under test: how clients reach it, and its processes.

use anyhow::{Context, Result};
use dev_testkit::{ApiClient, Kubeconfig, TestFleet};

pub struct ServerUnderTest {
    access: ServerCredentials,
    processes: Vec<i32>,
}

enum ServerCredentials {
    Certificate(Box<Kubeconfig>),
    Token { url: String, token: String },
}

impl ServerUnderTest {
    /// Targets one cluster of a fleet. Resource usage covers the cells and gateways.
    pub fn cluster(fleet: &TestFleet, config: Kubeconfig) -> Result<ServerUnderTest> {
        let mut processes = fleet.children("cell")?;
        processes.extend(fleet.children("gateway")?);
        Ok(ServerUnderTest { access: ServerCredentials::Certificate(Box::new(config)), processes })
    }

    /// Targets another API server. `processes` must include its database.
    pub fn external(url: &str, token: &str, processes: &[i32]) -> ServerUnderTest {
        let access =
            ServerCredentials::Token { url: url.trim_end_matches('/').to_owned(), token: token.to_owned() };
        ServerUnderTest { access, processes: processes.to_vec() }
    }

    /// Creates a client with its own connections.
    pub fn client(&self) -> Result<ApiClient> {
        match &self.access {
            ServerCredentials::Certificate(config) => ApiClient::new(config),
            ServerCredentials::Token { url, token } => ApiClient::with_token(url, token),
        }
    }

    /// Returns the total CPU time of the processes, in ticks of 10 ms.
    pub fn cpu_ticks(&self) -> Result<u64> {
        self.processes.iter().map(|pid| cpu_ticks(*pid)).sum()
    }

    /// Returns the total resident memory of the processes, excluding mapped files.
    pub fn memory_bytes(&self) -> Result<u64> {
        self.processes.iter().map(|pid| proc_status_bytes(*pid, "RssAnon:")).sum()
    }
}

/// Returns the user and system CPU time of a process, in ticks of 10 ms (`USER_HZ` is 100 on Linux).
pub fn cpu_ticks(pid: i32) -> Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, rest) = stat.rsplit_once(") ").context("no stat")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    Ok(fields[11].parse::<u64>()? + fields[12].parse::<u64>()?)
}

/// Reads a size from `/proc/PID/status`, in bytes.
pub fn proc_status_bytes(pid: i32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with(field)).context("no such field")?;
    let kib: u64 = line.split_whitespace().nth(1).context("the field has no value")?.parse()?;
    Ok(kib * 1024)
}
