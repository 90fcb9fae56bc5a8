//! Builds `AdmissionReview` requests and interprets webhook responses.
//!
//! Upstream: `plugin/webhook/request/admissionreview.go` and `plugin/webhook/errors` in
//! `apiserver/pkg/admission`.

use std::collections::BTreeMap;

use api_machinery::{Document, Gvk, Gvr, Status, StatusReason, go};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::attributes::AdmissionAttributes;
use crate::matching::MatchedResource;

const GROUP: &str = "admission.k8s.io";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionReview<'a> {
    kind: &'a str,
    api_version: String,
    request: AdmissionRequest<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionRequest<'a> {
    uid: &'a str,
    kind: GroupVersionKind<'a>,
    resource: GroupVersionResource<'a>,
    #[serde(skip_serializing_if = "str::is_empty")]
    sub_resource: &'a str,
    request_kind: GroupVersionKind<'a>,
    request_resource: GroupVersionResource<'a>,
    #[serde(skip_serializing_if = "str::is_empty")]
    request_sub_resource: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'a str,
    operation: &'a str,
    user_info: Value,
    object: Option<&'a Document>,
    old_object: Option<&'a Document>,
    dry_run: bool,
    options: Value,
}

#[derive(Serialize)]
struct GroupVersionKind<'a> {
    group: &'a str,
    version: &'a str,
    kind: &'a str,
}

#[derive(Serialize)]
struct GroupVersionResource<'a> {
    group: &'a str,
    version: &'a str,
    resource: &'a str,
}

fn kind(gvk: &Gvk) -> GroupVersionKind<'_> {
    GroupVersionKind { group: &gvk.group, version: &gvk.version, kind: &gvk.kind }
}
fn resource(gvr: &Gvr) -> GroupVersionResource<'_> {
    GroupVersionResource { group: &gvr.group, version: &gvr.version, resource: &gvr.resource }
}

/// Returns the `userInfo` that webhooks and CEL expressions receive.
pub(crate) fn user_info(attributes: &AdmissionAttributes<'_>) -> Value {
    let user = attributes.user;
    let mut info = serde_json::Map::new();
    info.insert("username".to_owned(), user.name.as_str().into());
    if !user.uid.is_empty() {
        info.insert("uid".to_owned(), user.uid.as_str().into());
    }
    if !user.groups.is_empty() {
        info.insert("groups".to_owned(), json!(user.groups));
    }
    if !user.extra.is_empty() {
        info.insert("extra".to_owned(), json!(user.extra));
    }
    Value::Object(info)
}

/// Serializes an `AdmissionReview` request in `version`. `object` and `old` must be in the version of
/// `matched`.
pub(crate) fn request(
    version: &str,
    uid: &str,
    attributes: &AdmissionAttributes<'_>,
    matched: &MatchedResource,
    object: Option<&Document>,
    old: Option<&Document>,
) -> Vec<u8> {
    let review = AdmissionReview {
        kind: "AdmissionReview",
        api_version: format!("{GROUP}/{version}"),
        request: AdmissionRequest {
            uid,
            kind: kind(&matched.gvk),
            resource: resource(&matched.gvr),
            sub_resource: attributes.subresource,
            request_kind: kind(attributes.gvk),
            request_resource: resource(attributes.gvr),
            request_sub_resource: attributes.subresource,
            name: attributes.request_name,
            namespace: attributes.effective_namespace(),
            operation: attributes.operation.as_str(),
            user_info: user_info(attributes),
            object,
            old_object: old,
            dry_run: attributes.dry_run,
            options: attributes.options.to_json(attributes.operation, attributes.dry_run),
        },
    };
    serde_json::to_vec(&review).unwrap_or_default()
}

/// The validated result of a webhook call.
#[derive(Debug, PartialEq)]
pub(crate) struct WebhookDecision {
    /// The status for the client, if the webhook denied the request.
    pub(crate) denial: Option<Status>,
    /// The operations of a JSON patch. Never an empty list.
    pub(crate) patch: Option<Value>,
    pub(crate) warnings: Vec<String>,
    pub(crate) annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct AdmissionReviewResponse {
    kind: String,
    api_version: String,
    response: Option<AdmissionResponse>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct AdmissionResponse {
    uid: Option<String>,
    allowed: bool,
    status: Option<Value>,
    /// Decoded separately by `decode_bytes`.
    #[serde(skip)]
    patch: Vec<u8>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Vec<Option<String>>,
}

/// Parses and validates the response of `hook` to the review `uid`. Returns an error message if it is not a
/// valid response.
pub(crate) fn parse_decision(
    version: &str,
    uid: &str,
    hook: &str,
    mutating: bool,
    body: &[u8],
) -> Result<WebhookDecision, String> {
    let invalid = |error: String| format!("received invalid webhook response: {error}");
    let review = parse_response(body).map_err(|error| format!("failed to call webhook: {error}"))?;
    let response = review.response.ok_or_else(|| invalid("webhook response was absent".to_owned()))?;

    // Upstream never validated `v1beta1` responses this strictly, and existing webhooks depend on that.
    let strict = version == "v1";
    let actual_value = response.uid.as_deref().unwrap_or_default();
    if strict && actual_value != uid {
        return Err(invalid(format!("expected response.uid={uid:?}, got {actual_value:?}")));
    }

    let expected = format!("{GROUP}/{version}");
    if strict && (review.api_version != expected || review.kind != "AdmissionReview") {
        let actual = Gvk::parse(&review.api_version, &review.kind).unwrap_or_else(|| Gvk::new("", "", ""));
        return Err(invalid(format!(
            "expected webhook response of {expected}, Kind=AdmissionReview, got {}/{}, Kind={}",
            actual.group, actual.version, actual.kind
        )));
    }

    let patch = response.patch.as_slice();
    let patch_type = match (&response.patch_type, strict) {
        (actual_value, true) => actual_value.as_deref(),
        (_, false) if patch.is_empty() => None,
        (_, false) => Some("JSONPatch"),
    };

    if !mutating && strict {
        if !patch.is_empty() {
            return Err(invalid("validating webhook may not return response.patch".to_owned()));
        }
        if patch_type.is_some() {
            return Err(invalid("validating webhook may not return response.patchType".to_owned()));
        }
    }

    let patch = match (patch, patch_type) {
        _ if !mutating => None,
        ([], None) => None,
        ([], Some(_)) => {
            return Err(invalid("webhook returned response.patchType but not response.patch".to_owned()));
        }
        (_, None) => {
            return Err(invalid("webhook returned response.patch but not response.patchType".to_owned()));
        }
        (_, Some("")) => {
            return Err(invalid("webhook returned invalid response.patchType of \"\"".to_owned()));
        }
        _ if !response.allowed => None,
        (bytes, Some(kind)) => {
            let operations = decode_patch(bytes)?;
            let has_operations = operations.as_array().is_none_or(|items| !items.is_empty());
            if has_operations && kind != "JSONPatch" {
                return Err(format!("unsupported patch type {kind:?}"));
            }
            has_operations.then_some(operations)
        }
    };

    Ok(WebhookDecision {
        denial: (!response.allowed).then(|| denial_status(hook, response.status)),
        patch,
        warnings: response.warnings.into_iter().flatten().collect(),
        annotations: response.audit_annotations.unwrap_or_default(),
    })
}

/// Parses the response body. The errors that webhook authors commonly see match those of upstream's decoder.
fn parse_response(body: &[u8]) -> Result<AdmissionReviewResponse, String> {
    // Upstream parses a body that is not JSON as YAML, which yields a string.
    let mut value = base_json::from_str(&String::from_utf8_lossy(body)).unwrap_or_else(|_| Value::from(""));
    go::remove_null_members(&mut value);
    let json_type = go::json_type(&value);
    let Value::Object(value) = value else {
        if value.is_null() {
            return Ok(AdmissionReviewResponse::default());
        }
        return Err(format!(
            r#"couldn't get version/kind; json parse error: json: cannot unmarshal {json_type} into Go value of type struct {{ APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }}"#
        ));
    };

    let response = value.get("response").and_then(Value::as_object);
    for (name, has_type, ty) in [
        ("uid", Value::is_string as fn(&Value) -> bool, "types.UID"),
        ("allowed", Value::is_boolean, "bool"),
        ("status", Value::is_object, "v1.Status"),
        ("patchType", Value::is_string, "v1.PatchType"),
        ("auditAnnotations", Value::is_object, "map[string]string"),
        ("warnings", Value::is_array, "[]string"),
    ] {
        let actual = response.and_then(|response| response.get(name));
        if let Some(actual) = actual.filter(|actual| !has_type(actual)) {
            let actual = go::json_type(actual);
            return Err(format!(
                "json: cannot unmarshal {actual} into Go struct field AdmissionResponse.response.{name} of type {ty}"
            ));
        }
    }

    let patch = response.and_then(|response| response.get("patch")).map(decode_bytes).transpose()?;
    let mut review: AdmissionReviewResponse =
        serde_json::from_value(Value::Object(value)).map_err(|cause| cause.to_string())?;
    if let Some(response) = &mut review.response {
        response.patch = patch.unwrap_or_default();
    }
    Ok(review)
}

/// Decodes Go's `[]byte`: base64 with optional line breaks, or an array of numbers, which kube-rs sends.
fn decode_bytes(value: &Value) -> Result<Vec<u8>, String> {
    let Some(text) = value.as_str() else {
        return Vec::<u8>::deserialize(value).map_err(|_| {
            let actual = go::json_type(value);
            format!("json: cannot unmarshal {actual} into Go struct field AdmissionResponse.response.patch of type []uint8")
        });
    };
    api_patch::decode_base64(text)
}

fn decode_patch(bytes: &[u8]) -> Result<Value, String> {
    let undecodable = |cause: String| format!("received undecodable patch in webhook response: {cause}");
    let operations: Value = base_json::from_slice(bytes).map_err(|cause| undecodable(cause.to_string()))?;
    // Go encodes a nil slice as `null`. Webhooks built on knative.dev/pkg send that when they change nothing.
    if operations.is_null() {
        return Ok(Value::Array(Vec::new()));
    }
    if !operations.is_array() {
        let error = "json: cannot unmarshal object into Go value of type jsonpatch.Patch";
        return Err(undecodable(error.to_owned()));
    }
    Ok(operations)
}

/// Builds the status for a denial. It is always a failure, regardless of the status that the webhook sent.
fn denial_status(hook: &str, status: Option<Value>) -> Status {
    let prefix = format!("admission webhook {hook:?} denied the request");
    let mut webhook_status = status.filter(Value::is_object).unwrap_or_else(|| json!({}));

    let text = |name: &str| webhook_status.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let message = text("message");
    let reason = text("reason");
    let message = match (message.as_str(), reason.as_str()) {
        ("", "") => format!("{prefix} without explanation"),
        ("", reason) => format!("{prefix}: {reason}"),
        (message, _) => format!("{prefix}: {message}"),
    };

    let code = webhook_status.get("code").and_then(Value::as_u64).filter(|code| (400..1000).contains(code));
    webhook_status["code"] = code.unwrap_or(400).into();
    webhook_status["status"] = "Failure".into();
    webhook_status["message"] = message.as_str().into();
    webhook_status["metadata"] = json!({});
    if reason.is_empty()
        && let Some(fields) = webhook_status.as_object_mut()
    {
        fields.remove("reason");
    }

    let denied: Status = serde_json::from_value(webhook_status).unwrap_or_else(|_| {
        let mut fallback = Status::bad_request(message);
        fallback.reason = None;
        fallback
    });
    // Many webhooks put a sentence in `reason`, and clients display it.
    if denied.reason == Some(StatusReason::Unknown) { denied.with_custom_reason(&reason) } else { denied }
}

#[cfg(test)]
mod tests {
    use base64::Engine;

    use super::*;
    use crate::attributes::AdmissionOperation;
    use crate::testing::{FakeCluster, request as new_request};

    fn base64(text: &str) -> String {
        base64::engine::general_purpose::STANDARD.encode(text)
    }

    #[test]
    fn review_request_has_all_fields() {
        let cluster = FakeCluster::default();
        let mut request_for = new_request(
            &cluster,
            AdmissionOperation::Update,
            "autoscaling/v1/horizontalpodautoscalers",
            "status",
            "ns",
            "web",
        );
        request_for.dry_run = true;

        let matched = MatchedResource {
            gvr: Gvr::new("autoscaling", "v2", "horizontalpodautoscalers"),
            gvk: Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"),
        };
        let object = Document::from_value(json!({"kind": "new"})).unwrap();
        let old = Document::from_value(json!({"kind": "old"})).unwrap();

        let bytes = request("v1", "u", &request_for.attributes(), &matched, Some(&object), Some(&old));
        let actual: Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(
            actual,
            json!({
                "kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1",
                "request": {
                    "uid": "u",
                    "kind": {"group": "autoscaling", "version": "v2", "kind": "HorizontalPodAutoscaler"},
                    "resource": {"group": "autoscaling", "version": "v2", "resource": "horizontalpodautoscalers"},
                    "subResource": "status",
                    "requestKind": {"group": "autoscaling", "version": "v1", "kind": "HorizontalPodAutoscaler"},
                    "requestResource": {"group": "autoscaling", "version": "v1", "resource": "horizontalpodautoscalers"},
                    "requestSubResource": "status",
                    "name": "web", "namespace": "ns", "operation": "UPDATE",
                    "userInfo": {"username": "ann", "groups": ["dev"]},
                    "object": {"kind": "new"}, "oldObject": {"kind": "old"},
                    "dryRun": true,
                    "options": {"kind": "UpdateOptions", "apiVersion": "meta.k8s.io/v1", "dryRun": ["All"], "fieldManager": "test"},
                }
            })
        );

        let mut connect = new_request(&cluster, AdmissionOperation::Connect, "v1/namespaces", "", "", "ns");
        connect.gvk = Gvk::new("", "v1", "Namespace");
        let matched = MatchedResource { gvr: connect.gvr.clone(), gvk: connect.gvk.clone() };
        let bytes = request("v1", "u", &connect.attributes(), &matched, None, None);
        let actual: Value = serde_json::from_slice(&bytes).unwrap();

        for (pointer, expected) in [
            ("/request/object", json!(null)),
            ("/request/oldObject", json!(null)),
            ("/request/options", json!(null)),
            ("/request/namespace", json!("ns")),
            ("/request/operation", json!("CONNECT")),
        ] {
            assert_eq!(actual.pointer(pointer), Some(&expected), "{pointer}");
        }
    }

    #[test]
    fn validates_webhook_responses() {
        let review = |response: Value| json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
        let ok = |extra_fields: Value| {
            let mut response = json!({"uid": "u", "allowed": true});
            response.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
            review(response)
        };
        let patch = base64(r#"[{"op": "add", "path": "/a", "value": 1}]"#);

        for (mutating, body, expected) in [
            (true, ok(json!({})), "yes"),
            (false, ok(json!({})), "yes"),
            (true, ok(json!({"patch": patch, "patchType": "JSONPatch"})), "yes, with a patch"),
            (true, ok(json!({"patch": base64("[]"), "patchType": "JSONPatch"})), "yes"),
            (true, ok(json!({"patch": base64("null"), "patchType": "JSONPatch"})), "yes"),
            (true, ok(json!({"patch": b"[{}]", "patchType": "JSONPatch"})), "yes, with a patch"),
            (true, ok(json!({"patch": "W3t9\r\nXR==\n", "patchType": "JSONPatch"})), "yes, with a patch"),
            (true, ok(json!({"patch": null, "patchType": null, "status": null, "warnings": null})), "yes"),
            (false, ok(json!({"patch": [], "warnings": [null], "auditAnnotations": {"a": null}})), "yes"),
            (
                true,
                ok(json!({"patch": patch})),
                "received invalid webhook response: webhook returned response.patch but not response.patchType",
            ),
            (
                true,
                ok(json!({"patchType": "JSONPatch"})),
                "received invalid webhook response: webhook returned response.patchType but not response.patch",
            ),
            (
                true,
                ok(json!({"patch": patch, "patchType": ""})),
                "received invalid webhook response: webhook returned invalid response.patchType of \"\"",
            ),
            (true, ok(json!({"patch": patch, "patchType": "Merge"})), "unsupported patch type \"Merge\""),
            (
                true,
                ok(json!({"patch": base64("{}"), "patchType": "JSONPatch"})),
                "received undecodable patch in webhook response: json: cannot unmarshal object into Go value of type jsonpatch.Patch",
            ),
            (
                false,
                ok(json!({"patch": patch})),
                "received invalid webhook response: validating webhook may not return response.patch",
            ),
            (
                false,
                ok(json!({"patchType": "JSONPatch"})),
                "received invalid webhook response: validating webhook may not return response.patchType",
            ),
            (
                true,
                review(json!({"uid": "v", "allowed": true})),
                "received invalid webhook response: expected response.uid=\"u\", got \"v\"",
            ),
            (
                true,
                json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1"}),
                "received invalid webhook response: webhook response was absent",
            ),
            (
                true,
                json!({"response": {"uid": "u", "allowed": true}}),
                "received invalid webhook response: expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind=",
            ),
            (
                true,
                json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1beta1", "response": {"uid": "u"}}),
                "received invalid webhook response: expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got admission.k8s.io/v1beta1, Kind=AdmissionReview",
            ),
            (
                true,
                review(json!({"uid": "u"})),
                "400: admission webhook \"h.example.com\" denied the request without explanation",
            ),
            (
                true,
                review(
                    json!({"uid": "u", "status": {"code": 200, "status": "Success", "message": "no pods here"}}),
                ),
                "400: admission webhook \"h.example.com\" denied the request: no pods here",
            ),
            (
                true,
                review(json!({"uid": "u", "status": {"code": 403, "reason": "Forbidden"}})),
                "403 Forbidden: admission webhook \"h.example.com\" denied the request: Forbidden",
            ),
            (
                true,
                review(json!({"uid": "u", "patch": patch, "patchType": "JSONPatch"})),
                "400: admission webhook \"h.example.com\" denied the request without explanation",
            ),
        ] {
            let actual =
                match parse_decision("v1", "u", "h.example.com", mutating, body.to_string().as_bytes()) {
                    Err(error) => error,
                    Ok(WebhookDecision { denial: Some(status), .. }) => {
                        let reason = status.reason.map(|reason| format!(" {reason:?}")).unwrap_or_default();
                        format!("{}{reason}: {}", status.code, status.message)
                    }
                    Ok(WebhookDecision { patch: Some(_), .. }) => "yes, with a patch".to_owned(),
                    Ok(_) => "yes".to_owned(),
                };
            assert_eq!(actual, expected, "{body}");
        }

        let response = |response: Value| review(response).to_string();
        for (body, expected) in [
            (
                "<html>".to_owned(),
                "couldn't get version/kind; json parse error: json: cannot unmarshal string into Go value of type struct {",
            ),
            (
                "[]".to_owned(),
                "couldn't get version/kind; json parse error: json: cannot unmarshal array into Go value of type struct {",
            ),
            (
                response(json!({"allowed": "yes"})),
                "json: cannot unmarshal string into Go struct field AdmissionResponse.response.allowed of type bool",
            ),
            (
                response(json!({"status": "no"})),
                "json: cannot unmarshal string into Go struct field AdmissionResponse.response.status of type v1.Status",
            ),
            (response(json!({"patch": "***"})), "illegal base64 data at input byte 0"),
        ] {
            for mutating in [true, false] {
                let error = parse_decision("v1", "u", "h", mutating, body.as_bytes()).unwrap_err();
                assert!(error.starts_with(&format!("failed to call webhook: {expected}")), "{body}: {error}");
            }
        }

        // A sentence in `reason` is passed on unchanged.
        let friday = response(json!({"uid": "u", "allowed": false, "status": {"reason": "Not on a Friday"}}));
        let friday = parse_decision("v1", "u", "h", false, friday.as_bytes()).unwrap().denial.unwrap();
        assert_eq!(serde_json::to_value(friday).unwrap()["reason"], "Not on a Friday");

        // A `v1beta1` response needs neither a UID nor a patch type.
        let old = json!({"response": {"allowed": true, "patch": patch}}).to_string();
        assert!(parse_decision("v1beta1", "u", "h", true, old.as_bytes()).unwrap().patch.is_some());
    }

    #[test]
    fn denial_survives_nulls_and_an_unused_patch() {
        let status = json!({"code": 403, "message": "no", "reason": null, "details": {"causes": null}});
        for (response, expected_code) in [
            (json!({"allowed": null}), 400),
            (json!({"status": status}), 403),
            (json!({"status": status, "patch": base64("{")}), 403),
        ] {
            let body = json!({"kind": null, "response": response}).to_string();
            let decision = parse_decision("v1beta1", "u", "h", true, body.as_bytes()).unwrap();
            assert_eq!(decision.denial.map(|status| status.code), Some(expected_code), "{body}");
        }
    }
}
