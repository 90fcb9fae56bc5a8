//! `metrics.k8s.io/v1beta1`, so that `kubectl top` and autoscalers work with nothing installed.
//!
//! Kubelets are asked when somebody wants to know (`scrape`). The objects that exist decide what is shown: a pod's
//! figures are believed only from the node it is bound to. No APIService stands for this API, so a tenant's
//! metrics-server installs as anywhere, and takes over with its own.
//!
//! Source: "Resource metrics pipeline" in the Kubernetes documentation. Not here: watches, YAML, protobuf, OpenAPI.

mod scrape;

use std::collections::BTreeSet;
use std::iter::once;
use std::sync::{Arc, LazyLock};

use api_kinds::{ResourceInfo, kinds};
use api_machinery::{Gvk, Gvr, Object, Status};
use base_clock::rfc3339;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use serde_json::{Value, json};
use tenant_registry::{Context, GetOptions, ListOptions};

pub use scrape::Samples;
use scrape::{Sample, Usage};

use crate::body::{self, Response};
use crate::kubelet::{NODES, PODS};
use crate::negotiate::{Media, Offer, Shape};
use crate::pipeline::Call;
use crate::request::ResourcePath;
use crate::{encode, options};

pub const GROUP: &str = "metrics.k8s.io";
const VERSION: &str = "v1beta1";
const API_VERSION: &str = "metrics.k8s.io/v1beta1";
/// Kubelets do not say what they average processor time over; this is their housekeeping interval.
const WINDOW: &str = "10s";
/// Objects gone through before other clusters get the processor.
const OBJECTS_PER_TURN: usize = 128;

/// The two resources, as discovery shows them.
pub static RESOURCES: LazyLock<[ResourceInfo; 2]> = LazyLock::new(|| {
    [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)].map(|(plural, kind, namespaced)| {
        ResourceInfo {
            gvr: Gvr::new(GROUP, VERSION, plural),
            gvk: Gvk::new(GROUP, VERSION, kind),
            list_kind: "".into(),
            singular: "".into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            namespaced,
            verbs: vec!["get".into(), "list".into()],
            subresources: Vec::new(),
            collection: "".into(),
            storage: Gvr::new(GROUP, VERSION, plural),
            hashed: None,
            message: kinds().custom(),
        }
    })
});

/// The resource that `at` names, if it is one of these.
pub fn find(at: &ResourcePath) -> Option<&'static ResourceInfo> {
    if at.group != GROUP || at.version != VERSION {
        return None;
    }
    RESOURCES.iter().find(|resource| resource.gvr.resource == at.resource)
}

pub async fn answer(
    call: &Call,
    at: &ResourcePath,
    resource: &'static ResourceInfo,
) -> Result<Response, Status> {
    if !at.subresource.is_empty() || (!resource.namespaced && !at.namespace.is_empty()) {
        return Err(Status::no_route());
    }
    if call.method != Method::GET || !resource.allows(&call.info.verb) {
        return Err(Status::method_not_allowed());
    }
    let form = call.form(Offer { media: &[Media::Json], ..Offer::of(resource) })?;
    let shape = form.chosen.shape;
    let subjects = subjects(call, at, resource).await?;
    let nodes: BTreeSet<String> = subjects.iter().map(|(_, node)| node.clone()).collect();
    let samples = scrape::samples(&call.plane, nodes).await;

    let mut items = subjects
        .into_iter()
        .filter_map(move |(object, node)| item(resource, &object, samples.get(&node)?, shape))
        .peekable();
    if at.named_in_path {
        let item = items.peek().ok_or_else(|| Status::not_found(&resource.gvr, &at.name))?;
        if shape != Shape::Table {
            return encode::finish(&form, 200, item.to_string().into_bytes(), &resource.gvk);
        }
    }
    // Made as it is sent: items carry their objects' labels, which may be most of the cluster's store.
    let items = items.enumerate().map(|(at, item)| format!("{}{item}", if at == 0 { "" } else { "," }));
    let parts = once(list_head(resource, shape)).chain(items).chain(once("]}\n".to_owned()));
    let parts = futures::stream::iter(parts).then(|part| async move {
        tokio::task::consume_budget().await;
        Ok(part.into())
    });
    let mut response = Response::new(body::stream(parts));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// The Nodes or Pods that are asked about, each with the node that knows its usage.
async fn subjects(
    call: &Call,
    at: &ResourcePath,
    resource: &ResourceInfo,
) -> Result<Vec<(Arc<Object>, String)>, Status> {
    let (registry, ctx) = (call.plane.registry(), Context::default());
    let of = if resource.namespaced { &PODS } else { &NODES };
    let namespace = Some(at.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let objects = if at.named_in_path {
        vec![registry.get(&ctx, of, namespace, &at.name, &GetOptions::default()).await?]
    } else {
        let (labels, fields) = (options::labels(&call.query)?, options::fields(&call.query)?);
        // Other fields would tell of pods to those who may only see their metrics.
        if let Some((field, ..)) = fields.terms.iter().find(|(field, ..)| !field.starts_with("metadata.")) {
            return Err(Status::bad_request(format!(
                "{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
            )));
        }
        registry
            .list(&ctx, of, namespace, &ListOptions { labels, fields, ..ListOptions::default() })
            .await?
            .items
    };
    let node_of = |object: &Object| match resource.namespaced {
        true => Some(object.field("spec.nodeName")?.as_str()?.to_owned()),
        false => Some(object.header.name.to_string()),
    };
    let mut subjects = Vec::new();
    for chunk in objects.chunks(OBJECTS_PER_TURN) {
        subjects.extend(chunk.iter().filter_map(|object| Some((object.clone(), node_of(object)?))));
        tokio::task::yield_now().await;
    }
    Ok(subjects)
}

/// The metrics of a Node or a Pod, or their row of a table; `None` when `sample` has none.
fn item(resource: &ResourceInfo, object: &Object, sample: &Sample, shape: Shape) -> Option<Value> {
    let header = &object.header;
    let mut item = json!({"kind": resource.gvk.kind, "apiVersion": API_VERSION, "window": WINDOW});
    let mut metadata = json!({"name": header.name, "labels": header.labels.to_map()});
    let total = match &header.namespace {
        None => {
            let usage = sample.node?;
            item["usage"] = quantities(usage);
            usage
        }
        Some(namespace) => {
            let containers = sample.pods.get(&scrape::kubelet_uid(object))?;
            let shown =
                containers.iter().map(|(name, usage)| json!({"name": name, "usage": quantities(*usage)}));
            item["containers"] = shown.collect();
            metadata["namespace"] = json!(namespace);
            containers.iter().map(|(_, usage)| *usage).reduce(Usage::plus)?
        }
    };
    item["timestamp"] = rfc3339(total.time).into();
    metadata["creationTimestamp"] = item["timestamp"].clone();
    if shape != Shape::Itself {
        item = json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1"});
    }
    item["metadata"] = metadata;
    if shape == Shape::Table {
        let total = quantities(total);
        item = json!({"cells": [header.name, total["cpu"], total["memory"], WINDOW], "object": item});
    }
    Some(item)
}

fn quantities(usage: Usage) -> Value {
    json!({"cpu": format!("{}n", usage.nanocores), "memory": format!("{}Ki", usage.memory_bytes.div_ceil(1024))})
}

/// A list up to its first item.
fn list_head(resource: &ResourceInfo, shape: Shape) -> String {
    const META: &str = r#""apiVersion":"meta.k8s.io/v1","metadata":{}"#;
    let kind = &resource.gvk.kind;
    match shape {
        Shape::Itself => {
            format!(r#"{{"kind":"{kind}List","apiVersion":"{API_VERSION}","metadata":{{}},"items":["#)
        }
        Shape::PartialMetadata => format!(r#"{{"kind":"PartialObjectMetadataList",{META},"items":["#),
        Shape::Table => {
            let columns =
                [("Name", "name"), ("cpu", "quantity"), ("memory", "quantity"), ("Window", "duration")];
            let column = |(name, format)| json!({"name": name, "type": "string", "format": format});
            format!(r#"{{"kind":"Table",{META},"columnDefinitions":{},"rows":["#, json!(columns.map(column)))
        }
    }
}
