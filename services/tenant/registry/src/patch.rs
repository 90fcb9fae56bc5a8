//! `patch`: the four patch types on an object, and on the views that some subresources are.

use api_kinds::MessageId;
use api_machinery::{Document, Field, Gvk, Gvr, Status, go};
use api_patch::PatchError;
use serde_json::Value;
use tenant_client::Patch;

use crate::context::{Context, FieldValidation, Written};
use crate::convert;
use crate::create::rounds;
use crate::custom::Schema;
use crate::manage;
use crate::metadata;
use crate::normalize::normalize;
use crate::registry::Registry;
use crate::resource::Resource;
use crate::update::{Ownership, Part, Target};

/// What a patched document must be.
pub(crate) struct Shape<'a> {
    pub(crate) message: MessageId,
    /// Of a custom resource.
    pub(crate) schema: Option<&'a Schema>,
}

impl<'a> Shape<'a> {
    fn of(resource: &'a Resource) -> Shape<'a> {
        let schema = resource.custom().and_then(|custom| custom.schema());
        Shape { message: resource.message, schema }
    }
}

impl Registry {
    /// Patches an object. Without a resourceVersion in the patch it is applied again to whatever another
    /// writer left; server-side apply creates what is missing. For subresources see
    /// [`Registry::patch_subresource`].
    pub async fn patch(
        &self,
        ctx: &Context,
        of: &Gvr,
        namespace: Option<&str>,
        name: &str,
        patch: &Patch,
    ) -> Result<Written, Status> {
        let resource = &self.resource(of)?;
        let applying = matches!(patch, Patch::Apply { .. });
        let target = Target {
            resource,
            namespace: namespace.unwrap_or_default(),
            name,
            part: Part::Object,
            ownership: if applying { Ownership::Settled } else { Ownership::Update },
            // A patch says what is to change, so what else changed is no matter.
            unconditional: true,
        };
        let missing = Status::not_found(&resource.gvr, name).message;
        for () in rounds(ctx) {
            if let Patch::Apply { document, .. } = patch
                && self.entry(resource, target.namespace, name).is_none()
            {
                match self.apply_new(ctx, resource, namespace, name, document).await {
                    Err(status) if status.is_already_exists() => {}
                    other => return other,
                }
            }
            let mut make = |old: &Document| self.patched_object(ctx, resource, old, patch, "");
            match self.modify(ctx, &target, &mut make).await {
                // Deleted since it was looked for, so that an apply makes it anew.
                Err(status) if applying && status.message == missing => {}
                patched => return Ok(Written { object: patched?, created: false }),
            }
        }
        Err(Status::stale(&resource.gvr, name))
    }

    async fn apply_new(
        &self,
        ctx: &Context,
        resource: &Resource,
        namespace: Option<&str>,
        name: &str,
        config: &Value,
    ) -> Result<Written, Status> {
        let config = configuration(&resource.gvk, config)?;
        if !config.uid().is_empty() {
            let why = format!(
                "uid mismatch: the provided object specified uid {}, and no existing object was found",
                config.uid()
            );
            return Err(Status::conflict(&resource.gvr, name, &why));
        }
        let mut object = self.applied(ctx, resource, None, &config, "", false)?;
        object.metadata_mut().remove("resourceVersion");
        let object = self.decoded(resource, namespace, object)?;
        metadata::check_name(name, &object)?;
        self.may_create(ctx, resource, namespace.unwrap_or_default(), name)?;
        self.create_decoded(ctx, resource, object, Ownership::Settled).await
    }

    /// `old`, patched; in and out in the storage version.
    pub(crate) fn patched_object(
        &self,
        ctx: &Context,
        resource: &Resource,
        old: &Document,
        patch: &Patch,
        subresource: &str,
    ) -> Result<Document, Status> {
        let mut current = old.clone();
        convert::to_served(resource, &mut current);
        let mut new = match patch {
            Patch::Apply { document, force, .. } => {
                let config = configuration(&resource.gvk, document)?;
                let mut new = self.applied(ctx, resource, Some(&current), &config, subresource, *force)?;
                // A configuration may insist on a revision like any other write.
                if !config.resource_version().is_empty() {
                    new.set("metadata.resourceVersion", config.resource_version());
                }
                new
            }
            _ => self.patched(ctx, &Shape::of(resource), current, patch)?,
        };
        if matches!(patch, Patch::Strategic(_)) {
            // It can't say what kind the object is.
            new.set("apiVersion", resource.gvk.api_version());
            new.set("kind", resource.gvk.kind.to_string());
        }
        if resource.is_custom() {
            metadata::check_custom_type(&resource.gvk, &new)?;
        }
        metadata::check_type(&resource.gvk, &mut new)?;
        metadata::check_namespace(resource, Some(old.namespace()), &mut new)?;
        metadata::check_name(old.name(), &new)?;
        if !new.uid().is_empty() && new.uid() != old.uid() {
            let error = Field::new("metadata.uid").invalid(new.uid(), "field is immutable");
            return Err(self.invalid(resource, old.name(), &[error]));
        }
        normalize(resource.message, &resource.gvk, &mut new)?;
        convert::to_storage(resource, &mut new);
        Ok(new)
    }

    /// `current`, patched and checked against the shape of its kind.
    pub(crate) fn patched(
        &self,
        ctx: &Context,
        shape: &Shape<'_>,
        current: Document,
        patch: &Patch,
    ) -> Result<Document, Status> {
        let Shape { message, schema } = *shape;
        let before = current.into_value();
        let merged = || match patch {
            Patch::Json(operations) => {
                api_patch::json_patch(&before, operations).map_err(|cause| patch_status(&cause))
            }
            Patch::Merge(changes) => Ok(api_patch::merge_patch(&before, changes)),
            Patch::Strategic(changes) => {
                api_patch::strategic_merge(message, &before, changes).map_err(|cause| patch_status(&cause))
            }
            Patch::Apply { .. } => Err(Status::internal(
                "server-side apply requires field tracking and cannot be handled as a plain patch",
            )),
        };
        let after = merged()?;
        // What a strategic patch has made is converted, what the others have made is decoded; mistakes are shown
        // with the patch or with the outcome, which is made once more for that.
        let invalid = |why: String| {
            let shown = match patch {
                Patch::Strategic(changes) => go::plain(changes),
                _ => merged().map(|after| after.to_string()).unwrap_or_default(),
            };
            Status::invalid("", "", "", &[Field::new("patch").invalid(shown, why)])
        };
        let mut after = Document::from_value(after)
            .ok_or_else(|| Status::bad_request("the patched object is not a JSON object"))?;
        let checked = match patch {
            Patch::Strategic(_) => api_patch::restore(message, &mut after),
            _ => api_patch::check(message, &mut after),
        };
        let mut problems = checked.map_err(|cause| invalid(cause.to_string()))?;
        if let Some(schema) = schema {
            problems.extend(schema.prune(&mut after).map_err(Status::bad_request)?);
        }
        self.report(ctx, problems, invalid)?;
        Ok(after)
    }

    /// `config` merged into `live`, in canonical form.
    fn applied(
        &self,
        ctx: &Context,
        resource: &Resource,
        live: Option<&Document>,
        config: &Document,
        subresource: &str,
        force: bool,
    ) -> Result<Document, Status> {
        let merged = manage::tracked(self, ctx, resource, subresource, self.now(), |tracking| {
            api_patch::apply(tracking, live, config, force)
        });
        let mut new = merged.map_err(|cause| patch_status(&cause))?;
        // Nobody could say a field that the kind doesn't have, so nothing is dropped silently.
        api_patch::restore(resource.message, &mut new).map_err(|cause| {
            let (namespace, name) = (config.namespace(), config.name());
            let kind = go_kind(&resource.gvk);
            patch_status(&PatchError::Internal(format!(
                "failed to convert new object ({namespace}/{name}; {kind}) to proper version: unable to convert unstructured object to {kind}: {cause}"
            )))
        })?;
        if let Some(schema) = resource.custom().and_then(|custom| custom.schema()) {
            schema.prune(&mut new).map_err(Status::bad_request)?;
        }
        Ok(new)
    }

    fn report(
        &self,
        ctx: &Context,
        problems: Vec<String>,
        refuse: impl FnOnce(String) -> Status,
    ) -> Result<(), Status> {
        if problems.is_empty() {
            return Ok(());
        }
        match ctx.field_validation {
            FieldValidation::Ignore => {}
            FieldValidation::Warn => problems.into_iter().for_each(|text| ctx.warnings.add(text)),
            FieldValidation::Strict => return Err(refuse(api_patch::strict_error(&problems))),
        }
        Ok(())
    }
}

/// What an apply says, of the kind that the URL means.
pub(crate) fn configuration(gvk: &Gvk, config: &Value) -> Result<Document, Status> {
    let config = Document::from_value(config.clone())
        .ok_or_else(|| Status::bad_request("error decoding YAML: the configuration is not an object"))?;
    if config.api_version() == gvk.api_version() && config.kind() == gvk.kind {
        return Ok(config);
    }
    let (group, version) = config.api_version().rsplit_once('/').unwrap_or(("", config.api_version()));
    Err(Status::bad_request(format!("invalid object type: {group}/{version}, Kind={}", config.kind())))
}

/// `apps/v1, Kind=Deployment`, `/v1, Kind=Pod`
fn go_kind(gvk: &Gvk) -> String {
    format!("{}/{}, Kind={}", gvk.group, gvk.version, gvk.kind)
}

pub(crate) fn patch_status(cause: &PatchError) -> Status {
    cause.to_status()
}
