//! `update`, and the loop that every change of an existing object goes through.

use std::sync::Arc;

use api_kinds::defaults;
use api_machinery::{Document, Gvr, Status};
use api_patch::{same_but_for_times, scale};
use store_mvcc::{Command, Entry, Expect, Op, Rejected};
use store_raft::WriteError;
use tenant_admission::{Attributes, Operation, Reinvocation};

use crate::context::{Context, Written};
use crate::create::rounds;
use crate::error::write_status;
use crate::limit::put_within_limit;
use crate::manage;
use crate::metadata::{self, Named};
use crate::read::parse_revision;
use crate::registry::{Registry, key, unstored};
use crate::resource::Resource;
use crate::strategy::{Moment, Strategy, Write, judged};
use crate::subresource::{self, replicas_path, rescale, scale_of};
use crate::validation::meta;

/// Which part of the object a change may touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// All but the status, where the kind separates it.
    Object,
    /// The status, and nothing else but metadata.
    Status,
    /// What the subresource is about: see [`subresource::confine`].
    Subresource(&'static str),
}

impl Part {
    /// Admission is shown the `Scale`, not the object behind it.
    pub(crate) const SCALE: Part = Part::Subresource("scale");

    /// Changes what somebody wants, which is a new generation; binding a pod, say, only records what is.
    fn wants(self) -> bool {
        matches!(self, Part::Object | Part::Subresource("scale" | "resize" | "ephemeralcontainers"))
    }
    pub(crate) fn subresource(self) -> &'static str {
        match self {
            Part::Object => "",
            Part::Status => "status",
            Part::Subresource(name) => name,
        }
    }
}

/// Who wrote, for managed fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// The fields that changed are now the request's manager's.
    Update,
    /// Server-side apply has recorded ownership already; or the server itself writes, which owns nothing.
    Settled,
}

pub(crate) struct Target<'a> {
    pub(crate) resource: &'a Resource,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) part: Part,
    pub(crate) ownership: Ownership,
    /// A change without a resourceVersion is decided again when it meets another one.
    pub(crate) unconditional: bool,
}

impl Registry {
    /// Replaces an object or its status. Other subresources that take a PUT (`scale`, `approval`, `finalize`,
    /// `ephemeralcontainers`, `resize`) are found in `subresource`.
    pub async fn update(
        &self,
        ctx: &Context,
        of: &Gvr,
        namespace: Option<&str>,
        name: &str,
        object: Document,
    ) -> Result<Written, Status> {
        let resource = &self.resource(of)?;
        let mut object = self.decoded(resource, namespace, object)?;
        metadata::check_name(name, &object)?;
        metadata::merge_owners(&mut object, Named::ByClient, &ctx.warnings);
        let target = Target {
            resource,
            namespace: namespace.unwrap_or_default(),
            name,
            part: Part::Object,
            ownership: Ownership::Update,
            unconditional: resource.strategy().updates_unconditionally(),
        };
        let missing = self.entry(resource, target.namespace, name).is_none();
        if missing && resource.strategy().creates_on_update() {
            if !object.uid().is_empty() {
                return Err(Status::conflict(
                    &resource.gvr,
                    name,
                    &format!(
                        "Precondition failed: UID in precondition: {}, UID in object meta: ",
                        object.uid()
                    ),
                ));
            }
            self.may_create(ctx, resource, target.namespace, name)?;
            let mut new = object.clone();
            // Whatever revision it names, there is none to compare it with.
            new.metadata_mut().remove("resourceVersion");
            match self.create_decoded(ctx, resource, new, Ownership::Update).await {
                // Somebody was quicker: then it is an update after all.
                Err(status) if status.is_already_exists() => {}
                other => return other,
            }
        }
        let written = self.modify(ctx, &target, &mut |_| Ok(object.clone())).await?;
        Ok(Written { object: written, created: false })
    }

    /// Reads, lets `make` say what the object is to become, checks and writes; again if another was quicker
    /// and the client did not insist on a revision. `make` works in the storage version.
    pub(crate) async fn modify(
        &self,
        ctx: &Context,
        target: &Target<'_>,
        make: &mut (dyn FnMut(&Document) -> Result<Document, Status> + Send),
    ) -> Result<Arc<api_machinery::Object>, Status> {
        let Target { resource, namespace, name, .. } = *target;
        let mut found: Option<Arc<Entry>> = self.entry(resource, namespace, name);
        if found.is_none() {
            // A follower may not have applied the creation yet; a 404 must be the truth.
            self.barrier().await?;
            found = self.entry(resource, namespace, name);
        }
        for (round, ()) in rounds(ctx).enumerate() {
            let entry = found.take().ok_or_else(|| Status::not_found(&resource.gvr, name))?;
            let old = self.opened(resource, &entry).await?;
            let decided = match make(&old) {
                Ok(new) => self.decide_update(ctx, target, new, &old).await,
                Err(status) => Err(status),
            };
            // Migrators move objects to a new storage version by writes that change nothing, and then drop the old one.
            let decided = match decided {
                Ok(None) if resource.custom().is_some_and(|custom| custom.is_in_former_version(&entry)) => {
                    Ok(Some((old, Vec::new())))
                }
                decided => decided,
            };
            let writes = matches!(decided, Ok(Some(_))) && !ctx.dry_run;
            if !writes && round == 0 && self.is_outdated(ctx, &entry).await? {
                found = self.entry(resource, namespace, name);
                continue;
            }
            let Some((new, mut ops)) = decided? else { return self.served(resource, &entry).await };
            if ctx.dry_run {
                return unstored(resource, &new);
            }
            let key = key(resource, namespace, name);
            let expect = Expect::At(entry.modified);
            let vanishes = vanishes(resource, &new);
            ops.insert(
                0,
                if vanishes {
                    Op::Delete { key, expect }
                } else {
                    let stored = self.closed(resource, &new).await?;
                    put_within_limit(resource, key, stored, expect, self.now().as_millisecond())?
                },
            );
            let leads_to_delete =
                new.is_deleting() || (ctx.fence.is_some() && resource.strategy().holds_up_deletions());
            let command = Command { leads_to_delete, ..self.command(ctx, ops) };
            match self.group.write(command).await {
                Ok(applied) => {
                    let first = applied.into_iter().next();
                    return match first.and_then(|first| first.entry) {
                        Some(entry) => self.served(resource, &entry).await,
                        None => unstored(resource, &new),
                    };
                }
                // Another was quicker. Whoever insists on a revision is refused when it is compared again; a
                // patch has none of its own and is applied to what is there now.
                Err(WriteError::Rejected(Rejected::Conflict { op: 0, found: now, .. })) => found = now,
                Err(WriteError::Rejected(Rejected::Conflict { .. })) => {
                    tokio::task::yield_now().await;
                    found = self.entry(resource, namespace, name);
                }
                Err(other) => return Err(write_status(&other)),
            }
        }
        Err(Status::stale(&resource.gvr, name))
    }

    /// `None` when the change changes nothing.
    async fn decide_update(
        &self,
        ctx: &Context,
        target: &Target<'_>,
        mut new: Document,
        old: &Document,
    ) -> Result<Option<(Document, Vec<Op>)>, Status> {
        let Target { resource, namespace, name, part, .. } = *target;
        let strategy = resource.strategy();
        let now = self.now();
        let path = key(resource, namespace, name).to_string();
        metadata::check_uid(resource, new.uid(), old, &path)?;
        let mut revision = new.resource_version().to_owned();
        let unsaid = metadata::unsaid(&new);
        let marked = meta::validate_deletion(&new, old);
        metadata::carry(&mut new, old);
        let moment = Moment {
            now,
            user: &ctx.user,
            requested: &resource.gvr,
            resource,
            lookup: self,
            space: self.group.space(),
        };
        // For managers and for admission, and once more below. A binding has neither, and comes by the thousand.
        if part != Part::Subresource("binding") {
            self.settle(&moment, target, &mut new, old);
        }
        // What admission adds, nobody has asked for: it has no owner.
        if target.ownership == Ownership::Update {
            manage::written(self, ctx, resource, part.subresource(), &mut new, Some(old), now);
        }

        let attributes = Attributes {
            operation: Operation::Update,
            gvr: &resource.gvr,
            gvk: resource.subresource(part.subresource()).map_or(&resource.gvk, |known| &known.gvk),
            namespace,
            name,
            asked_name: name,
            subresource: part.subresource(),
            user: &ctx.user,
            dry_run: ctx.dry_run,
            options: ctx.options(None),
            internal: ctx.fence.is_some(),
            warnings: &ctx.warnings,
            annotations: &ctx.annotations,
            lookup: self,
            reinvocation: Reinvocation::default(),
        };
        if !ctx.admitted {
            // Whoever looks on sees the revision that was named, be it an old one.
            if !revision.is_empty() {
                new.set("metadata.resourceVersion", revision);
            }
            if part == Part::SCALE {
                // Here the two come with their managers; whoever only looks on is shown them without.
                let path = replicas_path(resource);
                let (mut scale, mut scale_before) = (scale_of(resource, &new)?, scale_of(resource, old)?);
                scale::lend(&new, path, &mut scale);
                scale::lend(old, path, &mut scale_before);
                self.admission.admit(&attributes, Some(&mut scale), Some(&scale_before)).await?;
                rescale(resource, &mut new, &scale)?;
                scale::give_back(&scale, path, &resource.gvk.api_version(), &mut new);
                revision = scale.resource_version().to_owned();
            } else {
                new.metadata_mut().retain(|name, _| !unsaid.contains(&name.as_str()));
                self.admission.admit(&attributes, Some(&mut new), Some(old)).await?;
                metadata::merge_owners(&mut new, Named::ByAdmission, &ctx.warnings);
                revision = new.resource_version().to_owned();
                metadata::complete(&mut new, old, &unsaid);
            }
        }
        // Also whoever named another one on the way.
        self.check_revision(target, &revision, old)?;
        metadata::check_place(namespace, &mut new)?;
        let errors = meta::validate_identity(&new, old);
        if !errors.is_empty() {
            return Err(self.invalid(resource, new.name(), &errors));
        }
        if let Some(schema) = resource.custom().and_then(|custom| custom.schema()) {
            // Whatever a plug-in or a webhook put in, no field comes in that the schema does not have.
            schema.prune(&mut new).map_err(Status::bad_request)?;
        }
        metadata::carry(&mut new, old);
        // Only now: whoever looked on, and who owns what, has seen all that was sent.
        if let Part::Subresource(name) = part {
            subresource::confine(name, &mut new, old, now);
        }
        self.settle(&moment, target, &mut new, old);

        let mut ops = Vec::new();
        if part != Part::Status {
            if part == Part::Object {
                strategy.prepare_for_update(&moment, &mut new, old);
            }
            if part.wants() {
                metadata::next_generation(strategy.generation(), &mut new, old);
            }
            ops = strategy.allocate(&moment, Some(&mut new), Some(old))?;
        }

        let mut errors = meta::validate(&new, resource.namespaced, strategy);
        errors.extend(meta::validate_update(&new, old));
        errors.extend(marked);
        let (found, warnings) = match part {
            Part::Object | Part::Status => {
                let write = if part == Part::Object { Write::Object } else { Write::Status };
                let (mut found, warnings) = judged(strategy, &new, Some(old), write).await;
                found.extend(strategy.validate_within(&moment, &new, Some(old), write));
                (found, warnings)
            }
            // Whatever is behind a custom resource's scale, the definition's rules hold for it.
            Part::Subresource("scale") if resource.is_custom() => {
                judged(strategy, &new, Some(old), Write::Object).await
            }
            Part::Subresource(name) => (subresource::judge(name, &new, old), Vec::new()),
        };
        errors.extend(found);
        if !errors.is_empty() {
            return Err(self.invalid(resource, name, &errors));
        }
        warnings.into_iter().for_each(|text| ctx.warnings.add(text));
        if !ctx.admitted {
            let writes = if part == Part::SCALE {
                let (scale, scale_before) = (scale_of(resource, &new)?, scale_of(resource, old)?);
                self.admission.validate(&attributes, Some(&scale), Some(&scale_before)).await?
            } else {
                self.admission.validate(&attributes, Some(&new), Some(old)).await?
            };
            ops.extend(self.side_ops(writes)?);
        }
        if vanishes(resource, &new) {
            ops.extend(strategy.allocate(&moment, None, Some(old))?);
            return Ok(Some((new, ops)));
        }
        // Owners alone may be what a client came to change: that is how `kubectl apply --server-side` takes
        // over what it once applied itself. When they last said so is not.
        let same = metadata::same_content(&new, old) && same_but_for_times(&new, old);
        if same && ops.is_empty() && strategy.lives_ms().is_none() {
            return Ok(None);
        }
        Ok(Some((new, ops)))
    }

    /// Defaults filled in, and taken back what this part of the object may not change.
    fn settle(&self, moment: &Moment<'_>, target: &Target<'_>, new: &mut Document, old: &Document) {
        let Target { resource, part, .. } = *target;
        let strategy = resource.strategy();
        // A schema's defaults are for what was sent: what is kept of the old object is as it was read.
        let custom = resource.is_custom();
        if custom && !matches!(part, Part::Subresource(_)) {
            strategy.defaults(new);
        }
        self.confine(moment, strategy, part, new, old);
        if !custom {
            defaults::apply(self.storage_message(resource), new);
            strategy.defaults(new);
        }
    }

    /// Takes back what this part of the object may not change.
    fn confine(
        &self,
        moment: &Moment<'_>,
        strategy: &dyn Strategy,
        part: Part,
        new: &mut Document,
        old: &Document,
    ) {
        match part {
            Part::Object => {
                if strategy.separates_status() && moment.resource.subresource("status").is_some() {
                    new.keep_status_of(old);
                }
            }
            Part::Status => {
                let status = new.0.remove("status");
                // Nearly always the rest is as it was, and comparing is far cheaper than copying.
                new.0.retain(|name, value| name == "metadata" || old.0.get(name) == Some(value));
                for (name, value) in &old.0 {
                    if name != "status" && !new.0.contains_key(name) {
                        new.0.insert(name.clone(), value.clone());
                    }
                }
                // Some kinds keep labels, or all of it, from whoever speaks of the status.
                for path in manage::ignored(moment.resource, strategy, "status") {
                    if *path == "metadata" {
                        let owners = new.remove("metadata.managedFields");
                        new.0.extend(old.metadata().cloned().map(|all| ("metadata".to_owned(), all.into())));
                        match owners {
                            Some(owners) => new.set("metadata.managedFields", owners),
                            None => drop(new.remove("metadata.managedFields")),
                        }
                    } else if path.starts_with("metadata.") {
                        match old.get(path) {
                            Some(value) => new.set(path, value.clone()),
                            None => drop(new.remove(path)),
                        }
                    }
                }
                match status {
                    Some(status) => new.0.insert("status".to_owned(), status),
                    None => new.0.remove("status"),
                };
                strategy.prepare_for_status_update(moment, new, old);
            }
            Part::Subresource(_) => {}
        }
    }

    /// Whoever names a revision means the one that is there. For some kinds it has to be named.
    fn check_revision(&self, target: &Target<'_>, named: &str, old: &Document) -> Result<(), Status> {
        let parsed = parse_revision(named).map_err(|error| Status::unclassified(error.detail))?;
        if matches!(parsed, None | Some(0)) {
            if target.unconditional {
                return Ok(());
            }
            let field = api_machinery::Field::new("metadata.resourceVersion");
            let error = field.invalid(0, "must be specified for an update");
            // Upstream has only the resource at hand where the kind should be.
            let of = &target.resource.gvr;
            return Err(Status::invalid(&of.group, &of.resource, target.name, &[error]));
        }
        if named == old.resource_version() {
            return Ok(());
        }
        Err(Status::stale(&target.resource.gvr, old.name()))
    }
}

/// A deleted object whose last finalizer and grace are gone ceases to exist with the update that says so.
fn vanishes(resource: &Resource, new: &Document) -> bool {
    new.is_deleting()
        && new.finalizers().is_empty()
        && new.get_i64("metadata.deletionGracePeriodSeconds").unwrap_or(0) == 0
        && resource.strategy().may_vanish(new)
}
