//! The strategies of ConfigMaps, Secrets and ServiceAccounts.
//!
//! Upstream: `pkg/registry/core/{configmap,secret,serviceaccount}/strategy.go` and
//! `pkg/apis/core/validation/validation.go`.

use api_machinery::{Document, ErrorList, FieldError, FieldPath};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;
use serde_json::Value;
use tenant_client::UserInfo;

use super::pod_defaults::objects_mut;
use crate::strategy::{Strategy, WriteContext};
use crate::validation::cursor::FieldCursor;
use crate::validation::meta::check_immutable;
use crate::validation::names;

/// Maximum size of an object's data. It leaves room for metadata within the store's object size limit.
const MAX_DATA_BYTES: usize = 1 << 20;

pub(crate) struct ConfigMapStrategy;

impl Strategy for ConfigMapStrategy {
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let data = FieldCursor::top(new, "data");
        let binary = FieldCursor::top(new, "binaryData");
        let mut bytes = 0;
        for (key, entry) in data.members() {
            errors.extend(names::config_key(key).into_iter().map(|detail| entry.field.invalid(key, detail)));
            if binary.get(key).is_set() {
                errors.push(entry.field.invalid(key, "duplicate of key present in binaryData"));
            }
            bytes += entry.text().len();
        }
        for (key, entry) in binary.members() {
            errors.extend(names::config_key(key).into_iter().map(|detail| entry.field.invalid(key, detail)));
            bytes += entry.text().trim_end_matches('=').len() * 3 / 4;
        }
        if bytes > MAX_DATA_BYTES {
            // Upstream prints the path of the whole object as `[]`.
            errors.push(FieldPath::new("[]").too_long(MAX_DATA_BYTES));
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = validate_immutable_data(new, old, &["data", "binaryData"]);
        errors.extend(self.validate(new));
        errors
    }
}

/// Forbids changes to `fields` and to `immutable` once `immutable` is true.
fn validate_immutable_data(new: &Document, old: &Document, fields: &[&str]) -> ErrorList {
    let mut errors = ErrorList::new();
    if old.get("immutable") != Some(&Value::Bool(true)) {
        return errors;
    }
    if new.get("immutable") != Some(&Value::Bool(true)) {
        errors.push(FieldPath::new("immutable").forbidden("field is immutable when `immutable` is set"));
    }
    for name in fields {
        if new.get(name) != old.get(name) {
            errors.push(FieldPath::new(name).forbidden("field is immutable when `immutable` is set"));
        }
    }
    errors
}

pub(crate) struct SecretStrategy;

/// Makes a bootstrap token end with the access of the people who have written its data. They cannot change that record.
fn record_token_origins(writer: &UserInfo, new: &mut Document, old: Option<&Document>) {
    if new.get_str("type") != Some("bootstrap.kubernetes.io/token") {
        return;
    }

    // The manager names the creator itself.
    if old.is_none() && writer.origins().is_empty() {
        return;
    }

    // The earlier writers do not know a new secret.
    let is_same = |path: &str| old.is_some_and(|old| old.get(path) == new.get(path));
    let kept = old.filter(|_| is_same("data.token-secret") || writer.origins().is_empty());
    let recorded = kept.and_then(|old| old.annotation(UserInfo::ORIGIN_KEY)).unwrap_or_default();
    let mut origins: Vec<&str> = recorded.lines().collect();
    if !is_same("data") {
        for origin in writer.origins() {
            if !origins.contains(&origin.as_str()) {
                origins.push(origin);
            }
        }
    }

    if !origins.is_empty() {
        let annotations = new.object_mut("metadata.annotations");
        annotations.insert(UserInfo::ORIGIN_KEY.to_owned(), origins.join("\n").into());
    } else if let Some(Value::Object(annotations)) = new.get_mut("metadata.annotations") {
        annotations.remove(UserInfo::ORIGIN_KEY);
    }
}

impl Strategy for SecretStrategy {
    fn defaults(&self, new: &mut Document) {
        // `stringData` is write-only. It is merged into `data` and never returned.
        if let Some(Value::Object(string_data)) = new.remove("stringData") {
            let data = new.object_mut("data");
            for (key, value) in string_data {
                data.insert(key, STANDARD.encode(value.as_str().unwrap_or_default()).into());
            }
        }
        if new.get_str("type").is_none_or(str::is_empty) {
            new.set("type", "Opaque");
        }
    }
    fn prepare_for_create(&self, write_ctx: &WriteContext<'_>, new: &mut Document) {
        record_token_origins(write_ctx.user, new, None);
    }
    fn prepare_for_update(&self, write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        record_token_origins(write_ctx.user, new, Some(old));
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let data = FieldCursor::top(new, "data");
        let mut bytes = 0;
        for (key, entry) in data.members() {
            errors.extend(names::config_key(key).into_iter().map(|detail| entry.field.invalid(key, detail)));
            bytes += entry.text().trim_end_matches('=').len() * 3 / 4;
        }
        if bytes > MAX_DATA_BYTES {
            errors.push(data.field.too_long(MAX_DATA_BYTES));
        }

        let required_error = |key: &str| data.field.key(key).required("");
        let has = |key: &str| data.value.get(key).is_some();
        match new.get_str("type").unwrap_or_default() {
            "kubernetes.io/service-account-token" => {
                let key = "kubernetes.io/service-account.name";
                if new.annotation(key).unwrap_or_default().is_empty() {
                    errors.push(FieldPath::new("metadata.annotations").key(key).required(""));
                }
            }
            "kubernetes.io/dockercfg" => errors.extend(validate_docker_config(&data, ".dockercfg")),
            "kubernetes.io/dockerconfigjson" => {
                errors.extend(validate_docker_config(&data, ".dockerconfigjson"))
            }
            "kubernetes.io/basic-auth" if !has("username") && !has("password") => {
                errors.extend([required_error("username"), required_error("password")]);
            }
            "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").is_empty() => {
                errors.push(required_error("ssh-privatekey"));
            }
            "kubernetes.io/tls" => {
                errors.extend(
                    ["tls.crt", "tls.key"].iter().filter(|key| !has(key)).map(|key| required_error(key)),
                );
            }
            _ => {}
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        errors.extend(check_immutable(new.get("type"), old.get("type"), &FieldPath::new("type")));
        errors.extend(validate_immutable_data(new, old, &["data"]));
        errors.extend(self.validate(new));
        errors
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        if new.get_str("type") != Some("kubernetes.io/tls") {
            return Vec::new();
        }
        let data = FieldCursor::top(new, "data");
        let pem = |key: &str| STANDARD.decode(data.get(key).text()).unwrap_or_default();
        key_pair_warning(&pem("tls.crt"), &pem("tls.key")).into_iter().collect()
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["type"]
    }
}

/// Checks that the registry credentials are a JSON object. The error does not include the secret's content.
fn validate_docker_config(data: &FieldCursor<'_>, key: &str) -> Option<FieldError> {
    let field = data.field.key(key);
    let Some(text) = data.get(key).value.as_str() else { return Some(field.required("")) };
    let bytes = STANDARD.decode(text).ok()?;

    // A parsed value could take a hundred times the size of its text.
    let detail = match serde_json::from_slice::<IgnoredAny>(&bytes) {
        Ok(IgnoredAny) => {
            let json_type = match bytes.trim_ascii_start().first() {
                Some(b'{' | b'n') => return None,
                Some(b'[') => "array",
                Some(b'"') => "string",
                Some(b't' | b'f') => "bool",
                _ => "number",
            };
            format!("json: cannot unmarshal {json_type} into Go value of type map[string]interface {{}}")
        }
        Err(cause) if cause.is_eof() => "unexpected end of JSON input".to_owned(),
        Err(cause) => {
            let lines = bytes.split(|byte| *byte == b'\n').take(cause.line().saturating_sub(1));
            let offset = lines.map(|line| line.len() + 1).sum::<usize>() + cause.column().saturating_sub(1);
            let (before, unexpected) = bytes.split_at(offset.min(bytes.len()));
            let expected =
                if before.trim_ascii_end().ends_with(b"{") { "object key string" } else { "value" };
            let unexpected = unexpected.first().copied().map_or(' ', char::from);
            format!("invalid character '{unexpected}' looking for beginning of {expected}")
        }
    };

    Some(field.invalid("<secret contents redacted>", detail))
}

/// Warns if the PEM data lacks a certificate block or a key block. Their contents are not checked.
fn key_pair_warning(certificate: &[u8], key: &[u8]) -> Option<String> {
    let blocks = |pem: &[u8]| -> Vec<String> {
        let text = String::from_utf8_lossy(pem);
        let sections = text.split("-----BEGIN ").skip(1);
        sections.filter_map(|rest| Some(rest.split_once("-----")?.0.to_owned())).collect()
    };

    let is_key = |block: &String| block == "PRIVATE KEY" || block.ends_with(" PRIVATE KEY");
    let is_certificate = |block: &String| block == "CERTIFICATE";
    let certificate_blocks = blocks(certificate);
    let key_blocks = blocks(key);

    let skipped = "PEM blocks of the following types";
    Some(if certificate_blocks.is_empty() {
        "tls: failed to find any PEM data in certificate input".to_owned()
    } else if !certificate_blocks.iter().any(is_certificate)
        && certificate_blocks.len() == 1
        && is_key(&certificate_blocks[0])
    {
        "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may have been switched".to_owned()
    } else if !certificate_blocks.iter().any(is_certificate) {
        let certificate_blocks = certificate_blocks.join(" ");
        format!(
            "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping {skipped}: [{certificate_blocks}]"
        )
    } else if key_blocks.is_empty() {
        "tls: failed to find any PEM data in key input".to_owned()
    } else if !key_blocks.iter().any(is_key) && key_blocks.len() == 1 && is_certificate(&key_blocks[0]) {
        "tls: found a certificate rather than a key in the PEM for the private key".to_owned()
    } else if !key_blocks.iter().any(is_key) {
        let key_blocks = key_blocks.join(" ");
        format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after skipping {skipped}: [{key_blocks}]"
        )
    } else {
        return None;
    })
}

pub(crate) struct ServiceAccountStrategy;

const MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

impl Strategy for ServiceAccountStrategy {
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        clean_secret_references(new);
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, _old: &Document) {
        clean_secret_references(new);
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        let had_annotation = old.is_some_and(|old| old.annotation(MOUNTABLE_SECRETS).is_some());
        if had_annotation || new.annotation(MOUNTABLE_SECRETS).is_none() {
            return Vec::new();
        }
        let detail = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
        vec![format!("metadata.annotations[{MOUNTABLE_SECRETS}]: {detail}")]
    }
    fn return_deleted_object(&self) -> bool {
        true
    }
}

/// Keeps only `name` in each secret reference, because the secrets are in the account's namespace.
fn clean_secret_references(account: &mut Document) {
    for secret in objects_mut(account.0.get_mut("secrets")) {
        secret.retain(|name, _| name == "name");
    }
}
