//! Watches the management cluster, and schedules the reconciliation of each `RoadsteadControlPlane`.
//!
//! Secrets and the fleet are polled. A watch on Secrets would need the right to list those of all namespaces.
//!
//! Not here: leader election. Every write has a precondition or an idempotency key, so a second instance does no harm.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use futures::future::LocalBoxFuture;
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::events::Recorder;
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};

use crate::api::{Cluster, RoadsteadControlPlane};
use crate::reconcile::{ControllerContext, reconcile};
use crate::status::PAUSED;
use crate::watched::Watched;

/// Most of a reconciliation is waiting for the fleet, whose creation of a cluster can take ten seconds.
const MAX_CONCURRENT_RECONCILIATIONS: u16 = 16;

/// Writing a status triggers another reconciliation. This bounds their rate if a message differs each time.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// Cluster API control plane provider for Roadstead. It uses the management cluster in KUBECONFIG, or else the one that
/// it runs in.
#[derive(Debug, clap::Parser)]
#[command(name = env!("CARGO_PKG_NAME"), version)]
pub struct ControllerOptions {
    /// URL of the fleet's REST API, as https://HOST:PORT. Machines download the companion from it
    #[arg(long, value_name = "URL")]
    pub server: String,
    /// File with the CA certificate of that API. If the option is absent or the file is empty, the system's roots are
    /// trusted
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Reconcile only the resources in this namespace. Default: all namespaces
    #[arg(long, default_value = "", hide_default_value = true)]
    pub namespace: String,
    /// Interval at which each cluster is compared with the fleet and with its Secrets
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub sync_period: Duration,
}

/// Runs the controller until the process receives SIGINT or SIGTERM.
///
/// # Errors
/// Fails if an option is invalid, or if there is no configuration for the management cluster.
pub fn run(options: ControllerOptions) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_controller(options))
}

async fn run_controller(options: ControllerOptions) -> Result<()> {
    ensure!(options.server.starts_with("https://"), "--server must begin with https://");
    let client =
        Client::try_default().await.context("failed to configure the management cluster's client")?;
    let (resources, clusters): (Api<Watched<RoadsteadControlPlane>>, Api<Watched<Cluster>>) =
        match options.namespace.as_str() {
            "" => (Api::all(client.clone()), Api::all(client.clone())),
            name => (Api::namespaced(client.clone(), name), Api::namespaced(client.clone(), name)),
        };

    let config = controller::Config::default().concurrency(MAX_CONCURRENT_RECONCILIATIONS).debounce(DEBOUNCE);
    let controller = Controller::new(resources, watcher::Config::default()).with_config(config);

    // A Cluster's status changes often, and each reconciliation counts against the organization's request quota. Only
    // pausing and resuming cannot wait for the next period.
    let store = controller.store();
    let key_if_pause_changed = move |cluster: Watched<Cluster>| {
        let cluster = cluster.object?;
        let key = ObjectRef::new(cluster.control_plane_name()?).within(&cluster.namespace()?);
        let resource = store.get(&key)?;
        let paused = resource.object.as_ref()?.status.condition(PAUSED);
        let is_paused = paused.is_some_and(|condition| condition.status == "True");
        (is_paused != cluster.spec.paused).then_some(key)
    };

    let recorder = Recorder::new(client.clone(), env!("CARGO_PKG_NAME").into());
    let context = Arc::new(ControllerContext { client, recorder, options });
    controller
        .watches(clusters, watcher::Config::default(), key_if_pause_changed)
        .shutdown_on_signal()
        .run(reconcile, |_, _, context| Action::requeue(context.options.sync_period), context)
        .for_each(async |result| match result {
            Ok(_) | Err(controller::Error::ObjectNotFound(_)) => {}
            Err(error) => tracing::warn!(error = %base_error::chain(&error), "failed to reconcile"),
        })
        .await;
    Ok(())
}
