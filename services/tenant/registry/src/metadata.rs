//! The part of `metadata` that is the server's: who an object is, since when, in which generation.

use std::collections::HashSet;

use api_kinds::ResourceInfo;
use api_machinery::{Document, Field, FieldError, Gvk, Status};
use base_clock::rfc3339;
use jiff::Timestamp;
use rand::Rng;
use serde_json::Value;
use tenant_admission::Warnings;
use uuid::Uuid;

use crate::context::Context;
use crate::strategy::Generation;

/// Names made from `generateName` end in this many random characters.
const SUFFIX: usize = 5;
/// What goes before the suffix is cut so that the name stays a label.
const MAX_GENERATED: usize = 63;
/// No vowels and nothing easily confused, so that no words appear.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// `apiVersion` and `kind` must be the request's or absent.
pub(crate) fn check_type(gvk: &Gvk, document: &mut Document) -> Result<(), Status> {
    let (version, kind) = (gvk.api_version(), &*gvk.kind);
    let given = document.api_version();
    if !given.is_empty() && given != version {
        return Err(Status::bad_request(format!(
            "the API version in the data ({given}) does not match the expected API version ({version})"
        )));
    }
    let given = document.kind();
    if !given.is_empty() && given != kind {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {kind}): the kind in the data ({given}) does not match the expected kind ({kind})"
        )));
    }
    document.set("apiVersion", version);
    document.set("kind", kind);
    if document.metadata().is_none() {
        document.metadata_mut();
    }
    Ok(())
}

/// A patch may have given a custom object another type, which is judged like any field.
pub(crate) fn check_custom_type(gvk: &Gvk, document: &Document) -> Result<(), Status> {
    let given = [
        ("kind", document.kind(), gvk.kind.to_string()),
        ("apiVersion", document.api_version(), gvk.api_version()),
    ];
    let wrong = given.iter().filter(|(_, given, wanted)| given != wanted);
    let errors: Vec<FieldError> = wrong
        .map(|(field, given, wanted)| Field::new(field).invalid(*given, format!("must be {wanted}")))
        .collect();
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(&gvk.group, document.kind(), document.name(), &errors)),
    }
}

/// Brings the body's namespace in line with the URL's.
pub(crate) fn check_namespace(
    resource: &ResourceInfo,
    namespace: Option<&str>,
    document: &mut Document,
) -> Result<String, Status> {
    if !resource.namespaced {
        document.metadata_mut().remove("namespace");
        return Ok(String::new());
    }
    let wanted = namespace.unwrap_or_default();
    if wanted.is_empty() {
        return Err(Status::bad_request("namespace is required to create or update a namespaced object"));
    }
    match document.namespace() {
        "" => document.set("metadata.namespace", wanted),
        given if given != wanted => {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        _ => {}
    }
    Ok(wanted.to_owned())
}

/// The body must say the URL's name too.
pub(crate) fn check_name(name: &str, document: &Document) -> Result<(), Status> {
    match document.name() {
        "" => Err(Status::bad_request(format!(
            "the name of the object ({name} based on URL) was undeterminable: name must be provided"
        ))),
        given if given != name => Err(Status::bad_request(format!(
            "the name of the object ({given}) does not match the name on the URL ({name})"
        ))),
        _ => Ok(()),
    }
}

/// When owners are looked through for some that are named twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Named {
    ByClient,
    /// By a patch or by whoever changed the object on its way.
    ByAdmission,
}

/// Owners that are named twice count once, and the client is told.
pub(crate) fn merge_owners(document: &mut Document, named: Named, warnings: &Warnings) {
    let Some(Value::Array(owners)) = document.get_mut("metadata.ownerReferences") else { return };
    if owners.len() < 2 {
        return;
    }
    let mut seen: HashSet<String> = HashSet::new();
    let mut twice = Vec::new();
    owners.retain(|owner| {
        let is_new = seen.insert(owner.to_string());
        if !is_new {
            twice.push(owner["uid"].as_str().unwrap_or_default().to_owned());
        }
        is_new
    });
    if twice.is_empty() {
        return;
    }
    let when = match named {
        Named::ByClient => "",
        Named::ByAdmission => " after mutating admission happens",
    };
    warnings.add(format!(
        ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
        twice.join(", ")
    ));
}

/// After admission: an object stays in the namespace that the request was allowed in.
pub(crate) fn check_place(namespace: &str, document: &mut Document) -> Result<(), Status> {
    if document.namespace() == namespace {
        return Ok(());
    }
    if namespace.is_empty() {
        document.metadata_mut().remove("namespace");
        return Ok(());
    }
    if document.namespace().is_empty() {
        document.set("metadata.namespace", namespace);
        return Ok(());
    }
    Err(Status::bad_request(
        "the namespace of the provided object does not match the namespace sent on the request",
    ))
}

pub(crate) fn generate_name(prefix: &str) -> String {
    let mut rng = rand::rng();
    let mut cut = prefix.len().min(MAX_GENERATED - SUFFIX);
    while !prefix.is_char_boundary(cut) {
        cut -= 1;
    }
    let suffix = (0..SUFFIX).map(|_| ALPHABET[rng.random_range(0..ALPHABET.len())] as char);
    prefix[..cut].chars().chain(suffix).collect()
}

/// For a new object: what the client said about its being does not count.
pub(crate) fn wipe(document: &mut Document) {
    let metadata = document.metadata_mut();
    for name in ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"] {
        metadata.remove(name);
    }
}

/// Gives a new object its being, whatever admission made of it.
pub(crate) fn stamp_new(document: &mut Document, now: Timestamp, generation: Generation) {
    wipe(document);
    let metadata = document.metadata_mut();
    metadata.remove("resourceVersion");
    metadata.insert("uid".to_owned(), Uuid::new_v4().to_string().into());
    metadata.insert("creationTimestamp".to_owned(), rfc3339(now).into());
    if generation != Generation::Never {
        metadata.insert("generation".to_owned(), 1.into());
    }
}

/// For an update: the server's fields stay as they are, whatever the client sent.
pub(crate) fn carry(new: &mut Document, old: &Document) {
    let before = old.metadata();
    let metadata = new.metadata_mut();
    for name in [
        "name",
        "namespace",
        "generateName",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "resourceVersion",
        "generation",
    ] {
        match before.and_then(|before| before.get(name)) {
            Some(value) if metadata.get(name) == Some(value) => {}
            Some(value) => {
                // Clients may drop generateName; setting or changing it is no use but no error either.
                if name != "generateName" || metadata.contains_key(name) {
                    metadata.insert(name.to_owned(), value.clone());
                }
            }
            None => {
                metadata.remove(name);
            }
        }
    }
    metadata.remove("selfLink");
}

/// What a client that replaces an object need not say of it.
const UNSAID: [&str; 4] = ["uid", "creationTimestamp", "resourceVersion", "generation"];

/// Whoever may still change the object sees it as it was sent: gives what the client left out.
pub(crate) fn unsaid(new: &Document) -> Vec<&'static str> {
    let said = |name: &&str| new.metadata().is_some_and(|metadata| metadata.contains_key(*name));
    UNSAID.into_iter().filter(|name| !said(name)).collect()
}

/// Puts back what was [`unsaid`], as far as nobody has said it since.
pub(crate) fn complete(new: &mut Document, old: &Document, unsaid: &[&str]) {
    let before = old.metadata().cloned().unwrap_or_default();
    let metadata = new.metadata_mut();
    for name in unsaid {
        if !metadata.contains_key(*name)
            && let Some(value) = before.get(*name)
        {
            metadata.insert((*name).to_owned(), value.clone());
        }
    }
}

/// For kinds whose status update is about nothing but the status: labels, finalizers and the like stay. Who owns the
/// status was recorded on the way here.
pub(crate) fn keep_but_managers(new: &mut Document, old: &Document) {
    let managed = new.metadata_mut().remove("managedFields");
    let mut metadata = old.metadata().cloned().unwrap_or_default();
    metadata.remove("managedFields");
    metadata.extend(managed.map(|managed| ("managedFields".to_owned(), managed)));
    new.0.insert("metadata".to_owned(), metadata.into());
}

/// Whether the change counts as a new generation.
pub(crate) fn next_generation(rule: Generation, new: &mut Document, old: &Document) {
    const NO_CONTENT: [&str; 4] = ["metadata", "status", "apiVersion", "kind"];
    let differs = |path: &str| new.get(path) != old.get(path);
    let changed = match rule {
        Generation::Never | Generation::First => return,
        Generation::OnSpec => differs("spec"),
        Generation::OnSpecOrAnnotations => differs("spec") || differs("metadata.annotations"),
        Generation::OnContent => content(new, &NO_CONTENT).ne(content(old, &NO_CONTENT)),
        Generation::OnContentOrLabels => {
            differs("metadata.labels") || content(new, &NO_CONTENT).ne(content(old, &NO_CONTENT))
        }
        Generation::OnEverything => content(new, &["metadata", "apiVersion", "kind"])
            .ne(content(old, &["metadata", "apiVersion", "kind"])),
    };
    new.set_generation(old.generation() + i64::from(changed));
}

/// All members but `skipped`.
fn content<'a>(
    document: &'a Document,
    skipped: &'a [&'a str],
) -> impl Iterator<Item = (&'a String, &'a serde_json::Value)> {
    document.0.iter().filter(|(name, _)| !skipped.contains(&name.as_str()))
}

/// Marks for deletion; the first mark is a new generation of kinds that have one.
pub(crate) fn mark_deleting(document: &mut Document, at: Timestamp, grace_seconds: i64) {
    if !document.is_deleting() && document.generation() > 0 {
        document.set_generation(document.generation() + 1);
    }
    document.set("metadata.deletionTimestamp", rfc3339(at));
    document.set("metadata.deletionGracePeriodSeconds", grace_seconds);
}

/// The time a deleting object's grace ends.
pub(crate) fn deletion_time(document: &Document) -> Option<Timestamp> {
    document.get_str("metadata.deletionTimestamp")?.parse().ok()
}

/// 409 where the body names another incarnation of the object.
pub(crate) fn check_uid(
    resource: &ResourceInfo,
    given: &str,
    old: &Document,
    key: &str,
) -> Result<(), Status> {
    if given.is_empty() || given == old.uid() {
        return Ok(());
    }
    Err(Status::conflict(
        &resource.gvr,
        old.name(),
        &format!(
            "StorageError: invalid object, Code: 4, Key: {key}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: UID in precondition: {given}, UID in object meta: {}",
            old.uid()
        ),
    ))
}

/// Everything but what changes by itself: whether a write would change anything worth a revision.
pub(crate) fn same_content(new: &Document, old: &Document) -> bool {
    let skip = |name: &str| name == "managedFields";
    let (Some(new_meta), Some(old_meta)) = (new.metadata(), old.metadata()) else { return false };
    let body = |document: &Document| document.0.iter().filter(|(name, _)| *name != "metadata").count();
    body(new) == body(old)
        && new
            .0
            .iter()
            .filter(|(name, _)| *name != "metadata")
            .all(|(name, value)| old.0.get(name) == Some(value))
        && new_meta.iter().filter(|(name, _)| !skip(name)).eq(old_meta.iter().filter(|(name, _)| !skip(name)))
}

/// The manager a request's fields are recorded under.
pub(crate) fn manager(ctx: &Context) -> &str {
    if ctx.field_manager.is_empty() { "unknown" } else { &ctx.field_manager }
}
