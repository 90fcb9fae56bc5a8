//! Custom resources: adapts the generic verbs to CustomResourceDefinitions (CRDs).
//!
//! [`CrdCatalog`] lists a cluster's custom resources. It is derived from the store and cached with the
//! revision that it was built from. The first request that sees a newer revision rebuilds the changed
//! entries, so there is no task or watch, and every replica serves the CRDs it has applied. `definition`
//! parses one CRD, `strategy` holds the strategy of custom objects, `versions` converts between stored and
//! requested versions, `conversion` calls conversion webhooks, and `replay` lets field tracking use them.
//!
//! Not here: schemas (`api-structural`), CRD conditions and finalization (`tenant-controllers`), validation
//! of CRDs (`kinds/definitions.rs`).

mod catalog;
mod conversion;
mod definition;
mod replay;
mod schema;
mod strategy;
mod versions;

pub use catalog::CrdCatalog;
pub use definition::{CustomResource, ScaleFieldPaths};
pub(crate) use replay::WebhookConversions;
pub use schema::CrdSchema;
pub(crate) use versions::ServedCache;

/// The collection that definitions are stored in.
pub const CRD_COLLECTION: &str = "customresourcedefinitions";
