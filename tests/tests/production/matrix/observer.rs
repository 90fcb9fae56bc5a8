//! Watches the fleet as its operator does: through each manager's REST API, and through a real Prometheus with the
//! shipped alert rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dev_testkit::spawn_child;
use fleet_model::status::FleetProblem;
use jiff::Timestamp;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::admin_port;
use super::clients::Connection;
use super::model::{Machine, Naming};
use crate::production::lab::{Lab, address_of, eventually, machines, zone_of};

const PROMETHEUS_ADDRESS: &str = "127.0.0.1:9090";
const ALERT_RULES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../services/run/packaging/monitoring/alerts.yaml");

/// Shorter than in a real fleet, because each case waits for a scrape twice. It is also the timeout of a scrape.
const SCRAPE_INTERVAL: &str = "2s";

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A manager responds within ten seconds, unless it is paused or far from its database.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const NODE_LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/behind-nat";

/// A client of one manager, with the operator's token.
#[derive(Clone)]
pub struct ManagerApi {
    pub name: Machine,
    http: reqwest::Client,
    token: String,
}

impl ManagerApi {
    pub fn new(lab: &Lab, name: Machine) -> Result<ManagerApi> {
        let http = reqwest::Client::builder()
            .tls_certs_only(reqwest::Certificate::from_pem_bundle(&fs::read(lab.path("fleet-ca.pem"))?)?)
            .resolve("api.example.com", SocketAddr::from((address_of(name), 0)))
            .timeout(REQUEST_TIMEOUT)
            .build()?;
        Ok(ManagerApi { name, http, token: fs::read_to_string(lab.path("admin.token"))?.trim().to_owned() })
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        let request = self.http.get(format!("https://api.example.com:8443/api/v1/{path}"));
        Ok(request.bearer_auth(&self.token).send().await?.error_for_status()?.json().await?)
    }

    pub async fn problems(&self) -> Result<Vec<FleetProblem>> {
        Ok(serde_json::from_value(self.get("fleet/status").await?["problems"].take())?)
    }

    /// Returns the cells of a cluster, with the leader first. Fails if it has no leader, or its replicas are changing.
    pub async fn replicas(&self, cluster: &str) -> Result<Vec<Machine>> {
        let placement = self.get(&format!("organizations/acme/clusters/{cluster}/placement")).await?;
        let with_role = |role: &'static str| {
            let cells = placement["cells"].as_array().into_iter().flatten();
            let cells = cells.filter(move |cell| cell["role"] == role);
            cells.filter_map(|cell| machines("cell").find(|name| cell["cell"] == *name))
        };
        let cells: Vec<Machine> = with_role("leader").chain(with_role("member")).collect();
        ensure!(with_role("leader").count() == 1 && cells.len() == 3, "{cluster}: {placement}");
        Ok(cells)
    }

    /// Returns the downtime that the tenant sees for this month.
    pub async fn downtime(&self, cluster: &str) -> Result<Duration> {
        let availability = self.get(&format!("organizations/acme/clusters/{cluster}/availability")).await?;
        Ok(Duration::from_secs(availability["unavailable_seconds"].as_u64().context("no downtime")?))
    }
}

/// A pending or firing alert.
#[derive(Debug, Clone)]
pub struct Alert {
    pub name: String,
    labels: BTreeMap<String, String>,
}

impl Alert {
    /// Returns true if a label names the machine or its zone. The instance is only the source of the metric.
    fn concerns(&self, machine: Machine) -> bool {
        let zone = format!("zone/{}", zone_of(machine));
        let mut labels = self.labels.iter().filter(|(name, _)| *name != "instance");
        labels.any(|(_, value)| value.contains(machine) || *value == zone)
    }
}

/// A running Prometheus that scrapes all machines. Dropping it stops the server.
pub struct Prometheus {
    server: Child,
    http: reqwest::Client,
    /// The alerts that are computed from the last minutes, and therefore outlast their cause.
    pub lasting_alerts: BTreeSet<String>,
}

impl Prometheus {
    /// Starts the server, and waits until it has scraped every machine.
    pub fn start(lab: &Lab, runtime: &Runtime) -> Result<Prometheus> {
        let targets: Vec<String> =
            machines("").map(|name| format!("{}:{}", address_of(name), admin_port(name))).collect();
        let config = json!({
            "global": {"scrape_interval": SCRAPE_INTERVAL, "evaluation_interval": "1s"},
            "rule_files": [ALERT_RULES],
            "scrape_configs": [{"job_name": "roadstead", "static_configs": [{"targets": targets}]}],
        });
        fs::write(lab.path("prometheus.yaml"), config.to_string())?;

        let mut command = Command::new(dev_testkit::tool("prometheus", "prometheus")?);
        command.args(["--config.file=prometheus.yaml", "--storage.tsdb.path=prometheus"]);
        command.args(["--web.listen-address", PROMETHEUS_ADDRESS]);
        command.current_dir(lab.path("")).stderr(File::create(lab.path("prometheus.log"))?);
        let http = reqwest::Client::builder().timeout(REQUEST_TIMEOUT).build()?;
        let mut prometheus =
            Prometheus { server: spawn_child(command)?, http, lasting_alerts: BTreeSet::new() };

        let query = |path: &str| runtime.block_on(query_prometheus(&prometheus.http, path));
        eventually(|| {
            let up = query("query?query=sum(up)")?;
            let count = up["result"][0]["value"][1].as_str().and_then(|count| count.parse().ok());
            ensure!(count == Some(targets.len()), "not all targets are up: {up}");
            Ok(())
        })?;
        let groups = query("rules")?;
        let groups = groups["groups"].as_array().into_iter().flatten();
        let rules = groups.filter_map(|group| group["rules"].as_array()).flatten();
        let lasting = rules.filter(|rule| rule["query"].as_str().is_some_and(|query| query.contains('[')));
        prometheus.lasting_alerts =
            lasting.filter_map(|rule| Some(rule["name"].as_str()?.to_owned())).collect();
        Ok(prometheus)
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

async fn query_prometheus(http: &reqwest::Client, path: &str) -> Result<Value> {
    let response = http.get(format!("http://{PROMETHEUS_ADDRESS}/api/v1/{path}")).send().await?;
    Ok(response.error_for_status()?.json::<Value>().await?["data"].take())
}

async fn active_alerts(http: &reqwest::Client) -> Result<Vec<Alert>> {
    let mut data = query_prometheus(http, "alerts").await?;
    let parse = |alert: &mut Value| {
        let mut labels: BTreeMap<String, String> = serde_json::from_value(alert["labels"].take())?;
        Ok(Alert { name: labels.remove("alertname").context("no name")?, labels })
    };
    data["alerts"].as_array_mut().context("no alerts")?.iter_mut().map(parse).collect()
}

/// Everything that the operator could have seen during one case, oldest first.
#[derive(Debug, Default)]
pub struct Timeline {
    pub problems: BTreeMap<Machine, Vec<(Instant, Vec<FleetProblem>)>>,
    pub alerts: Vec<(Instant, Vec<Alert>)>,
    /// The leaders of each cluster, without repetitions.
    pub leaders: BTreeMap<&'static str, Vec<(Instant, Machine)>>,
    /// The time at which the node sent its last successful renewal of its Lease.
    pub node_renewed: Option<Timestamp>,
}

impl Timeline {
    /// Returns the first time by which each of `managers` had named the fault, and an alert for it had been pending.
    pub fn named_at(&self, naming: &Naming, managers: &[Machine]) -> Option<Instant> {
        let is_named = |problem: &FleetProblem| {
            let has_names =
                |subject: &Vec<Machine>| subject.iter().all(|name| problem.message.contains(name));
            naming.alerts.contains(&problem.alert.as_str()) && naming.subjects.iter().any(has_names)
        };
        // No metric has a label for each cluster.
        let is_concerned =
            |alert: &Alert, name: Machine| machines(name).next().is_none() || alert.concerns(name);
        let is_pending = |alert: &Alert| {
            let has_names = |subject: &Vec<Machine>| subject.iter().all(|name| is_concerned(alert, name));
            naming.alerts.contains(&alert.name.as_str()) && naming.subjects.iter().any(has_names)
        };

        let mut named_at = self.alerts.iter().find(|(_, alerts)| alerts.iter().any(is_pending))?.0;
        for manager in managers {
            let samples = self.problems.get(manager)?;
            named_at = named_at.max(samples.iter().find(|(_, problems)| problems.iter().any(is_named))?.0);
        }
        Some(named_at)
    }

    /// Fails unless the managers and Prometheus have responded after `since`, and last reported nothing but `ignored`.
    pub fn check_clear(&self, since: Instant, ignored: &BTreeSet<String>) -> Result<()> {
        for manager in machines("manager") {
            let last = self.problems.get(manager).and_then(|samples| samples.last());
            let (_, problems) =
                last.filter(|(at, _)| *at > since).with_context(|| format!("{manager} is silent"))?;
            ensure!(problems.is_empty(), "{manager} reports {problems:?}");
        }

        let (_, alerts) = self.alerts.last().filter(|(at, _)| *at > since).context("Prometheus is silent")?;
        ensure!(
            alerts.iter().all(|alert| ignored.contains(&alert.name)),
            "these alerts are active: {alerts:?}"
        );
        Ok(())
    }

    /// Describes the latest reports, for the message of a failed check.
    pub fn describe_last(&self) -> String {
        let problems = self.problems.iter().map(|(manager, samples)| {
            let messages = samples.last().into_iter().flat_map(|(_, problems)| problems);
            format!("{manager} says {:?}", messages.map(|problem| &problem.message).collect::<Vec<_>>())
        });
        let alerts = self.alerts.last().into_iter().flat_map(|(_, alerts)| alerts);
        let alerts: BTreeSet<&str> = alerts.map(|alert| alert.name.as_str()).collect();
        format!("{}; the alerts are {alerts:?}", problems.collect::<Vec<_>>().join("; "))
    }
}

/// Fills a [`Timeline`] in the background, until it is dropped.
pub struct Observer<'a> {
    pub timeline: Arc<Mutex<Timeline>>,
    runtime: &'a Runtime,
    tasks: JoinSet<()>,
}

impl<'a> Observer<'a> {
    /// Starts to follow the status and the alerts.
    pub fn start(runtime: &'a Runtime, managers: &[ManagerApi], prometheus: &Prometheus) -> Observer<'a> {
        let mut observer = Observer { timeline: Arc::default(), runtime, tasks: JoinSet::new() };
        for manager in managers {
            let name = manager.name;
            observer.poll(
                manager.clone(),
                |manager| async move { manager.problems().await },
                move |timeline, problems| {
                    timeline.problems.entry(name).or_default().push((Instant::now(), problems))
                },
            );
        }
        observer.poll(
            prometheus.http.clone(),
            |http| async move { active_alerts(&http).await },
            |timeline, alerts| timeline.alerts.push((Instant::now(), alerts)),
        );
        observer
    }

    pub fn follow_leader(&mut self, manager: &ManagerApi, cluster: &'static str, leader: Machine) {
        self.timeline.lock().leaders.insert(cluster, vec![(Instant::now(), leader)]);
        self.poll(
            manager.clone(),
            move |manager| async move { manager.replicas(cluster).await },
            move |timeline, cells| {
                let leaders = timeline.leaders.entry(cluster).or_default();
                leaders.push((Instant::now(), cells[0]));
                leaders.dedup_by_key(|(_, leader)| *leader);
            },
        );
    }

    pub fn follow_node_lease(&mut self, connection: &Connection) {
        self.poll(
            connection.clone(),
            |connection| async move {
                let lease: Value = connection.request(Method::GET, NODE_LEASE).send().await?.json().await?;
                Ok(lease["spec"]["renewTime"].as_str().context("no renewal")?.parse::<Timestamp>()?)
            },
            |timeline, renewed| timeline.node_renewed = timeline.node_renewed.max(Some(renewed)),
        );
    }

    /// Records each successful result of `fetch`. A source that keeps failing shows as a lack of samples.
    fn poll<S, T, F>(
        &mut self,
        source: S,
        fetch: impl Fn(S) -> F + Send + 'static,
        record: impl Fn(&mut Timeline, T) + Send + 'static,
    ) where
        S: Clone + Send + 'static,
        T: Send,
        F: Future<Output = Result<T>> + Send,
    {
        let timeline = self.timeline.clone();
        let task = async move {
            loop {
                let sample = fetch(source.clone());
                if let Ok(sample) = sample.await {
                    record(&mut timeline.lock(), sample);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        self.tasks.spawn_on(task, self.runtime.handle());
    }
}
