//! Subresources that are backed by stored objects.
//!
//! `status`, `finalize`, `approval`, `ephemeralcontainers` and `resize` replace a part of their object
//! through the normal update path. `scale` is a view with a different kind. `binding` and `eviction` are
//! actions.
//!
//! Not here: `token`, `log`, `exec` and others that store nothing (`tenant-apiserver`).
//!
//! Upstream, for bindings and evictions: `pkg/registry/core/pod/storage/storage.go` and `eviction.go`.

use api_kinds::{MessageId, ResourceInfo, defaults};
use api_machinery::{Document, ErrorList, FieldPath, Gvk, Gvr, Status, StatusCause};
use api_patch::{FieldManagerContext, scale, track_update};
use serde_json::{Map, Value, json};
use tenant_admission::{AdmissionAttributes, AdmissionOperation, ReinvocationContext};
use tenant_client::{DeleteOptions, PatchRequest, PropagationPolicy};
use tenant_request_budget::reserve_to_decode;

use crate::context::{DeleteOutcome, GetOptions, RegistryResponse, RequestContext};
use crate::custom::{CustomResource, WebhookConversions};
use crate::delete::check_preconditions;
use crate::kinds;
use crate::manage;
use crate::metadata::{self, DedupStage};
use crate::normalize::normalize;
use crate::patch::{PatchSchema, canonicalize_applied, parse_apply_config, patch_status};
use crate::registry::Registry;
use crate::resource::ResourceHandle;
use crate::update::{FieldTracking, UpdatePart, UpdateTarget};
use crate::validation::meta::{self, validate_finalizer_name};
use crate::validation::pod_update;
use crate::validation::selector::selector_text;

/// Maximum number of pending evictions per disruption budget. More means that its controller is not keeping
/// up.
const MAX_DISRUPTED_PODS: usize = 2000;

/// Maximum number of fields in a CRD's `specReplicasPath`. A write to `/scale` nests the object and its managed
/// fields one level per field, and both must stay well within `api_machinery::MAX_DEPTH`.
const MAX_REPLICAS_PATH_FIELDS: usize = 64;

impl Registry {
    /// Handles GET on a subresource. Returns a `Scale` for `scale`, and otherwise the whole object.
    pub async fn get_subresource(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        subresource: &str,
        options: &GetOptions,
    ) -> Result<RegistryResponse, Status> {
        let resource = &self.resource(gvr)?;
        resource.subresource(subresource).ok_or_else(Status::no_route)?;
        let object = self.get(ctx, gvr, namespace, name, options).await?;
        if subresource != "scale" {
            return Ok(RegistryResponse::Object(object));
        }
        reserve_to_decode(object.body()).await;
        let document = object.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
        if let Some(scale_paths) = resource.custom().and_then(CustomResource::scale)
            && document.get_i64(&scale_paths.spec_replicas).is_none()
        {
            let field = &scale_paths.spec_replicas;
            return Err(Status::internal(format!("the spec replicas field \".{field}\" does not exist")));
        }
        Ok(RegistryResponse::Document(to_scale(resource, &document)?))
    }

    /// PUT on a subresource.
    pub async fn update_subresource(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        subresource: &str,
        body: Document,
    ) -> Result<RegistryResponse, Status> {
        let resource = &self.resource(gvr)?;
        let subresource_info = resource.subresource(subresource).ok_or_else(Status::no_route)?;
        if subresource == "scale" {
            let mut body = body;
            metadata::check_type(&subresource_info.gvk, &mut body)?;
            metadata::check_namespace(resource, namespace, &mut body)?;
            metadata::check_name(name, &body)?;
            if !resource.is_custom() {
                let errors = meta::validate_scale(&body, resource);
                if !errors.is_empty() {
                    return Err(Status::invalid("autoscaling", "Scale", name, &errors));
                }
            }
            let mut mutate = |old_scale: &Document| Ok(self.track_scale_update(ctx, old_scale, body.clone()));
            return self.update_scale(ctx, resource, namespace, name, &mut mutate).await;
        }
        let mut body = self.prepare_body(resource, namespace, body)?;
        metadata::check_name(name, &body)?;
        metadata::dedup_owner_references(&mut body, DedupStage::BeforeAdmission, &ctx.warnings);
        let target = subresource_target(resource, namespace, name, subresource, FieldTracking::Update)?;
        Ok(RegistryResponse::Object(self.guaranteed_update(ctx, &target, &mut |_| Ok(body.clone())).await?))
    }

    /// PATCH on a subresource; see [`Registry::patch`] for the object itself.
    pub async fn patch_subresource(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        subresource: &str,
        patch: &PatchRequest,
    ) -> Result<RegistryResponse, Status> {
        let resource = &self.resource(gvr)?;
        let subresource_info = resource.subresource(subresource).ok_or_else(Status::no_route)?;
        self.reserve_for_copies(resource, namespace, name, patch).await;

        if subresource == "scale" {
            let message = self.kinds.kind_message(&subresource_info.gvk).ok_or_else(Status::no_route)?.id;
            let patch_schema = PatchSchema { message, schema: None };
            if let PatchRequest::Apply { document, force, .. } = patch {
                let config = parse_apply_config(&subresource_info.gvk, document)?;
                let mut mutate = |scale: &Document| {
                    let mut new = self.apply_scale(ctx, message, scale, &config, *force)?;
                    canonicalize_applied(
                        self.emulation_version(),
                        message,
                        &subresource_info.gvk,
                        &config,
                        &mut new,
                    )?;
                    Ok(new)
                };
                return self.update_scale(ctx, resource, namespace, name, &mut mutate).await;
            }

            let mut mutate = |old_scale: &Document| {
                let new = self.patch_document(ctx, &patch_schema, &|| old_scale.clone(), patch)?;
                Ok(self.track_scale_update(ctx, old_scale, new))
            };
            return self.update_scale(ctx, resource, namespace, name, &mut mutate).await;
        }

        let tracking = if matches!(patch, PatchRequest::Apply { .. }) {
            FieldTracking::Skip
        } else {
            FieldTracking::Update
        };
        let mut target = subresource_target(resource, namespace, name, subresource, tracking)?;
        target.verb = "patch";
        let mut mutate = |old: &Document| self.patch_object(ctx, &target, old, patch);
        Ok(RegistryResponse::Object(self.guaranteed_update(ctx, &target, &mut mutate).await?))
    }

    /// POST on a subresource: `binding` and `eviction`.
    pub async fn create_subresource(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        subresource: &str,
        mut body: Document,
    ) -> Result<RegistryResponse, Status> {
        let resource = &self.resource(gvr)?;
        let subresource_info = resource.subresource(subresource).ok_or_else(Status::no_route)?;
        let is_pod = &*resource.collection == "pods";
        if !is_pod || !matches!(subresource, "binding" | "eviction") {
            return Err(Status::method_not_allowed());
        }
        if subresource == "eviction" && body.api_version() == "policy/v1beta1" {
            body.set("apiVersion", "policy/v1");
        }
        metadata::check_type(&subresource_info.gvk, &mut body)?;
        let namespace = namespace.unwrap_or_default();
        metadata::check_namespace(resource, Some(namespace), &mut body)?;
        if body.name() != name {
            let kind = &subresource_info.gvk.kind;
            return Err(Status::bad_request(format!("name in URL does not match name in {kind} object")));
        }
        self.admit_subresource(ctx, resource, &subresource_info.gvk, namespace, name, subresource, &mut body)
            .await?;
        let ctx = &RequestContext { admitted: true, ..ctx.clone() };
        if subresource == "binding" {
            self.bind(ctx, resource, namespace, name, &body).await
        } else {
            self.evict(ctx, resource, namespace, name, &body).await
        }
    }

    /// Runs admission on a subresource body that is not stored. The API server also uses this for `token`.
    #[allow(clippy::too_many_arguments)] // These are the request's attributes; a struct would only rename them.
    pub async fn admit_subresource(
        &self,
        ctx: &RequestContext,
        resource: &ResourceInfo,
        gvk: &Gvk,
        namespace: &str,
        name: &str,
        subresource: &str,
        body: &mut Document,
    ) -> Result<(), Status> {
        self.admit_unstored(
            AdmissionOperation::Create,
            ctx,
            resource,
            gvk,
            namespace,
            name,
            subresource,
            body,
        )
        .await
    }

    /// Runs admission for `exec`, `proxy` and other connect requests. The request's options are the admitted
    /// object.
    #[allow(clippy::too_many_arguments)] // As above.
    pub async fn admit_connect(
        &self,
        ctx: &RequestContext,
        resource: &ResourceInfo,
        gvk: &Gvk,
        namespace: &str,
        name: &str,
        subresource: &str,
        options: &mut Document,
    ) -> Result<(), Status> {
        self.admit_unstored(
            AdmissionOperation::Connect,
            ctx,
            resource,
            gvk,
            namespace,
            name,
            subresource,
            options,
        )
        .await
    }

    #[allow(clippy::too_many_arguments)] // As above.
    async fn admit_unstored(
        &self,
        operation: AdmissionOperation,
        ctx: &RequestContext,
        resource: &ResourceInfo,
        gvk: &Gvk,
        namespace: &str,
        name: &str,
        subresource: &str,
        body: &mut Document,
    ) -> Result<(), Status> {
        let attributes = AdmissionAttributes {
            operation,
            gvr: &resource.gvr,
            gvk,
            namespace,
            name,
            request_name: name,
            subresource,
            user: &ctx.user,
            dry_run: ctx.dry_run,
            options: ctx.admission_options(None),
            internal: ctx.fence.is_some(),
            warnings: &ctx.warnings,
            annotations: &ctx.annotations,
            lookup: self,
            reinvocation: ReinvocationContext::default(),
        };

        // Skip field tracking for the built-in scheduler's Bindings. It is never stored and would be a
        // seventh of their cost.
        let is_internal_binding = attributes.internal && subresource == "binding";
        if operation == AdmissionOperation::Create
            && !is_internal_binding
            && let Some(message) = self.kinds.kind_message(gvk)
        {
            normalize(message.id, gvk, body)?;
            defaults::apply(message.id, body);
            metadata::dedup_owner_references(body, DedupStage::BeforeAdmission, &ctx.warnings);
            // In a subresource, the UID is a precondition.
            if subresource.is_empty() {
                metadata::wipe_system_fields(body);
                metadata::check_namespace(resource, Some(namespace), body)?;
            }
            manage::track_unstored(ctx, message.id, &gvk.api_version(), subresource, body, self.now());
        }

        self.admission.admit(&attributes, Some(body), None).await?;
        self.admission.validate(&attributes, Some(body), None).await?;
        Ok(())
    }

    // ---- scale ----

    async fn update_scale(
        &self,
        ctx: &RequestContext,
        resource: &ResourceHandle,
        namespace: Option<&str>,
        name: &str,
        mutate: &mut (dyn FnMut(&Document) -> Result<Document, Status> + Send),
    ) -> Result<RegistryResponse, Status> {
        let mut target = subresource_target(resource, namespace, name, "scale", FieldTracking::Skip)?;
        target.unconditional = true;
        let mut update_parent = |old: &Document| {
            let mut old_scale = to_scale(resource, old)?;
            let path = &replicas_paths(resource);
            scale::copy_to_scale(old, path, &mut old_scale);
            let scale = mutate(&old_scale)?;
            let mut new = old.clone();
            set_replicas_from_scale(resource, &mut new, &scale)?;
            scale::copy_to_parent(&scale, path, &resource.gvk.api_version(), &mut new);
            // The Scale's preconditions apply to the underlying object.
            new.set("metadata.resourceVersion", scale.resource_version());
            new.set("metadata.uid", scale.uid());
            Ok(new)
        };
        let object = self.guaranteed_update(ctx, &target, &mut update_parent).await?;
        let document = object.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
        Ok(RegistryResponse::Document(to_scale(resource, &document)?))
    }

    /// Returns `new` with the ownership of its replicas field updated.
    fn track_scale_update(&self, ctx: &RequestContext, old_scale: &Document, mut new: Document) -> Document {
        if let Some(scale) = self.kinds.kind_message(&Gvk::new("autoscaling", "v1", "Scale")) {
            track_update(&self.scale_tracking(ctx, scale.id), Some(old_scale), &mut new);
        }
        new
    }

    /// Server-side applies a Scale. Its field managers are those of the underlying replicas field.
    fn apply_scale(
        &self,
        ctx: &RequestContext,
        message: MessageId,
        scale: &Document,
        config: &Document,
        force: bool,
    ) -> Result<Document, Status> {
        let tracking = self.scale_tracking(ctx, message);
        api_patch::apply(&tracking, Some(scale), config, force).map_err(|cause| patch_status(&cause))
    }

    fn scale_tracking<'a>(&self, ctx: &'a RequestContext, message: MessageId) -> FieldManagerContext<'a> {
        FieldManagerContext {
            message,
            schema: None,
            api_version: "autoscaling/v1",
            manager: metadata::field_manager(ctx),
            subresource: "scale",
            now: self.now(),
            ignored: &["status"],
            versions: &manage::NoOtherVersions,
        }
    }

    // ---- binding ----

    /// POST on the legacy resource `bindings`. It has the effect of `pods/binding`, but admission sees the resource
    /// `bindings`, and the UID is not a precondition.
    pub async fn create_binding(
        &self,
        ctx: &RequestContext,
        namespace: &str,
        mut binding: Document,
    ) -> Result<RegistryResponse, Status> {
        let bindings = &self.resource(&Gvr::core("bindings"))?;
        metadata::check_type(&bindings.gvk, &mut binding)?;
        let requested_name = binding.name().to_owned();
        self.admit_subresource(ctx, bindings, &bindings.gvk, namespace, &requested_name, "", &mut binding)
            .await?;

        let name = binding.name();
        if name.is_empty() {
            return Err(Status::bad_request("Name parameter required."));
        }
        if let Some(reason) = api_machinery::validation::path_segment(name, false).first() {
            return Err(Status::bad_request(format!("Name parameter invalid: {name:?}: {reason}")));
        }

        let ctx = &RequestContext { admitted: true, ..ctx.clone() };
        self.bind(ctx, &self.resource(&Gvr::core("pods"))?, namespace, name, &binding).await
    }

    async fn bind(
        &self,
        ctx: &RequestContext,
        resource: &ResourceHandle,
        namespace: &str,
        name: &str,
        binding: &Document,
    ) -> Result<RegistryResponse, Status> {
        let node = binding.get_str("target.name").unwrap_or_default().to_owned();
        let kind = binding.get_str("target.kind").unwrap_or_default();
        if !kind.is_empty() && kind != "Node" {
            let error = FieldPath::new("target.kind").not_supported(kind, &["Node", "<empty>"]);
            return Err(Status::invalid("", "Binding", name, &[error]));
        }
        if node.is_empty() {
            let error = FieldPath::new("target.name").required("");
            return Err(Status::invalid("", "Binding", name, &[error]));
        }

        // Upstream accepts invalid labels and annotations too. It copies them, and the pod's updates then fail.
        let mut copied = Vec::new();
        for (path, validate) in [
            ("metadata.labels", meta::validate_labels as fn(Option<&Value>, &FieldPath) -> ErrorList),
            ("metadata.annotations", meta::validate_annotations),
        ] {
            if validate(binding.get(path), &FieldPath::new(path)).is_empty() {
                copied.extend(binding.get(path).and_then(Value::as_object).map(|entries| (path, entries)));
            } else {
                ctx.warnings.add(format!("{path}: not copied to the pod, because an entry is invalid"));
            }
        }

        let gvr = Gvr::core("pods/binding");
        let conflict = |detail: String| Status::conflict(&gvr, name, &detail);
        let now = self.now();
        let target = subresource_target(resource, Some(namespace), name, "binding", FieldTracking::Skip)?;

        let mut mutate = |old: &Document| {
            if old.is_deleting() {
                return Err(conflict(format!("pod {name} is being deleted, cannot be assigned to a host")));
            }
            if let Some(node_name) = old.get_str("spec.nodeName").filter(|node_name| !node_name.is_empty()) {
                return Err(conflict(format!("pod {name} is already assigned to node {node_name:?}")));
            }
            if !old.get_array("spec.schedulingGates").is_empty() {
                return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
            }

            let mut new = old.clone();
            new.set("spec.nodeName", node.as_str());
            new.remove("status.nominatedNodeName");
            for &(path, entries) in &copied {
                new.object_mut(path).extend(entries.clone());
            }
            let condition = json!({"type": "PodScheduled", "status": "True"});
            kinds::pod::set_condition(&mut new, condition, now);
            new.set("metadata.uid", binding.uid());
            new.set("metadata.resourceVersion", binding.resource_version());
            Ok(new)
        };

        self.guaranteed_update(ctx, &target, &mut mutate).await?;
        Ok(RegistryResponse::Status(Box::new(created_status())))
    }

    // ---- eviction ----

    async fn evict(
        &self,
        ctx: &RequestContext,
        resource: &ResourceHandle,
        namespace: &str,
        name: &str,
        eviction: &Document,
    ) -> Result<RegistryResponse, Status> {
        let errors = validate_eviction_options(eviction);
        if !errors.is_empty() {
            return Err(Status::invalid("meta.k8s.io", "DeleteOptions", "", &errors));
        }

        let mut options = delete_options(eviction.get("deleteOptions"));
        let dry_run = ctx.dry_run || !eviction.get_array("deleteOptions.dryRun").is_empty();
        let ctx = &RequestContext { dry_run, ..ctx.clone() };

        let pod = self.get(ctx, &resource.gvr, Some(namespace), name, &GetOptions::default()).await?;
        reserve_to_decode(pod.body()).await;
        let document = pod.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
        check_preconditions(resource, &document, &options)?;

        let phase = document.get_str("status.phase").unwrap_or_default();
        let finished = matches!(phase, "Succeeded" | "Failed") || document.is_deleting();
        if !finished && phase != "Pending" {
            let budget_check = self.check_and_decrement_budget(ctx, namespace, &document).await?;
            if budget_check == BudgetCheck::Exempt && options.resource_version.is_none() {
                // Add a precondition, so that the eviction fails if the pod has become healthy since the
                // check.
                options.resource_version = Some(pod.header.revision.to_string());
            }
        } else if !finished && options.resource_version.is_none() {
            options.resource_version = Some(pod.header.revision.to_string());
        }

        if !ctx.dry_run {
            let now = self.now();
            let target =
                subresource_target(resource, Some(namespace), name, "eviction", FieldTracking::Skip)?;
            let uid = options.uid.clone();
            let revision = options.resource_version.clone();
            let mut mutate = |old: &Document| {
                let mut new = old.clone();
                let condition = json!({"type": "DisruptionTarget", "status": "True",
                    "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting"});
                kinds::pod::set_condition(&mut new, condition, now);
                new.set("metadata.uid", uid.clone().unwrap_or_default());
                new.set("metadata.resourceVersion", revision.clone().unwrap_or_default());
                Ok(new)
            };

            let marked = self.guaranteed_update(ctx, &target, &mut mutate).await?;
            if options.resource_version.is_some() {
                options.resource_version = Some(marked.header.revision.to_string());
            }
        }

        match self.delete(ctx, &resource.gvr, Some(namespace), name, &options).await? {
            DeleteOutcome::Removed(_) | DeleteOutcome::Pending(_) => {
                Ok(RegistryResponse::Status(Box::new(created_status())))
            }
        }
    }

    /// Deducts one disruption from the budget that covers the pod, if there is one.
    async fn check_and_decrement_budget(
        &self,
        ctx: &RequestContext,
        namespace: &str,
        pod: &Document,
    ) -> Result<BudgetCheck, Status> {
        use tenant_admission::ClusterLookup;
        let gvr = Gvr::new("policy", "v1", "poddisruptionbudgets");
        let labels = pod.labels();
        let covering: Vec<_> = self
            .list_local(&gvr, namespace)
            .into_iter()
            .filter(|budget| {
                let selector = budget.field("spec.selector");
                selector.is_some_and(|selector| crate::validation::selector::matches(&selector, &labels))
            })
            .collect();

        let budget = match &covering[..] {
            [] => return Ok(BudgetCheck::None),
            [only_budget] => only_budget,
            _ => {
                return Err(Status::failure(
                    500,
                    api_machinery::StatusReason::InternalError,
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
                ));
            }
        };

        let number = |path: &str| budget.field(path).and_then(|value| value.as_i64()).unwrap_or(0);
        if !kinds::pod::is_ready(pod) {
            let always_allow =
                budget.field("spec.unhealthyPodEvictionPolicy") == Some(Value::from("AlwaysAllow"));
            let current = number("status.currentHealthy");
            let desired = number("status.desiredHealthy");
            if always_allow || (current >= desired && desired > 0) {
                return Ok(BudgetCheck::Exempt);
            }
        }

        let resource = &self.resource(&gvr)?;
        let name = budget.header.name.to_string();
        let target = UpdateTarget {
            resource,
            namespace,
            name: &name,
            verb: "update",
            patch: None,
            part: UpdatePart::Subresource("status"),
            tracking: FieldTracking::Update,
            unconditional: true,
            conversions: WebhookConversions::default(),
        };
        let now = ClusterLookup::now(self);
        let mut mutate = |old: &Document| decrement_disruption_budget(old, pod.name(), now);
        self.guaranteed_update(ctx, &target, &mut mutate).await?;
        Ok(BudgetCheck::Decremented)
    }

    fn list_local(&self, gvr: &Gvr, namespace: &str) -> Vec<std::sync::Arc<api_machinery::Object>> {
        tenant_admission::ClusterLookup::list(self, gvr, Some(namespace))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum BudgetCheck {
    /// No budget covers the pod.
    None,
    /// The pod is unhealthy, so evicting it does not use the budget.
    Exempt,
    Decremented,
}

fn decrement_disruption_budget(
    budget: &Document,
    pod: &str,
    now: jiff::Timestamp,
) -> Result<Document, Status> {
    let gvr = Gvr::new("policy", "v1", "poddisruptionbudget");
    let name = budget.name();
    let number = |path: &str| budget.get_i64(path).unwrap_or(0);

    let violated = |retry_after_seconds: u32, detail: String| {
        let text = "Cannot evict pod as it would violate the pod's disruption budget.";
        let cause =
            StatusCause { reason: "DisruptionBudget".to_owned(), message: detail, field: String::new() };
        Status::too_many_requests(text, retry_after_seconds).with_cause(cause)
    };

    if number("status.observedGeneration") < budget.generation() {
        return Err(violated(
            10,
            format!("The disruption budget {name} is still being processed by the server."),
        ));
    }

    let allowed = number("status.disruptionsAllowed");
    if allowed < 0 {
        return Err(Status::forbidden(&gvr, name, "pdb disruptions allowed is negative"));
    }
    let disrupted = budget.get("status.disruptedPods").and_then(Value::as_object).map_or(0, Map::len);
    if disrupted > MAX_DISRUPTED_PODS {
        return Err(Status::forbidden(
            &gvr,
            name,
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }

    if allowed == 0 {
        let conditions = budget.get_array("status.conditions");
        let text = |name: &str| {
            let blocking_condition = conditions
                .iter()
                .find(|item| item["type"] == "DisruptionAllowed" && item["status"] == "False");
            blocking_condition.and_then(|item| item[name].as_str()).unwrap_or_default().to_owned()
        };

        let reason = text("reason");
        let message = text("message");
        let desired = number("status.desiredHealthy");
        let current = number("status.currentHealthy");
        let detail = if reason == "SyncFailed" && !message.is_empty() {
            format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
            )
        } else if current <= desired {
            format!("The disruption budget {name} needs {desired} healthy pods and has {current} currently")
        } else if !message.is_empty() {
            format!(
                "The disruption budget {name} does not allow evicting pods currently ({reason}): {message}"
            )
        } else {
            format!("The disruption budget {name} does not allow evicting pods currently")
        };
        return Err(violated(0, detail));
    }

    let mut new = budget.clone();
    new.metadata_mut().remove("resourceVersion");
    new.set("status.disruptionsAllowed", allowed - 1);
    if allowed == 1 {
        let conditions = new.object_mut("status").entry("conditions").or_insert_with(|| json!([]));
        for condition in conditions.as_array_mut().into_iter().flatten() {
            if condition["type"] == "DisruptionAllowed" && condition["status"] == "True" {
                condition["status"] = "False".into();
                condition["reason"] = "InsufficientPods".into();
                condition["lastTransitionTime"] = base_clock::rfc3339(now).into();
            }
        }
    }
    new.object_mut("status.disruptedPods").insert(pod.to_owned(), base_clock::rfc3339(now).into());
    Ok(new)
}

/// Returns the 201 status that is the response to a binding or eviction.
fn created_status() -> Status {
    let mut status = Status::success(api_machinery::StatusDetails::default());
    status.details = None;
    status.code = 201;
    status
}

fn validate_eviction_options(eviction: &Document) -> ErrorList {
    const UNSAFE: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
    let option = |name: &str| eviction.get("deleteOptions")?.get(name).filter(|value| !value.is_null());
    let mut errors = ErrorList::new();
    if option(UNSAFE) == Some(&Value::Bool(true)) {
        let detail = "can not be set for pod eviction, try after removing the option";
        errors.push(FieldPath::new("deleteOptions").child(UNSAFE).invalid(true, detail));
    }
    if let Some(policy) = option("propagationPolicy").and_then(Value::as_str) {
        let field = FieldPath::new("propagationPolicy");
        if option("orphanDependents").is_some() {
            errors.push(field.invalid(policy, "orphanDependents and deletionPropagation cannot be both set"));
        }
        if !matches!(policy, "Foreground" | "Background" | "Orphan") {
            errors.push(field.not_supported(policy, &["Foreground", "Background", "Orphan", "nil"]));
        }
    }
    errors
}

/// Parses `DeleteOptions` from a request body.
pub(crate) fn delete_options(body: Option<&Value>) -> DeleteOptions {
    let text = |pointer: &str| body?.pointer(pointer)?.as_str().map(str::to_owned);
    let propagation = match text("/propagationPolicy").as_deref() {
        Some("Orphan") => Some(PropagationPolicy::Orphan),
        Some("Foreground") => Some(PropagationPolicy::Foreground),
        Some("Background") => Some(PropagationPolicy::Background),
        _ => match body.and_then(|body| body["orphanDependents"].as_bool()) {
            Some(true) => Some(PropagationPolicy::Orphan),
            Some(false) => Some(PropagationPolicy::Background),
            None => None,
        },
    };
    DeleteOptions {
        propagation,
        grace_period_seconds: body.and_then(|body| body.get("gracePeriodSeconds")?.as_i64()),
        uid: text("/preconditions/uid"),
        resource_version: text("/preconditions/resourceVersion"),
    }
}

fn subresource_target<'a>(
    resource: &'a ResourceHandle,
    namespace: Option<&'a str>,
    name: &'a str,
    subresource: &str,
    tracking: FieldTracking,
) -> Result<UpdateTarget<'a>, Status> {
    let part = match subresource {
        "status" => UpdatePart::Status,
        "scale" => UpdatePart::SCALE,
        "binding" => UpdatePart::Subresource("binding"),
        "eviction" => UpdatePart::Subresource("eviction"),
        "finalize" => UpdatePart::Subresource("finalize"),
        "approval" => UpdatePart::Subresource("approval"),
        "ephemeralcontainers" => UpdatePart::Subresource("ephemeralcontainers"),
        "resize" => UpdatePart::Subresource("resize"),
        _ => return Err(Status::method_not_allowed()),
    };
    let unconditional = resource.strategy().allow_unconditional_update();
    Ok(UpdateTarget {
        resource,
        namespace: namespace.unwrap_or_default(),
        name,
        verb: "update",
        patch: None,
        part,
        tracking,
        unconditional,
        conversions: WebhookConversions::default(),
    })
}

/// Resets the fields of `new` that the subresource may not change. Binding, eviction and scale need no reset,
/// because they change only their own fields.
pub(crate) fn reset_other_fields(
    subresource: &str,
    new: &mut Document,
    old: &Document,
    write_ctx: &crate::strategy::WriteContext<'_>,
) {
    // Restores the old object except for `path`. Some subresources also allow metadata changes.
    let keep_only = |new: &mut Document, path: &str, with_metadata: bool| {
        let submitted = std::mem::replace(new, old.clone());
        let metadata_path = if with_metadata { "metadata" } else { "metadata.managedFields" };
        for path in [metadata_path, path] {
            match submitted.get(path) {
                Some(value) => new.set(path, value.clone()),
                None => drop(new.remove(path)),
            }
        }
    };

    match subresource {
        "finalize" => keep_only(new, "spec.finalizers", true),
        "approval" => {
            keep_only(new, "status.conditions", true);
            kinds::certificates::stamp_conditions(new, old, write_ctx.now);
            kinds::certificates::record_approver(new, old, write_ctx.user);
        }
        "ephemeralcontainers" => {
            keep_only(new, "spec.ephemeralContainers", false);
            kinds::pod_defaults::drop_disabled(new, Some(old), "spec");
        }
        "resize" => {
            let spec = pod_update::resized_spec(new, old);
            new.set("spec", spec);
            keep_only(new, "spec", false);
        }
        _ => {}
    }
}

/// Validates a subresource update after `reset_other_fields`.
pub(crate) fn validate_subresource_update(subresource: &str, new: &Document, old: &Document) -> ErrorList {
    match subresource {
        "finalize" => {
            let field = FieldPath::new("spec.finalizers");
            let names = new.get_array("spec.finalizers").iter().map(|name| name.as_str().unwrap_or_default());
            names
                .enumerate()
                .flat_map(|(index, name)| validate_finalizer_name(name, &field.index(index)))
                .collect()
        }
        "approval" => kinds::certificates::validate_approval(new, old),
        "ephemeralcontainers" => pod_update::validate_ephemeral_update(new, old),
        "resize" => pod_update::validate_resize(new, old),
        _ => ErrorList::new(),
    }
}

/// Copies the replica count of a Scale to the underlying object.
pub(crate) fn set_replicas_from_scale(
    resource: &ResourceHandle,
    object: &mut Document,
    scale: &Document,
) -> Result<(), Status> {
    let replicas = scale.get_i64("spec.replicas").unwrap_or(0);
    if replicas < 0 {
        let error = FieldPath::new("spec.replicas").invalid(replicas, "must be greater than or equal to 0");
        return Err(Status::invalid("autoscaling", "Scale", object.name(), &[error]));
    }
    object.set(replicas_path(resource), replicas);
    Ok(())
}

pub(crate) fn replicas_paths(resource: &ResourceHandle) -> scale::ReplicasPaths {
    let others = resource.custom().into_iter().flat_map(CustomResource::replicas_paths);
    let others = others.filter(|(_, path)| path.split('.').count() <= MAX_REPLICAS_PATH_FIELDS);
    scale::ReplicasPaths::new(replicas_path(resource), others)
}

fn replicas_path(resource: &ResourceHandle) -> &str {
    resource
        .custom()
        .and_then(CustomResource::scale)
        .map_or("spec.replicas", |scale_paths| &scale_paths.spec_replicas)
}

/// Builds the `autoscaling/v1` Scale of an object with `spec.replicas`, or of a custom resource whose CRD
/// defines scale paths.
pub(crate) fn to_scale(resource: &ResourceHandle, object: &Document) -> Result<Document, Status> {
    // Every write to `/scale` starts here. Checking the CRD instead would miss those that are already stored.
    if replicas_path(resource).split('.').count() > MAX_REPLICAS_PATH_FIELDS {
        return Err(Status::bad_request(format!(
            "the specReplicasPath of this resource has more than {MAX_REPLICAS_PATH_FIELDS} fields"
        )));
    }

    let custom = resource.custom().and_then(CustomResource::scale);
    let mut metadata = Map::new();
    for name in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.get(&format!("metadata.{name}")) {
            metadata.insert(name.to_owned(), value.clone());
        }
    }
    let mut scale = Document::default();
    scale.set("apiVersion", "autoscaling/v1");
    scale.set("kind", "Scale");
    scale.set("metadata", metadata);

    let (spec, status) = custom.map_or(("spec.replicas", "status.replicas"), |scale_paths| {
        (&*scale_paths.spec_replicas, &*scale_paths.status_replicas)
    });
    // A missing replica count is treated as 0 for updates. Only a GET rejects it.
    let replicas = object.get_i64(spec).unwrap_or(0);
    scale.set("spec", json!({}));
    if replicas != 0 {
        scale.set("spec.replicas", replicas);
    }
    scale.set("status.replicas", object.get_i64(status).unwrap_or(0));

    if let Some(scale_paths) = custom {
        if let Some(selector) = scale_paths.selector.as_deref().and_then(|path| object.get_str(path)) {
            scale.set("status.selector", selector);
        }
        return Ok(scale);
    }
    if let Some(selector) = object.get("spec.selector") {
        let text = selector_text(selector);
        if !text.is_empty() {
            scale.set("status.selector", text);
        }
    }
    Ok(scale)
}
