//! The `patch` verb: the four patch types, applied to objects and to subresource views.
//!
//! Upstream: `apiserver/pkg/endpoints/handlers/patch.go`.

use std::borrow::Cow;

use api_kinds::EmulationVersion;
use api_kinds::{MessageId, nulls};
use api_machinery::{Document, FieldPath, Gvk, Gvr, Status, go};
use api_patch::PatchError;
use serde_json::Value;
use tenant_client::PatchRequest;
use tenant_request_budget::{estimate, reserve_and_offload};

use crate::context::{FieldValidation, RequestContext, WrittenObject};
use crate::convert;
use crate::create::attempts;
use crate::custom::{CrdSchema, WebhookConversions};
use crate::manage::{self, ResourceVersions};
use crate::metadata;
use crate::normalize::normalize;
use crate::registry::Registry;
use crate::resource::ResourceHandle;
use crate::update::{FieldTracking, UpdatePart, UpdateTarget};

/// The decoded size of the 3 MiB that the `copy` operations of one JSON patch may add.
const MAX_COPIED_DECODED_BYTES: usize = 384 << 20;

/// The type information that a patched document is checked against.
pub(crate) struct PatchSchema<'a> {
    pub(crate) message: MessageId,
    /// Set for custom resources.
    pub(crate) schema: Option<&'a CrdSchema>,
}

impl<'a> PatchSchema<'a> {
    fn for_resource(resource: &'a ResourceHandle) -> PatchSchema<'a> {
        let schema = resource.custom().and_then(|custom| custom.schema());
        PatchSchema { message: resource.message, schema }
    }
}

impl Registry {
    /// Patches an object with a JSON patch, merge patch, strategic merge patch or server-side apply.
    ///
    /// The patch is applied to the current object in the API version of `gvr`. The result is admitted,
    /// validated and stored like an update. If another writer changes the object first, the patch is applied
    /// again, unless it sets `resourceVersion`. Server-side apply creates a missing object if the user may
    /// also `create` it. Unknown fields in the result are handled according to `ctx.field_validation`.
    ///
    /// Returns the stored object, with `created` set if an apply created it. With `ctx.dry_run`, nothing is
    /// stored. For subresources, see [`Registry::patch_subresource`].
    ///
    /// # Errors
    /// - `BadRequest` (400): the patch is malformed, or changes the name or namespace.
    /// - `Forbidden` (403): admission denied the request, or the user may not create the object.
    /// - `NotFound` (404): the resource is unknown, or the object does not exist and the patch is not an
    ///   apply.
    /// - `Conflict` (409): the `resourceVersion` is stale, or an apply without `force` conflicts with another
    ///   field manager.
    /// - `Invalid` (422): the patched object fails validation.
    ///
    /// Upstream: `apiserver/pkg/endpoints/handlers/patch.go`.
    pub async fn patch(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        patch: &PatchRequest,
    ) -> Result<WrittenObject, Status> {
        let resource = &self.resource(gvr)?;
        self.reserve_for_copies(resource, namespace, name, patch).await;

        let is_apply = matches!(patch, PatchRequest::Apply { .. });
        let target = UpdateTarget {
            resource,
            namespace: namespace.unwrap_or_default(),
            name,
            verb: "patch",
            patch: Some(patch),
            part: UpdatePart::Object,
            tracking: if is_apply { FieldTracking::Skip } else { FieldTracking::Update },
            // A patch describes only its own changes, so it needs no `resourceVersion`.
            unconditional: true,
            conversions: WebhookConversions::default(),
        };

        for () in attempts(ctx) {
            if let PatchRequest::Apply { document, .. } = patch
                && self.entry(resource, target.namespace, name).is_none()
            {
                match self.apply_new(ctx, resource, namespace, name, document).await {
                    Err(status) if status.is_already_exists() => {}
                    other => return other,
                }
            }

            let mut apply_patch = |old: &Document| self.patch_object(ctx, &target, old, patch);
            match self.guaranteed_update(ctx, &target, &mut apply_patch).await {
                // The object was deleted after the lookup. Retry, so that the apply creates it.
                Err(status) if is_apply && status == Status::not_found(&resource.gvr, name) => {}
                patched => return Ok(WrittenObject { object: patched?, created: false }),
            }
        }
        Err(Status::stale(&resource.gvr, name))
    }

    /// Reserves memory for the `copy` operations of a JSON patch. Each of them can double the object.
    pub(crate) async fn reserve_for_copies(
        &self,
        resource: &ResourceHandle,
        namespace: Option<&str>,
        name: &str,
        patch: &PatchRequest,
    ) {
        let PatchRequest::Json(json_patch @ Value::Array(operations)) = patch else { return };
        let copies = operations.iter().filter(|operation| operation["op"] == "copy").count();
        if copies == 0 {
            return;
        }
        let entry = self.entry(resource, namespace.unwrap_or_default(), name);
        let stored_bytes = entry.map_or(0, |entry| estimate::json_bytes(&entry.value.body));
        let bytes = (stored_bytes + estimate::value_bytes(json_patch)) << copies.min(20);
        reserve_and_offload(bytes.min(MAX_COPIED_DECODED_BYTES)).await;
    }

    async fn apply_new(
        &self,
        ctx: &RequestContext,
        resource: &ResourceHandle,
        namespace: Option<&str>,
        name: &str,
        config: &Value,
    ) -> Result<WrittenObject, Status> {
        let config = parse_apply_config(&resource.gvk, config)?;
        if !config.uid().is_empty() {
            let detail = format!(
                "uid mismatch: the provided object specified uid {}, and no existing object was found",
                config.uid()
            );
            return Err(Status::conflict(&resource.gvr, name, &detail));
        }

        let versions = ResourceVersions { registry: self, resource, webhook: None };
        let mut object = self.apply_config(ctx, &versions, None, &config, "", false)?;
        object.metadata_mut().remove("resourceVersion");
        let object = self.prepare_pruned_body(resource, namespace, object)?;
        metadata::check_name(name, &object)?;
        self.authorize_create(ctx, resource, namespace.unwrap_or_default(), name)?;
        self.create_decoded(ctx, resource, object, FieldTracking::Skip).await
    }

    /// Applies `patch` to `old`. Both the input and the result are in the storage version.
    pub(crate) fn patch_object(
        &self,
        ctx: &RequestContext,
        target: &UpdateTarget<'_>,
        old: &Document,
        patch: &PatchRequest,
    ) -> Result<Document, Status> {
        let resource = target.resource;
        let current = || {
            let mut current = old.clone();
            convert::to_served(resource, &mut current);
            // The other patch types do not distinguish null from absent.
            if matches!(patch, PatchRequest::Json(_) | PatchRequest::Apply { .. }) {
                nulls::fill(resource.message, &mut current.0);
            }
            current
        };

        let mut new = match patch {
            PatchRequest::Apply { document, force, .. } => {
                let config = parse_apply_config(&resource.gvk, document)?;
                let is_served_form = !convert::changes_body(resource)
                    && old.api_version() == resource.gvk.api_version()
                    && nulls::is_filled(resource.message, &old.0);
                let live = if is_served_form { Cow::Borrowed(old) } else { Cow::Owned(current()) };

                let versions =
                    ResourceVersions { registry: self, resource, webhook: Some(&target.conversions) };
                let subresource = target.part.subresource();
                let mut new =
                    self.apply_config(ctx, &versions, Some(&*live), &config, subresource, *force)?;
                // An apply configuration may set a `resourceVersion` precondition like any other write.
                if !config.resource_version().is_empty() {
                    new.set("metadata.resourceVersion", config.resource_version());
                }
                new
            }
            _ => self.patch_document(ctx, &PatchSchema::for_resource(resource), &current, patch)?,
        };

        if matches!(patch, PatchRequest::Strategic(_)) {
            // A strategic merge patch cannot change the object's type.
            new.set("apiVersion", resource.gvk.api_version());
            new.set("kind", resource.gvk.kind.to_string());
        }

        if resource.is_custom() {
            metadata::check_custom_type(&resource.gvk, &new)?;
        }
        if !new.kind().is_empty() && new.kind() != resource.gvk.kind {
            let detail = format!("unable to decode the patched object into {}", go_kind(&resource.gvk));
            return Err(Status::invalid("", "", "", &[FieldPath::new("patch").invalid(new.kind(), detail)]));
        }

        metadata::check_type(&resource.gvk, &mut new)?;
        metadata::check_namespace(resource, Some(old.namespace()), &mut new)?;
        metadata::check_name(old.name(), &new)?;
        if !new.uid().is_empty() && new.uid() != old.uid() {
            let error = FieldPath::new("metadata.uid").invalid(new.uid(), "field is immutable");
            return Err(self.invalid_status(resource, old.name(), &[error]));
        }

        manage::keep_reset_request(resource, &mut new);
        normalize(resource.message, &resource.gvk, &mut new)?;
        convert::to_storage(resource, &mut new);
        Ok(new)
    }

    /// Applies a patch other than an apply to the copy that `current` returns, and checks the result against the
    /// kind's schema.
    pub(crate) fn patch_document(
        &self,
        ctx: &RequestContext,
        patch_schema: &PatchSchema<'_>,
        current: &dyn Fn() -> Document,
        patch: &PatchRequest,
    ) -> Result<Document, Status> {
        let PatchSchema { message, schema } = *patch_schema;
        let original = || current().into_value();
        let merged = || match patch {
            PatchRequest::Json(operations) => {
                api_patch::json_patch(&original(), operations).map_err(|cause| patch_status(&cause))
            }
            PatchRequest::Merge(changes) => Ok(api_patch::merge_patch_owned(original(), changes)),
            PatchRequest::Strategic(changes) => {
                api_patch::strategic_merge_owned(message, original(), changes)
                    .map_err(|cause| patch_status(&cause))
            }
            PatchRequest::Apply { .. } => Err(Status::internal(
                "server-side apply requires field tracking and cannot be handled as a plain patch",
            )),
        };
        let patched = merged()?;

        // As upstream, the result of a strategic merge patch is converted and other results are decoded. An
        // error quotes the patch in the first case, and otherwise the result, which is computed again for
        // that.
        let invalid = |detail: String| {
            let bad_value = match patch {
                PatchRequest::Strategic(changes) => go::format_value(changes),
                _ => merged().map(|patched| patched.to_string()).unwrap_or_default(),
            };
            Status::invalid("", "", "", &[FieldPath::new("patch").invalid(bad_value, detail)])
        };

        let mut patched = Document::from_value(patched)
            .ok_or_else(|| Status::bad_request("the patched object is not a JSON object"))?;
        let version = self.emulation_version();
        let checked = match patch {
            PatchRequest::Strategic(_) => {
                api_patch::canonicalize_unstructured(version, message, &mut patched)
            }
            _ => api_patch::canonicalize(version, message, &mut patched),
        };
        let mut problems = checked.map_err(|cause| invalid(cause.to_string()))?;

        if let Some(schema) = schema {
            problems.extend(schema.prune(&mut patched).map_err(Status::bad_request)?);
        }
        self.report_field_problems(ctx, problems, invalid)?;
        Ok(patched)
    }

    /// Merges the apply configuration `config` into `live` and returns the result in canonical form.
    fn apply_config(
        &self,
        ctx: &RequestContext,
        versions: &ResourceVersions<'_>,
        live: Option<&Document>,
        config: &Document,
        subresource: &str,
        force: bool,
    ) -> Result<Document, Status> {
        let resource = versions.resource;
        let merged = manage::with_tracking(versions, ctx, subresource, self.now(), |tracking| {
            api_patch::apply(tracking, live, config, force)
        });
        let mut new = merged.map_err(|cause| patch_status(&cause))?;
        canonicalize_applied(self.emulation_version(), resource.message, &resource.gvk, config, &mut new)?;
        if let Some(schema) = resource.custom().and_then(|custom| custom.schema()) {
            schema.prune_keeping_nulls(&mut new).map_err(Status::bad_request)?;
        }
        Ok(new)
    }

    fn report_field_problems(
        &self,
        ctx: &RequestContext,
        problems: Vec<String>,
        to_error: impl FnOnce(String) -> Status,
    ) -> Result<(), Status> {
        if problems.is_empty() {
            return Ok(());
        }
        match ctx.field_validation {
            FieldValidation::Ignore => {}
            FieldValidation::Warn => problems.into_iter().for_each(|text| ctx.warnings.add(text)),
            FieldValidation::Strict => return Err(to_error(api_patch::strict_error(&problems))),
        }
        Ok(())
    }
}

/// Parses an apply configuration and checks that it has the kind that the URL implies.
pub(crate) fn parse_apply_config(gvk: &Gvk, config: &Value) -> Result<Document, Status> {
    let config = Document::from_value(config.clone())
        .ok_or_else(|| Status::bad_request("error decoding YAML: the configuration is not an object"))?;
    if config.api_version() == gvk.api_version() && config.kind() == gvk.kind {
        return Ok(config);
    }
    let (group, version) = config.api_version().rsplit_once('/').unwrap_or(("", config.api_version()));
    Err(Status::bad_request(format!("invalid object type: {group}/{version}, Kind={}", config.kind())))
}

/// Converts `new`, the result of applying `config`, to the canonical form of its kind.
pub(crate) fn canonicalize_applied(
    version: EmulationVersion,
    message: MessageId,
    gvk: &Gvk,
    config: &Document,
    new: &mut Document,
) -> Result<(), Status> {
    let describe = || format!("{}/{}; {}", config.namespace(), config.name(), go_kind(gvk));
    let internal = |detail: String| patch_status(&PatchError::Internal(detail));
    let unknown = api_patch::canonicalize_unstructured(version, message, new).map_err(|cause| {
        internal(format!(
            "failed to convert new object ({}) to proper version: unable to convert unstructured object to {}: \
             {cause}",
            describe(),
            go_kind(gvk)
        ))
    })?;
    if unknown.is_empty() || message == api_kinds::kinds().custom() {
        return Ok(());
    }

    // The apply has rejected the fields that no version knows, but not those of a later version.
    let unknown =
        api_patch::canonicalize_unstructured(version, message, &mut config.clone()).unwrap_or_default();
    let Some(path) = unknown.first().and_then(|problem| problem.split('"').nth(1)) else { return Ok(()) };
    Err(internal(format!(
        "failed to create typed patch object ({}): .{path}: field not declared in schema",
        describe()
    )))
}

/// Formats a kind as Go does: `apps/v1, Kind=Deployment` or `/v1, Kind=Pod`.
fn go_kind(gvk: &Gvk) -> String {
    format!("{}/{}, Kind={}", gvk.group, gvk.version, gvk.kind)
}

pub(crate) fn patch_status(cause: &PatchError) -> Status {
    cause.to_status()
}
