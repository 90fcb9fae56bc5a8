//! Injects faults into the lab's machines and network, and takes them away.

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dev_testkit::spawn_child;

use super::admin_port;
use super::model::{Fault, LinkFault, Machine, MachineFault};
use crate::production::lab::{Lab, address_of, eventually, machines, zone_of};

pub const CELL_API_PORT: u16 = 7001;

const LOSS_PERCENT: u32 = 20;

/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(200);

/// The faults that are in effect. Dropping it heals them.
pub struct FaultInjector<'a> {
    lab: &'a Lab,
    has_link_faults: bool,
    paused: Vec<Machine>,
    frozen: Vec<Machine>,
    /// The wirefilter process of each delayed machine.
    delayed: Vec<(Machine, Child)>,
}

impl<'a> FaultInjector<'a> {
    pub fn new(lab: &'a Lab) -> FaultInjector<'a> {
        FaultInjector {
            lab,
            has_link_faults: false,
            paused: Vec::new(),
            frozen: Vec::new(),
            delayed: Vec::new(),
        }
    }

    /// Returns the time at which the first fault began.
    pub fn inject(&mut self, faults: &[Fault]) -> Result<Instant> {
        for fault in faults {
            if let Fault::Machine(MachineFault::Delay, machine) = fault {
                self.start_wirefilter(machine)?;
            }
        }

        let started = Instant::now();
        for fault in faults {
            match *fault {
                Fault::Link { kind, ref from, ref to } => self.filter_packets(kind, from, to)?,
                Fault::Machine(MachineFault::Pause, machine) => {
                    self.lab.service("pause", [machine])?;
                    self.paused.push(machine);
                }
                Fault::Machine(MachineFault::Delay, machine) => {
                    self.lab.run(&format!("ip link set {machine} master slow-{machine}"))?;
                }
                Fault::Machine(MachineFault::Freeze, machine) => {
                    self.lab.disks.freeze(machine)?;
                    self.frozen.push(machine);
                }
            }
        }
        Ok(started)
    }

    /// Fails if loss or delay had no effect. The status need not name them, so no other check would notice.
    pub fn check_effect(&self) -> Result<()> {
        for (machine, _) in &self.delayed {
            let started = Instant::now();
            TcpStream::connect_timeout(
                &SocketAddr::from((address_of(machine), admin_port(machine))),
                20 * DELAY,
            )?;
            // The handshake is delayed in both directions, but wirefilter rounds its times.
            let elapsed = started.elapsed();
            ensure!(elapsed > DELAY * 3 / 2, "a connection to {machine} took only {elapsed:?}");
        }

        // A paused process sends nothing that could be lost.
        if self.has_link_faults && self.paused.is_empty() {
            let rules = self.lab.run("nft list table bridge faults")?;
            let has_matched = |rule: &str| rule.contains("counter") && !rule.contains("packets 0 ");
            ensure!(rules.lines().any(has_matched), "no packet was dropped: {rules}");
        }
        Ok(())
    }

    /// Takes all faults away, even if that fails for one of them.
    pub fn heal(&mut self) -> Result<()> {
        let lab = self.lab;
        let mut outcomes: Vec<_> = self.frozen.drain(..).map(|machine| lab.disks.thaw(machine)).collect();
        outcomes.extend(self.paused.drain(..).map(|machine| lab.service("resume", [machine])));
        if std::mem::take(&mut self.has_link_faults) {
            outcomes.push(lab.run("nft delete table bridge faults").map(drop));
        }

        for (machine, mut wirefilter) in self.delayed.drain(..) {
            let script = format!(
                "ip link set {machine} master zone-{}
                 for link in far near slow; do ip link delete $link-{machine}; done",
                zone_of(machine)
            );
            outcomes.push(lab.run(&script).map(drop));
            outcomes.push(wirefilter.kill().and_then(|()| wirefilter.wait()).map(drop).map_err(Into::into));
        }
        outcomes.into_iter().collect()
    }

    /// Drops packets on the bridge, so that the sender's kernel does not learn of it. A packet crosses up to three
    /// bridges, and the rule applies only at the receiver's port.
    fn filter_packets(&mut self, kind: LinkFault, from: &[Machine], to: &[Machine]) -> Result<()> {
        let share = match kind {
            LinkFault::Drop => String::new(),
            LinkFault::Loss => format!("numgen random mod 100 < {LOSS_PERCENT}"),
        };
        self.lab.run(&format!(
            r#"nft 'table bridge faults {{ chain forward {{ type filter hook forward priority 0
                 ip saddr {{ {} }} oifname {{ "{}" }} {share} counter drop; }}; }}'"#,
            address_list(from.iter().copied()),
            to.join(r#"", ""#),
        ))?;
        self.has_link_faults = true;
        Ok(())
    }

    /// Creates the bridge `slow-MACHINE`, which wirefilter connects to the machine's zone through two TAP devices.
    fn start_wirefilter(&mut self, machine: Machine) -> Result<()> {
        // wirefilter splits its argument at the first colon, so the URLs of the devices are in files.
        self.lab.run(&format!(
            "ip link add slow-{machine} up type bridge
             for end in near far; do
                 ip tuntap add $end-{machine} mode tap; echo tap://$end-{machine} > $end-{machine}.url
             done
             ip link set near-{machine} up master slow-{machine}; ip link set far-{machine} up master zone-{}",
            zone_of(machine)
        ))?;

        let mut wirefilter = Command::new("wirefilter");
        wirefilter.args(["--delay", &DELAY.as_millis().to_string()]);
        wirefilter.args(["--vde-plug", &format!("near-{machine}.url:far-{machine}.url")]);
        // It exits at the end of its input.
        wirefilter
            .current_dir(self.lab.path(""))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = spawn_child(wirefilter)
            .context("failed to start wirefilter; `cargo xtask packages` installs it")?;
        self.delayed.push((machine, child));

        let has_started =
            format!("for end in near far; do ip link show $end-{machine} | grep 'state UP'; done");
        eventually(|| self.lab.run(&has_started)).map(drop)
    }
}

impl Drop for FaultInjector<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.heal() {
            eprintln!("failed to heal the faults: {error:#}");
        }
    }
}

/// Runs `connect` while all of a cluster's `cells` except `target` refuse new connections from the gateways. A
/// connection to the cluster that is opened meanwhile therefore ends at `target`.
pub fn steer_to<T>(
    lab: &Lab,
    target: Machine,
    cells: &[Machine],
    connect: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let others: Vec<Machine> = cells.iter().copied().filter(|cell| *cell != target).collect();
    let on_others = |command: &str| {
        let others = others.join(" ");
        lab.run(&format!("for cell in {others}; do nsenter --net=/run/netns/$cell nft '{command}'; done"))
    };

    on_others(&format!(
        "table ip steering {{ chain input {{ type filter hook input priority 0
         ip saddr {{ {} }} tcp dport {CELL_API_PORT} tcp flags syn reject with tcp reset; }}; }}",
        address_list(machines("gateway"))
    ))?;
    let outcome = connect();
    on_others("delete table ip steering")?;
    outcome
}

fn address_list(machines: impl Iterator<Item = Machine>) -> String {
    machines.map(|machine| address_of(machine).to_string()).collect::<Vec<_>>().join(", ")
}
