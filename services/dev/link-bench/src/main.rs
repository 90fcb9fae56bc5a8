//! The section `links` of the benchmarks. It needs no fleet and no root.
//!
//! The program starts itself as an `edge`, a `node` and an `application`, and is their fake `manager` and their
//! `visitor`. Start at `compare`, which sends the same loads through a link and through Traefik. `capacity` has the
//! other measurements. No figure makes the program fail, but a wrong response does.
//!
//! Not here: the edge's system call filter and the pod network, which a real fleet adds.

mod application;
mod capacity;
mod compare;
mod edge;
mod lab;
mod link;
mod manager;
mod node;
mod relay;
mod table;
mod traefik;
mod visitor;

use anyhow::{Context, Result, ensure};
use base_memory::AccountingAllocator;
use clap::{Parser, ValueEnum};
use dev_testkit::table::print;
use tikv_jemallocator::Jemalloc;
use tokio::runtime::Runtime;

use crate::application::Application;
use crate::lab::{ChildRole, Lab, LabFiles};

/// The allocator of `roadstead`. A real node has the same without the accounting.
#[global_allocator]
static ALLOCATOR: AccountingAllocator<Jemalloc> = AccountingAllocator(Jemalloc);

/// The threads that `roadstead` and `roadstead-node` have in addition to one per CPU.
const SPARE_THREADS: usize = 4;

/// The threads of the load generator, and of the application.
const LOAD_THREADS: usize = 2;

/// The node's client is silent, because its API server never responds.
const LOG_FILTER: &str = "warn,node_client=off,kube_client=off";

#[derive(Debug, Parser)]
#[command(name = "cargo xtask bench --only links", about = "Benchmark the edge and the node's part of links")]
struct BenchArgs {
    /// Run only these parts
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    #[command(flatten)]
    compare: compare::CompareBench,
    /// Run as a child process with this role, in JSON
    #[arg(long, hide = true)]
    child: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// Small requests and a download, through a private link and through Traefik
    Compare,
    /// A download from a node that is 30 ms away
    Distance,
    /// 2,000 WebSockets through one node
    Websockets,
    /// An edge's memory with 10,000 unused links
    Memory,
}

fn main() -> Result<()> {
    let arguments = BenchArgs::parse();
    base_net::tls::install_crypto_provider();
    tracing_subscriber::fmt().with_env_filter(LOG_FILTER).with_writer(std::io::stderr).init();
    let file_limit = dev_testkit::usage::raise_file_limit()?;

    let Some(child) = &arguments.child else {
        return runtime(LOAD_THREADS)?.block_on(run_parts(&arguments));
    };
    let (files, role): (LabFiles, ChildRole) = serde_json::from_str(child).context("invalid --child")?;
    let server_threads = std::thread::available_parallelism()?.get() + SPARE_THREADS;
    match role {
        ChildRole::Application(setup) => runtime(LOAD_THREADS)?.block_on(application::serve(files, setup)),
        ChildRole::Edge(setup) => runtime(server_threads)?.block_on(edge::serve(files, setup, file_limit)),
        ChildRole::Node { state_dir } => runtime(server_threads)?.block_on(node::serve(files, state_dir)),
    }
}

fn runtime(threads: usize) -> Result<Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?)
}

/// A part that fails does not stop the others.
async fn run_parts(arguments: &BenchArgs) -> Result<()> {
    let lab = Lab::new()?;
    let application = Application::start(&lab).await?;
    let parts = if arguments.parts.is_empty() { Part::value_variants() } else { arguments.parts.as_slice() };

    let mut rows = Vec::new();
    let mut errors = Vec::new();
    for part in parts {
        let result = match part {
            // This part prints tables of its own.
            Part::Compare => arguments.compare.run(&lab, &application).await.map(|()| Vec::new()),
            Part::Distance => capacity::distant_node(&lab, &application).await,
            Part::Websockets => capacity::websockets(&lab, &application).await,
            Part::Memory => capacity::unused_links(&lab).await,
        };
        match result {
            Ok(measured) => rows.extend(measured),
            Err(error) => errors.push(format!("{part:?}: {error:#}")),
        }
    }

    if !rows.is_empty() {
        print(&rows);
    }
    ensure!(errors.is_empty(), "failed to measure: {}", errors.join("; "));
    Ok(())
}
