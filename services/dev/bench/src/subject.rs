//! What is measured: an API server as its clients reach it, and the processes it consists of.

use anyhow::{Context, Result};
use dev_testkit::{ApiClient, Fleet, Kubeconfig};

pub struct Subject {
    access: Access,
    processes: Vec<i32>,
}

enum Access {
    Certificate(Box<Kubeconfig>),
    Token { url: String, token: String },
}

impl Subject {
    /// One cluster of a fleet: all that its requests go through.
    pub fn cluster(fleet: &Fleet, config: Kubeconfig) -> Result<Subject> {
        let mut processes = fleet.children("cell")?;
        processes.extend(fleet.children("gateway")?);
        Ok(Subject { access: Access::Certificate(Box::new(config)), processes })
    }

    /// Any other, with what it keeps its objects in.
    pub fn other(url: &str, token: &str, processes: &[i32]) -> Subject {
        let access = Access::Token { url: url.trim_end_matches('/').to_owned(), token: token.to_owned() };
        Subject { access, processes: processes.to_vec() }
    }

    /// A client with connections of its own.
    pub fn client(&self) -> Result<ApiClient> {
        match &self.access {
            Access::Certificate(config) => ApiClient::new(config),
            Access::Token { url, token } => ApiClient::with_token(url, token),
        }
    }

    /// Hundredths of a second of CPU that they have used together.
    pub fn cpu_ticks(&self) -> Result<u64> {
        self.processes.iter().map(|pid| cpu_ticks(*pid)).sum()
    }

    /// What they hold in memory, files that are mapped into it aside.
    pub fn memory_bytes(&self) -> Result<u64> {
        self.processes.iter().map(|pid| status(*pid, "RssAnon:")).sum()
    }
}

/// `USER_HZ` is 100 on Linux.
pub fn cpu_ticks(pid: i32) -> Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, rest) = stat.rsplit_once(") ").context("no stat")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    Ok(fields[11].parse::<u64>()? + fields[12].parse::<u64>()?)
}

/// A figure in `/proc/PID/status`, in bytes.
pub fn status(pid: i32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with(field)).context("no such field")?;
    let kib: u64 = line.split_whitespace().nth(1).context("the field has no value")?.parse()?;
    Ok(kib * 1024)
}
