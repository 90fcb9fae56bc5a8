//! NodeRestriction's rules for PodCertificateRequests (KEP-4317).
//!
//! Signers trust the names in a request, so a node may ask only for one of its own pods, as that pod is now.
//!
//! Upstream: `admitPodCertificateRequest` in `plugin/pkg/admission/noderestriction`.

use std::sync::Arc;

use api_machinery::{Document, Gvr, Object};
use serde_json::Value;
use tenant_client::{AuthorizationTarget, RequestAttributes};

use crate::attributes::{AdmissionAttributes, AdmissionOperation};
use crate::node::MIRROR_ANNOTATION;

/// Returns the reason if `node` may not make this request.
pub(crate) fn check_request(
    attributes: &AdmissionAttributes<'_>,
    node: &str,
    request: Option<&Document>,
) -> Result<(), String> {
    let is_create = attributes.operation == AdmissionOperation::Create && attributes.subresource.is_empty();
    let request = request.filter(|_| is_create).ok_or("nodes can only create PodCertificateRequests")?;
    let text = |path: &str| request.get_str(path).unwrap_or_default();
    let named_node = text("spec.nodeName");
    if named_node != node {
        return Err(format!(
            "PodCertificateRequest.Spec.NodeName={named_node:?}, which is not the requesting node {node:?}"
        ));
    }
    find_subject(attributes, "nodes", node, text("spec.nodeUID"))?;

    let pod = find_subject(attributes, "pods", text("spec.podName"), text("spec.podUID"))?;
    let pod_name = format!("{}/{}", attributes.namespace, pod.header.name);
    if pod.field("spec.nodeName").unwrap_or_default() != node {
        return Err(format!(
            "pod {pod_name:?} is not running on node {node:?} named in the PodCertificateRequest"
        ));
    }
    if pod.field("metadata.annotations").is_some_and(|all| all[MIRROR_ANNOTATION].is_string()) {
        return Err(format!("pod {pod_name:?} is a mirror pod"));
    }

    let account = text("spec.serviceAccountName");
    if pod.field("spec.serviceAccountName").unwrap_or_default() != account {
        return Err(format!("pod {pod_name:?} does not run as the service account {account:?}"));
    }
    find_subject(attributes, "serviceaccounts", account, text("spec.serviceAccountUID"))?;

    let signer = text("spec.signerName");
    if mounts_certificate(&pod, signer) || may_request_without_volume(attributes, account, signer) {
        return Ok(());
    }
    Err(format!("pod {pod_name:?} does not mount a podCertificate projected volume for signer {signer:?}"))
}

fn find_subject(
    attributes: &AdmissionAttributes<'_>,
    plural: &'static str,
    name: &str,
    uid: &str,
) -> Result<Arc<Object>, String> {
    let namespace = (plural != "nodes").then_some(attributes.namespace);
    let found = attributes.lookup.get(&Gvr::core(plural), namespace, name);
    found
        .filter(|object| object.header.uid.to_string() == uid)
        .ok_or_else(|| format!("{plural} {name:?} with UID {uid:?} not found"))
}

fn mounts_certificate(pod: &Object, signer: &str) -> bool {
    let Some(Value::Array(volumes)) = pod.field("spec.volumes") else { return false };
    let mut sources = volumes.iter().filter_map(|volume| volume["projected"]["sources"].as_array()).flatten();
    sources.any(|source| source["podCertificate"]["signerName"] == signer)
}

fn may_request_without_volume(attributes: &AdmissionAttributes<'_>, account: &str, signer: &str) -> bool {
    let target = AuthorizationTarget::Resource {
        group: "certificates.k8s.io".to_owned(),
        version: "v1".to_owned(),
        resource: signer.replace('/', ":"),
        subresource: String::new(),
        namespace: attributes.namespace.to_owned(),
        name: account.to_owned(),
    };
    let verb = "request-serviceaccounts-podcertificate-signer".to_owned();
    let access = RequestAttributes { verb, target, ..RequestAttributes::default() };
    attributes.lookup.authorizer().authorize(attributes.user, &access).is_allowed()
}
