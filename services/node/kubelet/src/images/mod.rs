//! Checks that an image is present and that the pod may use it, and pulls it otherwise (kubernetes.io/docs,
//! "Images").
//!
//! Not here: removing images.

pub mod access;
mod credentials;
pub mod providers;
pub mod volume;

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::Api;
use node_runtime::CriError;
use node_runtime::cri::{AuthConfig, Image};
use node_volumes::{TokenParams, VolumeSources};

use self::providers::{AccountToken, CredentialProvider};
use crate::context::KubeletContext;
use crate::events::EventType;
use crate::pod::PodExt;

/// Lifetime of the tokens for credential providers: the API server's default, as in upstream.
const PROVIDER_TOKEN_LIFETIME_S: i64 = 3600;

/// An image reference and pull policy, from a container or an image volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRequest {
    pub reference: String,
    policy: String,
}

impl ImageRequest {
    /// Without a policy, as in a static pod, the API's default applies: `latest` is always pulled.
    pub fn new(reference: Option<&str>, policy: Option<&str>) -> ImageRequest {
        let reference = reference.unwrap_or_default();
        let is_latest = reference.ends_with(":latest") || strip_tag_and_digest(reference) == reference;
        let policy = policy.unwrap_or(if is_latest { "Always" } else { "IfNotPresent" });
        ImageRequest { reference: reference.to_owned(), policy: policy.to_owned() }
    }
}

/// The result of checking for an image.
#[derive(Debug)]
pub enum ImagePresence {
    Present(Box<Image>),
    MustPull,
    /// The container's waiting reason and message.
    Rejected(&'static str, String),
}

/// Checks whether the image is present and usable by this pod, and otherwise whether the policy allows a
/// pull.
pub async fn check_presence(
    kubelet: &KubeletContext,
    pod: &Pod,
    request: &ImageRequest,
    just_pulled: bool,
) -> Result<ImagePresence, CriError> {
    let ImageRequest { reference: name, policy } = request;
    if !is_valid_reference(name) {
        let message = format!("Failed to apply default image tag \"{name}\": couldn't parse image name");
        return Ok(ImagePresence::Rejected("InvalidImageName", message));
    }
    if policy == "Always" && !just_pulled {
        return Ok(ImagePresence::MustPull);
    }
    let access = &kubelet.image_access;
    if let Some(image) = kubelet.cri.image_status(name).await?
        && (access.allows(&image, &[])
            || access.allows(&image, &pod_credentials(kubelet, pod, name).await)
            || was_pulled_by_account(kubelet, pod, &image).await)
    {
        return Ok(ImagePresence::Present(Box::new(image)));
    }
    if policy == "Never" {
        let message = format!("Container image \"{name}\" is not present with pull policy of Never");
        return Ok(ImagePresence::Rejected("ErrImageNeverPull", message));
    }
    Ok(ImagePresence::MustPull)
}

/// Pulls an image. Tries the pod's credentials for the registry, then the node's. Pulls anonymously if there
/// are none.
pub async fn pull(kubelet: &KubeletContext, pod: &Pod, image: &str) -> Result<(), String> {
    let repository = repository(image);
    let secret_credentials = pod_credentials(kubelet, pod, image).await;

    let from_files =
        credentials::from_node(&kubelet.config.root_dir, kubelet.config.user_dirs.as_ref(), &repository);
    let mut node_credentials: Vec<_> = from_files.into_iter().map(|auth| (auth, None)).collect();
    let mut provider_errors = Vec::new();
    for provider in &kubelet.credential_providers {
        match Box::pin(ask_provider(kubelet, pod, provider, &repository)).await {
            Ok((provided, required)) => {
                node_credentials.extend(provided.into_iter().map(|auth| (auth, required.clone())));
            }
            Err(error) => {
                tracing::warn!(
                    provider = provider.name,
                    image,
                    error = %base_error::chain(&*error),
                    "failed to run credential provider"
                );
                provider_errors
                    .push(format!("; credential provider {} failed, see the node's log", provider.name));
            }
        }
    }

    // Each attempt is a pair: the credentials to send, and the credentials that later pods need to use the
    // image. The second is `None` for the node's credentials, which every pod may use.
    let mut attempts: Vec<_> = secret_credentials.iter().map(|auth| (Some(auth), Some(auth))).collect();
    attempts.extend(node_credentials.iter().map(|(auth, required)| (Some(auth), required.as_ref())));
    if attempts.is_empty() {
        attempts.push((None, None));
    }

    let mut failure = String::new();
    for (sent_auth, required_auth) in attempts {
        kubelet.image_access.begin_pull(&repository, required_auth)?;
        let pulled = kubelet.cri.pull_image(image, sent_auth.cloned()).await;
        kubelet.image_access.finish_pull(&repository, required_auth, pulled.as_deref().ok())?;
        match pulled {
            Ok(_) => return Ok(()),
            Err(error) => failure = error.message,
        }
    }
    Err(failure + &provider_errors.concat())
}

/// Returns a provider's credentials and, if they are for the pod's service account, the value that stands for
/// that account.
async fn ask_provider(
    kubelet: &KubeletContext,
    pod: &Pod,
    provider: &CredentialProvider,
    repository: &str,
) -> anyhow::Result<(Vec<AuthConfig>, Option<AuthConfig>)> {
    let mut account_token = None;
    if let Some(attributes) = provider.token_attributes.as_ref().filter(|_| provider.matches(repository)) {
        match service_account(kubelet, pod).await? {
            None if attributes.require_service_account => return Ok((Vec::new(), None)),
            None => {}
            Some(ServiceAccount { metadata, .. }) => {
                let Some(annotations) =
                    attributes.select_annotations(metadata.annotations.unwrap_or_default())
                else {
                    return Ok((Vec::new(), None));
                };

                let params = TokenParams {
                    namespace: pod.namespace().to_owned(),
                    service_account: metadata.name.unwrap_or_default(),
                    pod_name: pod.name().to_owned(),
                    pod_uid: pod.uid().to_owned(),
                    audience: Some(attributes.service_account_token_audience.clone()),
                    lifetime_s: PROVIDER_TOKEN_LIFETIME_S,
                };
                let token = kubelet.cluster.token(&params).await.map_err(anyhow::Error::msg)?.token;
                account_token =
                    Some(AccountToken { account_uid: metadata.uid.unwrap_or_default(), token, annotations });
            }
        }
    }

    let provided =
        provider.credentials(repository, account_token.as_ref(), kubelet.config.clock.monotonic()).await?;
    Ok((provided, account_token.map(|token| access::account_credentials(&token.account_uid))))
}

/// Returns true if a provider's credentials for this pod's service account have pulled the image.
async fn was_pulled_by_account(kubelet: &KubeletContext, pod: &Pod, image: &Image) -> bool {
    if kubelet.credential_providers.iter().all(|provider| provider.token_attributes.is_none()) {
        return false;
    }
    let uid = service_account(kubelet, pod).await.ok().flatten().and_then(|account| account.metadata.uid);
    uid.is_some_and(|uid| kubelet.image_access.allows(image, &[access::account_credentials(&uid)]))
}

/// Reads the pod's service account. Returns `None` if the pod names none.
async fn service_account(kubelet: &KubeletContext, pod: &Pod) -> Result<Option<ServiceAccount>, kube::Error> {
    let name = pod.spec().and_then(|spec| spec.service_account_name.as_deref());
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
    let accounts = Api::<ServiceAccount>::namespaced(kubelet.config.client.clone(), pod.namespace());
    accounts.get(name).await.map(Some)
}

async fn pod_credentials(kubelet: &KubeletContext, pod: &Pod, image: &str) -> Vec<AuthConfig> {
    let mut auths = Vec::new();
    for name in pod
        .spec
        .iter()
        .flat_map(|spec| spec.image_pull_secrets.iter().flatten())
        .map(|reference| &reference.name)
    {
        match kubelet.cluster.get_secret(pod.namespace(), name).await {
            Ok(Some(secret)) => auths.extend(credentials::from_secret(&secret, &repository(image))),
            // The image may be public.
            Ok(None) | Err(_) => {
                let message = format!(
                    "Unable to retrieve some image pull secrets ({name}); attempting to pull the image may not succeed."
                );
                kubelet.events.pod(pod, None, EventType::Warning, "FailedToRetrieveImagePullSecret", message);
            }
        }
    }
    auths
}

/// A rough syntax check of an image reference. containerd does the full validation.
fn is_valid_reference(name: &str) -> bool {
    let path = name.split('@').next().unwrap_or_default();
    let allowed = |byte: u8| {
        byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-' | b'/' | b':' | b'[' | b']')
    };
    let repository = strip_tag_and_digest(name);
    let after_host = repository
        .split_once('/')
        .map_or(repository, |(host, rest)| if host.contains(['.', ':']) { rest } else { repository });
    !path.is_empty()
        && path.bytes().all(allowed)
        && !after_host.bytes().any(|byte| byte.is_ascii_uppercase())
        && !path.starts_with(['-', '/', ':'])
        && !path.ends_with(['/', ':'])
}

/// Strips the tag and digest.
fn strip_tag_and_digest(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

/// Returns the repository as `host/path`. The host is Docker Hub unless the first component is a host name.
fn repository(image: &str) -> String {
    let name = strip_tag_and_digest(image);
    let path = match name.split_once('/') {
        // The rest is a path even if it looks like a host. That host's credentials must not be sent to Docker
        // Hub.
        Some(("docker.io" | "index.docker.io", path)) => path,
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => return name.to_owned(),
        _ => name,
    };
    if path.contains('/') { format!("docker.io/{path}") } else { format!("docker.io/library/{path}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_repository_and_default_policy_from_reference() {
        for (image, expected, policy) in [
            ("busybox", "docker.io/library/busybox", "Always"),
            ("library/busybox:1", "docker.io/library/busybox", "IfNotPresent"),
            ("docker.io/busybox", "docker.io/library/busybox", "Always"),
            ("docker.io/1.dkr.ecr.amazonaws.com/x", "docker.io/1.dkr.ecr.amazonaws.com/x", "Always"),
            ("index.docker.io/localhost/x", "docker.io/localhost/x", "Always"),
            ("roadstead.local/demo:latest", "roadstead.local/demo", "Always"),
            ("localhost:5000/a/b@sha256:00", "localhost:5000/a/b", "IfNotPresent"),
            ("Registry.Example.org:1/a", "Registry.Example.org:1/a", "Always"),
        ] {
            assert!(is_valid_reference(image), "{image}");
            assert_eq!(repository(image), expected);
            assert_eq!(ImageRequest::new(Some(image), None).policy, policy, "{image}");
        }
        assert_eq!(["Busybox", "", "a b", "demo:"].map(is_valid_reference), [false; 4]);
    }
}
