//! Maintains `metadata.managedFields`, which records the manager of each field.
//!
//! Upstream: `apimachinery/pkg/util/managedfields`.

use std::fmt;

use api_kinds::ResourceInfo;
use api_machinery::Document;
use api_patch::{ConvertedObject, FieldManagerContext, VersionConverter, track_update};
use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::context::RequestContext;
use crate::convert;
use crate::custom::{CustomResource, WebhookConversions};
use crate::metadata::field_manager;
use crate::registry::Registry;
use crate::resource::ResourceHandle;
use crate::strategy::Strategy;
use crate::update::UpdateTarget;

/// Returns the fields that a write to `subresource` cannot change. This is upstream's `GetResetFields`.
pub(crate) fn reset_fields(
    resource: &ResourceInfo,
    strategy: &dyn Strategy,
    subresource: &str,
) -> &'static [&'static str] {
    match (&*resource.collection, subresource) {
        _ if subresource == "status" && resource.is_custom() => &["metadata", "spec"],
        ("certificatesigningrequests", "status") => &["spec", "status.conditions"],
        ("certificatesigningrequests", "approval") => &["spec", "status.certificate"],
        ("certificatesigningrequests", "") => &["spec", "status"],
        ("deployments", "status") => &["spec", "metadata.labels"],
        ("pods", "status") => &["spec", "metadata.deletionTimestamp", "metadata.ownerReferences"],
        (
            "apiservices"
            | "devicetaintrules"
            | "flowschemas"
            | "podcertificaterequests"
            | "prioritylevelconfigurations"
            | "resourceclaims"
            | "servicecidrs"
            | "storageversionmigrations"
            | "validatingadmissionpolicies"
            | "volumeattachments",
            "status",
        ) => &["metadata", "spec"],
        (_, "status") => &["spec"],
        ("namespaces", "finalize") | ("nodes", "") => &["status"],
        (_, "") if strategy.separates_status() && resource.subresource("status").is_some() => &["status"],
        _ => &[],
    }
}

/// Returns a predicate for the metadata fields that a status update cannot change.
pub(crate) fn metadata_reset_by_status(resource: &ResourceHandle) -> impl Fn(&str) -> bool + use<> {
    let paths = reset_fields(resource, resource.strategy(), "status");
    // Upstream lists all metadata as reset for these kinds, but their strategies do not reset these fields.
    let overlooked: &'static [&'static str] = match &*resource.collection {
        "apiservices" => &["generateName", "selfLink", "deletionTimestamp", "deletionGracePeriodSeconds"],
        "devicetaintrules"
        | "podcertificaterequests"
        | "resourceclaims"
        | "servicecidrs"
        | "storageversionmigrations"
        | "validatingadmissionpolicies"
        | "volumeattachments" => &["generateName", "deletionGracePeriodSeconds"],
        _ => &[],
    };
    move |name: &str| {
        paths.iter().any(|path| match *path {
            "metadata" => name != "managedFields" && !overlooked.contains(&name),
            path => path.strip_prefix("metadata.") == Some(name),
        })
    }
}

/// Converts between the versions of one resource for field tracking.
pub(crate) struct ResourceVersions<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) resource: &'a ResourceHandle,
    /// Without it, fields are taken to have the same names in all versions of a custom resource.
    pub(crate) webhook: Option<&'a WebhookConversions>,
}

impl fmt::Debug for ResourceVersions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "versions of {:?}", self.resource)
    }
}

impl VersionConverter for ResourceVersions<'_> {
    fn convert(&self, object: &Document, api_version: &str) -> Option<ConvertedObject> {
        let find = |api_version: &str| {
            let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
            let handle = self.registry.find(group, version, &self.resource.gvr.resource);
            handle.filter(|handle| handle.collection == self.resource.collection)
        };
        let from = find(object.api_version())?;
        let to = find(api_version)?;
        let mut object = object.clone();
        match (to.custom(), self.webhook) {
            (Some(custom), Some(webhook)) if custom.may_need_webhook() => {
                object = webhook.get(&object, &to)?
            }
            (Some(_), _) => object.set("apiVersion", api_version),
            (None, _) => {
                convert::to_storage(&from, &mut object);
                convert::to_served(&to, &mut object);
            }
        }
        let schema = to.custom().and_then(|custom| custom.schema()).map(|schema| schema.structural().clone());
        Some(ConvertedObject { object, message: to.message, schema })
    }
}

/// The converter for objects that are not stored and so have no other version.
#[derive(Debug)]
pub(crate) struct NoOtherVersions;

impl VersionConverter for NoOtherVersions {
    fn convert(&self, _object: &Document, _api_version: &str) -> Option<ConvertedObject> {
        None
    }
}

/// Records field ownership on a request body that is not stored, such as a Binding.
pub(crate) fn track_unstored(
    ctx: &RequestContext,
    message: api_kinds::MessageId,
    api_version: &str,
    subresource: &str,
    body: &mut Document,
    now: Timestamp,
) {
    let manager = field_manager(ctx);
    let versions = &NoOtherVersions;
    let tracking = FieldManagerContext {
        message,
        schema: None,
        api_version,
        manager,
        subresource,
        now,
        ignored: &[],
        versions,
    };
    track_update(&tracking, None, body);
}

/// Calls `work` with the field tracking context of a write, in the request's API version.
pub(crate) fn with_tracking<T>(
    versions: &ResourceVersions<'_>,
    ctx: &RequestContext,
    subresource: &str,
    now: Timestamp,
    work: impl FnOnce(&FieldManagerContext<'_>) -> T,
) -> T {
    let resource = versions.resource;
    work(&FieldManagerContext {
        message: resource.message,
        schema: resource.custom().and_then(|custom| custom.schema()).map(|schema| schema.structural()),
        api_version: &resource.gvk.api_version(),
        manager: field_manager(ctx),
        subresource,
        now,
        ignored: reset_fields(resource, resource.strategy(), subresource),
        versions,
    })
}

/// Records the request's manager as the owner of the fields that differ between `old` and `new`. `old` is
/// `None` on create. Both are in the version that `load_for_write` returns.
pub(crate) fn track_write(
    versions: &ResourceVersions<'_>,
    ctx: &RequestContext,
    subresource: &str,
    new: &mut Document,
    old: Option<&Document>,
    now: Timestamp,
) {
    let resource = versions.resource;
    with_tracking(versions, ctx, subresource, now, |tracking| {
        if resource.is_custom() || !convert::changes_body(resource) {
            return track_update(tracking, old, new);
        }
        let served = |document: &Document| {
            let mut document = document.clone();
            convert::to_served(resource, &mut document);
            document
        };
        let mut served_new = served(new);
        track_update(tracking, old.map(served).as_ref(), &mut served_new);
        match served_new.remove("metadata.managedFields") {
            Some(managed) => new.set("metadata.managedFields", managed),
            None => drop(new.remove("metadata.managedFields")),
        }
    });
}

impl Registry {
    /// Like [`track_write`] for an existing object, but calls the conversion webhook if managers use other versions.
    ///
    /// As upstream, a failure of that call does not fail the write. Upstream then drops all `managedFields`.
    pub(crate) async fn track_change(
        &self,
        ctx: &RequestContext,
        target: &UpdateTarget<'_>,
        new: &mut Document,
        old: &Document,
        now: Timestamp,
    ) {
        let resource = target.resource;
        let track = |webhook, new: &mut Document| {
            let versions = ResourceVersions { registry: self, resource, webhook };
            track_write(&versions, ctx, target.part.subresource(), new, Some(old), now);
        };
        if ctx.is_internal() || !resource.custom().is_some_and(CustomResource::may_need_webhook) {
            return track(None, new);
        }

        let mut track_copy = || {
            let mut tracked = new.clone();
            track(Some(&target.conversions), &mut tracked);
            Ok(tracked)
        };
        match self.with_conversions(&target.conversions, &mut track_copy).await {
            Ok(tracked) => *new = tracked,
            Err(_) => track(None, new),
        }
    }
}

/// Keeps a request to clear `managedFields` through normalization, which drops empty lists. A list with one empty
/// entry means the same. Upstream loses the empty list of a custom object.
pub(crate) fn keep_reset_request(resource: &ResourceInfo, object: &mut Document) {
    if let Some(Value::Array(entries)) = object.get_mut("metadata.managedFields")
        && entries.is_empty()
        && !resource.is_custom()
    {
        entries.push(Value::Object(Map::new()));
    }
}
