//! Who may call the kubelet (kubernetes.io/docs, "Kubelet authentication/authorization", in its webhook modes).
//!
//! A caller is known by a client certificate or by a bearer token that the API server reviews, and needs the right to
//! a subresource of this Node (KEP-2862). The API server itself is not asked about, which would cost every
//! `kubectl exec` a round trip to hear what cannot be otherwise.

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

use super::connections::Caller;
use crate::shared::Shared;

const API_SERVER: &str = "kube-apiserver-kubelet-client";
const MASTERS: &str = "system:masters";

/// Groups of people's kubeconfigs. Those can be revoked, which only the API server knows: they come through it.
const REVOCABLE: [&str; 2] = ["kubeadm:cluster-admins", "roadstead:viewers"];

/// How long a verdict holds: upstream's time for a token, and a short one for refusals.
const ALLOWED_FOR: Duration = Duration::from_secs(120);
const REFUSED_FOR: Duration = Duration::from_secs(10);

/// Verdicts kept. Refusals make room first, so invented tokens push nobody out.
const KEPT: usize = 1024;

/// Reviews under way. Any pod can cause one, and they share the node's seats at the API server with its heartbeat.
const REVIEWS: usize = 2;
const REVIEW_TIMEOUT: Duration = Duration::from_secs(15);

type Verdict = Result<(), (StatusCode, String)>;

pub struct Access {
    shared: Arc<Shared>,
    /// By a digest of credential and question, with the monotonic time until which each holds.
    verdicts: Mutex<HashMap<[u8; 32], (Duration, Verdict)>>,
    reviews: Semaphore,
}

#[derive(Debug)]
enum Credential<'a> {
    Certificate(&'a Caller),
    Token(&'a str),
}

/// A verb, and subresources of the Node of which any one will do.
type Needed = (&'static str, &'static [&'static str]);

/// The middleware.
pub async fn guard(State(access): State<Arc<Access>>, request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    match access.decide(&parts).await {
        Ok(()) => next.run(Request::from_parts(parts, body)).await,
        Err(refusal) => refusal.into_response(),
    }
}

impl Access {
    pub fn new(shared: Arc<Shared>) -> Arc<Access> {
        Arc::new(Access { shared, verdicts: Mutex::default(), reviews: Semaphore::new(REVIEWS) })
    }

    async fn decide(&self, request: &Parts) -> Verdict {
        let header = request.headers.get(http::header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = header
            .and_then(|value| value.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let credential = match (request.extensions.get::<Option<Caller>>().and_then(Option::as_ref), token) {
            (Some(caller), _) if caller.groups.iter().any(|group| REVOCABLE.contains(&group.as_str())) => {
                return Err((
                    StatusCode::FORBIDDEN,
                    "Forbidden: a kubeconfig reaches nodes through the API server".into(),
                ));
            }
            (Some(caller), _)
                if caller.name == API_SERVER || caller.groups.iter().any(|group| group == MASTERS) =>
            {
                return Ok(());
            }
            (Some(caller), _) => Credential::Certificate(caller),
            (None, Some((_, token))) => Credential::Token(token),
            (None, None) => return unauthorized(),
        };
        let needed = needed(&request.method, request.uri.path());
        let key: [u8; 32] = Sha256::digest(format!("{credential:?} {needed:?}")).into();
        let now = self.shared.config.clock.monotonic();
        if let Some((_, verdict)) = self.verdicts.lock().get(&key).filter(|(until, _)| now < *until) {
            return verdict.clone();
        }
        let Ok(Ok(verdict)) = tokio::time::timeout(REVIEW_TIMEOUT, self.review(credential, needed)).await
        else {
            return Err((
                StatusCode::INTERNAL_SERVER_ERROR,
                "Authorization error: failed to get a review from the API server".into(),
            ));
        };
        let mut verdicts = self.verdicts.lock();
        if verdicts.len() >= KEPT {
            verdicts.retain(|_, (until, verdict)| now < *until && verdict.is_ok());
        }
        if verdicts.len() < KEPT {
            verdicts.insert(
                key,
                (now + if verdict.is_ok() { ALLOWED_FOR } else { REFUSED_FOR }, verdict.clone()),
            );
        }
        verdict
    }

    async fn review(
        &self,
        credential: Credential<'_>,
        (verb, subresources): Needed,
    ) -> Result<Verdict, kube::Error> {
        let _turn = self.reviews.acquire().await;
        let Some(user) = self.authenticate(credential).await? else { return Ok(unauthorized()) };
        let reviews = Api::<SubjectAccessReview>::all(self.shared.config.client.clone());
        for subresource in subresources {
            let attributes = ResourceAttributes {
                verb: Some(verb.to_owned()),
                version: Some("v1".to_owned()),
                resource: Some("nodes".to_owned()),
                subresource: Some((*subresource).to_owned()),
                name: Some(self.shared.config.node_name.clone()),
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
            let answer = reviews
                .create(&PostParams::default(), &SubjectAccessReview { spec, ..Default::default() })
                .await?;
            if answer.status.is_some_and(|status| status.allowed) {
                return Ok(Ok(()));
            }
        }
        let (user, subresources) = (user.username.unwrap_or_default(), subresources.join(" "));
        let message =
            format!("Forbidden (user={user}, verb={verb}, resource=nodes, subresource(s)=[{subresources}])");
        Ok(Err((StatusCode::FORBIDDEN, message)))
    }

    async fn authenticate(&self, credential: Credential<'_>) -> Result<Option<UserInfo>, kube::Error> {
        match credential {
            Credential::Certificate(Caller { name, groups }) => {
                let groups = groups.iter().cloned().chain(["system:authenticated".to_owned()]).collect();
                Ok(Some(UserInfo {
                    username: Some(name.clone()),
                    groups: Some(groups),
                    ..UserInfo::default()
                }))
            }
            Credential::Token(token) => {
                let spec = TokenReviewSpec { token: token.to_owned(), audiences: None };
                let reviews = Api::<TokenReview>::all(self.shared.config.client.clone());
                let answer = reviews
                    .create(&PostParams::default(), &TokenReview { spec, ..Default::default() })
                    .await?;
                Ok(answer
                    .status
                    .filter(|status| status.authenticated == Some(true))
                    .and_then(|status| status.user))
            }
        }
    }
}

fn unauthorized() -> Verdict {
    Err((StatusCode::UNAUTHORIZED, "Unauthorized".to_owned()))
}

fn needed(method: &Method, path: &str) -> Needed {
    let verb = if method == Method::GET || method == Method::HEAD { "get" } else { "create" };
    match path.split('/').nth(1).unwrap_or_default() {
        "stats" => (verb, &["stats"]),
        "metrics" => (verb, &["metrics"]),
        "configz" => (verb, &["configz", "proxy"]),
        "pods" | "runningpods" => (verb, &["pods", "proxy"]),
        // A WebSocket begins with a GET. Upstream goes by the method, and so lets whoever may read run commands.
        "exec" | "attach" | "portForward" => ("create", &["proxy"]),
        _ => (verb, &["proxy"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_needs_its_subresource() {
        for (method, path, expected) in [
            (Method::GET, "/stats/summary", "get stats"),
            (Method::GET, "/metrics", "get metrics"),
            (Method::GET, "/metrics/cadvisor", "get metrics"),
            (Method::GET, "/metricsandmore", "get proxy"),
            (Method::GET, "/configz", "get configz proxy"),
            (Method::GET, "/runningpods/", "get pods proxy"),
            (Method::GET, "/containerLogs/metrics/a/b", "get proxy"),
            (Method::GET, "/exec/a/b/c", "create proxy"),
            (Method::GET, "/portForward/a/b", "create proxy"),
            (Method::POST, "/attach/a/b/c", "create proxy"),
        ] {
            let (verb, subresources) = needed(&method, path);
            assert_eq!(format!("{verb} {}", subresources.join(" ")), expected, "{method} {path}");
        }
    }
}
