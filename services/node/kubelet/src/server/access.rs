//! Authentication and authorization for the kubelet's server (the webhook modes of "Kubelet
//! authentication/authorization" on kubernetes.io/docs).
//!
//! A caller authenticates with a client certificate or with a bearer token that the API server reviews, and
//! needs permission on a subresource of this Node (KEP-2862). The API server's own certificate is allowed
//! without a review, which would add a round trip to every `kubectl exec` and always succeed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{Method, StatusCode};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::Api;
use kube::api::PostParams;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use super::connections::ClientIdentity;
use crate::context::KubeletContext;

const API_SERVER: &str = "kube-apiserver-kubelet-client";
const MASTERS: &str = "system:masters";

/// Groups of users' kubeconfigs. Only the API server knows whether one was revoked, so these users must
/// connect through it.
const REVOCABLE_GROUPS: [&str; 4] =
    ["kubeadm:cluster-admins", "roadstead:developers", "roadstead:guests", "roadstead:viewers"];
/// Marks a certificate that is revoked together with a kubeconfig (`tenant_auth::ORIGIN_GROUP_PREFIX`).
const ORIGIN_GROUP_PREFIX: &str = "roadstead:origin:";

/// Cache lifetime of decisions: upstream's token cache TTL for allowed requests, and a short one for denied
/// requests.
const ALLOW_CACHE_TTL: Duration = Duration::from_secs(120);
const DENY_CACHE_TTL: Duration = Duration::from_secs(10);

/// Maximum number of cached decisions. Only denied and expired ones are evicted, so invalid tokens cannot
/// displace valid ones.
const MAX_CACHED_DECISIONS: usize = 1024;

/// Maximum number of concurrent reviews. Any pod can trigger one, and they share the node's API Priority and
/// Fairness seats with its heartbeat.
const MAX_CONCURRENT_REVIEWS: usize = 2;
const REVIEW_TIMEOUT: Duration = Duration::from_secs(15);

type AccessDecision = Result<(), (StatusCode, String)>;

pub struct RequestAuthorizer {
    kubelet: Arc<KubeletContext>,
    /// Cached decisions and their monotonic expiry times, by a digest of the credential and the required
    /// permission.
    decisions: Mutex<HashMap<[u8; 32], (Duration, AccessDecision)>>,
    reviews: Semaphore,
}

#[derive(Debug)]
enum ClientCredential<'a> {
    Certificate(&'a ClientIdentity),
    Token(&'a str),
}

/// A verb, and Node subresources of which any one is sufficient.
type RequiredPermission = (&'static str, &'static [&'static str]);

/// Middleware that rejects unauthenticated and unauthorized requests.
pub async fn guard(State(access): State<Arc<RequestAuthorizer>>, request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    match access.decide(&parts).await {
        Ok(()) => next.run(Request::from_parts(parts, body)).await,
        Err(rejection) => rejection.into_response(),
    }
}

impl RequestAuthorizer {
    pub fn new(kubelet: Arc<KubeletContext>) -> Arc<RequestAuthorizer> {
        Arc::new(RequestAuthorizer {
            kubelet,
            decisions: Mutex::default(),
            reviews: Semaphore::new(MAX_CONCURRENT_REVIEWS),
        })
    }

    async fn decide(&self, request: &Parts) -> AccessDecision {
        let header = request.headers.get(http::header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = header
            .and_then(|value| value.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));

        let now_seconds = self.kubelet.config.clock.now().as_second();
        let caller = request.extensions.get::<Option<ClientIdentity>>().and_then(Option::as_ref);
        let caller = caller.filter(|caller| token.is_none() || now_seconds <= caller.not_after_seconds);
        let credential = match (caller, token) {
            (Some(caller), _) => match decide_locally(caller, now_seconds) {
                Some(decision) => return decision,
                None => ClientCredential::Certificate(caller),
            },
            (None, Some((_, token))) => ClientCredential::Token(token),
            (None, None) => return unauthorized(),
        };

        let permission = required_permission(&request.method, request.uri.path());
        let key: [u8; 32] = Sha256::digest(format!("{credential:?} {permission:?}")).into();
        let now = self.kubelet.config.clock.monotonic();
        if let Some((_, decision)) =
            self.decisions.lock().get(&key).filter(|(expires_at, _)| now < *expires_at)
        {
            return decision.clone();
        }

        let Ok(Ok(decision)) =
            tokio::time::timeout(REVIEW_TIMEOUT, self.review(credential, permission)).await
        else {
            return Err((
                StatusCode::INTERNAL_SERVER_ERROR,
                "Authorization error: failed to get a review from the API server".into(),
            ));
        };

        let mut decisions = self.decisions.lock();
        if decisions.len() >= MAX_CACHED_DECISIONS {
            decisions.retain(|_, (expires_at, decision)| now < *expires_at && decision.is_ok());
        }
        if decisions.len() < MAX_CACHED_DECISIONS {
            decisions.insert(
                key,
                (now + if decision.is_ok() { ALLOW_CACHE_TTL } else { DENY_CACHE_TTL }, decision.clone()),
            );
        }
        decision
    }

    async fn review(
        &self,
        credential: ClientCredential<'_>,
        (verb, subresources): RequiredPermission,
    ) -> Result<AccessDecision, kube::Error> {
        let _permit = self.reviews.acquire().await;
        let Some(user) = self.authenticate(credential).await? else { return Ok(unauthorized()) };

        let reviews = Api::<SubjectAccessReview>::all(self.kubelet.config.client.clone());
        for subresource in subresources {
            let attributes = ResourceAttributes {
                verb: Some(verb.to_owned()),
                version: Some("v1".to_owned()),
                resource: Some("nodes".to_owned()),
                subresource: Some((*subresource).to_owned()),
                name: Some(self.kubelet.config.node_name.clone()),
                ..ResourceAttributes::default()
            };

            let UserInfo { username, uid, groups, extra } = user.clone();
            let resource_attributes = Some(attributes);
            let spec = SubjectAccessReviewSpec {
                user: username,
                uid,
                groups,
                extra,
                resource_attributes,
                ..Default::default()
            };

            let response = reviews
                .create(&PostParams::default(), &SubjectAccessReview { spec, ..Default::default() })
                .await?;
            if response.status.is_some_and(|status| status.allowed) {
                return Ok(Ok(()));
            }
        }

        let user = user.username.unwrap_or_default();
        let subresources = subresources.join(" ");
        let message =
            format!("Forbidden (user={user}, verb={verb}, resource=nodes, subresource(s)=[{subresources}])");
        Ok(Err((StatusCode::FORBIDDEN, message)))
    }

    async fn authenticate(&self, credential: ClientCredential<'_>) -> Result<Option<UserInfo>, kube::Error> {
        match credential {
            ClientCredential::Certificate(ClientIdentity { name, groups, .. }) => {
                let groups = groups.iter().cloned().chain(["system:authenticated".to_owned()]).collect();
                Ok(Some(UserInfo {
                    username: Some(name.clone()),
                    groups: Some(groups),
                    ..UserInfo::default()
                }))
            }
            ClientCredential::Token(token) => {
                let spec = TokenReviewSpec { token: token.to_owned(), audiences: None };
                let reviews = Api::<TokenReview>::all(self.kubelet.config.client.clone());
                let response = reviews
                    .create(&PostParams::default(), &TokenReview { spec, ..Default::default() })
                    .await?;
                Ok(response
                    .status
                    .filter(|status| status.authenticated == Some(true))
                    .and_then(|status| status.user))
            }
        }
    }
}

/// Returns the decision for a certificate at `now_seconds` (Unix time), or `None` if the API server must review it.
fn decide_locally(caller: &ClientIdentity, now_seconds: i64) -> Option<AccessDecision> {
    let is_revocable =
        |group: &String| REVOCABLE_GROUPS.contains(&group.as_str()) || group.starts_with(ORIGIN_GROUP_PREFIX);
    if caller.not_after_seconds < now_seconds {
        return Some(unauthorized());
    }
    if caller.groups.iter().any(is_revocable) {
        let message = "Forbidden: a kubeconfig reaches nodes through the API server";
        return Some(Err((StatusCode::FORBIDDEN, message.to_owned())));
    }
    (caller.name == API_SERVER || caller.groups.iter().any(|group| group == MASTERS)).then_some(Ok(()))
}

fn unauthorized() -> AccessDecision {
    Err((StatusCode::UNAUTHORIZED, "Unauthorized".to_owned()))
}

fn required_permission(method: &Method, path: &str) -> RequiredPermission {
    let verb = if method == Method::GET || method == Method::HEAD { "get" } else { "create" };
    match path.split('/').nth(1).unwrap_or_default() {
        "stats" => (verb, &["stats"]),
        "metrics" => (verb, &["metrics"]),
        "logs" => (verb, &["log"]),
        "checkpoint" => (verb, &["checkpoint"]),
        "statusz" => (verb, &["statusz"]),
        "flagz" => (verb, &["configz"]),
        "healthz" => (verb, &["healthz", "proxy"]),
        "configz" => (verb, &["configz", "proxy"]),
        "pods" | "runningpods" => (verb, &["pods", "proxy"]),
        // A WebSocket starts with a GET. Upstream derives the verb from the method, which lets users with
        // read access run commands.
        "exec" | "attach" | "portForward" => ("create", &["proxy"]),
        _ => (verb, &["proxy"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_and_revocable_certificates_are_refused() {
        for (name, group, now_seconds, expected) in [
            (API_SERVER, "", 100, Some(200)),
            (API_SERVER, "", 101, Some(401)),
            ("scraper", "", 100, None),
            ("scraper", "", 101, Some(401)),
            ("ann@red.example", "kubeadm:cluster-admins", 100, Some(403)),
            (API_SERVER, "roadstead:origin:1:200:ann@red.example", 100, Some(403)),
        ] {
            let caller =
                ClientIdentity { name: name.into(), groups: vec![group.into()], not_after_seconds: 100 };
            let actual = decide_locally(&caller, now_seconds)
                .map(|decision| decision.map_or_else(|(code, _)| code.as_u16(), |()| 200));
            assert_eq!(actual, expected, "{name} {group} {now_seconds}");
        }
    }

    #[test]
    fn each_path_needs_its_subresource() {
        for (method, path, expected) in [
            (Method::GET, "/stats/summary", "get stats"),
            (Method::GET, "/metrics", "get metrics"),
            (Method::GET, "/metrics/cadvisor", "get metrics"),
            (Method::GET, "/metricsandmore", "get proxy"),
            (Method::GET, "/metrics/probes", "get metrics"),
            (Method::GET, "/logs/pods/", "get log"),
            (Method::POST, "/checkpoint/a/b/c", "create checkpoint"),
            (Method::GET, "/statusz", "get statusz"),
            (Method::GET, "/flagz", "get configz"),
            (Method::GET, "/healthz", "get healthz proxy"),
            (Method::GET, "/configz", "get configz proxy"),
            (Method::GET, "/runningpods/", "get pods proxy"),
            (Method::GET, "/containerLogs/metrics/a/b", "get proxy"),
            (Method::GET, "/exec/a/b/c", "create proxy"),
            (Method::GET, "/portForward/a/b", "create proxy"),
            (Method::POST, "/attach/a/b/c", "create proxy"),
        ] {
            let (verb, subresources) = required_permission(&method, path);
            assert_eq!(format!("{verb} {}", subresources.join(" ")), expected, "{method} {path}");
        }
    }
}
