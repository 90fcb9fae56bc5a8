//! Pod rules that several components must agree on: resource totals, the QoS class, sidecars, toleration
//! matching, and the protocols in [`links`] and [`write_pause`].
//!
//! The API server and the controllers hold objects as JSON, while the scheduler and the node use
//! `k8s-openapi` types. Each rule is written once, against a borrowed view of either form, so that no caller
//! converts a pod. Start with [`PodView`] and [`tolerates`].
//!
//! ```
//! use api_helpers::{PodView, QosClass, tolerates};
//! use serde_json::json;
//!
//! let spec = json!({
//!     "initContainers": [{"name": "migrate", "resources": {"requests": {"cpu": "2"}}}],
//!     "containers": [{"name": "web", "resources": {"requests": {"cpu": "500m"}}}],
//!     "overhead": {"cpu": "100m"},
//! });
//! let pod = PodView::from_json_spec(&spec);
//! assert_eq!(pod.requests()["cpu"].to_string(), "2100m");
//! assert_eq!(pod.qos_class(), QosClass::Burstable);
//!
//! let taint = json!({"key": "gpu", "effect": "NoSchedule"});
//! assert!(tolerates(&json!({"key": "gpu", "operator": "Exists"}), &taint));
//! ```
//!
//! Not here: the syntax of names and labels (`api-machinery`), node affinity and the amounts that the
//! scheduler reserves during a resize (`api-scheduling`), and cgroup settings (`node-kubelet`).
//!
//! Upstream: `k8s.io/component-helpers`.

pub mod links;
mod pod;
mod qos;
mod resources;
mod tolerations;
pub mod write_pause;

pub use pod::{ContainerRole, ContainerView, PodView, RequirementsView, ResourceListView, is_sidecar};
pub use qos::QosClass;
pub use resources::{
    DEVICE_CLASS_RESOURCE_PREFIX, EXTENDED_RESOURCE_CLAIM_ANNOTATION, ResourceAmounts, ResourceSum,
    is_extended_resource, is_pod_level_resource, parse_amounts,
};
pub use tolerations::{TaintView, TolerationView, tolerates};
