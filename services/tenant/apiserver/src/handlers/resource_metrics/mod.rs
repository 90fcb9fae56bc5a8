//! Built-in `metrics.k8s.io`, so that `kubectl top` and autoscalers work without metrics-server.
//!
//! Kubelets are scraped on demand (`scrape`). Only existing objects are reported, and a pod's metrics are
//! accepted only from the node that it is bound to. This API has no APIService object, so a tenant can
//! install metrics-server as usual, and its APIService then takes precedence.
//!
//! Source: "Resource metrics pipeline" in the Kubernetes documentation. Not here: watches, YAML, protobuf,
//! OpenAPI.

mod scrape;

use std::collections::BTreeSet;
use std::iter::once;
use std::sync::{Arc, LazyLock};

use api_kinds::{EmulationVersion, ResourceInfo, kinds};
use api_machinery::{Gvk, Gvr, Object, Status};
use base_clock::rfc3339;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use serde_json::{Value, json};
use tenant_registry::{GetOptions, ListOptions, RequestContext};

pub use scrape::ScrapeCache;
use scrape::{NodeSample, ResourceUsage};

use crate::codec::encode;
use crate::codec::negotiate::{MediaType, NegotiatedFormat, Representation, SupportedFormats};
use crate::proxy::kubelet::{NODES, PODS};
use crate::request::context::ApiRequest;
use crate::request::info::ResourcePath;
use crate::request::options;
use crate::transport::body::{self, Response};

pub const GROUP: &str = "metrics.k8s.io";
/// Kubelets do not report the window over which they average CPU usage. This is their housekeeping interval.
const WINDOW: &str = "10s";
/// Number of objects processed before yielding the CPU to other clusters.
const OBJECTS_PER_YIELD: usize = 128;

/// Discovery information for `nodes` and `pods`. The two API versions have the same fields.
static RESOURCES: LazyLock<[ResourceInfo; 4]> = LazyLock::new(|| {
    [("v1", "nodes"), ("v1", "pods"), ("v1beta1", "nodes"), ("v1beta1", "pods")].map(|(version, plural)| {
        let namespaced = plural == "pods";
        let kind = if namespaced { "PodMetrics" } else { "NodeMetrics" };
        ResourceInfo {
            gvr: Gvr::new(GROUP, version, plural),
            gvk: Gvk::new(GROUP, version, kind),
            list_kind: "".into(),
            singular: "".into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            namespaced,
            verbs: vec!["get".into(), "list".into()],
            subresources: Vec::new(),
            collection: "".into(),
            storage: Gvr::new(GROUP, version, plural),
            storage_hash_gvk: None,
            message: kinds().custom(),
        }
    })
});

pub fn served_resources(version: EmulationVersion) -> impl Iterator<Item = &'static ResourceInfo> {
    RESOURCES.iter().filter(move |resource| version.serves(&resource.gvr))
}

/// Returns the metrics resource that `target` names, if any.
pub fn find(version: EmulationVersion, target: &ResourcePath) -> Option<&'static ResourceInfo> {
    if target.group != GROUP {
        return None;
    }
    served_resources(version)
        .find(|resource| resource.gvr.version == target.version && resource.gvr.resource == target.resource)
}

pub async fn handle(
    request: &ApiRequest,
    at: &ResourcePath,
    resource: &'static ResourceInfo,
) -> Result<Response, Status> {
    if !at.subresource.is_empty() || (!resource.namespaced && !at.namespace.is_empty()) {
        return Err(Status::no_route());
    }
    if request.method != Method::GET || !resource.allows(&request.info.verb) {
        return Err(Status::method_not_allowed());
    }
    let format = request.negotiate(SupportedFormats {
        media: &[MediaType::Json],
        ..SupportedFormats::for_resource(resource)
    })?;
    let negotiated = format.negotiated;
    let subjects = select_objects(request, at, resource).await?;
    let nodes: BTreeSet<String> = subjects.iter().map(|(_, node)| node.clone()).collect();
    let samples = scrape::collect_samples(&request.plane, nodes).await;

    let mut items = subjects
        .into_iter()
        .filter_map(move |(object, node)| metrics_item(resource, &object, samples.get(&node)?, negotiated))
        .peekable();
    if at.named_in_path {
        let item = items.peek().ok_or_else(|| Status::not_found(&resource.gvr, &at.name))?;
        if negotiated.representation != Representation::Table {
            return encode::response_from_json(&format, 200, item.to_string().into_bytes(), &resource.gvk);
        }
    }
    // Encode items while streaming. They include their objects' labels, which could make up most of the
    // cluster's data.
    let items = items.enumerate().map(|(at, item)| format!("{}{item}", if at == 0 { "" } else { "," }));
    let parts = once(list_head(resource, negotiated)).chain(items).chain(once("]}\n".to_owned()));
    let parts = futures::stream::iter(parts).then(|part| async move {
        tokio::task::consume_budget().await;
        Ok(part.into())
    });
    let mut response = Response::new(body::stream(parts));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Returns the requested Nodes or Pods, each with the name of the node to scrape.
async fn select_objects(
    request: &ApiRequest,
    target: &ResourcePath,
    resource: &ResourceInfo,
) -> Result<Vec<(Arc<Object>, String)>, Status> {
    let registry = request.plane.registry();
    let ctx = RequestContext::default();
    let gvr = if resource.namespaced { &PODS } else { &NODES };
    let namespace = Some(target.namespace.as_str()).filter(|namespace| !namespace.is_empty());

    let objects = if target.named_in_path {
        vec![registry.get(&ctx, gvr, namespace, &target.name, &GetOptions::default()).await?]
    } else {
        let labels = options::labels(&request.query)?;
        let fields = options::fields(&request.query)?;
        // Selecting on other fields would leak pod details to users who may only read metrics.
        if let Some((field, ..)) = fields.terms.iter().find(|(field, ..)| !field.starts_with("metadata.")) {
            return Err(Status::bad_request(format!(
                "{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
            )));
        }
        registry
            .list(&ctx, gvr, namespace, &ListOptions { labels, fields, ..ListOptions::default() })
            .await?
            .items
    };

    let node_of = |object: &Object| match resource.namespaced {
        true => Some(object.field("spec.nodeName")?.as_str()?.to_owned()),
        false => Some(object.header.name.to_string()),
    };
    let mut subjects = Vec::new();
    for chunk in objects.chunks(OBJECTS_PER_YIELD) {
        subjects.extend(chunk.iter().filter_map(|object| Some((object.clone(), node_of(object)?))));
        tokio::task::yield_now().await;
    }
    Ok(subjects)
}

/// Builds the metrics object or table row of a Node or Pod. Returns `None` if `sample` has no data for it.
fn metrics_item(
    resource: &ResourceInfo,
    object: &Object,
    sample: &NodeSample,
    negotiated: NegotiatedFormat,
) -> Option<Value> {
    let header = &object.header;
    let mut item =
        json!({"kind": resource.gvk.kind, "apiVersion": resource.gvk.api_version(), "window": WINDOW});
    let mut metadata = json!({"name": header.name, "labels": header.labels.to_map()});

    let total = match &header.namespace {
        None => {
            let usage = sample.node?;
            item["usage"] = quantities(usage);
            usage
        }
        Some(namespace) => {
            let containers = sample.pods.get(&scrape::kubelet_uid(object))?;
            let entries =
                containers.iter().map(|(name, usage)| json!({"name": name, "usage": quantities(*usage)}));
            item["containers"] = entries.collect();
            metadata["namespace"] = json!(namespace);
            containers.iter().map(|(_, usage)| *usage).reduce(ResourceUsage::plus)?
        }
    };

    item["timestamp"] = rfc3339(total.time).into();
    metadata["creationTimestamp"] = item["timestamp"].clone();

    if negotiated.representation != Representation::Object {
        item = json!({"kind": "PartialObjectMetadata", "apiVersion": negotiated.meta_version.api_version()});
    }
    item["metadata"] = metadata;
    if negotiated.representation == Representation::Table {
        let total = quantities(total);
        item = json!({"cells": [header.name, total["cpu"], total["memory"], WINDOW], "object": item});
    }
    Some(item)
}

fn quantities(usage: ResourceUsage) -> Value {
    json!({"cpu": format!("{}n", usage.nanocores), "memory": format!("{}Ki", usage.memory_bytes.div_ceil(1024))})
}

/// Returns the JSON that precedes the first item of a list.
fn list_head(resource: &ResourceInfo, negotiated: NegotiatedFormat) -> String {
    let meta = format!(r#""apiVersion":"{}","metadata":{{}}"#, negotiated.meta_version.api_version());
    let kind = &resource.gvk.kind;
    match negotiated.representation {
        Representation::Object => {
            let api_version = resource.gvk.api_version();
            format!(r#"{{"kind":"{kind}List","apiVersion":"{api_version}","metadata":{{}},"items":["#)
        }
        Representation::PartialMetadata => {
            format!(r#"{{"kind":"PartialObjectMetadataList",{meta},"items":["#)
        }
        Representation::Table => {
            let columns =
                [("Name", "name"), ("cpu", "quantity"), ("memory", "quantity"), ("Window", "duration")];
            let column = |(name, format)| json!({"name": name, "type": "string", "format": format});
            format!(r#"{{"kind":"Table",{meta},"columnDefinitions":{},"rows":["#, json!(columns.map(column)))
        }
    }
}
