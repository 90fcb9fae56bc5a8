//! Block I/O counters and pressure stall information (PSI) of cgroups.

use std::collections::BTreeMap;
use std::fs;

use crate::resources::cgroups::CgroupManager;

/// Bytes read, bytes written, reads and writes, by device number (`major:minor`).
pub type DeviceCounters = BTreeMap<String, [u64; 4]>;

/// The time for which tasks have waited for a resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, serde::Serialize)]
pub struct PressureStall {
    /// In microseconds.
    pub total: u64,
    /// Percentages of the last 10, 60 and 300 seconds.
    pub avg10: f64,
    pub avg60: f64,
    pub avg300: f64,
}

/// Stalls of at least one task, and of all tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, serde::Serialize)]
pub struct PressureStats {
    pub some: PressureStall,
    pub full: PressureStall,
}

pub fn block_io(cgroups: &CgroupManager, path: &str) -> DeviceCounters {
    parse_block_io(|name| fs::read_to_string(cgroups.control_file(path, name)?).ok())
}

/// Returns the pressure on `cpu`, `memory` or `io`. Only cgroup v2 has it.
pub fn pressure(cgroups: &CgroupManager, path: &str, resource: &str) -> Option<PressureStats> {
    parse_pressure(&fs::read_to_string(cgroups.control_file(path, &format!("{resource}.pressure"))?).ok()?)
}

/// Returns a block device's path, such as `/dev/vda`.
pub fn device_path(number: &str) -> Option<String> {
    let attributes = fs::read_to_string(format!("/sys/dev/block/{number}/uevent")).ok()?;
    attributes.lines().find_map(|line| Some(format!("/dev/{}", line.strip_prefix("DEVNAME=")?)))
}

fn parse_block_io(file: impl Fn(&str) -> Option<String>) -> DeviceCounters {
    let mut devices = DeviceCounters::new();
    for (name, first_index, keys) in [
        ("io.stat", 0, &["rbytes", "wbytes", "rios", "wios"][..]),
        ("blkio.throttle.io_service_bytes_recursive", 0, &["Read", "Write"][..]),
        ("blkio.throttle.io_serviced_recursive", 2, &["Read", "Write"][..]),
    ] {
        for line in file(name).unwrap_or_default().lines() {
            let words: Vec<&str> = line.split([' ', '=']).collect();
            for pair in words.windows(2) {
                if let (Some(index), Ok(count)) =
                    (keys.iter().position(|key| *key == pair[0]), pair[1].parse::<u64>())
                {
                    devices.entry(words[0].to_owned()).or_default()[first_index + index] = count;
                }
            }
        }
    }
    devices
}

fn parse_pressure(text: &str) -> Option<PressureStats> {
    let stall = |kind: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(kind))?;
        let value = |key: &str| line.split(' ').find_map(|word| word.strip_prefix(key));
        Some(PressureStall {
            total: value("total=")?.parse().ok()?,
            avg10: value("avg10=")?.parse().ok()?,
            avg60: value("avg60=")?.parse().ok()?,
            avg300: value("avg300=")?.parse().ok()?,
        })
    };
    // Kernels before 5.13 have no `full` line for the CPU.
    Some(PressureStats { some: stall("some")?, full: stall("full").unwrap_or_default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_block_io_of_both_versions_and_pressure() {
        let v1 = [
            ("blkio.throttle.io_service_bytes_recursive", "8:0 Read 1\n8:0 Write 2\n8:0 Sync 9\nTotal 3\n"),
            ("blkio.throttle.io_serviced_recursive", "8:0 Read 3\n8:0 Write 4\nTotal 7\n"),
        ];
        let v2 = [("io.stat", "8:0 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=9 dios=9\n")];
        for files in [&v1[..], &v2[..]] {
            let actual =
                parse_block_io(|name| files.iter().find(|file| file.0 == name).map(|file| file.1.to_owned()));
            assert_eq!(actual, DeviceCounters::from([("8:0".to_owned(), [1, 2, 3, 4])]));
        }
        let some = PressureStall { total: 7, avg10: 0.5, avg60: 1.0, avg300: 2.0 };
        let actual = parse_pressure("some avg10=0.50 avg60=1.00 avg300=2.00 total=7\n");
        assert_eq!(actual, Some(PressureStats { some, full: PressureStall::default() }));
    }
}
