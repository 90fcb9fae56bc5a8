//! Counts the bytes of a fleet's TCP connections, with iproute2's `ss`.

use std::collections::HashMap;
use std::process::Command;

use anyhow::{Context, Result};
use dev_testkit::{TestFleet, stdout_of};

/// The headers of IPv4 and of TCP with timestamps. Clouds charge for them.
const HEADER_BYTES: u64 = 52;

/// The bytes that each accepted connection of some ports has carried in both directions, by its addresses.
pub struct TrafficReading {
    ports: Vec<u16>,
    bytes: HashMap<String, u64>,
}

impl TrafficReading {
    /// Reads the ports that cells call each other on. The managers' calls use them too, but are few.
    pub fn between_cells(fleet: &TestFleet) -> Result<TrafficReading> {
        let cells = 1..=u8::try_from(fleet.children("cell")?.len())?;
        let ports = cells.map(|number| Ok(fleet.cell_files(number).address("rpc")?.port()));
        TrafficReading::of_ports(ports.collect::<Result<_>>()?)
    }

    pub fn of_ports(ports: Vec<u16>) -> Result<TrafficReading> {
        let mut ss = Command::new("ss");
        ss.args(["--tcp", "--info", "--numeric", "--no-header", "--oneline", "state", "established"]);
        let listing = stdout_of(&mut ss).context("failed to run `ss`, which is part of iproute2")?;
        let bytes = listing.lines().filter_map(|line| parse_connection(line, &ports)).collect();
        Ok(TrafficReading { ports, bytes })
    }

    /// Returns the bytes since this reading, without those of connections that have been closed since.
    pub fn bytes_since(&self) -> Result<u64> {
        let current = TrafficReading::of_ports(self.ports.clone())?.bytes;
        let growth =
            |(name, bytes): (&String, &u64)| bytes.saturating_sub(*self.bytes.get(name).unwrap_or(&0));
        Ok(current.iter().map(growth).sum())
    }
}

/// Returns the addresses and the bytes of a connection, if its local port is one of `ports`.
fn parse_connection(line: &str, ports: &[u16]) -> Option<(String, u64)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, _, local, peer, details @ ..] = fields.as_slice() else { return None };
    let port = local.rsplit_once(':')?.1.parse().ok()?;

    // `ss` leaves out counters that are 0.
    let counter = |name: &str| -> u64 {
        details.iter().find_map(|field| field.strip_prefix(name)?.parse().ok()).unwrap_or(0)
    };
    let headers = HEADER_BYTES * (counter("segs_out:") + counter("segs_in:"));
    let bytes = counter("bytes_sent:") + counter("bytes_received:") + headers;
    ports.contains(&port).then(|| (format!("{local} {peer}"), bytes))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    #[ignore = "needs iproute2; run `cargo xtask test --system`"]
    fn counts_both_directions_of_a_connection_once() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).unwrap();
        let mut server = listener.accept().unwrap().0;
        let reading = TrafficReading::of_ports(vec![address.port()]).unwrap();

        client.write_all(&[0; 1000]).unwrap();
        server.read_exact(&mut [0; 1000]).unwrap();
        server.write_all(&[0; 500]).unwrap();
        client.read_exact(&mut [0; 500]).unwrap();
        let headers = reading.bytes_since().unwrap() - 1500;
        assert!((2 * HEADER_BYTES..=4 * HEADER_BYTES).contains(&headers), "{headers}");
    }
}
