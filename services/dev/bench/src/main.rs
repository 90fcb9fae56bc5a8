//! Measured figures of a real fleet, printed as a table.
//!
//! Each row says what was measured, over how many, and the aim it is held against. A figure that misses
//! its aim is printed, not hidden; nothing here passes or fails.

mod archive;
mod beside;
mod cell;
mod cloud;
mod console;
mod density;
mod etcd;
mod failover;
mod load;
mod node;
mod replicas;
mod rows;
mod scheduling;
mod server;
mod services;
mod store;
mod subject;
mod table;
mod workloads;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Parser;
use dev_testkit::{Fleet, Options};

use crate::subject::Subject;
use crate::table::{Row, print, print_pairs};

/// What `--only` takes.
const SECTIONS: &[&str] = &[
    "cell",
    "replicas",
    "first-write",
    "failover",
    "hibernated",
    "heartbeats",
    "churn",
    "puts",
    "groups",
    "restart",
    "archive",
    "services",
    "node",
    "deployment",
    "namespace",
    "idle",
    "scheduling",
];

#[derive(Debug, Parser)]
#[command(name = "bench", about = "Start a fleet from a release build and benchmark it")]
struct Arguments {
    /// The binary to measure
    #[arg(long)]
    binary: PathBuf,
    /// Measure these sections and no others
    #[arg(long, value_delimiter = ',', value_parser = clap::builder::PossibleValuesParser::new(SECTIONS))]
    only: Vec<String>,
    #[command(flatten)]
    failover: failover::Failover,
    #[command(flatten)]
    density: density::Density,
    #[command(flatten)]
    store: store::Store,
    #[command(flatten)]
    archive: archive::Archive,
    #[command(flatten)]
    services: services::Services,
    #[command(flatten)]
    node: node::Node,
    #[command(flatten)]
    workloads: workloads::Workloads,
    #[command(flatten)]
    scheduling: scheduling::Scheduling,
    /// Clusters to create
    #[arg(long, default_value_t = 200, value_parser = at_least_one)]
    clusters: usize,
    /// ConfigMaps to create
    #[arg(long, default_value_t = 20_000, value_parser = at_least_one)]
    writes: usize,
    /// Cells to kill
    #[arg(long, default_value_t = 9, value_parser = at_least_one)]
    kills: usize,
    /// Pods to list
    #[arg(long, default_value_t = 10_000, value_parser = at_least_one)]
    pods: usize,
    /// ConfigMaps of one cluster to look through
    #[arg(long, default_value_t = 100_000, value_parser = at_least_one)]
    objects: usize,
    /// Watchers that all see the same events
    #[arg(long, default_value_t = 200, value_parser = at_least_one)]
    watchers: usize,
    /// Events they see
    #[arg(long, default_value_t = 1_000, value_parser = at_least_one)]
    events: usize,
    /// CustomResourceDefinitions to wait for
    #[arg(long, default_value_t = 50, value_parser = at_least_one)]
    definitions: usize,
    /// The checkout, for figures of the console; needs its built pages, Node and Chromium
    #[arg(long)]
    sources: Option<PathBuf>,
    /// Address of another API server to put under the same load (`https://127.0.0.1:6443`); nothing else is
    /// measured then
    #[arg(long, requires = "token", requires = "pids")]
    beside: Option<String>,
    /// A token of somebody who may do everything there
    #[arg(long)]
    token: Option<String>,
    /// The processes it consists of, its database among them
    #[arg(long, value_delimiter = ',')]
    pids: Vec<i32>,
}

impl Arguments {
    fn wants(&self, section: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|one| one == section)
    }
}

/// A figure over nothing is none.
fn at_least_one(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err("expected an integer of at least 1".to_owned()),
        Ok(count) => Ok(count),
    }
}

/// Rows, and what could not be measured: it is said at the end, and takes no other figure with it.
#[derive(Default)]
struct Measured {
    rows: Vec<Row>,
    missing: Vec<anyhow::Error>,
}

impl Measured {
    fn take(&mut self, what: &'static str, found: Result<Vec<Row>>) {
        match found.context(what) {
            Ok(found) => self.rows.extend(found),
            Err(error) => self.missing.push(error),
        }
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut measured = Measured::default();
    if let (Some(url), Some(token)) = (&arguments.beside, &arguments.token) {
        let fleet = Fleet::start_binary(&arguments.binary, Options { demo: true, ..Options::default() })?;
        let other = Subject::other(url, token, &arguments.pids);
        print_pairs(&runtime.block_on(beside::compare(&fleet, &other, &arguments))?);
        return Ok(());
    }
    if arguments.wants("cell") {
        let fleet = Fleet::start_binary(&arguments.binary, Options { demo: true, ..Options::default() })?;
        runtime.block_on(measure(&fleet, &arguments, &mut measured));
        if let Some(sources) = &arguments.sources {
            measured.take("console", console::figures(&fleet, sources));
        }
    }
    if arguments.wants("replicas") {
        let options = Options { cells: 3, demo: false, ..Options::default() };
        let fleet = Fleet::start_binary(&arguments.binary, options)?;
        runtime.block_on(measure_replicas(&fleet, &arguments, &mut measured));
    }
    if arguments.wants("first-write") {
        measured.take("first write", runtime.block_on(arguments.failover.first_writes(&arguments.binary)));
    }
    if arguments.wants("failover") {
        measured.take("failover", runtime.block_on(arguments.failover.killed_leader(&arguments.binary)));
    }
    if arguments.wants("hibernated") {
        measured.take("hibernated", runtime.block_on(arguments.density.hibernated(&arguments.binary)));
    }
    if arguments.wants("heartbeats") {
        measured.take("heartbeats", runtime.block_on(arguments.density.heartbeats(&arguments.binary)));
    }
    if arguments.wants("churn") {
        measured.take("churn", runtime.block_on(arguments.density.churn(&arguments.binary)));
    }
    if arguments.wants("archive") {
        measured.take("archive", runtime.block_on(arguments.archive.figures(&arguments.binary)));
    }
    if arguments.wants("scheduling") {
        measured.take("scheduling", runtime.block_on(arguments.scheduling.figures(&arguments.binary)));
    }
    if arguments.wants("deployment") {
        measured.take("deployment", runtime.block_on(arguments.workloads.deployment(&arguments.binary)));
    }
    if arguments.wants("namespace") {
        measured.take("namespace", runtime.block_on(arguments.workloads.namespace(&arguments.binary)));
    }
    if arguments.wants("idle") {
        measured.take("idle", runtime.block_on(arguments.density.idle(&arguments.binary)));
    }
    if arguments.wants("node") && dev_testkit::is_root() {
        measured.take("node", runtime.block_on(arguments.node.figures(&arguments.binary)));
    }
    if arguments.wants("services") && dev_testkit::is_root() {
        measured.take("Services", arguments.services.figures());
    }
    if arguments.wants("puts") {
        measured.take("puts", runtime.block_on(arguments.store.puts()));
    }
    if arguments.wants("groups") {
        measured.take("groups", runtime.block_on(arguments.store.groups()));
    }
    if arguments.wants("restart") {
        measured.take("restart", runtime.block_on(arguments.store.restart(&arguments.binary)));
    }
    print(&measured.rows);
    match measured.missing.is_empty() {
        true => Ok(()),
        false => bail!(
            "failed to measure: {}",
            measured.missing.iter().map(|one| format!("{one:#}")).collect::<Vec<_>>().join("; ")
        ),
    }
}

/// One cell with many clusters; what comes later is measured beside all that came before.
async fn measure(fleet: &Fleet, arguments: &Arguments, measured: &mut Measured) {
    measured.take("clusters", rows::clusters(fleet, arguments.clusters).await);
    measured.take("writes", rows::writes(fleet, arguments.writes).await);
    measured.take("list", rows::list(fleet, arguments.pods).await);
    measured.take("objects", server::objects(fleet, arguments.objects).await);
    measured.take("watchers", server::watchers(fleet, arguments.watchers, arguments.events).await);
    measured.take("definitions", server::definitions(fleet, arguments.definitions).await);
    measured.take("idle watches", server::idle_watches(fleet).await);
    measured.take("large lists", server::large_lists(fleet).await);
    if dev_testkit::is_root() {
        measured.take("load balancers", cloud::balancers(fleet).await);
        measured.take("machines", cloud::machines(fleet).await);
    }
}

async fn measure_replicas(fleet: &Fleet, arguments: &Arguments, measured: &mut Measured) {
    let (clusters, writes) = (arguments.clusters.min(50), arguments.writes.min(5_000));
    measured.take("replicas", replicas::one_and_three(fleet, clusters, writes).await);
    measured.take("killed cells", replicas::kill(fleet, arguments.kills).await);
}
