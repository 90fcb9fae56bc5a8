//! Calls a CRD's conversion webhook.
//!
//! One call converts many objects of a list. The response is not trusted with metadata: an object keeps its
//! name, UID and all other metadata except labels and annotations.
//!
//! Upstream: `apiextensions-apiserver/pkg/apiserver/conversion/webhook_converter.go`.

use std::time::Duration;

use api_machinery::{Document, Status, StatusOrigin};
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request};
use serde_json::{Map, Value, json};
use tenant_admission::{call_with_span, client_error_message};
use tenant_outbound::{CallLimits, Destination};
use uuid::Uuid;

use super::definition::CustomResource;
use crate::registry::Registry;

/// The same timeout as upstream's client. It also limits how long a waiting request holds its flow control
/// seat.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response. It is far above a batch of objects, because another version may be larger.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

impl Registry {
    /// Converts `documents` to `desired_version` (such as `example.com/v2`). None of them may already be in
    /// that version.
    pub(super) async fn convert_by_webhook(
        &self,
        custom: &CustomResource,
        desired_version: &str,
        documents: Vec<Document>,
    ) -> Result<Vec<Document>, Status> {
        let Some(first) = documents.first() else { return Ok(documents) };
        let prefix = format!("conversion webhook for {}, Kind={}", first.api_version(), first.kind());
        let failure = |text: String| {
            Status::internal(format!("{prefix} {text}")).with_origin(StatusOrigin::ConversionWebhook)
        };
        let webhook_error = |detail: String| failure(format!("failed: {detail}"));
        let uid = Uuid::new_v4().to_string();
        let response = self
            .call_conversion_webhook(custom, desired_version, &uid, &documents)
            .await
            .map_err(webhook_error)?;
        let converted = converted_objects(response, &uid).map_err(webhook_error)?;
        if converted.len() != documents.len() {
            let actual = converted.len();
            let expected = documents.len();
            return Err(failure(format!("returned {actual} objects, expected {expected}")));
        }
        let mut results = Vec::with_capacity(documents.len());
        for (index, (original, returned)) in documents.iter().zip(converted).enumerate() {
            let checked = check_converted(original, returned, desired_version);
            results.push(checked.map_err(|detail| {
                failure(format!("returned invalid converted object at index {index}: {detail}"))
            })?);
        }
        Ok(results)
    }

    async fn call_conversion_webhook(
        &self,
        custom: &CustomResource,
        desired_version: &str,
        uid: &str,
        documents: &[Document],
    ) -> Result<Value, String> {
        let webhook = custom.spec.webhook.as_ref().ok_or("no conversion webhook is configured")?;
        let versions = webhook["conversionReviewVersions"].as_array().into_iter().flatten();
        let version = versions
            .filter_map(Value::as_str)
            .find(|version| matches!(*version, "v1" | "v1beta1"))
            .ok_or("no supported conversion review versions")?;
        let destination =
            Destination::from_client_config(&webhook["clientConfig"]).map_err(|cause| cause.to_string())?;
        let outbound = self.outbound.get().ok_or("outbound connections are not configured on this server")?;

        let review = json!({
            "kind": "ConversionReview", "apiVersion": format!("apiextensions.k8s.io/{version}"),
            "request": {"uid": uid, "desiredAPIVersion": desired_version, "objects": documents},
        });
        let target = destination.target(&format!("timeout={}s", TIMEOUT.as_secs()));
        let error_prefix = format!("Post \"{}{target}\"", destination.base());
        let request = Request::builder()
            .method(Method::POST)
            .uri(target)
            .header(CONTENT_TYPE, "application/json")
            .header(ACCEPT, "application/json, */*")
            .body(Bytes::from(review.to_string()))
            .map_err(|cause| format!("{error_prefix}: {cause}"))?;

        let limits = CallLimits { timeout: TIMEOUT, response_bytes: MAX_RESPONSE_BYTES };
        let response = call_with_span(&**outbound, "conversion", &destination, request, limits).await;
        let response = response.map_err(|cause| format!("{error_prefix}: {cause}"))?;
        if !response.status().is_success() {
            return Err(client_error_message(&response));
        }

        let review: Value = base_json::from_str(&String::from_utf8_lossy(response.body()))
            .map_err(|cause| cause.to_string())?;
        let kind =
            (review["apiVersion"].as_str().unwrap_or_default(), review["kind"].as_str().unwrap_or_default());
        let expected = format!("apiextensions.k8s.io/{version}");
        if version == "v1" && kind != (&*expected, "ConversionReview") {
            return Err(format!(
                "expected webhook response of {expected}, Kind=ConversionReview, got {}, Kind={}",
                kind.0, kind.1
            ));
        }
        Ok(review)
    }
}

/// The objects of a `ConversionReview`'s response.
fn converted_objects(mut review: Value, uid: &str) -> Result<Vec<Value>, String> {
    let is_v1 = review["apiVersion"] == "apiextensions.k8s.io/v1";
    let response = &mut review["response"];
    if !response.is_object() {
        return Err("no response provided".to_owned());
    }
    let text = |pointer: &str| response.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    if is_v1 && text("/uid") != uid {
        return Err(format!("expected response.uid={uid:?}, got {:?}", text("/uid")));
    }
    if text("/result/status") != "Success" {
        return Err(match text("/result/message") {
            "" => format!("response.result.status was '{}', not 'Success'", text("/result/status")),
            message => message.to_owned(),
        });
    }
    match response["convertedObjects"].take() {
        Value::Array(objects) => Ok(objects),
        _ => Ok(Vec::new()),
    }
}

/// Validates a converted object and restores its original metadata, except for labels and annotations.
fn check_converted(original: &Document, converted: Value, desired_version: &str) -> Result<Document, String> {
    let mut converted = Document::from_value(converted).ok_or("the converted value is not an object")?;
    if converted.api_version() != desired_version {
        return Err(format!(
            "invalid groupVersion (expected {desired_version}, received {})",
            converted.api_version()
        ));
    }
    if converted.kind() != original.kind() {
        return Err(format!("invalid kind (expected {}, received {})", original.kind(), converted.kind()));
    }

    for (field, expected, actual) in [
        ("name", original.name(), converted.name()),
        ("namespace", original.namespace(), converted.namespace()),
        ("UID", original.uid(), converted.uid()),
    ] {
        if expected != actual {
            return Err(format!("must have the same {field}: {expected} != {actual}"));
        }
    }

    // A webhook may change only labels and annotations, so the other metadata comes from the original.
    let Some(Value::Object(returned_metadata)) = converted.0.remove("metadata") else {
        return Err("missing metadata in converted object".to_owned());
    };
    let mut metadata = original.metadata().cloned().unwrap_or_default();
    for part in ["labels", "annotations"] {
        match returned_metadata.get(part) {
            None | Some(Value::Null) => {
                metadata.remove(part);
            }
            Some(Value::Object(entries)) => {
                if let Some((key, _)) = entries.iter().find(|(_, value)| !value.is_string()) {
                    return Err(format!("metadata.{part}[{key}] must be a string in converted object"));
                }
                metadata.insert(part.to_owned(), Value::Object(Map::clone(entries)));
            }
            Some(_) => return Err(format!("invalid metadata.{part} in converted object")),
        }
    }

    converted.0.insert("metadata".to_owned(), Value::Object(metadata));
    Ok(converted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converted_objects_are_validated() {
        let before = json!({"apiVersion": "e.com/v1", "kind": "W", "metadata": {"name": "a", "uid": "u",
            "labels": {"x": "1"}, "annotations": {"y": "1"}, "resourceVersion": "7"}});
        let before = Document::from_value(before).unwrap();
        let good = json!({"apiVersion": "e.com/v2", "kind": "W", "metadata": {"name": "a", "uid": "u",
            "labels": {"x": "2"}, "resourceVersion": "9"}, "spec": {}});
        let with = |pointer: &str, value: Value| {
            let mut changed = good.clone();
            *changed.pointer_mut(pointer).unwrap() = value;
            changed
        };

        for (after, expected) in [
            (
                good.clone(),
                Ok(json!({"name": "a", "uid": "u", "labels": {"x": "2"}, "resourceVersion": "7"})),
            ),
            (
                with("/apiVersion", json!("e.com/v3")),
                Err("invalid groupVersion (expected e.com/v2, received e.com/v3)"),
            ),
            (with("/kind", json!("X")), Err("invalid kind (expected W, received X)")),
            (with("/metadata/name", json!("b")), Err("must have the same name: a != b")),
            (with("/metadata/uid", json!("v")), Err("must have the same UID: u != v")),
            (
                with("/metadata/labels", json!({"x": 1})),
                Err("metadata.labels[x] must be a string in converted object"),
            ),
            (json!([]), Err("the converted value is not an object")),
        ] {
            let actual = check_converted(&before, after, "e.com/v2");
            assert_eq!(
                actual.map(|after| Value::Object(after.metadata().cloned().unwrap())),
                expected.map_err(str::to_owned)
            );
        }
    }

    #[test]
    fn responses_are_read_as_upstream_reads_them() {
        let review = |response: Value| json!({"apiVersion": "apiextensions.k8s.io/v1", "response": response});
        for (response, expected) in [
            (json!({"uid": "u", "result": {"status": "Success"}, "convertedObjects": [1]}), Ok(1)),
            (json!(null), Err("no response provided")),
            (json!({"uid": "v"}), Err("expected response.uid=\"u\", got \"v\"")),
            (json!({"uid": "u", "result": {"status": "Failure", "message": "no way"}}), Err("no way")),
            (json!({"uid": "u", "result": {}}), Err("response.result.status was '', not 'Success'")),
        ] {
            let actual = converted_objects(review(response), "u").map(|objects| objects.len());
            assert_eq!(actual, expected.map_err(str::to_owned));
        }
    }
}
