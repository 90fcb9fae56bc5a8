//! PodConfinement: starts no pod that could open a connection outside a confined cluster.
//!
//! Nodes confine the pods in their pod network. This plug-in keeps all other pods from getting a node. It lets them be
//! created, so that the scheduler reports the reason in their status, and starts them once the setting is lifted.
//!
//! Not here: the rules on the nodes (`node-agent`), and the API server's own calls (`tenant-outbound`).

#[cfg(test)]
mod tests;

use api_copy::SHARED_VOLUME_ANNOTATION;
use api_machinery::json::items;
use api_machinery::{Document, Gvr, Object, Status};
use async_trait::async_trait;
use serde_json::Value;

use crate::attributes::{AdmissionAttributes, AdmissionOperation, ClusterLookup, SideWrite};
use crate::chain::AdmissionPlugin;

/// The annotation of a Node that enforces the setting.
const CONFINES_PODS: &str = "roadstead.dev/confines-pods";
/// The annotation of a `local-path` volume.
const LOCAL_PATH_NODE: &str = "roadstead.dev/node";
const CLOUD_DRIVER: &str = "disk.roadstead.dev";
const MIRROR_POD: &str = "kubernetes.io/config.mirror";

const PODS: Gvr = Gvr::core("pods");
const NODES: Gvr = Gvr::core("nodes");
const CLAIMS: Gvr = Gvr::core("persistentvolumeclaims");
const VOLUMES: Gvr = Gvr::core("persistentvolumes");

/// The capabilities that container runtimes grant by default, and those that only lift a limit inside the pod.
const CONFINED_CAPABILITIES: [&str; 18] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
    "SYS_NICE",
    "SYS_PTRACE",
    "SYS_RESOURCE",
];
/// The types of volume that reach neither the node's files nor a server. The last two depend on their claim.
const CONFINED_VOLUME_TYPES: [&str; 8] = [
    "configMap",
    "downwardAPI",
    "emptyDir",
    "image",
    "projected",
    "secret",
    "ephemeral",
    "persistentVolumeClaim",
];
/// The requests that the kubelet sends for a container, from the node's own network.
const HANDLERS: [&str; 5] =
    ["/livenessProbe", "/readinessProbe", "/startupProbe", "/lifecycle/postStart", "/lifecycle/preStop"];

pub(crate) struct PodConfinement;

#[async_trait]
impl AdmissionPlugin for PodConfinement {
    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let applies = attributes.gvr.group.is_empty()
            && attributes.lookup.admission_settings().is_some_and(|settings| settings.require_confined_pods);
        let Some(object) = object.filter(|_| applies) else { return Ok(Vec::new()) };

        let escape = match (&*attributes.gvr.resource, attributes.subresource, attributes.operation) {
            ("pods", "binding", _) | ("bindings", ..) => {
                let pod = attributes.lookup.get(&PODS, Some(attributes.namespace), object.name());
                let pod = pod.ok_or_else(|| Status::not_found(&PODS, object.name()))?;
                let pod = pod.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
                escape_on_node(attributes, &pod, object.get_str("target.name").unwrap_or_default())
            }
            // A mirror pod starts nothing, and shows that its static pod runs.
            ("pods", "", AdmissionOperation::Create) if object.annotation(MIRROR_POD).is_none() => {
                let node = object.get_str("spec.nodeName").filter(|node| !node.is_empty());
                node.and_then(|node| escape_on_node(attributes, object, node))
            }
            ("pods", "ephemeralcontainers", _) => {
                let existing = old.map_or(&[][..], |old| old.get_array("spec.ephemeralContainers"));
                let containers = object.get_array("spec.ephemeralContainers").iter();
                containers.filter(|container| !existing.contains(container)).find_map(container_escape)
            }
            ("configmaps", ..) => {
                return check_network_settings(attributes, object, old).map(|()| Vec::new());
            }
            _ => None,
        };

        match escape {
            None => Ok(Vec::new()),
            Some(escape) => Err(attributes.forbidden(format!(
                "the cluster blocks outbound connections, and cannot enforce that for this pod, because {escape}; to \
                 start such pods, turn on the cluster's setting confinement.allow_unconfined_pods"
            ))),
        }
    }
}

/// Nodes follow this ConfigMap at once. Its controller would undo an edit only after pods have been able to connect.
fn check_network_settings(
    attributes: &AdmissionAttributes<'_>,
    map: &Document,
    old: Option<&Document>,
) -> Result<(), Status> {
    let is_settings = (attributes.namespace, map.name()) == ("kube-system", "roadstead-network");
    if is_settings && !attributes.internal && old.is_none_or(|old| old.get("data") != map.get("data")) {
        return Err(attributes.forbidden("it is a copy of the cluster's settings; change those instead"));
    }
    Ok(())
}

fn escape_on_node(attributes: &AdmissionAttributes<'_>, pod: &Document, node_name: &str) -> Option<String> {
    let node_escape = || {
        let node = attributes.lookup.get(&NODES, None, node_name);
        (!node.is_some_and(|node| is_annotated(&node, CONFINES_PODS))).then(|| {
            format!(
                "node {node_name:?} does not confine its pods (that needs the built-in pod network, the built-in kubelet \
                 and a current agent)"
            )
        })
    };
    pod_escape(pod.spec()?)
        .or_else(|| claim_escape(attributes.lookup, attributes.namespace, pod))
        .or_else(node_escape)
}

/// Describes a way in which a pod with this spec could bypass its node's rules, such as `it uses hostNetwork`.
pub fn pod_escape(spec: &Value) -> Option<String> {
    if let Some(field) = ["hostNetwork", "hostPID", "hostIPC"].into_iter().find(|field| spec[field] == true) {
        return Some(format!("it uses {field}"));
    }

    for volume in items(&spec["volumes"]) {
        let mut fields = volume.as_object().into_iter().flatten().filter(|(_, value)| value.is_object());
        if let Some((kind, _)) = fields.find(|(kind, _)| !CONFINED_VOLUME_TYPES.contains(&kind.as_str())) {
            return Some(format!("volume {} has the type {kind}", volume["name"]));
        }
    }

    let lists = ["initContainers", "containers", "ephemeralContainers"];
    lists.into_iter().flat_map(|list| items(&spec[list])).find_map(container_escape)
}

fn container_escape(container: &Value) -> Option<String> {
    let name = &container["name"];
    let context = &container["securityContext"];
    if context["privileged"] == true {
        return Some(format!("container {name} is privileged"));
    }

    let is_confined = |capability: &&str| {
        let capability = capability.to_ascii_uppercase();
        CONFINED_CAPABILITIES.contains(&capability.trim_start_matches("CAP_"))
    };
    let mut added = items(&context["capabilities"]["add"]).iter().filter_map(Value::as_str);
    if let Some(capability) = added.find(|capability| !is_confined(capability)) {
        return Some(format!("container {name} adds the capability {capability}"));
    }

    let handlers = HANDLERS.into_iter().filter_map(|path| container.pointer(path));
    let hosts = handlers.flat_map(|handler| [&handler["httpGet"]["host"], &handler["tcpSocket"]["host"]]);
    let host = hosts.filter_map(Value::as_str).find(|host| !host.is_empty())?;
    Some(format!("container {name} has a probe or a hook for the host {host:?}"))
}

/// The node mounts a volume from its own network, so the rules for pods do not apply to it.
fn claim_escape(lookup: &dyn ClusterLookup, namespace: &str, pod: &Document) -> Option<String> {
    pod.get_array("spec.volumes").iter().find_map(|volume| {
        let claim_name = match volume["persistentVolumeClaim"]["claimName"].as_str() {
            Some(name) => name.to_owned(),
            None if volume["ephemeral"].is_object() => format!("{}-{}", pod.name(), volume["name"].as_str()?),
            None => return None,
        };

        let claim = lookup.get(&CLAIMS, Some(namespace), &claim_name);
        let volume_name = claim.and_then(|claim| claim.field("spec.volumeName")).unwrap_or_default();
        let Some(volume) = volume_name.as_str().and_then(|name| lookup.get(&VOLUMES, None, name)) else {
            return Some(format!("claim {claim_name:?} has no volume yet"));
        };

        let is_own = volume.to_document().is_ok_and(|volume| is_cluster_volume(&volume));
        (!is_own && !is_annotated(&volume, SHARED_VOLUME_ANNOTATION)).then(|| {
            format!(
                "the volume of claim {claim_name:?} may be outside the cluster, and lacks the annotation \
                 {SHARED_VOLUME_ANNOTATION}=true"
            )
        })
    })
}

/// Returns true for a cloud volume or a `local-path` volume. No other cluster can use their storage.
pub fn is_cluster_volume(volume: &Document) -> bool {
    volume.get_str("spec.csi.driver") == Some(CLOUD_DRIVER) || volume.annotation(LOCAL_PATH_NODE).is_some()
}

fn is_annotated(object: &Object, key: &str) -> bool {
    object.field("metadata.annotations").is_some_and(|annotations| annotations[key] == "true")
}
