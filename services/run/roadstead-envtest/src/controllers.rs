//! Starts the controllers that `ROADSTEAD_ENVTEST_CONTROLLERS` selects.

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use base_net::tasks::TaskGroup;
use tenant_apiserver::ControlPlane;
use tenant_controllers::{
    ClusterNetwork, ControllerManager, ControllerManagerConfig, SystemObjects, identity,
};
use tenant_management::ClusterSigner;
use tenant_scheduler::{Scheduler, SchedulerOptions};

use crate::cluster::ClusterOptions;
use crate::nodes;

const VARIABLE: &str = "ROADSTEAD_ENVTEST_CONTROLLERS";

pub const HELP: &str = "\
The environment variable ROADSTEAD_ENVTEST_CONTROLLERS selects what runs beside the API server:
  none   Nothing, as in envtest (the default)
  gc     Garbage collection and the deletion of namespaces
  all    All controllers and the scheduler
  nodes  The same, and three simulated nodes on which pods become ready";

/// The name in the Leases of the controllers and the scheduler.
const HOLDER: &str = "roadstead-envtest";

/// The protection controllers remove the finalizers that admission adds, which would keep a namespace.
const CLEANUP_CONTROLLERS: [&str; 5] = [
    "generic-garbage-collector",
    "namespace-controller",
    "pv-protection-controller",
    "pvc-protection-controller",
    "volumeattributesclass-protection-controller",
];

/// Each level includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ControllerLevel {
    /// The loops that upstream runs inside its API server, such as the one that establishes CRDs.
    ApiServer,
    GarbageCollection,
    All,
    SimulatedNodes,
}

impl ControllerLevel {
    fn from_env() -> Result<ControllerLevel> {
        match &*std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy() {
            "" | "none" => Ok(ControllerLevel::ApiServer),
            "gc" => Ok(ControllerLevel::GarbageCollection),
            "all" => Ok(ControllerLevel::All),
            "nodes" => Ok(ControllerLevel::SimulatedNodes),
            other => bail!("{VARIABLE} must be none, gc, all or nodes, but it is {other:?}"),
        }
    }

    /// Returns the first level at which a controller runs.
    fn of(controller: &str) -> ControllerLevel {
        if identity(controller).name == "system:apiserver" {
            ControllerLevel::ApiServer
        } else if CLEANUP_CONTROLLERS.contains(&controller) {
            ControllerLevel::GarbageCollection
        } else {
            ControllerLevel::All
        }
    }
}

/// The controllers run until the process ends.
pub async fn start(plane: &Arc<ControlPlane>, options: &ClusterOptions) -> Result<()> {
    let level = ControllerLevel::from_env()?;
    let term = plane.registry().leader_term().context("the store has no leader")?;
    let clock = plane.registry().clock().clone();
    let stop = TaskGroup::new().stopping();
    let api_for = {
        let plane = plane.clone();
        move |component: &str| plane.client(identity(component), Some(term))
    };

    if level >= ControllerLevel::SimulatedNodes {
        nodes::start(plane).await.context("failed to register the simulated nodes")?;
    }
    if level >= ControllerLevel::All {
        let settings = SchedulerOptions { holder: HOLDER.to_owned(), version: options.version };
        let scheduler = Scheduler::run(api_for("kube-scheduler"), clock.clone(), settings, stop.clone());
        tokio::spawn(plane.with_cpu_share(scheduler));
    }

    let config = controller_config(options);
    let mut controllers = tenant_controllers::all_controllers(&config);
    controllers.retain(|controller| ControllerLevel::of(controller.name()) <= level);
    tokio::spawn(plane.with_cpu_share(ControllerManager::run_with(
        controllers,
        api_for,
        clock,
        config,
        stop,
    )));
    tokio::spawn(plane.with_cpu_share(tenant_apiserver::keep_availability(plane.clone(), term)));
    Ok(())
}

fn controller_config(options: &ClusterOptions) -> ControllerManagerConfig {
    let pki = &options.pki;
    let issuer = pki.issuer().clone();
    let signer = ClusterSigner {
        ca: pki.ca().clone(),
        serving_names: Box::new(|| Some(Default::default())),
        key_space: None,
    };
    ControllerManagerConfig {
        version: options.version,
        system_objects: Some(SystemObjects {
            client_ca_pem: options.client_ca_pem.clone(),
            front_proxy_ca_pem: pki.front_proxy_ca().cert_pem().to_owned(),
            service_cidrs: vec![options.service_range.to_string()],
        }),
        network: ClusterNetwork { service_range: options.service_range, ..ClusterNetwork::default() },
        api_endpoint: options.api_endpoint,
        signer: Some(Arc::new(signer)),
        token_signer: Some(Arc::new(move |account, secret| issuer.sign_legacy(account, secret).ok())),
        ..ControllerManagerConfig::new(HOLDER, pki.ca_pem())
    }
}
