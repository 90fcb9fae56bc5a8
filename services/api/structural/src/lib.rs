//! Structural schemas of custom resources, and validation of CustomResourceDefinitions.
//!
//! Start with [`StructuralSchema`], the schema of one version. It prunes unknown fields, applies defaults and
//! validates objects (values, list types, embedded metadata and CEL rules). It can also be published as
//! OpenAPI. [`SchemaNode`] is one node of a schema, for callers that traverse it themselves, such as
//! server-side apply.
//!
//! Everything here is a pure function of the schema and the value. Messages match
//! `k8s.io/apiextensions-apiserver`, because users and tests depend on them. Schemas are at most
//! [`MAX_DEPTH`] levels deep. Every traversal follows either the schema or a value whose depth the decoder
//! has limited.
//!
//! Not here: I/O, the object's own metadata, the choice of served and storage versions, and conversion.

mod bounds;
mod correlate;
mod default;
mod definition;
mod formats;
mod lists;
mod metadata;
mod nonstructural;
mod outline;
mod path;
mod pattern;
mod prune;
mod publish;
mod rules;
mod scale;
mod schema;
mod sharing;
mod structural;
mod value;

pub use definition::{
    ApprovalState, approval_state, default_definition, definition_warnings, is_protected_group,
    validate_client_config, validate_definition, validate_definition_status,
};
pub use outline::{CrdSchemas, parse_without_schemas, split_schemas};
pub use publish::{OpenApiVersion, PublishOptions, publish};
pub use scale::{ScalePaths, validate_scale};
pub use schema::{ListType, MAX_DEPTH, SchemaNode};
pub use sharing::{SchemaSource, SharedByDigest, SharedValue, set_schema_sharing};
pub use structural::{PruneOptions, SchemaValidation, StructuralSchema, UpdateScope};
