//! Selects the entries of a pull secret, or of the node's own file, that match an image. See "Interpretation of
//! config.json" on kubernetes.io/docs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine;
use k8s_openapi::api::core::v1::Secret;
use node_runtime::cri::AuthConfig;
use serde::Deserialize;

use crate::UserDirs;

#[derive(Deserialize)]
struct DockerConfig {
    #[serde(alias = "Auths")]
    auths: BTreeMap<String, DockerAuth>,
}

/// One registry's entry.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct DockerAuth {
    // Go ignores the case of keys, and writes these spellings for a struct without tags.
    #[serde(alias = "Username")]
    username: Option<String>,
    #[serde(alias = "Password")]
    pub password: Option<String>,
    /// `username:password` in base64.
    #[serde(alias = "Auth")]
    auth: Option<String>,
}

/// The credentials for `repository` (`host/path`), the most specific first.
pub fn from_secret(secret: &Secret, repository: &str) -> Vec<AuthConfig> {
    let file = |name: &str| secret.data.as_ref()?.get(name);
    let entries = match file(".dockerconfigjson") {
        Some(config_json) => {
            serde_json::from_slice::<DockerConfig>(&config_json.0).ok().map(|config| config.auths)
        }
        None => file(".dockercfg").and_then(|legacy_config| serde_json::from_slice(&legacy_config.0).ok()),
    };
    matching_entries(entries.unwrap_or_default(), repository)
}

/// Returns the node's own credentials for `repository`, which all pods may use. The first valid file decides.
///
/// Upstream: `ReadDockerConfigFile` in `pkg/credentialprovider/config.go`.
pub fn from_node(kubelet_dir: &Path, user: Option<&UserDirs>, repository: &str) -> Vec<AuthConfig> {
    let files = |docker_dir: &str, name: &str| {
        let user_dirs = user
            .map(|user| [user.working.clone(), user.home.join(docker_dir), Path::new("/").join(docker_dir)]);
        let dirs = [kubelet_dir.to_owned()].into_iter().chain(user_dirs.into_iter().flatten());
        let paths: Vec<PathBuf> = dirs.map(|dir| dir.join(name)).collect();
        paths.into_iter().filter_map(|path| std::fs::read(path).ok())
    };

    let current =
        files(".docker", "config.json").find_map(|text| serde_json::from_slice::<DockerConfig>(&text).ok());
    let legacy = || files("", ".dockercfg").find_map(|text| serde_json::from_slice(&text).ok());
    matching_entries(current.map(|config| config.auths).or_else(legacy).unwrap_or_default(), repository)
}

/// Returns the `entries` that match `repository`, the most specific first.
pub fn matching_entries(entries: BTreeMap<String, DockerAuth>, repository: &str) -> Vec<AuthConfig> {
    let matching = entries.into_iter().rev().filter(|(key, _)| key_matches(key, repository));
    matching.map(|(_, entry)| entry.decoded()).collect()
}

impl DockerAuth {
    fn decoded(self) -> AuthConfig {
        let auth = self.auth.unwrap_or_default().replace(['\r', '\n'], "");
        let pair = base64::engine::general_purpose::STANDARD_NO_PAD.decode(auth.trim().trim_end_matches('='));
        let pair = String::from_utf8(pair.unwrap_or_default()).unwrap_or_default();
        let (username, password) = pair.split_once(':').unwrap_or((
            self.username.as_deref().unwrap_or_default(),
            self.password.as_deref().unwrap_or_default(),
        ));
        // Leave `server_address` empty. containerd withholds credentials unless it is a URL of the exact host
        // being contacted.
        AuthConfig { username: username.to_owned(), password: password.to_owned(), ..AuthConfig::default() }
    }
}

/// Returns true if the entry named `key` applies to `repository`.
pub fn key_matches(key: &str, repository: &str) -> bool {
    let key = key.trim_start_matches("https://").trim_start_matches("http://");
    let (pattern, prefix) = key.split_once('/').unwrap_or((key, ""));
    let pattern =
        if matches!(pattern, "index.docker.io" | "registry-1.docker.io") { "docker.io" } else { pattern };
    let prefix = prefix.strip_prefix("v1/").or(prefix.strip_prefix("v2/")).unwrap_or(prefix);
    let (host, path) = repository.split_once('/').unwrap_or((repository, ""));
    let (pattern, pattern_port) = pattern.rsplit_once(':').unwrap_or((pattern, ""));
    let (host, port) = host.rsplit_once(':').unwrap_or((host, ""));
    let label_matches = |(pattern, label): (&str, &str)| match pattern.split_once('*') {
        Some((start, end)) => label.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == label,
    };
    port == pattern_port
        && path.starts_with(prefix)
        && pattern.split('.').count() == host.split('.').count()
        && pattern.split('.').zip(host.split('.')).all(label_matches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;
    use serde_json::json;

    #[test]
    fn selects_credentials_that_match_the_registry() {
        let config = json!({ "auths": {
            "https://index.docker.io/v1/": { "auth": base64::engine::general_purpose::STANDARD.encode("hub:p") },
            "*.example.org": { "username": "any", "password": "p" },
            "eu.example.org/team": { "username": "team", "password": "p" },
        } });
        let data = [(".dockerconfigjson".to_owned(), ByteString(config.to_string().into_bytes()))];
        let secret = Secret { data: Some(data.into()), ..Secret::default() };
        for (repository, expected) in [
            ("docker.io/library/busybox", "hub:p"),
            ("eu.example.org/team/app", "team:p any:p"),
            ("eu.example.org/other/app", "any:p"),
            ("eu.example.org:5000/app", ""),
            ("eu.example.org.evil.test/app", ""),
            ("example.org/app", ""),
        ] {
            let actual: Vec<_> = from_secret(&secret, repository)
                .iter()
                .map(|auth| format!("{}:{}", auth.username, auth.password))
                .collect();
            assert_eq!(actual.join(" "), expected, "{repository}");
        }
    }

    #[test]
    fn the_nodes_files_are_read_in_the_order_of_upstream() {
        let root = tempfile::tempdir().unwrap();
        let user = UserDirs { working: root.path().join("working"), home: root.path().join("home") };
        let users = |dirs| {
            Vec::from_iter(
                from_node(root.path(), dirs, "r.example/app").into_iter().map(|auth| auth.username),
            )
        };

        for (file, is_of_user) in [
            ("home/.dockercfg", true),
            ("working/.dockercfg", true),
            (".dockercfg", false),
            ("home/.docker/config.json", true),
            ("working/config.json", true),
            ("config.json", false),
        ] {
            let entries = json!({"r.example": {"username": file}});
            let content = if file.ends_with(".json") { json!({"auths": entries}) } else { entries };
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content.to_string()).unwrap();

            assert_eq!(users(Some(&user)), [file]);
            assert_eq!(users(None) != [file], is_of_user, "{file}");
        }
    }

    #[test]
    fn entries_are_decoded_as_in_go() {
        for entry in [
            json!({"Username": "ann", "Password": "pw", "auth": null}),
            json!({"username": null, "auth": "YW5u\nOnB3\n"}),
        ] {
            let decoded = serde_json::from_value::<DockerAuth>(entry.clone()).unwrap().decoded();
            assert_eq!((decoded.username.as_str(), decoded.password.as_str()), ("ann", "pw"), "{entry}");
        }
    }
}
