//! The Kubernetes API server of one cluster: the HTTP interface for `kubectl`, client-go and kubelets.
//!
//! [`ControlPlane`] is one cluster's API server; many of them run in one process. Start there, then read
//! `pipeline`, the path that every request takes: authentication and impersonation, flow control,
//! authorization, routing, and finally a response or a `Status` in the encoding that the client requested.
//! `request` parses URLs, `negotiate` parses `Accept`, `resources` maps verbs to `tenant-registry`, `watch`
//! streams events, and `kubelet` and `proxy` reach nodes through the cluster's tunnels. [`LocalClient`] takes
//! the same path without HTTP, for controllers in the same process.
//!
//! An idle cluster costs a few kilobytes: it has no tasks, timers or buffers.
//!
//! Not here: the behavior of each kind (`tenant-registry`), authentication and authorization rules
//! (`tenant-auth`), and SNI routing (`fleet`).

mod aggregate;
mod availability;
mod body;
mod components;
mod connect;
mod connection;
mod cork;
mod discovery;
mod encode;
mod flow;
mod frames;
mod health;
mod hibernation_stub;
mod history;
mod input;
mod kubelet;
mod links;
mod lists;
mod local;
mod loopback;
mod metrics;
mod mount;
mod negotiate;
mod openapi;
mod options;
mod paths;
mod pipeline;
mod plane;
mod proxy;
mod query;
mod rbac_reconciliation;
mod request;
mod resource_metrics;
mod resources;
mod reviews;
mod services;
mod streams;
mod tables;
mod token_use;
mod watch;
mod wire;

pub use availability::run as keep_availability;
pub use body::{Body, BodyError, Request, Response, erase, hold_while_streaming, with_stall_timeout};
pub use connection::{AcceptError, PeerCertificates, serve_connection};
pub use hibernation_stub::{HibernationStub, error_response};
pub use history::HISTORY_PREFIX;
pub use local::LocalClient;
pub use mount::MountedService;
pub use plane::{ControlPlane, ControlPlaneConfig, StartError};
pub use rbac_reconciliation::reconcile_rbac;

/// The Kubernetes version that `/version` reports.
pub const VERSION: &str = "v1.36.0";
