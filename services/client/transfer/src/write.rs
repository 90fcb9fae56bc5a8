//! Creates the objects of a plan in the target, and checks the target afterward.
//!
//! A create request cannot set an object's status or field managers, and its owners may not exist yet. Those follow in
//! [`Writer::finish`], whose last write replaces our own field manager. That manager therefore marks the objects that an
//! interrupted transfer has left unfinished.
//!
//! A copy keeps the field managers of its original. After a plain create, the transfer would own every field, and each
//! later server-side apply would be a conflict.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api_copy::{AWAITS_WEBHOOK_GATE, admission_webhooks, has_gate};
use api_machinery::json::{items, list_at, str_at, text};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::api::{ApiResponse, KubernetesClient, encode_segment, group_path};
use crate::blocked::WILL_NOT_START;
use crate::existing::{
    FIELD_MANAGER, is_in_every_cluster, is_unfinished, missing_fields, request_body, unchanged,
};
use crate::object::{
    ObjectKey, annotate, built_in_kind, document, items_mut, name_of, namespace_of, owners_of, pod_spec,
    remove, set,
};
use crate::plan::{PlannedObject, Stage, TransferPlan, waiting_for};
use crate::report::{TransferOutcome, TransferResult};
use crate::resume::lift_webhook_gates;
use crate::storage::release_patch;
use crate::target::{find_problems, is_service_ready};
use crate::webhooks::awaited_services;

/// Concurrent writes share Raft entries, but must leave room for the cluster's own requests.
const MAX_CONCURRENT_WRITES: usize = 16;

/// An object may need something that a controller creates moments later, such as a CustomResourceDefinition's
/// endpoint. A failed one is therefore tried this often, with a pause of [`RETRY_DELAY`].
const MAX_ATTEMPTS: u32 = 6;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A webhook can select namespaces, so the final check writes to several. Each costs nine requests.
const MAX_CHECKED_NAMESPACES: usize = 20;

/// An unfinished object has this annotation, because one without any field would have no field manager either.
const UNFINISHED_ANNOTATION: &str = "roadstead.dev/import-unfinished";

/// The outcome of [`apply`].
#[derive(Debug)]
pub struct TransferReport {
    /// One for each object of the source.
    pub results: Vec<TransferResult>,
    /// The reasons why the target does not accept writes or does not serve discovery.
    pub problems: Vec<String>,
}

/// Creates the objects of `plan`. It can be repeated: existing objects stay as they are, except that a volume loses its
/// reservation after its handover, and a workload loses its gate once its webhooks exist. It waits up to `timeout` for
/// the servers of webhooks and aggregated APIs.
///
/// # Errors
/// Fails if the target cannot be reached, or refuses the policies that guard the source's storage.
pub fn apply(
    target: &KubernetesClient,
    plan: TransferPlan,
    timeout: Duration,
) -> BoxFuture<'_, Result<TransferReport>> {
    Box::pin(async move {
        let timeout = if plan.has_ready_node { timeout } else { Duration::ZERO };
        let mut writer = Writer { target, stored: Vec::new(), results: plan.left_out };
        let mut stages: Vec<Vec<PlannedObject>> = Stage::ALL.map(|_| Vec::new()).into();
        for planned in plan.objects {
            stages[Stage::of(&planned.object) as usize].push(planned);
        }

        for (stage, mut objects) in Stage::ALL.into_iter().zip(stages) {
            if stage == Stage::Extensions {
                objects = writer.wait_for_servers(objects, timeout).await;
            }
            let earlier_results = writer.results.len();
            writer
                .create_all(objects)
                .await
                .context("failed to reach the target; repeat the command to continue")?;
            if stage == Stage::Guards
                && let Some(TransferResult { kind, name, detail, .. }) = writer.results.get(earlier_results)
            {
                bail!(
                    "nothing was copied, because the target refuses {kind} {name}, which keeps it from deleting what \
                     the source uses: {detail}"
                );
            }
            writer.finish_all().await;
        }

        let problems = writer.check().await.context("failed to check the target")?;
        writer.start_workloads().await;

        for mut object in writer.stored {
            if let Some(reason) = object.unfinished {
                object.result.outcome = TransferOutcome::Failed;
                object.result.add_detail(&reason);
            }
            writer.results.push(object.result);
        }
        Ok(TransferReport { results: writer.results, problems })
    })
}

/// An object that the target has now.
struct StoredObject {
    /// The object of the plan.
    desired: Value,
    path: String,
    uid: Value,
    has_status_subresource: bool,
    /// The reason why it still lacks its owners, its status or its field managers.
    unfinished: Option<String>,
    result: TransferResult,
}

struct Writer<'a> {
    target: &'a KubernetesClient,
    stored: Vec<StoredObject>,
    /// The results of the objects that the target does not have.
    results: Vec<TransferResult>,
}

impl Writer<'_> {
    async fn create_all(&mut self, mut pending: Vec<PlannedObject>) -> Result<()> {
        for attempt in 1..=MAX_ATTEMPTS {
            let discovery = self.discover(&pending).await?;
            let writes: Vec<_> = pending.iter().map(|planned| self.create(&discovery, planned)).collect();
            let outcomes: Vec<_> = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES).collect().await;

            let mut must_wait = false;
            for (mut planned, outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
                match outcome.map_err(|error| format!("{error:#}")) {
                    Ok(stored) => self.stored.push(stored),
                    Err(message) if attempt < MAX_ATTEMPTS => {
                        must_wait |= !give_up_addresses(&mut planned, &message);
                        pending.push(planned);
                    }
                    Err(message) => {
                        self.results.push(TransferResult::new(
                            &planned.object,
                            TransferOutcome::Failed,
                            message,
                        ));
                    }
                }
            }

            if must_wait {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Returns the target's resource list for each API version of `objects`.
    async fn discover(&self, objects: &[PlannedObject]) -> Result<HashMap<String, Value>> {
        let mut lists: HashMap<String, Value> = HashMap::new();
        for planned in objects {
            let api_version = text(&planned.object["apiVersion"]);
            if lists.contains_key(api_version) {
                continue;
            }
            let response = self.target.send(Method::GET, &group_path(api_version), None).await?;
            // These concern only one API, whose objects are then reported.
            let list = if matches!(response.code, 404 | 503) { Value::Null } else { response.into_body()? };
            lists.insert(api_version.to_owned(), list);
        }
        Ok(lists)
    }

    async fn write(&self, method: Method, path: &str, body: &Value) -> Result<ApiResponse> {
        self.target.send(method, &format!("{path}?fieldManager={FIELD_MANAGER}"), Some(body)).await
    }

    async fn create(
        &self,
        discovery: &HashMap<String, Value>,
        planned: &PlannedObject,
    ) -> Result<StoredObject> {
        let object = &planned.object;
        let api_version = text(&object["apiVersion"]);
        let kind = text(&object["kind"]);
        let resources = discovery.get(api_version).map(|list| items(&list["resources"])).unwrap_or_default();
        let resource = resources
            .iter()
            .find(|resource| resource["kind"] == kind && !text(&resource["name"]).contains('/'));
        let resource =
            resource.with_context(|| format!("the target does not serve {kind} in {api_version}"))?;

        let plural = text(&resource["name"]);
        let scope = match namespace_of(object) {
            _ if resource["namespaced"] != true => String::new(),
            "" => "/namespaces/default".to_owned(),
            namespace => format!("/namespaces/{}", encode_segment(namespace)),
        };
        let collection = format!("{}{scope}/{plural}", group_path(api_version));
        let path = format!("{collection}/{}", encode_segment(name_of(object)));

        let mut marked = request_body(object);
        // A workload always has fields, and its controller would pass the annotation on.
        if pod_spec(object).is_none() {
            annotate(&mut marked, UNFINISHED_ANNOTATION, "true");
        }
        let mut response = self.write(Method::POST, &collection, &marked).await?;

        let is_merged = response.code == 409 && is_in_every_cluster(object);
        if is_merged {
            let patch = missing_fields(object, &self.target.get(&path).await?);
            response = self.write(Method::PATCH, &path, &patch).await?;
        }

        // A volume that was handed over loses its reservation.
        if response.code == 409
            && built_in_kind(object) == "PersistentVolume"
            && let Some(patch) = release_patch(object, &self.target.get(&path).await?)
        {
            response = self.write(Method::PATCH, &path, &patch).await?;
            ensure!(response.code < 300, "is still reserved: {}", text(&response.body["message"]));
        }

        // A server can reject an existing object for another reason first, such as its address being taken.
        let existing = if response.code >= 300 { self.target.get(&path).await.ok() } else { None };
        let mut result = planned.result.clone();
        let (current, is_new) = match existing {
            Some(existing) => (existing, false),
            None => {
                response.warnings.iter().for_each(|warning| result.add_detail(warning));
                (response.into_body()?, !is_merged)
            }
        };

        // The target may have changed since the plan. A new namespace's ServiceAccount can appear at any moment.
        let is_unfinished = is_new || is_unfinished(&current);
        match result.outcome {
            TransferOutcome::Copied if !is_unfinished && !is_merged => result = unchanged(object),
            TransferOutcome::Exists if is_new => {
                result = TransferResult::new(object, TransferOutcome::Copied, "")
            }
            _ => {}
        }
        Ok(StoredObject {
            desired: object.clone(),
            path,
            uid: current["metadata"]["uid"].clone(),
            has_status_subresource: resources.iter().any(|other| other["name"] == format!("{plural}/status")),
            unfinished: is_unfinished.then(String::new),
            result,
        })
    }

    /// Finishes the objects whose owners exist by now.
    async fn finish_all(&mut self) {
        let uids: HashMap<ObjectKey, &Value> =
            self.stored.iter().map(|object| (ObjectKey::of(&object.desired), &object.uid)).collect();
        let unfinished = self.stored.iter().filter(|object| object.unfinished.is_some());
        let writes: Vec<_> = unfinished.map(|object| self.finish(object, &uids)).collect();
        let outcomes: Vec<_> = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES).collect().await;

        let unfinished = self.stored.iter_mut().filter(|object| object.unfinished.is_some());
        for (object, outcome) in unfinished.zip(outcomes) {
            object.unfinished = outcome.err().map(|error| format!("{error:#}"));
        }
    }

    /// Gives a copy the status, the owners and the field managers of its original. It names only owners that the target
    /// has, so that the garbage collector never sees a dangling reference.
    async fn finish(&self, object: &StoredObject, uids: &HashMap<ObjectKey, &Value>) -> Result<()> {
        let StoredObject { desired, path, uid, .. } = object;
        if object.has_status_subresource && desired["status"].is_object() {
            let patch = json!({"status": desired["status"]});
            let response = self.write(Method::PATCH, &format!("{path}/status"), &patch).await;
            let written = response.and_then(ApiResponse::into_body);
            // Finished work is suspended too, so it does not run again if a newer Kubernetes rejects its status.
            if pod_spec(desired).is_none() {
                written.context("has no status")?;
            }
        }

        let mut owners = owners_of(desired);
        for owner in &mut owners {
            let [namespaced, global] = ObjectKey::of_owner(owner, namespace_of(desired));
            let uid = uids.get(&namespaced).or(uids.get(&global));
            let uid = uid.with_context(|| format!("lacks its owner {} {}", global.kind, global.name))?;
            set(owner, "", "uid", (*uid).clone());
        }
        let current = match owners.is_empty() {
            true => self.target.get(path).await?,
            false => {
                let patch = json!({"metadata": {"uid": uid, "ownerReferences": owners}});
                let response = self.write(Method::PATCH, path, &patch).await;
                response.and_then(ApiResponse::into_body).context("has no owner")?
            }
        };

        let original = list_at(desired, "metadata.managedFields");
        let managers =
            api_copy::field_managers(original, list_at(&current, "metadata.managedFields"), FIELD_MANAGER);
        let annotations = json!({UNFINISHED_ANNOTATION: null});
        let patch = json!({"metadata": {"uid": uid, "managedFields": managers, "annotations": annotations}});
        let response = self.write(Method::PATCH, path, &patch).await;
        response.and_then(ApiResponse::into_body).context("has other field managers than at the source")?;
        Ok(())
    }

    /// Returns the objects that can be created without breaking the target. The others are reported as waiting.
    async fn wait_for_servers(
        &mut self,
        objects: Vec<PlannedObject>,
        timeout: Duration,
    ) -> Vec<PlannedObject> {
        let deadline = Instant::now() + timeout;

        let mut ready = Vec::new();
        'objects: for planned in objects {
            let is_new = planned.result.outcome == TransferOutcome::Copied;
            let services = if is_new { awaited_services(&planned.object) } else { Vec::new() };
            for service in services {
                while !is_service_ready(self.target, &service).await {
                    if Instant::now() >= deadline {
                        self.results.push(waiting_for(&planned.object, &service));
                        continue 'objects;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            ready.push(planned);
        }
        ready
    }

    /// Lifts the gates of the workloads whose webhooks exist, and names those that still wait.
    async fn start_workloads(&mut self) {
        let is_gated = |object: &StoredObject| {
            pod_spec(&object.desired).is_some() && has_gate(&document(&object.desired), AWAITS_WEBHOOK_GATE)
        };
        if !self.stored.iter().any(is_gated) {
            return;
        }

        let objects = match lift_webhook_gates(self.target).await {
            Ok(objects) => objects,
            Err(error) => {
                let pods = json!({"kind": "Pod", "metadata": {"name": "*"}});
                let reason = format!("may still wait for their webhooks: {error:#}");
                self.results.push(TransferResult::new(&pods, TransferOutcome::Failed, reason));
                return;
            }
        };

        let gated = objects.iter().filter(|object| has_gate(object, AWAITS_WEBHOOK_GATE));
        let gated: HashSet<&str> = gated.map(|object| object.uid()).collect();
        for object in self.stored.iter_mut().filter(|object| gated.contains(text(&object.uid))) {
            if !object.result.detail.contains(WILL_NOT_START) {
                object.result.add_detail(&format!("{WILL_NOT_START} until its webhooks exist"));
            }
        }
    }

    /// Returns the path of one object of each built-in kind.
    fn sample_paths(&self) -> Vec<&str> {
        let samples = self.stored.iter().map(|object| (built_in_kind(&object.desired), object.path.as_str()));
        let samples: BTreeMap<&str, &str> = samples.filter(|(kind, _)| !kind.is_empty()).collect();
        samples.into_values().collect()
    }

    /// Checks the target, and deletes the new webhooks and aggregated APIs that break it. Returns what is still wrong.
    async fn check(&mut self) -> Result<Vec<String>> {
        let namespaces = self.stored.iter().filter(|object| built_in_kind(&object.desired) == "Namespace");
        let namespaces = namespaces.map(|object| name_of(&object.desired)).filter(|name| *name != "default");
        let namespaces: Vec<String> = std::iter::once("default")
            .chain(namespaces)
            .take(MAX_CHECKED_NAMESPACES)
            .map(Into::into)
            .collect();
        let namespaces: Vec<&str> = namespaces.iter().map(String::as_str).collect();

        // A server needs a moment to notice a new extension, or to find that it works.
        let is_new_extension = |object: &StoredObject| {
            object.result.outcome == TransferOutcome::Copied
                && Stage::of(&object.desired) == Stage::Extensions
        };
        let mut must_wait = self.stored.iter().any(is_new_extension);
        let mut failed_attempts = 0;
        loop {
            if must_wait {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            let problems = find_problems(self.target, &namespaces, &self.sample_paths()).await?;
            failed_attempts += 1;
            must_wait = true;
            if problems.is_empty() {
                return Ok(problems);
            } else if failed_attempts < MAX_ATTEMPTS {
                continue;
            }

            let culprit = self.stored.iter().enumerate().find_map(|(position, object)| {
                let problem = problems.iter().find(|problem| is_cause_of(&object.desired, problem))?;
                is_new_extension(object).then_some((position, problem))
            });
            let Some((position, problem)) = culprit else { return Ok(problems) };

            let object = self.stored.remove(position);
            let options = json!({"preconditions": {"uid": object.uid}});
            self.target.send(Method::DELETE, &object.path, Some(&options)).await?.into_body()?;
            let reason = format!("was deleted again, because {problem}");
            self.results.push(TransferResult::new(&object.desired, TransferOutcome::Failed, reason));
        }
    }
}

/// Returns true if the message `problem` names a webhook or the API of `object`.
fn is_cause_of(object: &Value, problem: &str) -> bool {
    let api_version = format!(" {}/{} ", str_at(object, "spec.group"), str_at(object, "spec.version"));
    let is_named = |webhook: &Value| problem.contains(&format!("webhook {}", webhook["name"]));
    (built_in_kind(object) == "APIService" && problem.contains(&api_version))
        || admission_webhooks(&document(object)).iter().any(is_named)
}

/// Removes the addresses or ports of a Service that the target has refused with `message`. Returns true if it had any.
fn give_up_addresses(planned: &mut PlannedObject, message: &str) -> bool {
    let service = &mut planned.object;
    if built_in_kind(service) != "Service" {
        return false;
    }

    let before = service.clone();
    let mut note = "";
    if message.contains("spec.clusterIP") || message.contains("spec.ipFamil") {
        remove(service, "/spec", &["clusterIPs", "ipFamilies"]);
        if service["spec"]["clusterIP"] != "None" {
            remove(service, "/spec", &["clusterIP"]);
            note = "has a new cluster IP, because its own is taken or outside the target's range";
        }
    } else if message.contains("odePort") {
        remove(service, "/spec", &["healthCheckNodePort"]);
        items_mut(service, "/spec/ports").for_each(|port| remove(port, "", &["nodePort"]));
        note = "has new node ports, because one of its own is taken or outside the target's range";
    }

    let has_changed = *service != before;
    if has_changed {
        planned.result.add_detail(note);
    }
    has_changed
}
