//! Copies the objects of one Kubernetes cluster to another.
//!
//! [`read_all`] lists the objects of a source at one revision, and only reads it. [`export`] turns them into a file.
//! [`plan`] decides what a target gets from either, and what will not work there. [`apply`] writes that plan, and checks
//! the target afterward. Only the CLI uses this crate, so the service never receives the kubeconfig of a foreign cluster.
//!
//! [`resume_copy`] lifts the holds of a copy in a cluster that is reached without a fleet.
//!
//! `selection` follows the references between objects, `portable` removes what ties an object to its source, `storage`
//! maps classes and volumes, and `holds` keeps the copy from acting a second time. `guards` keeps it from deleting its
//! source's storage. `blocked` and `caveats` name what will not work. These are pure functions.
//!
//! Not here: the data in volumes, and the rules that all kinds of copy share (`api-copy`).

mod api;
mod blocked;
mod caveats;
mod existing;
mod guards;
mod holds;
mod kubeconfig;
mod object;
mod operators;
mod plan;
mod portable;
mod providers;
mod read;
mod report;
mod resume;
mod selection;
mod storage;
mod target;
mod webhooks;
mod write;

pub use api::KubernetesClient;
pub use api_copy::Consent;
pub use plan::{PlanOptions, TransferPlan, export, plan};
pub use read::{SourceObjects, read_all};
pub use report::{TransferOutcome, TransferResult};
pub use resume::{preview_resume, resume_copy};
pub use target::TargetFacts;
pub use write::{TransferReport, apply};
