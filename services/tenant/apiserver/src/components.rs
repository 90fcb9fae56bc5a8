//! `componentstatuses`: deprecated for years, and still what `kubectl get cs` asks for.
//!
//! The cluster's store goes by the name that people know. Scheduler and controllers run wherever the store has its
//! leader, so they are healthy when it answers and they have taken their Leases.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object, Status};
use serde_json::json;
use store_mvcc::Key;
use tenant_registry::{List, Resource};

use crate::body::Response;
use crate::encode;
use crate::lists;
use crate::negotiate::Offer;
use crate::pipeline::Call;
use crate::request::ResourcePath;

/// Each with its Lease in kube-system.
const COMPONENTS: [(&str, Option<&str>); 3] = [
    ("scheduler", Some("kube-scheduler")),
    ("controller-manager", Some("kube-controller-manager")),
    ("etcd-0", None),
];
const PATIENCE: Duration = Duration::from_secs(2);

pub async fn answer(call: &Call, at: &ResourcePath, resource: &Resource) -> Result<Response, Status> {
    let form = call.form(Offer::OBJECTS)?;
    call.warnings.add("v1 ComponentStatus is deprecated in v1.19+");
    let group = call.plane.registry().group();
    let store_error = match tokio::time::timeout(PATIENCE, group.read_index()).await {
        Ok(answer) => answer.err().map(|cause| cause.to_string()),
        Err(_) => Some(format!("no response within {} s", PATIENCE.as_secs())),
    };
    let mut items = Vec::new();
    for (name, lease) in COMPONENTS.into_iter().filter(|(name, _)| at.name.is_empty() || at.name == *name) {
        let missing = lease
            .filter(|lease| group.space().get(&Key::new("leases", format!("kube-system/{lease}"))).is_none());
        let error = store_error.clone().or(missing.map(|lease| format!("Lease {lease} has no holder")));
        items.push(status(name, error)?);
    }
    if call.info.verb == "get" {
        let found = items.first().ok_or_else(|| Status::not_found(&resource.gvr, &at.name))?;
        return encode::object(&form, 200, resource, found);
    }
    lists::answer(&form, resource, List { revision: group.space().revision().0, items, ..List::default() })
        .await
}

fn status(name: &str, error: Option<String>) -> Result<Arc<Object>, Status> {
    let (healthy, field, text) = match error {
        None => ("True", "message", "ok".to_owned()),
        Some(error) => ("False", "error", error),
    };
    let document = Document::from_value(json!({
        "apiVersion": "v1", "kind": "ComponentStatus",
        "metadata": {"name": name},
        "conditions": [{"type": "Healthy", "status": healthy, field: text}],
    }))
    .unwrap_or_default();
    Object::from_document(&document).map(Arc::new).map_err(|cause| Status::internal(cause.to_string()))
}
