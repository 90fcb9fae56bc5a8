//! Whether an image is there and the pod may use it, and getting it otherwise ("Images" in the documentation).
//!
//! Not here: removing images.

pub mod access;
mod credentials;
pub mod providers;
pub mod volume;

use k8s_openapi::api::core::v1::Pod;
use node_runtime::CriError;
use node_runtime::cri::{AuthConfig, Image};

use crate::events::Kind;
use crate::pod::PodExt;
use crate::shared::Shared;

/// An image as a container or a volume asks for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    pub reference: String,
    policy: String,
}

impl Wanted {
    /// Without a policy, as in a static pod, the API's default: `latest` is always pulled.
    pub fn new(reference: Option<&str>, policy: Option<&str>) -> Wanted {
        let reference = reference.unwrap_or_default();
        let is_latest = reference.ends_with(":latest") || untagged(reference) == reference;
        let policy = policy.unwrap_or(if is_latest { "Always" } else { "IfNotPresent" });
        Wanted { reference: reference.to_owned(), policy: policy.to_owned() }
    }
}

/// What is to be done about an image.
#[derive(Debug)]
pub enum Presence {
    Here(Box<Image>),
    MustPull,
    /// The reason of the container's waiting, and a message.
    Refused(&'static str, String),
}

/// Looks whether the node has the image for this pod, and whether the policy lets it be pulled.
pub async fn presence(
    shared: &Shared,
    pod: &Pod,
    wanted: &Wanted,
    just_pulled: bool,
) -> Result<Presence, CriError> {
    let Wanted { reference: name, policy } = wanted;
    if !is_reference(name) {
        let message = format!("Failed to apply default image tag \"{name}\": couldn't parse image name");
        return Ok(Presence::Refused("InvalidImageName", message));
    }
    if policy == "Always" && !just_pulled {
        return Ok(Presence::MustPull);
    }
    let access = &shared.image_access;
    if let Some(image) = shared.cri.image_status(name).await?
        && (access.allows(&image, &[]) || access.allows(&image, &credentials_of(shared, pod, name).await))
    {
        return Ok(Presence::Here(Box::new(image)));
    }
    if policy == "Never" {
        let message = format!("Container image \"{name}\" is not present with pull policy of Never");
        return Ok(Presence::Refused("ErrImageNeverPull", message));
    }
    Ok(Presence::MustPull)
}

/// Fetches an image: with the pod's credentials for its registry, then with the node's; with none if there are none.
pub async fn pull(shared: &Shared, pod: &Pod, image: &str) -> Result<(), String> {
    let repository = repository(image);
    let own = credentials_of(shared, pod, image).await;
    let (mut of_node, mut remarks) = (Vec::new(), Vec::new());
    for provider in &shared.credential_providers {
        match provider.credentials(&repository, shared.config.clock.monotonic()).await {
            Ok(found) => of_node.extend(found),
            Err(error) => {
                tracing::warn!(provider = provider.name, image, "credential provider failed: {error:#}");
                remarks.push(format!("; credential provider {} failed, see the node's log", provider.name));
            }
        }
    }
    // What the registry is shown, and what later pods must have: nothing, where the node's credentials did it.
    let mut tries: Vec<_> = own.iter().map(|auth| (Some(auth), Some(auth))).collect();
    tries.extend(of_node.iter().map(|auth| (Some(auth), None)));
    if tries.is_empty() {
        tries.push((None, None));
    }
    let mut failure = String::new();
    for (shown, needed) in tries {
        shared.image_access.begin(&repository, needed)?;
        let pulled = shared.cri.pull_image(image, shown.cloned()).await;
        shared.image_access.finish(&repository, needed, pulled.as_deref().ok())?;
        match pulled {
            Ok(_) => return Ok(()),
            Err(error) => failure = error.message,
        }
    }
    Err(failure + &remarks.concat())
}

async fn credentials_of(shared: &Shared, pod: &Pod, image: &str) -> Vec<AuthConfig> {
    let mut found = Vec::new();
    for name in pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten()).map(|one| &one.name)
    {
        match shared.cluster.secret_now(pod.namespace(), name).await {
            Ok(Some(secret)) => found.extend(credentials::of(&secret, &repository(image))),
            // The image may be public.
            Ok(None) | Err(_) => {
                let message = format!(
                    "Unable to retrieve some image pull secrets ({name}); attempting to pull the image may not succeed."
                );
                shared.events.pod(pod, None, Kind::Warning, "FailedToRetrieveImagePullSecret", message);
            }
        }
    }
    found
}

/// Something that could be an image's name: containerd has the last word.
fn is_reference(name: &str) -> bool {
    let path = name.split('@').next().unwrap_or_default();
    let allowed = |byte: u8| {
        byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-' | b'/' | b':' | b'[' | b']')
    };
    let repository = untagged(name);
    let after_host = repository
        .split_once('/')
        .map_or(repository, |(host, rest)| if host.contains(['.', ':']) { rest } else { repository });
    !path.is_empty()
        && path.bytes().all(allowed)
        && !after_host.bytes().any(|byte| byte.is_ascii_uppercase())
        && !path.starts_with(['-', '/', ':'])
        && !path.ends_with(['/', ':'])
}

/// Without tag and digest.
fn untagged(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

/// `host/path`; the host is Docker Hub unless the first part names one.
fn repository(image: &str) -> String {
    let name = untagged(image);
    let path = match name.split_once('/') {
        // What follows is a path even if it looks like a host, whose credentials Docker Hub must not be shown.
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
    fn a_name_tells_the_repository_and_the_default_policy() {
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
            assert!(is_reference(image), "{image}");
            assert_eq!(repository(image), expected);
            assert_eq!(Wanted::new(Some(image), None).policy, policy, "{image}");
        }
        assert_eq!(["Busybox", "", "a b", "demo:"].map(is_reference), [false; 4]);
    }
}
