//! The plug-ins that are off by default, and the settings with which a cluster's admins turn them on.
//!
//! They take one place in the chain, so a cluster that uses none of them pays for one lookup. The smaller ones are in
//! this file.
//!
//! Upstream: `alwayspullimages`, `network/denyserviceexternalips` and `gc` in `plugin/pkg/admission`.

mod events;
mod scheduling;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};

use api_machinery::{Document, FieldPath, Gvk, Gvr, Status};
use async_trait::async_trait;
use serde_json::Value;
use tenant_client::{AuthorizationTarget, RequestAttributes};

pub use events::{EventRateLimiter, EventScope};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;

const CONTAINER_LISTS: [&str; 3] = ["spec.initContainers", "spec.containers", "spec.ephemeralContainers"];
const ALWAYS: &str = "Always";

/// The admission settings of one cluster. The default turns nothing on.
#[derive(Debug, Default, PartialEq)]
pub struct AdmissionSettings {
    pub always_pull_images: bool,
    pub deny_service_external_ips: bool,
    pub pod_node_selector: bool,
    pub pod_toleration_restriction: bool,
    pub owner_references_permission_enforcement: bool,
    /// Turns on PodConfinement.
    pub require_confined_pods: bool,
    /// The limits of EventRateLimit, which is off if there are none.
    pub event_limits: Vec<EventRateLimiter>,
    /// The values of the `pod-security.kubernetes.io` labels that a namespace does not have, by their full keys.
    pub pod_security_labels: BTreeMap<String, String>,
    /// The namespaces to which `pod_security_labels` does not apply.
    pub pod_security_exempt_namespaces: Vec<String>,
}

impl AdmissionSettings {
    pub(crate) fn pod_security_default(&self, namespace: &str, key: &str) -> Option<&str> {
        let value = self.pod_security_labels.get(key)?;
        (!self.pod_security_exempt_namespaces.iter().any(|name| name == namespace)).then_some(value.as_str())
    }
}

pub(crate) struct OptionalPlugins;

#[async_trait]
impl AdmissionPlugin for OptionalPlugins {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        old: Option<&Document>,
    ) -> Result<(), Status> {
        let Some(pod) = object.filter(|_| attributes.is_resource("", "pods")) else { return Ok(()) };
        let Some(settings) = attributes.lookup.admission_settings() else { return Ok(()) };
        if settings.always_pull_images && has_new_image(pod, old) {
            set_pull_policies(pod);
        }
        if settings.pod_node_selector && old.is_none() {
            scheduling::add_node_selector(attributes, pod)?;
        }
        if settings.pod_toleration_restriction && old.is_none() {
            scheduling::add_tolerations(attributes, pod)?;
        }
        Ok(())
    }

    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let is_write =
            matches!(attributes.operation, AdmissionOperation::Create | AdmissionOperation::Update);
        let Some(new) = object.filter(|_| is_write && !attributes.options.exempt) else {
            return Ok(Vec::new());
        };
        let Some(settings) = attributes.lookup.admission_settings() else { return Ok(Vec::new()) };

        if attributes.is_resource("", "pods") {
            if settings.always_pull_images && has_new_image(new, old) {
                check_pull_policies(attributes, new)?;
            }
            if settings.pod_node_selector && old.is_none() {
                scheduling::check_node_selector(attributes, new)?;
            }
            if settings.pod_toleration_restriction {
                scheduling::check_tolerations(attributes, new, old)?;
            }
        }

        if settings.deny_service_external_ips && attributes.is_resource("", "services") {
            let known = old.map(external_ips).unwrap_or_default();
            if !external_ips(new).is_subset(&known) {
                return Err(attributes.forbidden("Use of external IPs is denied by admission control"));
            }
        }

        // The built-in controllers own the objects that they refer to.
        if settings.owner_references_permission_enforcement && !attributes.internal {
            check_owner_references(attributes, new, old)?;
        }

        events::check(&settings.event_limits, attributes, new)?;
        Ok(Vec::new())
    }
}

fn external_ips(service: &Document) -> HashSet<&str> {
    service.get_array("spec.externalIPs").iter().filter_map(Value::as_str).collect()
}

fn images(pod: &Document) -> HashSet<&str> {
    let containers = CONTAINER_LISTS.into_iter().flat_map(|path| pod.get_array(path));
    containers.filter_map(|container| container["image"].as_str()).collect()
}

fn has_new_image(pod: &Document, old: Option<&Document>) -> bool {
    old.is_none_or(|old| !images(pod).is_subset(&images(old)))
}

fn set_pull_policies(pod: &mut Document) {
    for path in CONTAINER_LISTS {
        let containers = pod.get_mut(path).and_then(Value::as_array_mut).into_iter().flatten();
        for container in containers.filter_map(Value::as_object_mut) {
            container.insert("imagePullPolicy".to_owned(), ALWAYS.into());
        }
    }
    let volumes = pod.get_mut("spec.volumes").and_then(Value::as_array_mut).into_iter().flatten();
    for image in volumes.filter_map(|volume| volume.get_mut("image")?.as_object_mut()) {
        image.insert("pullPolicy".to_owned(), ALWAYS.into());
    }
}

/// Refuses a pod whose policies a webhook has changed again.
fn check_pull_policies(attributes: &AdmissionAttributes<'_>, pod: &Document) -> Result<(), Status> {
    let refusal = |field: FieldPath, policy: &Value| {
        attributes.forbidden(field.not_supported(policy.clone(), &[ALWAYS]).to_string())
    };
    for path in CONTAINER_LISTS {
        for (index, container) in pod.get_array(path).iter().enumerate() {
            let policy = &container["imagePullPolicy"];
            if *policy != ALWAYS {
                return Err(refusal(FieldPath::new(path).index(index).child("imagePullPolicy"), policy));
            }
        }
    }
    for (index, volume) in pod.get_array("spec.volumes").iter().enumerate() {
        let policy = &volume["image"]["pullPolicy"];
        if volume["image"].is_object() && *policy != ALWAYS {
            let field = FieldPath::new("spec.volumes").index(index).child("image").child("pullPolicy");
            return Err(refusal(field, policy));
        }
    }
    Ok(())
}

/// OwnerReferencesPermissionEnforcement: an owner reference can get an object deleted, or keep its owner from being
/// deleted, so it needs the corresponding permissions.
fn check_owner_references(
    attributes: &AdmissionAttributes<'_>,
    new: &Document,
    old: Option<&Document>,
) -> Result<(), Status> {
    let is_pod_status =
        attributes.is_resource_or_subresource("", "pods") && attributes.subresource == "status";
    let owners = new.owners();
    let old_owners = old.map(Document::owners).unwrap_or_default();
    if is_pod_status || attributes.subresource == "scale" || owners == old_owners {
        return Ok(());
    }

    let may = |verb: &str, gvr: &Gvr, subresource: &str, namespace: &str, name: &str| {
        let target = AuthorizationTarget::Resource {
            group: gvr.group.to_string(),
            version: gvr.version.to_string(),
            resource: gvr.resource.to_string(),
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let access = RequestAttributes { verb: verb.to_owned(), target, ..RequestAttributes::default() };
        attributes.lookup.authorizer().authorize(attributes.user, &access).is_allowed()
    };

    if old.is_some()
        && !may("delete", attributes.gvr, attributes.subresource, attributes.namespace, attributes.name)
    {
        return Err(attributes.forbidden("cannot set an ownerRef on a resource you can't delete"));
    }
    if may("update", &Gvr::new("*", "*", "*"), "finalizers", "", "*") {
        return Ok(());
    }

    let was_blocking = old_owners.iter().filter(|owner| owner.block_owner_deletion == Some(true));
    let was_blocking: HashSet<&str> = was_blocking.map(|owner| owner.uid.as_str()).collect();
    for owner in &owners {
        if owner.block_owner_deletion != Some(true) || was_blocking.contains(owner.uid.as_str()) {
            continue;
        }

        let kind = Gvk::parse(&owner.api_version, &owner.kind);
        let Some((gvr, is_namespaced)) = kind.and_then(|kind| attributes.lookup.resource_of(&kind)) else {
            return Err(attributes.forbidden(format!(
                "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for APIVersion {} Kind {}",
                owner.api_version, owner.kind
            )));
        };
        let namespace = if is_namespaced { attributes.namespace } else { "" };
        if !may("update", &gvr, "finalizers", namespace, &owner.name) {
            return Err(attributes.forbidden(
                "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on",
            ));
        }
    }
    Ok(())
}
