//! The `update` verb, and the retry loop used by every change to an existing object.
//!
//! Upstream: `apiserver/pkg/registry/rest/update.go`.

use std::sync::Arc;

use api_kinds::{defaults, nulls};
use api_machinery::{Document, Gvr, Status};
use api_patch::{equal_except_managed_fields, managed_fields_equal_ignoring_time, scale};
use base_fair_cpu::end_stage;
use store_mvcc::{ApplyError, KeyPrecondition, StoredEntry, WriteCommand, WriteOp};
use store_raft::WriteError;
use tenant_admission::{AdmissionAttributes, AdmissionOperation, ReinvocationContext};
use tenant_client::PatchRequest;
use tenant_request_budget::{estimate, reserve_to_write, yield_if_offloaded};

use crate::context::{RequestContext, WrittenObject};
use crate::create::attempts;
use crate::custom::WebhookConversions;
use crate::error::write_status;
use crate::kinds::held_work;
use crate::limit::put_within_limit;
use crate::manage;
use crate::metadata::{self, DedupStage};
use crate::normalize::in_notation_of;
use crate::read::parse_revision;
use crate::registry::{Registry, key, unstored_object};
use crate::resource::ResourceHandle;
use crate::strategy::{WriteContext, WriteScope, run_validation};
use crate::subresource::{self, replicas_paths, set_replicas_from_scale, to_scale};
use crate::validation::meta;

/// The part of an object that an update may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdatePart {
    /// Everything, except the status if the kind has a status subresource.
    Object,
    /// Only the status and metadata.
    Status,
    /// The fields of one subresource. See [`subresource::reset_other_fields`].
    Subresource(&'static str),
}

impl UpdatePart {
    /// The scale subresource. Admission receives the `Scale` instead of the underlying object.
    pub(crate) const SCALE: UpdatePart = UpdatePart::Subresource("scale");

    /// Returns true if this part changes the desired state and can increment the generation. Binding a pod,
    /// for example, does not.
    fn changes_desired_state(self) -> bool {
        matches!(
            self,
            UpdatePart::Object | UpdatePart::Subresource("scale" | "resize" | "ephemeralcontainers")
        )
    }
    pub(crate) fn subresource(self) -> &'static str {
        match self {
            UpdatePart::Object => "",
            UpdatePart::Status => "status",
            UpdatePart::Subresource(name) => name,
        }
    }
}

/// Specifies how an update is recorded in `managedFields`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldTracking {
    /// The request's field manager takes ownership of the changed fields.
    Update,
    /// Nothing is recorded: server-side apply has already done it, or the server itself is the writer.
    Skip,
}

pub(crate) struct UpdateTarget<'a> {
    pub(crate) resource: &'a ResourceHandle,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// `update` or `patch`.
    pub(crate) verb: &'static str,
    /// The request's patch, unless it is for a subresource.
    pub(crate) patch: Option<&'a PatchRequest>,
    pub(crate) part: UpdatePart,
    pub(crate) tracking: FieldTracking,
    /// True if an update without a `resourceVersion` is allowed. It is retried after a conflict.
    pub(crate) unconditional: bool,
    pub(crate) conversions: WebhookConversions,
}

impl Registry {
    /// Replaces an object: applies defaults, runs admission, validates the change and stores it.
    ///
    /// `object` is the complete new object in the API version of `gvr`. If it has a `resourceVersion`, that
    /// must be the stored one. Without one, the update overwrites the stored object if the kind allows it.
    /// The status is kept if the kind has a status subresource. A few kinds, such as Leases, create a missing
    /// object. An update that removes the last finalizer from an object marked for deletion removes the
    /// object, unless a grace period remains.
    ///
    /// Returns the stored object. An update that changes nothing normally writes nothing and keeps the
    /// `resourceVersion`. With `ctx.dry_run`, nothing is stored. For `status` and the other subresources, see
    /// [`Registry::update_subresource`].
    ///
    /// # Errors
    /// - `BadRequest` (400): the body is malformed, or its kind, name or namespace does not match the
    ///   request.
    /// - `Forbidden` (403): admission denied the request, or the user may not create the missing object.
    /// - `NotFound` (404): the resource or object does not exist.
    /// - `Conflict` (409): the `resourceVersion` or UID does not match the stored object.
    /// - `Invalid` (422): validation failed, or a required `resourceVersion` is missing.
    ///
    /// It also fails if the object is too large or the store cannot commit the write.
    ///
    /// Upstream: `Store.Update` in `apiserver/pkg/registry/generic/registry/store.go`.
    pub async fn update(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        object: Document,
    ) -> Result<WrittenObject, Status> {
        let resource = &self.resource(gvr)?;
        let mut object = self.prepare_body(resource, namespace, object)?;
        metadata::check_name(name, &object)?;
        metadata::dedup_owner_references(&mut object, DedupStage::BeforeAdmission, &ctx.warnings);

        let target = UpdateTarget {
            resource,
            namespace: namespace.unwrap_or_default(),
            name,
            verb: "update",
            patch: None,
            part: UpdatePart::Object,
            tracking: FieldTracking::Update,
            unconditional: resource.strategy().allow_unconditional_update(),
            conversions: WebhookConversions::default(),
        };

        let may_create = resource.strategy().allow_create_on_update();
        for () in attempts(ctx) {
            if may_create && self.entry(resource, target.namespace, name).is_none() {
                match self.create_on_update(ctx, &target, object.clone()).await {
                    // Another writer created the object first, so update it instead.
                    Err(status) if status.is_already_exists() => {}
                    other => return other,
                }
            }

            match self.guaranteed_update(ctx, &target, &mut |_| Ok(object.clone())).await {
                // The object was deleted after the lookup.
                Err(status)
                    if may_create
                        && status.is_not_found()
                        && self.entry(resource, target.namespace, name).is_none() => {}
                written => return Ok(WrittenObject { object: written?, created: false }),
            }
        }
        Err(Status::stale(&resource.gvr, name))
    }

    /// Handles an update of a missing object, for a kind that allows it.
    async fn create_on_update(
        &self,
        ctx: &RequestContext,
        target: &UpdateTarget<'_>,
        mut object: Document,
    ) -> Result<WrittenObject, Status> {
        let UpdateTarget { resource, namespace, name, .. } = *target;
        if !object.uid().is_empty() {
            let detail =
                format!("Precondition failed: UID in precondition: {}, UID in object meta: ", object.uid());
            return Err(Status::conflict(&resource.gvr, name, &detail));
        }

        self.authorize_create(ctx, resource, namespace, name)?;
        // There is no stored revision to compare with.
        object.metadata_mut().remove("resourceVersion");
        self.create_decoded(ctx, resource, object, FieldTracking::Update).await
    }

    /// Reads the object, calls `mutate` to compute the new one, validates it and writes it. Retries after a
    /// conflict unless the client specified a `resourceVersion`. `mutate` receives the document from
    /// `load_for_write`.
    ///
    /// Upstream calls this `GuaranteedUpdate`.
    pub(crate) async fn guaranteed_update(
        &self,
        ctx: &RequestContext,
        target: &UpdateTarget<'_>,
        mutate: &mut (dyn FnMut(&Document) -> Result<Document, Status> + Send),
    ) -> Result<Arc<api_machinery::Object>, Status> {
        let UpdateTarget { resource, namespace, name, .. } = *target;
        let mut current_entry: Option<Arc<StoredEntry>> = self.entry(resource, namespace, name);
        if current_entry.is_none() {
            // A follower may not have applied the create yet, so confirm before returning 404.
            self.read_barrier().await?;
            current_entry = self.entry(resource, namespace, name);
        }

        for (attempt, ()) in attempts(ctx).enumerate() {
            let entry = current_entry.take().ok_or_else(|| Status::not_found(&resource.gvr, name))?;
            reserve_to_write(estimate::json_bytes(&entry.value.body)).await;
            let mut old = self.load_for_write(resource, &entry).await?;
            yield_if_offloaded().await;

            let mutated = self.with_conversions(&target.conversions, &mut || mutate(&old)).await;
            let plan = match mutated {
                Ok(new) => {
                    end_stage().await;
                    yield_if_offloaded().await;
                    self.plan_update(ctx, target, new, &old).await
                }
                Err(status) => Err(status),
            };

            // Storage version migrators rewrite objects with no-op updates and then remove the old version,
            // so these updates must be stored.
            let plan = match plan {
                Ok(None)
                    if resource.custom().is_some_and(|custom| custom.needs_storage_migration(&entry)) =>
                {
                    Ok(Some((std::mem::take(&mut old), Vec::new())))
                }
                plan => plan,
            };

            // Without a write, the store cannot detect that the result is based on an outdated object.
            let will_write = matches!(plan, Ok(Some(_))) && !ctx.dry_run;
            if !will_write && attempt == 0 && self.is_outdated(ctx, &entry).await? {
                current_entry = self.entry(resource, namespace, name);
                continue;
            }

            let Some((mut new, mut ops)) = plan? else { return self.served_object(resource, &entry).await };
            nulls::fill(self.storage_message(resource), &mut new.0);
            if ctx.dry_run {
                return self.dry_run_object(resource, &new).await;
            }

            end_stage().await;
            let key = key(resource, namespace, name);
            let expect = KeyPrecondition::At(entry.modified);
            let should_remove = should_delete_during_update(resource, &new);
            ops.insert(
                0,
                if should_remove {
                    WriteOp::Delete { key, expect }
                } else {
                    let stored = self.to_storage_version(resource, &new).await?;
                    let now_ms = self.now().as_millisecond();
                    put_within_limit(resource, key, stored, expect, now_ms, target.tracking)?
                },
            );

            let leads_to_delete =
                new.is_deleting() || (ctx.fence.is_some() && resource.strategy().blocks_deletions());
            let command = WriteCommand { leads_to_delete, ..self.command(ctx, ops) };
            // Hundreds of bindings may wait for their commit. If their trees are freed first, the next write reuses
            // memory that the CPU still caches. The scheduler binds about 17 % more pods per second with this.
            drop(old);
            let new = (should_remove || resource.is_custom()).then_some(new);

            self.check_memory(ctx, &command)?;
            match self.commit(ctx, command).await {
                Ok(applied) => {
                    return match (applied.into_iter().next().and_then(|first| first.entry), new) {
                        (Some(entry), Some(new)) => self.written_object(resource, &entry, new).await,
                        (Some(entry), None) => self.served_object(resource, &entry).await,
                        (None, Some(new)) => unstored_object(resource, &new),
                        (None, None) => Err(Status::internal("the store returned no entry for a put")),
                    };
                }
                // Another writer came first. On retry, a request with a `resourceVersion` fails the
                // comparison, and a patch without one is applied to the new state.
                Err(WriteError::Rejected(ApplyError::Conflict { op: 0, found: latest, .. })) => {
                    current_entry = latest
                }
                Err(WriteError::Rejected(ApplyError::Conflict { .. })) => {
                    tokio::task::yield_now().await;
                    current_entry = self.entry(resource, namespace, name);
                }
                Err(other) => return Err(write_status(&other)),
            }
        }
        Err(Status::stale(&resource.gvr, name))
    }

    /// Returns the object to store and the other operations to commit with it, or `None` if nothing changes.
    async fn plan_update(
        &self,
        ctx: &RequestContext,
        target: &UpdateTarget<'_>,
        mut new: Document,
        old: &Document,
    ) -> Result<Option<(Document, Vec<WriteOp>)>, Status> {
        let UpdateTarget { resource, namespace, name, part, .. } = *target;
        let strategy = resource.strategy();
        let now = self.now();
        metadata::check_uid(resource, new.uid(), old, || key(resource, namespace, name).to_string())?;
        let mut revision = new.resource_version().to_owned();
        let omitted = metadata::omitted_fields(&new);
        if part == UpdatePart::Status {
            let is_reset = manage::metadata_reset_by_status(resource);
            new.metadata_mut().retain(|name, _| !is_reset(name));
        }
        let deletion_errors = meta::validate_deletion(&new, old);
        metadata::copy_system_fields(&mut new, old);
        let write_ctx = WriteContext {
            now,
            verb: target.verb,
            user: &ctx.user,
            requested: &resource.gvr,
            resource,
            lookup: self,
            space: self.group.space(),
            emulation_version: self.emulation_version(),
        };
        // Field tracking and admission need the defaulted object, and defaulting runs again below. Bindings
        // need neither and are very frequent.
        if part != UpdatePart::Subresource("binding") {
            self.apply_defaults(resource, part, &mut new);
            reset_other_parts(resource, part, &mut new, old);
        }
        // Track ownership before admission, so that fields added by admission have no manager.
        if target.tracking == FieldTracking::Update {
            self.track_change(ctx, target, &mut new, old, now).await;
        }

        let attributes = AdmissionAttributes {
            operation: AdmissionOperation::Update,
            gvr: &resource.gvr,
            gvk: resource.subresource(part.subresource()).map_or(&resource.gvk, |info| &info.gvk),
            namespace,
            name,
            request_name: name,
            subresource: part.subresource(),
            user: &ctx.user,
            dry_run: ctx.dry_run,
            options: ctx.admission_options(None),
            internal: ctx.fence.is_some(),
            warnings: &ctx.warnings,
            annotations: &ctx.annotations,
            lookup: self,
            reinvocation: ReinvocationContext::default(),
        };
        if !ctx.admitted {
            // Admission sees the `resourceVersion` that the client sent, even if it is stale.
            if !revision.is_empty() {
                new.set("metadata.resourceVersion", revision);
            }
            if part == UpdatePart::SCALE {
                // Mutating admission receives both Scales with their managed fields. Validating admission
                // receives them without.
                let path = &replicas_paths(resource);
                let mut scale = to_scale(resource, &new)?;
                let mut old_scale = to_scale(resource, old)?;
                scale::copy_to_scale(&new, path, &mut scale);
                scale::copy_to_scale(old, path, &mut old_scale);
                self.admission.admit(&attributes, Some(&mut scale), Some(&old_scale)).await?;
                set_replicas_from_scale(resource, &mut new, &scale)?;
                scale::copy_to_parent(&scale, path, &resource.gvk.api_version(), &mut new);
                revision = scale.resource_version().to_owned();
            } else {
                new.metadata_mut().retain(|name, _| !omitted.contains(&name.as_str()));
                self.admission.admit(&attributes, Some(&mut new), Some(old)).await?;
                metadata::dedup_owner_references(&mut new, DedupStage::AfterAdmission, &ctx.warnings);
                revision = new.resource_version().to_owned();
                metadata::restore_omitted_fields(&mut new, old, &omitted);
            }
        }
        end_stage().await;
        // This also checks a `resourceVersion` that admission changed.
        self.check_revision(target, &revision, old)?;
        metadata::ensure_namespace_unchanged(namespace, &mut new)?;
        let errors = meta::validate_identity(&new, old);
        if !errors.is_empty() {
            return Err(self.invalid_status(resource, new.name(), &errors));
        }
        if let Some(schema) = resource.custom().and_then(|custom| custom.schema()) {
            // Prune any unknown fields that a plug-in or webhook added.
            schema.prune_keeping_nulls(&mut new).map_err(Status::bad_request)?;
        }
        metadata::copy_system_fields(&mut new, old);
        // Reset other fields only now, because admission and field tracking must see everything that was
        // sent.
        if let UpdatePart::Subresource(name) = part {
            subresource::reset_other_fields(name, &mut new, old, &write_ctx);
        }
        // The defaults of a built-in status depend on the submitted spec, which is gone by now.
        if part != UpdatePart::Status || resource.is_custom() {
            self.apply_defaults(resource, part, &mut new);
        }
        reset_other_parts(resource, part, &mut new, old);

        let version = self.emulation_version();
        crate::emulation::drop_fields(version, resource, &mut new, Some(old));
        if part == UpdatePart::Object {
            held_work::keep_suspended(&mut new, old, &ctx.field_manager, target.patch);
        }

        // Validation and the generation treat `512Mi` and `536870912` as equal. The new notation is still stored.
        let message = self.storage_message(resource);
        let stored = old;
        let comparable = in_notation_of(message, &old.0, &new.0).map(Document);
        let old = comparable.as_ref().unwrap_or(stored);
        let mut ops = Vec::new();
        if part == UpdatePart::Status {
            strategy.prepare_for_status_update(&write_ctx, &mut new, old);
        } else {
            let counts_dropped_fields = strategy.counts_dropped_fields();
            if part.changes_desired_state() && counts_dropped_fields {
                metadata::next_generation(strategy.generation_policy(), &mut new, old);
            }
            if part == UpdatePart::Object {
                strategy.prepare_for_update(&write_ctx, &mut new, old);
            }
            if part.changes_desired_state() && !counts_dropped_fields {
                metadata::next_generation(strategy.generation_policy(), &mut new, old);
            }
            ops = strategy.allocate(&write_ctx, Some(&mut new), Some(old))?;
        }

        let mut errors = meta::validate_update(&new, old, resource, part.subresource());
        errors.extend(deletion_errors);
        let (validation_errors, warnings) = match part {
            UpdatePart::Object | UpdatePart::Status => {
                let write = if part == UpdatePart::Object { WriteScope::Object } else { WriteScope::Status };
                let (mut validation_errors, warnings) =
                    run_validation(strategy, version, resource, &new, Some(old), write).await;
                validation_errors.extend(strategy.validate_in_context(&write_ctx, &new, Some(old), write));
                (validation_errors, warnings)
            }
            // The CRD's validation rules also apply to updates through the scale subresource.
            UpdatePart::Subresource("scale") if resource.is_custom() => {
                run_validation(strategy, version, resource, &new, Some(old), WriteScope::Object).await
            }
            UpdatePart::Subresource(name) => {
                (subresource::validate_subresource_update(name, &new, old), Vec::new())
            }
        };
        if validation_errors.is_empty() && !ctx.is_internal() {
            errors.extend(crate::emulation::validate(version, resource, part.subresource(), &new, Some(old)));
        }
        errors.extend(validation_errors);
        if !errors.is_empty() {
            return Err(self.invalid_status(resource, name, &errors));
        }
        warnings.into_iter().for_each(|text| ctx.warnings.add(text));
        if !ctx.admitted {
            let writes = if part == UpdatePart::SCALE {
                let scale = to_scale(resource, &new)?;
                let old_scale = to_scale(resource, old)?;
                self.admission.validate(&attributes, Some(&scale), Some(&old_scale)).await?
            } else {
                self.admission.validate(&attributes, Some(&new), Some(old)).await?
            };
            ops.extend(self.side_write_ops(writes)?);
        }
        nulls::strip(message, &mut new.0);
        // Upstream clears this obsolete field only when it stores an object.
        if !ctx.dry_run {
            new.metadata_mut().remove("selfLink");
        }
        if should_delete_during_update(resource, &new) {
            ops.extend(strategy.allocate(&write_ctx, None, Some(old))?);
            return Ok(Some((new, ops)));
        }
        // A change of field ownership alone counts as a change: `kubectl apply --server-side` uses it to take
        // over fields from client-side apply. A change of only the ownership timestamps does not.
        let is_unchanged =
            equal_except_managed_fields(&new, stored) && managed_fields_equal_ignoring_time(&new, stored);
        if is_unchanged && ops.is_empty() && strategy.ttl_ms().is_none() {
            return Ok(None);
        }
        Ok(Some((new, ops)))
    }

    /// Applies the defaults of the kind. Fields that are later restored from the old object stay as they were
    /// read.
    fn apply_defaults(&self, resource: &ResourceHandle, part: UpdatePart, new: &mut Document) {
        if !resource.is_custom() {
            defaults::apply(self.storage_message(resource), new);
        } else if matches!(part, UpdatePart::Subresource(_)) {
            return;
        }
        resource.strategy().defaults(new);
    }

    /// Checks that the requested `resourceVersion` is the stored one. Some kinds require it to be set.
    fn check_revision(
        &self,
        target: &UpdateTarget<'_>,
        requested: &str,
        old: &Document,
    ) -> Result<(), Status> {
        let parsed = parse_revision(requested).map_err(|error| Status::unclassified(error.detail))?;
        if matches!(parsed, None | Some(0)) {
            if target.unconditional {
                return Ok(());
            }
            let field = api_machinery::FieldPath::new("metadata.resourceVersion");
            let error = field.invalid(0, "must be specified for an update");
            // Upstream's message has the resource here in place of the kind.
            let gvr = &target.resource.gvr;
            return Err(Status::invalid(&gvr.group, &gvr.resource, target.name, &[error]));
        }
        if requested == old.resource_version() {
            return Ok(());
        }
        Err(Status::stale(&target.resource.gvr, old.name()))
    }
}

/// Resets the fields that this part may not change to their old values.
fn reset_other_parts(resource: &ResourceHandle, part: UpdatePart, new: &mut Document, old: &Document) {
    match part {
        UpdatePart::Object => {
            if resource.strategy().separates_status() && resource.subresource("status").is_some() {
                new.keep_status_of(old);
            }
        }
        UpdatePart::Status => {
            // The other fields are nearly always unchanged, and comparing is much cheaper than copying.
            new.0.retain(|name, value| {
                name == "metadata" || name == "status" || old.0.get(name) == Some(&*value)
            });
            for (name, value) in &old.0 {
                if name != "status" && !new.0.contains_key(name) {
                    new.0.insert(name.clone(), value.clone());
                }
            }

            let is_reset = manage::metadata_reset_by_status(resource);
            let metadata = new.metadata_mut();
            metadata.retain(|name, _| !is_reset(name));
            for (name, value) in old.metadata().into_iter().flatten() {
                if is_reset(name) {
                    metadata.insert(name.clone(), value.clone());
                }
            }
        }
        UpdatePart::Subresource(_) => {}
    }
}

/// Returns true if this update removes the object: it is marked for deletion and has no finalizers or grace
/// period left.
fn should_delete_during_update(resource: &ResourceHandle, new: &Document) -> bool {
    new.is_deleting()
        && new.finalizers().is_empty()
        && new.get_i64("metadata.deletionGracePeriodSeconds").unwrap_or(0) == 0
        && resource.strategy().can_remove(new)
}
