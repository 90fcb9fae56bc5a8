//! The Kubernetes API client for components in the same process.
//!
//! The scheduler and controllers reach the store only through [`ApiClient`]. Their requests are authorized,
//! admitted and audited under their own identity, like those of any client (see `docs/architecture.md`).
//! Results are shared [`Object`](api_machinery::Object)s, so a list costs only pointers and nothing is copied.
//!
//! Not here: HTTP (nodes use a standard client), and any decision logic.

mod api;
mod error_log;
pub mod fake;
mod identity;
pub mod lease;
mod recorder;
mod watcher;

pub use api::{
    AggregatedApis, AggregatedResource, ApiClient, CreateOptions, DeleteOptions, ListOptions, ObjectList,
    PatchRequest, PropagationPolicy, SharedApi, WatchEvent, WatchOptions, WatchStream,
};
pub use error_log::{ErrorLog, ErrorLogEntry};
pub use identity::{
    AuthorizationDecision, AuthorizationTarget, Authorizer, NodeDialer, NodeStream, RequestAttributes,
    SharedAuthorizer, UserInfo,
};
pub use recorder::EventRecorder;
pub use watcher::{ResourceWatcher, WatchTarget, WatchUpdate, list_and_watch};
