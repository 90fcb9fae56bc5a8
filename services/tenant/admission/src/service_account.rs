//! ServiceAccount: gives every pod a service account, and mounts that account's token unless the pod or the
//! account opts out.
//!
//! Upstream: `plugin/pkg/admission/serviceaccount/admission.go`.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Object, Status};
use async_trait::async_trait;
use rand::Rng;
use serde_json::{Value, json};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;

pub(crate) struct ServiceAccount;

const ACCOUNTS: Gvr = Gvr::core("serviceaccounts");
const DEFAULT_ACCOUNT: &str = "default";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// As upstream, 3607 seconds instead of one hour. The odd value distinguishes injected tokens from explicitly
/// requested ones.
const TOKEN_SECONDS: i64 = 3607;
/// A controller creates the default service account just after the namespace, so retry the lookup for up to
/// about one second.
const MAX_LOOKUP_ATTEMPTS: usize = 10;
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[async_trait]
impl AdmissionPlugin for ServiceAccount {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<(), Status> {
        let Some(pod) = object.filter(|_| {
            attributes.is_resource("", "pods") && attributes.operation == AdmissionOperation::Create
        }) else {
            return Ok(());
        };
        if pod.annotation(MIRROR_ANNOTATION).is_some() {
            return Ok(());
        }
        if pod.get_str("spec.serviceAccountName").is_none_or(str::is_empty) {
            pod.set("spec.serviceAccountName", DEFAULT_ACCOUNT);
        }
        let name = pod.get_str("spec.serviceAccountName").unwrap_or(DEFAULT_ACCOUNT).to_owned();
        pod.set("spec.serviceAccount", name.as_str());
        let account = find_account(attributes, &name).await?;
        let default_true = |object: Option<bool>| object.unwrap_or(true);
        let mounts = match pod.get("spec.automountServiceAccountToken").and_then(Value::as_bool) {
            Some(automount) => automount,
            None => {
                default_true(account.field("automountServiceAccountToken").and_then(|value| value.as_bool()))
            }
        };
        if mounts {
            mount_token(pod);
        }
        if pod.get_array("spec.imagePullSecrets").is_empty()
            && let Some(Value::Array(secrets)) = account.field("imagePullSecrets")
            && !secrets.is_empty()
        {
            pod.set("spec.imagePullSecrets", secrets);
        }
        Ok(())
    }

    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        _old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let Some(pod) = object.filter(|_| {
            attributes.is_resource("", "pods") && attributes.operation == AdmissionOperation::Create
        }) else {
            return Ok(Vec::new());
        };
        if pod.annotation(MIRROR_ANNOTATION).is_some() {
            if pod.get_str("spec.serviceAccountName").is_some_and(|name| !name.is_empty()) {
                return Err(attributes.forbidden("a mirror pod may not reference service accounts"));
            }
            for volume in pod.get_array("spec.volumes") {
                if volume.get("secret").is_some() {
                    return Err(attributes.forbidden("a mirror pod may not reference secrets"));
                }
                let sources = volume.pointer("/projected/sources").and_then(Value::as_array);
                if sources.into_iter().flatten().any(|source| source.get("serviceAccountToken").is_some()) {
                    return Err(attributes
                        .forbidden("a mirror pod may not use ServiceAccountToken volume projections"));
                }
            }
        }
        Ok(Vec::new())
    }
}

async fn find_account(attributes: &AdmissionAttributes<'_>, name: &str) -> Result<Arc<Object>, Status> {
    let tries = if name == DEFAULT_ACCOUNT { MAX_LOOKUP_ATTEMPTS } else { 1 };
    for attempt in 0..tries {
        if attempt > 0 {
            tokio::time::sleep(LOOKUP_RETRY_INTERVAL).await;
        }
        if let Some(service_account) = attributes.lookup.get(&ACCOUNTS, Some(attributes.namespace), name) {
            return Ok(service_account);
        }
    }
    Err(attributes.forbidden(format!(
        "error looking up service account {}/{name}: serviceaccount {name:?} not found",
        attributes.namespace
    )))
}

/// Adds the token volume, and mounts it in every container that has no mount at that path.
fn mount_token(pod: &mut Document) {
    let existing_volume = pod.get_array("spec.volumes").iter().find_map(|volume| {
        let name = volume.get("name")?.as_str()?;
        name.starts_with("kube-api-access-").then(|| name.to_owned())
    });
    let name = existing_volume.clone().unwrap_or_else(|| format!("kube-api-access-{}", random_suffix()));
    let mount = json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH});
    let mut mounted = false;
    for list in ["spec.containers", "spec.initContainers"] {
        let Some(Value::Array(containers)) = pod.get_mut(list) else { continue };
        for container in containers.iter_mut().filter_map(Value::as_object_mut) {
            let mounts = container.entry("volumeMounts").or_insert_with(|| json!([]));
            let Value::Array(mounts) = mounts else { continue };
            if !mounts.iter().any(|existing| existing["mountPath"] == MOUNT_PATH) {
                mounts.push(mount.clone());
                mounted = true;
            }
        }
    }
    if !mounted || existing_volume.is_some() {
        return;
    }
    let volume = json!({"name": name, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [
            {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}}]}});
    let volumes = pod.object_mut("spec").entry("volumes").or_insert_with(|| json!([]));
    if let Value::Array(volumes) = volumes {
        volumes.push(volume);
    }
}

fn random_suffix() -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut rng = rand::rng();
    (0..5).map(|_| ALPHABET[rng.random_range(0..ALPHABET.len())] as char).collect()
}
