//! Maps a pod's service account token to a member of the fleet.
//!
//! The API server verifies the token with a TokenReview, which also fails once the pod is gone. The pod chooses nothing:
//! its service account decides the role and the shard, and its node the zone.

use fleet_model::enrollment::check_zone;
use futures::future::BoxFuture;
use host_config::{KubernetesSection, ServiceAccountRule};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use k8s_openapi::api::core::v1::Node;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use manager_server::{PodGrant, PodTokenError, PodVerifier};

/// The audience of the projected token. No API server accepts it, and a pod's ordinary token does not have it.
const AUDIENCE: &str = "roadstead.dev/enrollment";

/// The keys in a user's `extra` that name the pod of a bound token, and that pod's node.
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

pub(crate) struct TokenReviewer {
    pub(crate) client: kube::Client,
    pub(crate) section: KubernetesSection,
}

/// A pod whose service account has a rule.
#[derive(Debug)]
struct VerifiedPod<'a> {
    rule: &'a ServiceAccountRule,
    name: &'a str,
    node: &'a str,
}

impl PodVerifier for TokenReviewer {
    fn verify<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<PodGrant, PodTokenError>> {
        Box::pin(async move {
            let spec =
                TokenReviewSpec { token: token.to_owned(), audiences: Some(vec![AUDIENCE.to_owned()]) };
            let review = TokenReview { spec, ..TokenReview::default() };
            let review = Api::all(self.client.clone()).create(&PostParams::default(), &review).await;
            let status =
                review.map_err(|error| unavailable("review the token", &error))?.status.unwrap_or_default();

            let pod = find_pod(&status, self.client.default_namespace(), &self.section)?;
            let name = pod.rule.name.clone().map_or_else(|| pod.name.parse(), Ok);
            Ok(PodGrant {
                role: pod.rule.role,
                name: name
                    .map_err(|error| refused(format!("the pod's name cannot serve as a name: {error}")))?,
                zone: self.zone_of(pod.node).await?,
                shard: pod.rule.shard.clone(),
                pod: pod.name.to_owned(),
            })
        })
    }
}

impl TokenReviewer {
    async fn zone_of(&self, node_name: &str) -> Result<String, PodTokenError> {
        let Some(label) = &self.section.zone_label else { return Ok("default".to_owned()) };
        let node = Api::<Node>::all(self.client.clone()).get(node_name).await;
        let node = node.map_err(|error| unavailable("read the pod's node", &error))?;

        let zone = node.labels().get(label).filter(|zone| check_zone(zone).is_ok());
        zone.cloned().ok_or_else(|| refused(format!("the node {node_name} has no zone in the label {label}")))
    }
}

fn find_pod<'a>(
    status: &'a TokenReviewStatus,
    namespace: &str,
    section: &'a KubernetesSection,
) -> Result<VerifiedPod<'a>, PodTokenError> {
    // An authenticator that knows no audiences accepts any token of the cluster, and returns none.
    let has_audience = status.audiences.iter().flatten().any(|audience| audience == AUDIENCE);
    let user = status.user.as_ref().filter(|_| status.authenticated == Some(true) && has_audience);
    let user = user.ok_or_else(|| {
        refused(format!("the token is neither an enrollment token nor a pod's valid token for {AUDIENCE}"))
    })?;

    let username = user.username.as_deref().unwrap_or_default();
    let account = username.strip_prefix(&format!("system:serviceaccount:{namespace}:"));
    let rule = account.and_then(|account| section.service_accounts.get(account));
    let rule = rule.ok_or_else(|| refused(format!("{username} is not in kubernetes.serviceAccounts")))?;

    let extra = |key: &str| Some(user.extra.as_ref()?.get(key)?.first()?.as_str());
    let (name, node) = extra(POD_NAME)
        .zip(extra(NODE_NAME))
        .ok_or_else(|| refused("the token is not bound to a pod on a node".to_owned()))?;
    Ok(VerifiedPod { rule, name, node })
}

fn refused(message: String) -> PodTokenError {
    PodTokenError::Refused(message)
}

/// Logs the details, because the caller is not authenticated yet.
fn unavailable(action: &str, error: &kube::Error) -> PodTokenError {
    tracing::warn!(action, error = %base_error::chain(error), "failed to verify a pod that enrolls");
    PodTokenError::Unavailable(format!("the manager failed to {action}; see its log"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_a_bound_token_of_a_listed_service_account_is_accepted() {
        let section = json!({"caConfigMap": "ca", "serviceAccounts": {
            "cells": {"role": "cell"}, "gateways": {"role": "gateway"}, "edges": {"role": "edge"},
        }});
        let section: KubernetesSection = serde_json::from_value(section).unwrap();
        let valid = json!({"authenticated": true, "audiences": [AUDIENCE], "user": {
            "username": "system:serviceaccount:fleet:cells", "extra": {POD_NAME: ["cell-0"], NODE_NAME: ["node-1"]},
        }});

        for (path, value, expected) in [
            ("/authenticated", json!(true), "cell-0 on node-1 as cell"),
            ("/user/username", json!("system:serviceaccount:fleet:gateways"), "as gateway"),
            ("/user/username", json!("system:serviceaccount:fleet:edges"), "as edge"),
            ("/authenticated", json!(false), "the token is neither"),
            ("/audiences", Value::Null, "the token is neither"),
            ("/audiences", json!(["https://kubernetes.default.svc"]), "the token is neither"),
            ("/user/username", json!("system:serviceaccount:other:cells"), "is not in kubernetes"),
            ("/user/username", json!("system:serviceaccount:fleet:default"), "is not in kubernetes"),
            ("/user/username", json!("cells"), "is not in kubernetes"),
            ("/user/extra", Value::Null, "not bound to a pod"),
        ] {
            let mut status = valid.clone();
            *status.pointer_mut(path).unwrap() = value;
            let status = serde_json::from_value(status).unwrap();
            let actual = match find_pod(&status, "fleet", &section) {
                Ok(pod) => format!("{} on {} as {}", pod.name, pod.node, pod.rule.role),
                Err(error) => error.to_string(),
            };
            assert!(actual.contains(expected), "{path}: {actual}");
        }
    }
}
