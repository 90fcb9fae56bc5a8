//! The loops of kube-controller-manager.
//!
//! One supervisor task per tenant watches every resource once ([`World`] is what it has seen), tells the
//! controllers which keys to look at, and applies the plans they answer with. A controller is a pure
//! function of the world, a key and a moment; see `controller` for the trait, any folder beside it for an
//! instance, and `supervisor` for the loop. [`Controllers::run`] is where a cell starts.
//!
//! Idle tenants are idle: no timers run, no task waits but the one, a controller whose kinds have no objects
//! holds nothing.
//!
//! Not here: who may write (the API decides), what is durable (the store does), leadership (the caller
//! starts and stops [`Controllers::run`] with it).

mod agenda;
mod catalog;
mod controller;
mod convert;
mod draft;
#[cfg(test)]
mod properties;
mod references;
mod runner;
#[cfg(test)]
mod scene;
mod source;
mod supervisor;
mod world;

mod addresses;
mod autoscaling;
mod bootstrap;
mod certificates;
mod cluster;
mod devices;
mod endpoints;
mod nodes;
mod policies;
mod tokens;
mod volumes;
mod workloads;

pub use agenda::{Agenda, Outlook, Timers};
pub use catalog::{Catalog, Resource, ResourceId};
pub use controller::{Change, ChangeKind, Controller, Key, News, Now};
pub use runner::{SignError, SignProfile, Signer};
pub use supervisor::{Config, Controllers, identity};
pub use tokens::secrets::TokenSigner;
pub use world::World;

/// Every controller of a cluster.
fn all_controllers(config: &Config) -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(workloads::deployment::Deployments::default()),
        Box::new(workloads::replicas::ReplicaSets::new()),
        Box::new(workloads::replicas::ReplicaSets::old()),
        Box::new(workloads::daemon::DaemonSets::default()),
        Box::new(workloads::stateful::StatefulSets),
        Box::new(workloads::job::Jobs::default()),
        Box::new(workloads::cron::CronJobs),
        Box::new(workloads::ttl::FinishedJobs),
        Box::new(policies::budgets::Budgets::default()),
        Box::new(policies::quotas::Quotas::default()),
        Box::new(policies::roles::AggregatedRoles),
        Box::new(policies::types::PolicyTypes),
        Box::new(endpoints::slices::Slices::default()),
        Box::new(endpoints::legacy::LegacyEndpoints::default()),
        Box::new(endpoints::peers::PolicyPeers::default()),
        Box::new(endpoints::mirror::Mirror),
        Box::new(cluster::namespaces::Namespaces::default()),
        Box::new(cluster::accounts::DefaultAccounts),
        Box::new(cluster::accounts::RootCertificates::new(&config.root_ca_pem)),
        Box::new(cluster::endpoint::ApiService::new(config.api_service, config.api_end)),
        Box::new(cluster::definitions::Names::default()),
        Box::new(cluster::definitions::Cleanup::default()),
        Box::new(cluster::migration::StorageMigration::default()),
        Box::new(cluster::garbage::GarbageCollector::default()),
        Box::new(nodes::lifecycle::NodeLifecycle::default()),
        Box::new(nodes::eviction::TaintEviction::default()),
        Box::new(nodes::ranges::PodRanges::of_cluster(config.dual_stack)),
        Box::new(nodes::pod_gc::PodCollector::default()),
        Box::new(autoscaling::Autoscalers::default()),
        Box::new(addresses::cidrs::ServiceCidrs::default()),
        Box::new(addresses::repair::AddressRepair::default()),
        Box::new(tokens::secrets::TokenSecrets::new(config.token_signer.clone(), &config.root_ca_pem)),
        Box::new(tokens::cleaner::LegacyTokenCleaner::default()),
        Box::new(volumes::binder::Binder::default()),
        Box::new(volumes::local_path::LocalPath::default()),
        Box::new(volumes::attach::AttachDetach::default()),
        Box::new(volumes::ephemeral::EphemeralVolumes::default()),
        Box::new(volumes::expansion::Expansion),
        Box::new(volumes::protection::Protection::of_claims()),
        Box::new(volumes::protection::Protection::of_volumes()),
        Box::new(volumes::protection::Protection::of_attributes_classes()),
        Box::new(devices::claims::ResourceClaims::default()),
        Box::new(devices::eviction::DeviceTaintEviction::default()),
        Box::new(certificates::Certificates::default()),
        Box::new(bootstrap::ClusterInfoSigner::new(config.cluster_info.clone())),
        Box::new(bootstrap::TokenCleaner),
    ]
}
