//! Which manager owns which field: the bookkeeping of `metadata.managedFields` around a write.

use std::fmt;

use api_kinds::ResourceInfo;
use api_machinery::Document;
use api_patch::{Converted, Tracking, Versions, track_update};
use jiff::Timestamp;

use crate::context::Context;
use crate::convert;
use crate::metadata::manager;
use crate::registry::Registry;
use crate::resource::Resource;
use crate::strategy::Strategy;

/// What a write to `subresource` does not write, whatever it sends: upstream's `GetResetFields`.
pub(crate) fn ignored(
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
            | "flowschemas"
            | "prioritylevelconfigurations"
            | "resourceclaims"
            | "servicecidrs"
            | "validatingadmissionpolicies"
            | "volumeattachments",
            "status",
        ) => &["metadata", "spec"],
        (_, "status") => &["spec"],
        ("namespaces", "finalize") => &["status"],
        (_, "") if strategy.separates_status() && resource.subresource("status").is_some() => &["status"],
        _ => &[],
    }
}

/// The versions of one resource, as the cluster has them.
pub(crate) struct VersionsOf<'a> {
    registry: &'a Registry,
    resource: &'a Resource,
}

impl fmt::Debug for VersionsOf<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "versions of {:?}", self.resource)
    }
}

impl Versions for VersionsOf<'_> {
    fn convert(&self, object: &Document, api_version: &str) -> Option<Converted> {
        let find = |api_version: &str| {
            let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
            let found = self.registry.find(group, version, &self.resource.gvr.resource);
            found.filter(|found| found.collection == self.resource.collection)
        };
        let (from, to) = (find(object.api_version())?, find(api_version)?);
        let mut object = object.clone();
        match to.custom() {
            // Also where a webhook converts, which nobody waits for here: fields are taken to keep their names.
            Some(_) => object.set("apiVersion", api_version),
            None => {
                convert::to_storage(&from, &mut object);
                convert::to_served(&to, &mut object);
            }
        }
        let schema = to.custom().and_then(|custom| custom.schema()).map(|schema| schema.shape().clone());
        Some(Converted { object, message: to.message, schema })
    }
}

/// Of what is created without being stored: nobody has written it in another version.
#[derive(Debug)]
struct Unstored;

impl Versions for Unstored {
    fn convert(&self, _object: &Document, _api_version: &str) -> Option<Converted> {
        None
    }
}

/// What is created without being stored has owners as well, for as long as it lasts.
pub(crate) fn asked(
    ctx: &Context,
    message: api_kinds::MessageId,
    api_version: &str,
    subresource: &str,
    body: &mut Document,
    now: Timestamp,
) {
    let (manager, versions) = (manager(ctx), &Unstored);
    let tracking =
        Tracking { message, schema: None, api_version, manager, subresource, now, ignored: &[], versions };
    track_update(&tracking, None, body);
}

/// Calls `work` with what is to be known of a write, in the version that it came in.
pub(crate) fn tracked<T>(
    registry: &Registry,
    ctx: &Context,
    resource: &Resource,
    subresource: &str,
    now: Timestamp,
    work: impl FnOnce(&Tracking<'_>) -> T,
) -> T {
    work(&Tracking {
        message: resource.message,
        schema: resource.custom().and_then(|custom| custom.schema()).map(|schema| schema.shape()),
        api_version: &resource.gvk.api_version(),
        manager: manager(ctx),
        subresource,
        now,
        ignored: ignored(resource, resource.strategy(), subresource),
        versions: &VersionsOf { registry, resource },
    })
}

/// Records who wrote `new`, over `old` unless it is created. Both are in the version that writes are decided in.
pub(crate) fn written(
    registry: &Registry,
    ctx: &Context,
    resource: &Resource,
    subresource: &str,
    new: &mut Document,
    old: Option<&Document>,
    now: Timestamp,
) {
    tracked(registry, ctx, resource, subresource, now, |tracking| {
        if resource.is_custom() || !convert::changes_body(resource) {
            return track_update(tracking, old, new);
        }
        let served = |document: &Document| {
            let mut document = document.clone();
            convert::to_served(resource, &mut document);
            document
        };
        let mut shown = served(new);
        track_update(tracking, old.map(served).as_ref(), &mut shown);
        match shown.remove("metadata.managedFields") {
            Some(managed) => new.set("metadata.managedFields", managed),
            None => drop(new.remove("metadata.managedFields")),
        }
    });
}
