//! CertificateApproval, CertificateSigning, CertificateSubjectRestriction and ClusterTrustBundleAttest, as one plug-in.
//!
//! Approving or signing a CertificateSigningRequest requires a permission on its signer. Requests for a
//! client certificate in the group `system:masters` are rejected. Writing a signer's ClusterTrustBundle also requires
//! a permission on the signer.
//!
//! Upstream: `plugin/pkg/admission/certificates`.

use api_machinery::{Document, Status};
use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tenant_client::{AuthorizationTarget, Authorizer, RequestAttributes, UserInfo};
use x509_parser::prelude::{FromDer, X509CertificationRequest, X509Name};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;

pub(crate) struct CertificateAdmission;

const GROUP: &str = "certificates.k8s.io";
/// The signers whose certificates the API server trusts and whose subject is not otherwise restricted.
const UNRESTRICTED_CLIENT_SIGNERS: [&str; 2] =
    ["kubernetes.io/kube-apiserver-client", "kubernetes.io/legacy-unknown"];
const MASTERS: &str = "system:masters";

#[async_trait]
impl AdmissionPlugin for CertificateAdmission {
    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        if let Some(bundle) = object.filter(|_| attributes.is_resource(GROUP, "clustertrustbundles")) {
            check_attestation(attributes, bundle, old)?;
        }

        let Some(new) =
            object.filter(|_| attributes.is_resource_or_subresource(GROUP, "certificatesigningrequests"))
        else {
            return Ok(Vec::new());
        };

        match (attributes.operation, attributes.subresource) {
            (AdmissionOperation::Create, "") => {
                let signer = new.get_str("spec.signerName").unwrap_or_default();
                if UNRESTRICTED_CLIENT_SIGNERS.contains(&signer) && requests_masters_group(new) {
                    return Err(attributes
                        .forbidden(format!("use of {signer} signer with {MASTERS} group is not allowed")));
                }
            }
            (AdmissionOperation::Update, "approval") => {
                let signer = old.and_then(|old| old.get_str("spec.signerName")).unwrap_or_default();
                if !is_permitted(attributes, "approve", signer) {
                    let reason = format!("user not permitted to approve requests with signerName {signer:?}");
                    return Err(attributes.forbidden(reason));
                }
            }
            (AdmissionOperation::Update, "status") => {
                let is_unchanged = old.is_some_and(|old| {
                    old.get("status.certificate") == new.get("status.certificate")
                        && old.get_array("status.conditions") == new.get_array("status.conditions")
                });
                if !is_unchanged {
                    let signer = old.and_then(|old| old.get_str("spec.signerName")).unwrap_or_default();
                    if !is_permitted(attributes, "sign", signer) {
                        let reason =
                            format!("user not permitted to sign requests with signerName {signer:?}");
                        return Err(attributes.forbidden(reason));
                    }
                }
            }
            _ => {}
        }
        Ok(Vec::new())
    }
}

fn check_attestation(
    attributes: &AdmissionAttributes<'_>,
    bundle: &Document,
    old: Option<&Document>,
) -> Result<(), Status> {
    let signer = bundle.get_str("spec.signerName").unwrap_or_default();
    // The garbage collector changes only owners and finalizers. Labels count, because pods select bundles by them.
    let is_unchanged = old.is_some_and(|old| {
        ["spec", "metadata.labels", "metadata.annotations"]
            .iter()
            .all(|path| old.get(path) == bundle.get(path))
    });
    if signer.is_empty() || is_unchanged || is_permitted(attributes, "attest", signer) {
        return Ok(());
    }
    Err(attributes.forbidden(format!("user not permitted to attest for signerName {signer:?}")))
}

fn is_permitted(attributes: &AdmissionAttributes<'_>, verb: &str, signer: &str) -> bool {
    may_use_signer(attributes.lookup.authorizer(), attributes.user, verb, signer)
}

/// Returns true if the user has `verb` on the signer, or on all signers of its domain.
pub fn may_use_signer(authorizer: &dyn Authorizer, user: &UserInfo, verb: &str, signer: &str) -> bool {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    [signer.to_owned(), format!("{domain}/*")].into_iter().any(|name| {
        let target = AuthorizationTarget::Resource {
            group: GROUP.to_owned(),
            version: "v1".to_owned(),
            resource: "signers".to_owned(),
            subresource: String::new(),
            namespace: String::new(),
            name,
        };
        let access = RequestAttributes { verb: verb.to_owned(), target, ..RequestAttributes::default() };
        authorizer.authorize(user, &access).is_allowed()
    })
}

fn requests_masters_group(request: &Document) -> bool {
    with_subject(request, |subject| {
        subject.iter_organization().any(|name| name.as_str().is_ok_and(|name| name == MASTERS))
    })
}

/// Applies `predicate` to the subject of a CertificateSigningRequest. Returns false if the request is malformed.
pub(crate) fn with_subject(request: &Document, predicate: impl FnOnce(&X509Name<'_>) -> bool) -> bool {
    let Ok(pem) = STANDARD.decode(request.get_str("spec.request").unwrap_or_default()) else { return false };
    let Ok((_, block)) = x509_parser::pem::parse_x509_pem(&pem) else { return false };
    let Ok((_, parsed)) = X509CertificationRequest::from_der(&block.contents) else { return false };
    predicate(&parsed.certification_request_info.subject)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{FakeCluster, assert_outcome, request};

    #[tokio::test]
    async fn only_a_signer_changes_the_status() {
        let cluster = FakeCluster::default();
        let csr = |status: serde_json::Value| {
            Document::from_value(json!({"spec": {"signerName": "example.com/s"}, "status": status})).unwrap()
        };
        let condition = |kind: &str| json!({"conditions": [{"type": kind, "status": "True"}]});
        for (user, status, expected) in [
            ("eve", json!({}), ""),
            ("eve", json!({"certificate": "eA=="}), "not permitted to sign"),
            ("eve", condition("Failed"), "not permitted to sign"),
            ("eve", condition("Issuing"), "not permitted to sign"),
            ("ann", condition("Issuing"), ""),
        ] {
            let resource = "certificates.k8s.io/v1/certificatesigningrequests";
            let mut request = request(&cluster, AdmissionOperation::Update, resource, "status", "", "r");
            request.user.name = user.to_owned();
            let new = csr(status.clone());
            let old = csr(json!({}));
            let outcome = CertificateAdmission.validate(&request.attributes(), Some(&new), Some(&old)).await;
            assert_outcome(outcome, expected, &format!("{user} {status}"));
        }
    }
}
