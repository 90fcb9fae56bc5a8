//! The data sources, one per file.

mod cluster;
mod kubeconfig;
mod versions;

use crate::resource::DataSource;

pub fn all() -> Vec<Box<dyn DataSource>> {
    vec![
        Box::new(cluster::ClusterDataSource),
        Box::new(kubeconfig::KubeconfigDataSource),
        Box::new(versions::VersionsDataSource),
    ]
}
