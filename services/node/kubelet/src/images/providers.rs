//! Programs that give the node credentials for a registry, such as `ecr-credential-provider` (KEP-2133).
//!
//! Not here: handing them a pod's service account token (KEP-4412). A file with `tokenAttributes` is refused.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, anyhow, ensure};
use jiff::SignedDuration;
use node_runtime::cri::AuthConfig;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;

use super::credentials::{DockerAuth, covers, fitting};
use crate::config::PodSettings;

/// Upstream's; here it includes the wait for another pull's question.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// Of a program's answer, and of its complaints. ECR's passwords have 2 KiB.
const OUTPUT_BYTES: u64 = 256 << 10;

/// Answers kept of each program, since pods can name any number of images.
const KEPT: usize = 128;

/// One program, as a CredentialProviderConfig describes it, and what it has answered.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Provider {
    pub name: String,
    match_images: Vec<String>,
    default_cache_duration: SignedDuration,
    api_version: String,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    #[serde(skip)]
    program: PathBuf,
    /// The latest first. Held while the program runs, so that pulls which begin together ask once.
    #[serde(skip)]
    kept: Mutex<VecDeque<Kept>>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    value: String,
}

#[derive(Deserialize)]
struct ConfigFile {
    kind: String,
    providers: Vec<Provider>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    api_version: String,
    kind: String,
    cache_key_type: Scope,
    cache_duration: Option<SignedDuration>,
    auth: Option<BTreeMap<String, DockerAuth>>,
}

#[derive(Deserialize)]
enum Scope {
    Image,
    Registry,
    Global,
}

struct Kept {
    repository: String,
    /// On the monotonic clock.
    until: Duration,
    answer: Answer,
}

/// The providers that the settings name. Relative paths are below `root`.
pub fn load(root: &Path, settings: &PodSettings) -> Result<Vec<Provider>> {
    let Some(config) = &settings.image_credential_provider_config else { return Ok(Vec::new()) };
    let programs = settings.image_credential_provider_bin_dir.as_ref();
    let programs = root.join(programs.context("imageCredentialProviderBinDir is not set")?);
    let mut all: Vec<Provider> = Vec::new();
    for file in files(root.join(config)) {
        for provider in read(&file, &programs).with_context(|| file.display().to_string())? {
            ensure!(
                all.iter().all(|other| other.name != provider.name),
                "duplicate provider name {}",
                provider.name
            );
            all.push(provider);
        }
    }
    ensure!(!all.is_empty(), "{} defines no providers", config.display());
    Ok(all)
}

/// The file itself, or those in a folder by their names.
fn files(path: PathBuf) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(&path) else { return vec![path] };
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|end| end == "json" || end == "yaml" || end == "yml"));
    files.sort();
    files
}

fn read(file: &Path, programs: &Path) -> Result<Vec<Provider>> {
    let ConfigFile { kind, mut providers } = serde_yaml::from_slice(&fs::read(file)?)?;
    ensure!(kind == "CredentialProviderConfig", "kind must be CredentialProviderConfig");
    for Provider { name, api_version, match_images, program, .. } in &mut providers {
        let version = api_version.strip_prefix("credentialprovider.kubelet.k8s.io/");
        ensure!(matches!(version, Some("v1" | "v1beta1" | "v1alpha1")), "{api_version} is not supported");
        ensure!(!name.contains('/'), "{name} is a path, not a name");
        ensure!(!match_images.is_empty(), "{name} has no matchImages");
        *program = programs.join(name);
        let runs =
            program.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0);
        ensure!(runs, "{} is not an executable file", program.display());
    }
    Ok(providers)
}

impl Provider {
    /// Its credentials for `repository` (`host/path`), the most specific first. `now` is of the monotonic clock.
    pub async fn credentials(&self, repository: &str, now: Duration) -> Result<Vec<AuthConfig>> {
        if !self.match_images.iter().any(|pattern| covers(pattern, repository)) {
            return Ok(Vec::new());
        }
        let entries = async {
            let mut kept = self.kept.lock().await;
            kept.retain(|one| now < one.until);
            if let Some(one) = kept.iter().find(|one| one.is_for(repository)) {
                return anyhow::Ok(one.answer.auth.clone());
            }
            let answer = self.ask(repository).await?;
            let (entries, lasts) =
                (answer.auth.clone(), answer.cache_duration.unwrap_or(self.default_cache_duration));
            if lasts.is_positive() {
                let until = now.saturating_add(lasts.unsigned_abs());
                kept.push_front(Kept { repository: repository.to_owned(), until, answer });
                kept.truncate(KEPT);
            }
            Ok(entries)
        };
        let entries =
            tokio::time::timeout(ANSWER_WITHIN, entries).await.context("credential provider timed out")??;
        Ok(fitting(entries.unwrap_or_default(), repository))
    }

    async fn ask(&self, repository: &str) -> Result<Answer> {
        let mut child = tokio::process::Command::new(&self.program)
            .args(self.args.iter().flatten())
            .envs(self.env.iter().flatten().map(|one| (&one.name, &one.value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let request = json!({ "apiVersion": self.api_version, "kind": "CredentialProviderRequest", "image": repository });
        if let Some(mut input) = child.stdin.take() {
            // A program may answer without reading.
            let _ = input.write_all(format!("{request}\n").as_bytes()).await;
        }
        let (said, complaint, status) =
            tokio::try_join!(output(child.stdout.take()), output(child.stderr.take()), child.wait())?;
        ensure!(status.success(), "{status}: {}", String::from_utf8_lossy(&complaint).trim());
        // The parser's own message could quote a password.
        serde_json::from_slice::<Answer>(&said)
            .ok()
            .filter(|answer| {
                answer.kind == "CredentialProviderResponse" && answer.api_version == self.api_version
            })
            .ok_or_else(|| anyhow!("the output is not a CredentialProviderResponse of {}", self.api_version))
    }
}

impl Kept {
    fn is_for(&self, repository: &str) -> bool {
        match self.answer.cache_key_type {
            Scope::Image => self.repository == repository,
            Scope::Registry => self.repository.split('/').next() == repository.split('/').next(),
            Scope::Global => true,
        }
    }
}

async fn output(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let (mut pipe, mut bytes) = (pipe.ok_or(io::ErrorKind::BrokenPipe)?.take(OUTPUT_BYTES), Vec::new());
    pipe.read_to_end(&mut bytes).await?;
    if pipe.limit() == 0 { Err(io::Error::other("the provider's output is too large")) } else { Ok(bytes) }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const V1: &str = "credentialprovider.kubelet.k8s.io/v1";

    /// The shell as a provider, with `more` of its fields.
    fn shell(more: Value) -> Result<Provider> {
        let mut provider = json!({ "name": "sh", "apiVersion": V1, "matchImages": ["*.ecr.*.test"], "defaultCacheDuration": "1m" });
        provider.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let (folder, file) =
            (tempfile::tempdir()?, json!({ "kind": "CredentialProviderConfig", "providers": [provider] }));
        fs::write(folder.path().join("ecr.json"), file.to_string())?;
        let settings =
            json!({ "imageCredentialProviderConfig": ".", "imageCredentialProviderBinDir": "/bin" });
        Ok(load(folder.path(), &serde_json::from_value(settings)?)?.remove(0))
    }

    #[tokio::test]
    async fn an_answer_is_kept_as_widely_and_as_long_as_it_says() {
        for (scope, lasts, next, after_s, is_kept) in [
            ("Image", None, "1.ecr.eu.test/a", 59, true),
            ("Image", None, "1.ecr.eu.test/a", 60, false),
            ("Image", None, "1.ecr.eu.test/b", 0, false),
            ("Registry", Some("5h59m59.5s"), "1.ecr.eu.test/b", 3600, true),
            ("Registry", None, "2.ecr.eu.test/a", 0, false),
            ("Global", None, "2.ecr.eu.test/b", 0, true),
            ("Global", Some("0s"), "1.ecr.eu.test/a", 0, false),
        ] {
            let answer = json!({
                "apiVersion": V1, "kind": "CredentialProviderResponse", "cacheKeyType": scope, "cacheDuration": lasts,
                "auth": { "*.ecr.eu.test": { "password": "%s" }, "other.test": { "password": "other" } },
            });
            // Each run has another password: its process id.
            let provider = shell(json!({ "args": ["-c", format!("printf '{answer}' $$")] })).unwrap();
            let ask =
                async |image, at_s| provider.credentials(image, Duration::from_secs(at_s)).await.unwrap();
            let (first, second) = tokio::join!(ask("1.ecr.eu.test/a", 0), ask(next, after_s));
            assert_eq!((second.len(), first == second), (1, is_kept), "{scope} {lasts:?} {next} {after_s}");
            assert_eq!(ask("other.test/a", 0).await, []);
        }
    }

    #[tokio::test]
    async fn what_is_wrong_with_a_provider_is_said() {
        for (more, expected) in [
            (json!({ "name": "absent" }), "/bin/absent is not an executable file"),
            (json!({ "name": "../bin/sh" }), "is a path"),
            (json!({ "apiVersion": "v2" }), "v2 is not supported"),
            (json!({ "matchImages": [] }), "has no matchImages"),
            (json!({ "tokenAttributes": {} }), "tokenAttributes"),
            (json!({ "args": ["-c", "echo no role >&2; exit 3"] }), "3: no role"),
            (json!({ "args": ["-c", "echo '\"sesame\"'"] }), "not a CredentialProviderResponse"),
            (json!({ "args": ["-c", "exec yes"] }), "output is too large"),
        ] {
            let asked = async { shell(more)?.credentials("1.ecr.eu.test/a", Duration::ZERO).await };
            let said = format!("{:#}", asked.await.unwrap_err());
            assert!(said.contains(expected) && !said.contains("sesame"), "{said}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_provider_that_hangs_is_given_up() {
        let provider = shell(json!({ "args": ["-c", "exec sleep 100"] })).unwrap();
        let error = provider.credentials("1.ecr.eu.test/a", Duration::ZERO).await.unwrap_err();
        assert_eq!(error.to_string(), "credential provider timed out");
    }
}
