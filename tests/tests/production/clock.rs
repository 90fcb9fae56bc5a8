//! Moves the wall clock of every Roadstead process past the lifetime of all their certificates.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use jiff::{SignedDuration, Timestamp};

use super::ProductionFleet;
use super::lab::eventually;

const STEP_DAYS: i64 = 10;

/// A member renews its certificate with 45 days left, so no step begins with fewer days than this.
const MIN_REMAINING_DAYS: i64 = 40;

/// The processes read the clock's file once a second. A manager leaves an old connection at the cell's next report,
/// which is due within 2.5 s, and it has two steps for that.
const STEP_TIME: Duration = Duration::from_millis(1500);

pub fn four_hundred_days_pass(fleet: &mut ProductionFleet) -> Result<()> {
    let process_ids = fleet.lab.run("cat *.pid")?;
    for days in (STEP_DAYS..=400).step_by(STEP_DAYS as usize) {
        fs::write(fleet.lab.path("clock/offset.new"), format!("+{days}d"))?;
        fs::rename(fleet.lab.path("clock/offset.new"), fleet.lab.path("clock/offset"))?;
        std::thread::sleep(STEP_TIME);

        // In ten real days a member would have thousands of chances to renew, so wait for it here.
        let required = Timestamp::now() + SignedDuration::from_hours((days + MIN_REMAINING_DAYS) * 24);
        eventually(|| {
            for member in fleet.json("fleet members")?["items"].as_array().context("no members")? {
                let expiry: Timestamp =
                    member["certificate_expires_at"].as_str().unwrap_or_default().parse()?;
                ensure!(expiry > required, "the certificate of {} expires at {expiry}", member["name"]);
            }
            Ok(())
        })
        .with_context(|| format!("day {days}"))?;
    }

    // A manager replaces its connections to the cells before their certificates expire. A handshake may still fail with
    // the alert `CertificateExpired`: a renewed certificate is not yet valid for a process that is one step behind.
    let lost = fleet.lab.run("sed -n '/cell is unreachable.*certificate has expired/p' manager-*.log")?;
    ensure!(lost.trim().is_empty(), "{lost}");

    fleet.lab.run("roadstead cluster create late --org acme --timeout 30s")?;
    for cluster in ["late", "blog", "wiki", "shop"] {
        let body = r#"{"metadata": {"name": "day-400"}}"#;
        let arguments = format!("--json '{body}'");
        curl(fleet, cluster, super::CONFIG_MAPS, &arguments).context(cluster)?;
    }

    // This needs the node's client and serving certificates, and the API server's certificate for kubelets.
    let log = eventually(|| curl(fleet, "shop", "/api/v1/namespaces/default/pods/web/log", ""))?;
    ensure!(log.contains("listens"), "{log}");

    ensure!(fleet.lab.run("cat *.pid")? == process_ids, "a process was restarted");
    super::guide::wait_until_healthy(&fleet.lab)
}

/// Sends a request with a new kubeconfig. kubectl cannot be used, because Go programs ignore libfaketime.
fn curl(fleet: &ProductionFleet, cluster: &str, path: &str, arguments: &str) -> Result<String> {
    fleet.lab.run(&format!(
        r#"roadstead cluster kubeconfig --certificate {cluster} --org acme > new.kubeconfig
        field() {{ sed -n "s/^ *$1: //p" new.kubeconfig | tr -d '"'; }}
        for name in certificate-authority client-certificate client-key; do field $name-data | base64 -d > $name; done
        curl --silent --show-error --fail-with-body --cacert certificate-authority --cert client-certificate \
            --key client-key {arguments} "$(field server){path}""#
    ))
}
