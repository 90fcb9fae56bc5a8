//! Opens streams through a node's tunnel, and charges each to the namespace that it serves.
//!
//! Not here: the shares themselves, which the holder of the tunnel keeps (`base-tunnel`).

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Status};
use api_reconcile::{EventText, InvolvedObject};
use tenant_client::{EventRecorder, NodeStream, UserInfo};

use crate::control_plane::ControlPlane;

/// Minimum interval between a namespace's Events about refused sessions. A refused client may retry in a loop.
const EVENT_INTERVAL: Duration = Duration::from_secs(60);
/// Sessions are long, so an immediate retry would be refused too.
const RETRY_AFTER_SECONDS: u32 = 5;

/// The purpose of a stream, which decides the share that it counts against.
#[derive(Clone, Copy)]
pub enum StreamPurpose<'a> {
    ControlPlane,
    NodeProxy,
    /// A log, a session or a proxied request.
    Pod(&'a Document),
}

/// A failure to connect through a tunnel. The caller chooses the message format.
pub enum DialError {
    /// The tunnel has no room for the stream.
    Busy(String),
    Failed(String),
}

impl DialError {
    /// Returns 429 for a full tunnel, and otherwise the result of `describe` for the cause.
    pub fn to_status(&self, describe: impl FnOnce(&str) -> Status) -> Status {
        match self {
            DialError::Busy(cause) => Status::too_many_requests(cause, RETRY_AFTER_SECONDS),
            DialError::Failed(cause) => describe(cause),
        }
    }

    pub fn to_proxy_status(&self) -> Status {
        self.to_status(|cause| Status::unavailable(format!("error trying to reach service: {cause}")))
    }
}

impl From<String> for DialError {
    fn from(cause: String) -> DialError {
        DialError::Failed(cause)
    }
}

/// Opens a raw stream to `address` through the tunnel of `node`.
pub async fn dial(
    plane: &Arc<ControlPlane>,
    node: &str,
    address: SocketAddr,
    purpose: StreamPurpose<'_>,
) -> Result<Box<dyn NodeStream>, DialError> {
    let Some(dialer) = &plane.dialer else {
        return Err(format!("dial tcp {address}: no tunnel to node {node:?}").into());
    };
    let owner = match purpose {
        StreamPurpose::ControlPlane => None,
        StreamPurpose::NodeProxy => Some("nodes/proxy".to_owned()),
        StreamPurpose::Pod(pod) => Some(format!("namespace {}", namespace_of(pod))),
    };

    dialer.dial(node, address, owner.as_deref()).await.map_err(|cause| {
        if cause.kind() != ErrorKind::ResourceBusy {
            return DialError::Failed(format!("dial tcp {address}: {cause}"));
        }
        if let StreamPurpose::Pod(pod) = purpose {
            record_refusal(plane, pod, &cause.to_string());
        }
        DialError::Busy(cause.to_string())
    })
}

fn namespace_of(pod: &Document) -> &str {
    pod.get_str("metadata.namespace").unwrap_or_default()
}

/// Records an Event, because a log collector may hide the error from the pod's owner.
fn record_refusal(plane: &Arc<ControlPlane>, pod: &Document, cause: &str) {
    let namespace = namespace_of(pod).to_owned();
    let Some(permit) = plane.session_warnings.try_acquire(namespace.clone()) else { return };

    let regarding = InvolvedObject {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: Some(namespace),
        name: pod.name().to_owned(),
        uid: pod.get_str("metadata.uid").unwrap_or_default().to_owned(),
        resource_version: String::new(),
    };
    let text = EventText::warning("TooManySessions", format!("Refused a log or session: {cause}"));
    let mut server = UserInfo::component("system:apiserver");
    server.groups.push(UserInfo::MASTERS.to_owned());
    let mut recorder = EventRecorder::default();
    let now = (plane.clock.now(), plane.clock.monotonic());
    recorder.record(&plane.client(server, None), "kube-apiserver", regarding, text, now);

    plane.spawn(async move {
        recorder.next().await;
        tokio::time::sleep(EVENT_INTERVAL).await;
        drop(permit);
    });
}
