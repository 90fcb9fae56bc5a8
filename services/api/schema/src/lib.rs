//! OpenAPI documents, generated from the table of kinds.
//!
//! [`v3_index`] returns `/openapi/v3`, [`v3`] returns one of the documents that it lists, and [`v2`] returns
//! `/openapi/v2`. Each document is generated on first request, cached in gzip form (which clients prefer) and
//! shared by all clusters of one version. No built-in document is ever held as a complete JSON tree. A
//! cluster with custom resources gets its own documents from [`v3_with`] and [`v2_with`], and caches them
//! itself. They refer to a [`SchemaFragment`] for each custom resource, which clusters can share.
//!
//! `schema` generates the schemas and `paths` generates the operations, for both OpenAPI versions. `gnostic`
//! encodes v2 as protobuf. `aggregated` merges the documents of aggregated API servers, and `v3_conversion`
//! converts them to v3.
//!
//! Not here: HTTP (content negotiation, `If-None-Match`), and the structural schemas and CEL rules of custom
//! resources.

mod aggregated;
mod descriptions;
mod document;
mod enums;
mod gnostic;
mod parameters;
mod paths;
mod schema;
mod v3_conversion;

pub use aggregated::AggregatedSpec;
pub use document::{
    CustomResourceSchema, FragmentEncoding, OpenApiDocument, SchemaFragment, V2Encoding, custom_hash, v2,
    v2_with, v3, v3_index, v3_with,
};
