//! Metadata for every built-in kind of Kubernetes 1.37.
//!
//! [`kinds`] returns the whole table. It holds resources (as named in URLs and listed by discovery) and
//! messages (the schemas of bodies: JSON names, protobuf numbers, list types, merge keys). Use
//! [`KindTable::resource`] to get from a URL to a [`ResourceInfo`], and [`KindTable::message`] to walk a
//! body. The table is parsed once from the text files in `data/`, which `services/dev/tablegen` generates and
//! which are checked in.
//!
//! Not here: the behavior of kinds (strategies and hand-written defaults are in `tenant-registry`),
//! descriptions (`api-schema`), and custom resources, which have their own [`ResourceInfo`] and share the
//! functions that take one.

pub mod defaults;
pub mod discovery;
mod load;
pub mod nulls;
mod resource;
mod table;
mod version;

pub use load::{KindTable, kinds};
pub use resource::{ResourceInfo, ResourceScope, StaticStr, Subresource};
pub use table::{
    Cardinality, FieldInfo, FieldKind, ListType, MessageId, MessageInfo, OpenApiHints, PatchStrategy,
};
pub use version::{EmulationVersion, FeatureGate};
