//! Implements every API verb for every kind, on top of one cluster's key space and below the HTTP layer.
//!
//! [`Registry`] handles reads (`read`, `watch`), writes (`create`, `update`, `patch`, `delete`) and
//! subresources (`subresource`). Kind-specific behavior is in a [`Strategy`], with one file per kind or
//! family under `kinds/`. Start with `strategy.rs`, then read any of those files. [`bootstrap`] builds the
//! first command of a new cluster.
//!
//! Writes use optimistic concurrency. A write is computed from this replica's latest state and committed as
//! one command, with the revisions it read as preconditions. If they have changed, the write is computed
//! again. Changes that must be atomic (a Service and its IP address, a pod and its quota usage) share one
//! command.
//!
//! Not here: HTTP, encodings, authentication and authorization (`tenant-apiserver`, `tenant-auth`), admission
//! policies (`tenant-admission`).
//!
//! Upstream: `apiserver/pkg/registry/generic/registry/store.go` and `pkg/registry/`.

mod access_start;
pub mod bootstrap;
mod budget;
mod context;
mod convert;
mod create;
mod custom;
mod delete;
mod emulation;
mod error;
mod index;
mod kinds;
mod limit;
mod manage;
mod metadata;
mod normalize;
mod patch;
mod read;
mod registry;
mod resource;
mod strategy;
mod subresource;
mod update;
mod validation;
mod watch;

pub use access_start::AccessStartLookup;
pub use api_kinds::EmulationVersion;
pub use api_structural::{OpenApiVersion, SharedByDigest, SharedValue, set_schema_sharing};
pub use budget::has_room_to_cache;
pub use context::{
    DeleteOutcome, FieldValidation, GetOptions, ListOptions, ObjectList, RegistryResponse, RequestContext,
    WatchOptions, WrittenObject,
};
pub use convert::stored_object;
pub use custom::{CRD_COLLECTION, CrdCatalog, CrdSchema, CustomResource, ScaleFieldPaths};
pub use emulation::{LostFeature, lost_features};
pub use error::{after_possible_write, is_store_failure, write_status};
pub use kinds::flowcontrol::{MAX_FLOW_BYTES, MAX_FLOW_OBJECTS};
pub use kinds::lease::DECLARED_LEASES;
pub use kinds::pod_defaults::default_pod;
pub use kinds::service_allocation::{reassign_service_allocations, service_allocations, service_ranges};
pub use limit::OBJECT_LIMIT_BYTES;
pub use normalize::MAX_ITEMS as MAX_LIST_ITEMS_PER_OBJECT;
pub use read::ListScan;
pub use registry::{Registry, object_from_entry};
pub use resource::ResourceHandle;
pub use strategy::{GarbageCollectionPolicy, NameRule, Strategy, WriteContext, WriteScope};
pub use watch::{ResourceWatch, WatchEventType, WatchItem};
