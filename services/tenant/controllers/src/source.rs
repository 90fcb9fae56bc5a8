//! The resources that the supervisor lists and watches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api_machinery::Gvr;
use tenant_client::{ListOptions, WatchTarget};
use tokio::sync::Semaphore;

use crate::catalog::{ResourceCatalog, ResourceId};

pub(crate) struct WatchSource {
    pub id: ResourceId,
    pub resource: SourceResource,
    pub list_permits: Arc<Semaphore>,
}

pub(crate) enum SourceResource {
    /// A resource of the initial catalog. It is never removed.
    BuiltIn(Arc<ResourceCatalog>),
    /// A custom or aggregated resource. It does not refer to the catalog, because each new resource causes a new
    /// copy of that. Setting `stopped` ends the stream.
    Added { gvr: Box<Gvr>, stopped: Arc<AtomicBool> },
}

impl WatchTarget for WatchSource {
    type Key = ResourceId;

    /// The set of served resources changes only with a release.
    const NOT_SERVED_RETRY_INTERVAL: Option<Duration> = Some(Duration::from_secs(600));

    fn key(&self) -> ResourceId {
        self.id
    }
    fn request(&self) -> (Gvr, ListOptions) {
        let gvr = match &self.resource {
            SourceResource::BuiltIn(catalog) => catalog.get(self.id).gvr.clone(),
            SourceResource::Added { gvr, .. } => Gvr::clone(gvr),
        };
        (gvr, ListOptions::default())
    }
    fn list_permits(&self) -> Option<Arc<Semaphore>> {
        Some(self.list_permits.clone())
    }
    fn is_stopped(&self) -> bool {
        matches!(&self.resource, SourceResource::Added { stopped, .. } if stopped.load(Ordering::Relaxed))
    }
}
