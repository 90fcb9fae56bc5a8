//! Reads the CPU time and the memory of processes from `/proc`, for benchmarks.

use std::collections::HashMap;
use std::ffi::OsString;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A server is idle if it uses less than a tenth of a core for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(100);
/// Ends the wait for a server whose background work never stops.
const MAX_IDLE_WINDOWS: usize = 50;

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
    /// Reads the CPU time of the processes precisely enough to measure a single request.
    pub fn read(pids: &[i32]) -> Result<CpuReading> {
        let mut threads = HashMap::new();
        for pid in pids {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
                // A thread may exit during the scan.
                let Ok(stat) = std::fs::read_to_string(thread.path().join("schedstat")) else { continue };
                let [nanos, _, switches] = stat.split_whitespace().collect::<Vec<_>>()[..] else { continue };
                let usage = ThreadUsage { nanos: nanos.parse()?, switches: switches.parse()? };
                threads.insert(thread.file_name(), usage);
            }
        }
        // User and system time are rounded separately.
        let rounding_ticks = 2 * pids.len() as u64;
        let ticks = pids.iter().map(|pid| cpu_ticks(*pid)).sum::<Result<u64>>()?;
        Ok(CpuReading { threads, ticks, rounding_ticks })
    }

    /// Waits until the processes are idle, and returns the reading from the start of the idle period.
    pub async fn when_idle(pids: &[i32]) -> Result<CpuReading> {
        let mut reading = CpuReading::read(pids)?;
        for _ in 0..MAX_IDLE_WINDOWS {
            tokio::time::sleep(IDLE_WINDOW).await;
            let next = CpuReading::read(pids)?;
            if next.since(&reading) < IDLE_WINDOW / 10 {
                break;
            }
            reading = next;
        }
        Ok(reading)
    }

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

/// Raises this process's limit on open files to the hard limit, and returns it.
pub fn raise_file_limit() -> Result<u64> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    maximum.context("the limit on open files is unknown")
}
