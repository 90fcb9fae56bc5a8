//! Core API types: Kubernetes objects, selectors, quantities and errors.
//!
//! An object has two representations. A [`Document`] is a mutable JSON tree that lives for one request: it is
//! decoded, defaulted, patched, validated, stored and dropped. An [`Object`] is the stored form: the JSON
//! bytes that most clients receive, plus a small parsed [`ObjectHeader`]. Its body is parsed only on demand,
//! because a 1.6 KB pod takes 25 KB when parsed. Errors are returned as a [`Status`], with upstream's
//! wording.
//!
//! Upstream: `k8s.io/apimachinery`.
//!
//! Not here: I/O, the meaning of individual kinds (`api-kinds`), encodings other than JSON (`api-wire`).

mod document;
mod error_list;
mod field;
pub mod go;
pub mod json;
mod json_cursor;
pub mod label_bloom;
mod labels;
mod names;
mod object;
mod quantity;
mod schedule;
mod selector;
mod status;
pub mod steps;
pub mod validation;

pub use document::{Document, MAX_DEPTH, is_deeper_than};
pub use error_list::ErrorList;
pub use field::{FieldError, FieldErrorKind, FieldPath, truncate_text, truncate_value};
pub use json_cursor::{JsonCursor, JsonError};
pub use labels::{LabelSet, Labels};
pub use names::{Gvk, Gvr};
pub use object::{Object, ObjectError, ObjectHeader, ObjectStamp, OwnerReference};
pub use quantity::{Quantity, QuantityError};
pub use schedule::CronSchedule;
pub use selector::{FieldSelector, LabelRequirement, LabelSelector, SelectorError};
pub use status::{Status, StatusCause, StatusDetails, StatusOrigin, StatusReason};
