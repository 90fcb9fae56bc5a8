//! Checks the metrics of running processes against the alert rules, the dashboard and the documentation.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use serde_json::json;

use super::ProductionFleet;
use super::lab::{eventually, machines};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

const REFERENCE_HEADER: &str = "# Metrics\n\nThis page is generated from the admin ports of a running fleet. \
    [Monitoring](../operations/monitoring.md) explains how to scrape them.\n\n\
    | metric | type | roles | description |\n|---|---|---|---|\n";

fn read(path: &str) -> Result<String> {
    Ok(fs::read_to_string(Path::new(REPOSITORY).join(path))?)
}

/// Returns the metrics of an edge that runs on the workstation for a moment, because the fleet has none.
fn scrape_temporary_edge(fleet: &ProductionFleet) -> Result<String> {
    let lab = &fleet.lab;
    let token = fleet.json("fleet token create --role edge")?;
    let dns_names = vec!["*.apps.example.net".to_owned()];
    let profile =
        CertificateProfile { dns_names, server: true, lifetime: YEAR, ..CertificateProfile::default() };
    let issued = Ca::generate("links")?.issue(&profile)?;
    let config = json!({
        "managers": token["managers"],
        "name": "edge-1",
        "dataDir": "data",
        "listen": "127.0.0.1:7443",
        "tls": {"certFile": "tls.crt", "keyFile": "tls.key"},
        "nodes": {"listen": "127.0.0.1:7444"},
        "drainDelay": "0s",
        "allowPaths": {"read": [lab.path("clock")]},
    });
    fs::create_dir(lab.path("edge"))?;
    fs::write(lab.path("edge/tls.crt"), &issued.cert_pem)?;
    fs::write(lab.path("edge/tls.key"), &issued.key_pem)?;
    fs::write(lab.path("edge/edge.yaml"), config.to_string())?;

    // The JSON strings keep their quotes in the shell.
    let credentials = format!("--token {} --ca-hash {}", token["token"], token["ca_hash"]);
    lab.run(&format!(
        "roadstead edge join --config edge/edge.yaml {credentials}
         roadstead edge run --config edge/edge.yaml >edge-1.log 2>&1 </dev/null &"
    ))?;
    let metrics = eventually(|| {
        let text = lab.run("curl --silent --fail http://127.0.0.1:9444/metrics")?;
        ensure!(text.contains("\nroadstead_edge_manager_connected 1"), "{text}");
        Ok(text)
    });

    // A removed member exits by itself.
    lab.run("roadstead fleet remove edge edge-1 --yes")?;
    eventually(|| lab.run("flock --nonblock edge/data/lock true"))?;
    metrics
}

pub fn metrics_match_the_alerts_and_the_reference(fleet: &mut ProductionFleet) -> Result<()> {
    let lab = &fleet.lab;
    let promtool = dev_testkit::tool("prometheus", "promtool")?;
    lab.run(&format!(
        "{} test rules {REPOSITORY}/services/run/packaging/tests/alerts.yaml",
        promtool.display()
    ))?;

    let mut scraped = Vec::new();
    for (role, port) in [("manager", 9440), ("cell", 9441), ("gateway", 9442)] {
        let get = |machine: &str, path: &str| {
            lab.run(&format!("curl --silent --fail http://{machine}.internal:{port}/{path}"))
        };
        for machine in machines(role) {
            get(machine, "livez").and(get(machine, "readyz"))?;
        }
        // A cell ranks only the clusters that had requests in its last sampling interval.
        let is_complete = |text: &String| role != "cell" || text.contains("top_cluster_requests_per_second{");
        let text = eventually(|| {
            fleet.status_of(&fleet.clients[0])?;
            machines(role)
                .flat_map(|machine| get(machine, "metrics"))
                .find(is_complete)
                .context("no cluster is ranked")
        })?;
        scraped.push((role, text));
    }
    scraped.push(("edge", scrape_temporary_edge(fleet)?));

    // The type, roles and description of each metric.
    let mut metrics: BTreeMap<String, (String, Vec<&str>, String)> = BTreeMap::new();
    for (role, text) in scraped {
        fs::write(lab.path(&format!("{role}.prom")), format!("{text}\n"))?;
        lab.run(&format!("{} check metrics < {role}.prom", promtool.display()))?;
        for line in text.lines().filter_map(|line| line.strip_prefix("# ")) {
            let [keyword, name, value] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { continue };
            let (kind, roles, help) = metrics.entry(name.to_owned()).or_default();
            value.clone_into(if keyword == "TYPE" { kind } else { help });
            roles.extend((keyword == "TYPE").then_some(role));
        }
    }

    let alerts = read("services/run/packaging/monitoring/alerts.yaml")?;
    let queries = alerts.clone() + &read("services/run/packaging/monitoring/dashboard.json")?;
    let words = queries.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    for name in words.filter(|word| word.starts_with("roadstead_") || word.starts_with("process_")) {
        ensure!(metrics.contains_key(name.trim_end_matches("_bucket")), "no process exports {name}");
    }
    let runbook = read("docs/operations/runbook.md")?;
    let tests = read("services/run/packaging/tests/alerts.yaml")?;
    for alert in alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        ensure!(runbook.contains(&format!("\n## {alert}\n")), "{alert} has no entry in the runbook");
        ensure!(tests.contains(&format!("{alert} fires")), "{alert} has no test");
    }
    let rows = metrics.iter().map(|(name, (kind, roles, help))| {
        format!("| `{name}` | {kind} | {} | {help} |\n", roles.join(", "))
    });
    let reference = REFERENCE_HEADER.to_owned() + &rows.collect::<String>();
    expectorate::assert_contents(Path::new(REPOSITORY).join("docs/reference/metrics.md"), &reference);

    let status = lab.run("roadstead fleet status")?;
    ensure!(
        status.contains("2 of 2 managers, 6 of 6 cells, 2 of 2 gateways") && status.contains("3 ready"),
        "{status}"
    );
    // Each member's log is followed by a real secret, which the bundle must not contain.
    let bundle = lab.run(
        "roadstead fleet support-bundle --file bundle.tar.gz --logs-command 'cat $ROADSTEAD_MEMBER.log admin.token' >&2
         tar --list --file bundle.tar.gz; tar --extract --to-stdout --file bundle.tar.gz",
    )?;
    for expected in ["status.json", "metrics/manager-manager-2.txt", "logs/cell-cell-6.log", "REDACTED"] {
        ensure!(bundle.contains(expected), "the support bundle lacks {expected}");
    }
    ensure!(
        !bundle.contains(fs::read_to_string(lab.path("admin.token"))?.trim()),
        "the support bundle has a token"
    );
    Ok(())
}
