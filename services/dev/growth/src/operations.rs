//! Sends one input to a cluster in each of the ways that the API offers, and measures every request together with the
//! work that it causes in the controllers and the scheduler.

use api_machinery::truncate_text;
use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};

use crate::cases::{GrowthCase, builtin_resource, kind_of};
use crate::cluster::{Caller, JSON, TestCluster, request};
use crate::measure::Cost;

const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
pub(crate) const MERGE_PATCH: &str = "application/merge-patch+json";

/// A request that follows the creation of the object from JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    CreateYaml,
    CreateProtobuf,
    GetYaml,
    GetProtobuf,
    GetTable,
    Update,
    MergePatch,
    StrategicPatch,
    JsonPatch,
    Apply,
    /// Creates a small pod, which shows what the stored object costs the authorizer and admission.
    CreatePod,
    PatchStatus,
}

impl Operation {
    pub const ALL: [Operation; 12] = [
        Operation::CreateYaml,
        Operation::CreateProtobuf,
        Operation::GetYaml,
        Operation::GetProtobuf,
        Operation::GetTable,
        Operation::Update,
        Operation::MergePatch,
        Operation::StrategicPatch,
        Operation::JsonPatch,
        Operation::Apply,
        Operation::CreatePod,
        Operation::PatchStatus,
    ];

    /// Builds the request that writes `object` to `target`. Returns `None` if the object cannot be encoded.
    fn request(
        self,
        cluster: &TestCluster,
        target: &ObjectUrl,
        object: &Value,
    ) -> Option<Request<Full<Bytes>>> {
        let path = target.object.as_str();
        let dry_run = format!("{}?dryRun=All", target.collection);

        // A write that changes nothing would end early, and would not reach the controllers.
        let mut changed = object.clone();
        changed["metadata"]["annotations"]["operation"] = json!(format!("{self:?}"));

        // A name that exists would be rejected before the end.
        let mut renamed = object.clone();
        if let Some(name) = object["metadata"]["name"].as_str().filter(|name| !name.contains('.')) {
            renamed["metadata"]["name"] = json!(format!("{name}b"));
        }

        Some(match self {
            Operation::CreateYaml => request("POST", &dry_run, YAML, api_wire::yaml::from_json(&renamed)),
            Operation::CreateProtobuf => request(
                "POST",
                &dry_run,
                PROTOBUF,
                api_wire::protobuf::encode(&kind_of(object)?, &renamed).ok()?,
            ),
            Operation::GetYaml => request("GET", path, YAML, ""),
            Operation::GetProtobuf => request("GET", path, PROTOBUF, ""),
            Operation::GetTable => request("GET", path, "application/json;as=Table;v=v1;g=meta.k8s.io", ""),
            Operation::Update => {
                let (_, stored) = cluster.send(Caller::Admin, request("GET", path, JSON, ""));
                let stored: Value = serde_json::from_slice(&stored).ok()?;
                changed["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
                request("PUT", path, JSON, changed.to_string())
            }
            Operation::MergePatch => request("PATCH", path, MERGE_PATCH, changed.to_string()),
            Operation::StrategicPatch => {
                request("PATCH", path, "application/strategic-merge-patch+json", changed.to_string())
            }
            Operation::JsonPatch => {
                request("PATCH", path, "application/json-patch+json", json_patch(&changed))
            }
            Operation::Apply => {
                let path = format!("{path}?fieldManager=growth&force=true");
                request("PATCH", &path, "application/apply-patch+yaml", changed.to_string())
            }
            Operation::CreatePod => {
                let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "probe"},
                    "spec": {"containers": [{"name": "c", "image": "web"}]}});
                request("POST", "/api/v1/namespaces/default/pods?dryRun=All", JSON, pod.to_string())
            }
            Operation::PatchStatus => {
                request("PATCH", &format!("{path}/status"), MERGE_PATCH, changed.to_string())
            }
        })
    }
}

/// Returns a JSON Patch that sets each field of `object` and of its metadata.
fn json_patch(object: &Value) -> String {
    let mut operations = Vec::new();
    for (prefix, parent) in [("", object), ("/metadata", &object["metadata"])] {
        for (name, value) in parent.as_object().into_iter().flatten().filter(|(name, _)| *name != "metadata")
        {
            operations.push(json!({"op": "add", "path": format!("{prefix}/{name}"), "value": value}));
        }
    }
    Value::from(operations).to_string()
}

/// The result of one measured request.
#[derive(Debug)]
pub struct StepOutcome {
    pub step: String,
    pub cost: Cost,
    /// The status code and the beginning of the response, if the request failed.
    pub error: Option<String>,
}

pub(crate) struct ObjectUrl {
    pub collection: String,
    pub object: String,
}

impl ObjectUrl {
    pub(crate) fn of(object: &Value) -> ObjectUrl {
        let api_version = object["apiVersion"].as_str().unwrap_or_default();
        let root = if api_version.contains('/') { "apis" } else { "api" };
        let (namespaced, plural) =
            builtin_resource(object).map_or((true, "widgets"), |info| (info.namespaced, &*info.gvr.resource));
        let scope = if namespaced { "/namespaces/default" } else { "" };
        let collection = format!("/{root}/{api_version}{scope}/{plural}");
        let name = object["metadata"]["name"].as_str().unwrap_or("unnamed");
        ObjectUrl { object: format!("{collection}/{name}"), collection }
    }
}

/// Creates the objects of `case` with `count` elements, runs `operations` on the last one, and deletes them.
///
/// A grown object is often invalid, which exercises the error paths. The operations then try to write it over the
/// object that has not grown.
pub fn run(
    cluster: &mut TestCluster,
    case: &GrowthCase,
    count: usize,
    operations: &[Operation],
) -> Vec<StepOutcome> {
    let serial = cluster.next_serial();
    let cluster = &*cluster;
    let [seeds, objects] = [0, count].map(|count| case.objects(count, serial));
    let urls: Vec<ObjectUrl> = seeds.iter().map(ObjectUrl::of).collect();
    let last = objects.len() - 1;

    let mut outcomes = Vec::new();
    for (index, url) in urls.iter().enumerate() {
        let create = |object: &Value| request("POST", &url.collection, JSON, object.to_string());
        let caller = if index == last { Caller::Developer } else { Caller::Admin };
        let step = format!("Create {}", seeds[index]["kind"].as_str().unwrap_or_default());
        let outcome = measure(cluster, format!("{}. {step}", index + 1), caller, create(&objects[index]));
        if outcome.error.is_some() {
            cluster.send(caller, create(&seeds[index]));
            cluster.settle();
        }
        outcomes.push(outcome);

        // No kubelet reports the status of a prerequisite.
        if let Some(status) = seeds[index].get("status") {
            let patch = json!({"status": status}).to_string();
            cluster
                .send(Caller::Admin, request("PATCH", &format!("{}/status", url.object), MERGE_PATCH, patch));
            cluster.settle();
        }
    }

    for operation in operations {
        if let Some(request) = operation.request(cluster, &urls[last], &objects[last]) {
            outcomes.push(measure(cluster, format!("{operation:?}"), Caller::Developer, request));
        }
    }

    for (index, url) in urls.iter().enumerate().rev() {
        let path = format!("{}?gracePeriodSeconds=0&propagationPolicy=Background", url.object);
        let step = format!("{}. Delete", index + 1);
        let outcome = measure(cluster, step, Caller::Admin, request("DELETE", &path, JSON, ""));
        // Reviews and bindings are not stored.
        outcomes.push(StepOutcome { error: None, ..outcome });

        if objects[index]["metadata"]["finalizers"].is_array() {
            let patch = json!({"metadata": {"finalizers": null}}).to_string();
            cluster.send(Caller::Admin, request("PATCH", &url.object, MERGE_PATCH, patch));
            cluster.settle();
        }
    }

    outcomes
}

fn measure(
    cluster: &TestCluster,
    step: String,
    caller: Caller,
    request: Request<Full<Bytes>>,
) -> StepOutcome {
    let mut response = (0, Bytes::new());
    let cost = Cost::of(|| {
        response = cluster.send(caller, request);
        cluster.settle();
    });
    let (code, body) = response;
    let describe = || format!("{code} {}", truncate_text(&String::from_utf8_lossy(&body), 500));
    StepOutcome { step, cost, error: (!(200..300).contains(&code)).then(describe) }
}
