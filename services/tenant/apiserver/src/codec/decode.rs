//! Decodes request bodies in any supported encoding and checks them against the kind that the URL implies.

use api_kinds::{MessageId, ResourceInfo};
use api_machinery::{Document, FieldPath, Gvk, Status, StatusReason, go};
use api_patch::{DecodedBody, PatchError, decode_strict, strict_error, syntax_error};
use api_wire::yaml::{self, ParsedYaml};
use bytes::Bytes;
use serde_json::Value;
use tenant_admission::WarningRecorder;
use tenant_client::PatchRequest;
use tenant_registry::{CrdSchema, FieldValidation, ResourceHandle};

use crate::codec::negotiate::{ContentType, MediaType};
use crate::codec::transcode;
use crate::request::context::ApiRequest;
use crate::request::options::WriteOptions;
use crate::transport::body::Body;

pub const JSON_PATCH: &str = "application/json-patch+json";
pub const MERGE_PATCH: &str = "application/merge-patch+json";
pub const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
pub const APPLY_PATCH: &str = "application/apply-patch+yaml";

/// The expected type of a request body.
#[derive(Clone, Copy)]
pub struct ExpectedType<'a> {
    pub kind: &'a Gvk,
    pub message: MessageId,
    /// The schema, for a custom resource.
    pub schema: Option<&'a CrdSchema>,
}

impl<'a> ExpectedType<'a> {
    /// Expects an object of `resource`.
    pub fn for_resource(resource: &'a ResourceHandle) -> ExpectedType<'a> {
        let schema = resource.custom().and_then(|custom| custom.schema());
        ExpectedType { schema, ..ExpectedType::built_in(resource) }
    }
    pub fn built_in(resource: &'a ResourceInfo) -> ExpectedType<'a> {
        ExpectedType { kind: &resource.gvk, message: resource.message, schema: None }
    }
    fn is_custom(&self) -> bool {
        self.message == api_kinds::kinds().custom()
    }
}

/// Reads and decodes the request's object. `validation` decides whether unknown and duplicate fields are
/// ignored, produce warnings or are rejected.
pub async fn object(
    call: &ApiRequest,
    body: Body,
    shape: &ExpectedType<'_>,
    validation: FieldValidation,
) -> Result<Document, Status> {
    let expected = shape.kind;
    let content_type = ContentType::parse(call.header("content-type"));
    let media = content_type.media()?;
    if media == MediaType::Protobuf && shape.is_custom() {
        let accepted = [MediaType::Json.content_type(), MediaType::Yaml.content_type()];
        return Err(Status::unsupported_media_type(&content_type.essence, &accepted));
    }
    let raw = call.read_body(body).await?;
    let body = to_json(media, &raw, expected).map_err(|cause| unrecognized(expected, &cause, &raw))?;
    decode(body, &raw, shape, validation, &call.warnings)
}

struct JsonBody {
    text: Bytes,
    /// The original YAML, whose duplicate keys are lost in the JSON.
    yaml: Option<ParsedYaml>,
}

fn to_json(media: MediaType, raw: &Bytes, expected: &Gvk) -> Result<JsonBody, String> {
    let text = match media {
        MediaType::Json => repair_unicode(raw.clone()),
        MediaType::Yaml => {
            let read = yaml::read(raw).map_err(|cause| cause.to_string())?;
            return Ok(JsonBody { text: read.value.to_string().into(), yaml: Some(read) });
        }
        MediaType::Protobuf => transcode::protobuf_to_json(raw, expected)?.into(),
    };
    Ok(JsonBody { text, yaml: None })
}

/// Repairs invalid Unicode, which Go tolerates.
fn repair_unicode(json: Bytes) -> Bytes {
    api_patch::replace_lone_surrogates(&json).map_or(json, Bytes::from)
}

fn decode(
    JsonBody { text: json, yaml }: JsonBody,
    raw: &Bytes,
    shape: &ExpectedType<'_>,
    validation: FieldValidation,
    warnings: &WarningRecorder,
) -> Result<Document, Status> {
    let expected = shape.kind;
    let given = parse_type_meta(&json).map_err(|why| unrecognized(expected, &why, raw))?;
    if shape.is_custom() && given.kind.is_empty() {
        let cause = format!("Object 'Kind' is missing in '{}'", String::from_utf8_lossy(&json));
        return Err(unrecognized(expected, &cause, raw));
    }
    let gvk = given.with_defaults(expected).map_err(|why| unrecognized(expected, &why, raw))?;
    let as_given = |cause: &str| {
        let (Gvk { kind, version, .. }, wanted) = (&gvk, &expected.kind);
        Status::bad_request(format!("{kind} in version {version:?} cannot be handled as a {wanted}: {cause}"))
    };
    if shape.is_custom() {
        // A custom object decodes with any kind. The kind is validated later, like a field.
        check_type(&Gvk { kind: expected.kind.clone(), ..gvk.clone() }, shape, &as_given)?;
    } else {
        check_type(&gvk, shape, &as_given)?;
    }
    let json = if *json == *b"null" { Bytes::from_static(b"{}") } else { json };
    let DecodedBody { mut document, strict_errors: mut problems } = decode_strict(shape.message, &json)
        .map_err(|cause| match cause {
            PatchError::Malformed(why) => as_given(&why),
            other => other.to_status(),
        })?;
    if let Some(schema) = shape.schema {
        problems.extend(schema.prune(&mut document).map_err(|cause| as_given(&cause))?);
    }
    match validation {
        FieldValidation::Ignore => {}
        FieldValidation::Warn => {
            let repeated = yaml.map(|read| read.duplicate_keys).unwrap_or_default();
            repeated.into_iter().chain(problems).for_each(|problem| warnings.add(problem));
        }
        FieldValidation::Strict => {
            problems.splice(..0, yaml.and_then(|read| read.strict_error()));
            if !problems.is_empty() {
                return Err(as_given(&strict_error(&problems)));
            }
        }
    }
    if shape.is_custom() && gvk.kind != expected.kind {
        let error =
            FieldPath::new("kind").invalid(gvk.kind.to_string(), format!("must be {}", expected.kind));
        return Err(Status::invalid(&expected.group, &gvk.kind, document.name(), &[error]));
    }
    document.set("apiVersion", expected.api_version());
    document.set("kind", expected.kind.to_string());
    Ok(document)
}

/// `apiVersion` and `kind` of a body, empty where they are not given.
#[derive(Default)]
struct TypeMeta {
    api_version: String,
    kind: String,
}

impl TypeMeta {
    /// Fills in missing values from `expected`.
    fn with_defaults(self, expected: &Gvk) -> Result<Gvk, String> {
        let TypeMeta { api_version, kind } = self;
        let api_version = api_version.strip_prefix('/').unwrap_or(&api_version);
        let kind = if kind.is_empty() { expected.kind.to_string() } else { kind };
        if api_version.is_empty() {
            return Ok(Gvk { kind: kind.into(), ..expected.clone() });
        }
        Gvk::parse(api_version, &kind).ok_or_else(|| format!("unexpected GroupVersion string: {api_version}"))
    }
}

/// Extracts `apiVersion` and `kind`. Errors use upstream's wording.
fn parse_type_meta(json: &[u8]) -> Result<TypeMeta, String> {
    let wrong = |why: String| format!("couldn't get version/kind; json parse error: {why}");
    let malformed = |cause: serde_json::Error| wrong(syntax_error(json).unwrap_or_else(|| cause.to_string()));
    if json.trim_ascii_start().first() != Some(&b'{') {
        return match serde_json::from_slice(json).map_err(malformed)? {
            Value::Null => Ok(TypeMeta::default()),
            other => Err(wrong(format!(
                "json: cannot unmarshal {} into Go value of type struct {{ APIVersion string \"json:\\\"apiVersion,omitempty\\\"\"; Kind string \"json:\\\"kind,omitempty\\\"\" }}",
                go::json_type(&other)
            ))),
        };
    }
    let RawTypeMeta(api_version, kind) = serde_json::from_slice(json).map_err(malformed)?;
    let text = |name: &str, value: Value| match value {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text),
        other => {
            let found = go::json_type(&other);
            Err(wrong(format!("json: cannot unmarshal {found} into Go struct field .{name} of type string")))
        }
    };
    Ok(TypeMeta { api_version: text("apiVersion", api_version)?, kind: text("kind", kind)? })
}

/// Raw `apiVersion` and `kind`. If a key is repeated, the last value wins.
struct RawTypeMeta(Value, Value);

impl<'de> serde::Deserialize<'de> for RawTypeMeta {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<RawTypeMeta, D::Error> {
        struct TypeMetaVisitor;
        impl<'de> serde::de::Visitor<'de> for TypeMetaVisitor {
            type Value = RawTypeMeta;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: serde::de::MapAccess<'de>>(
                self,
                mut members: A,
            ) -> Result<RawTypeMeta, A::Error> {
                let mut typed = RawTypeMeta(Value::Null, Value::Null);
                while let Some(name) = members.next_key::<std::borrow::Cow<'_, str>>()? {
                    match &*name {
                        "apiVersion" => typed.0 = members.next_value()?,
                        "kind" => typed.1 = members.next_value()?,
                        _ => drop(members.next_value::<serde::de::IgnoredAny>()?),
                    }
                }
                Ok(typed)
            }
        }
        from.deserialize_map(TypeMetaVisitor)
    }
}

/// Checks that the body's type matches the type that the URL implies.
fn check_type(gvk: &Gvk, shape: &ExpectedType<'_>, as_given: &dyn Fn(&str) -> Status) -> Result<(), Status> {
    let expected = shape.kind;
    let (version, wanted) = (gvk.api_version(), expected.api_version());
    if gvk == expected || (gvk.kind == expected.kind && is_alias(&version, expected)) {
        return Ok(());
    }
    let is_known = api_kinds::kinds().kind_message(gvk).is_some();
    if gvk.kind == expected.kind && (is_known || shape.is_custom()) {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({wanted})"
        )));
    }
    let Gvk { kind, version: of, .. } = gvk;
    Err(as_given(&if is_known {
        // The Go package of upstream's internal version of the kind.
        let group = expected.group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
        format!("converting ({of}.{kind}) to ({group}.{}): unknown conversion", expected.kind)
    } else {
        format!("no kind {kind:?} is registered for version {version:?} in scheme {SCHEME:?}")
    }))
}

/// The source location of upstream's scheme, which appears in its error messages.
const SCHEME: &str = "pkg/api/legacyscheme/scheme.go:30";

/// Returns true for kinds that are accepted under several API versions: Eviction and DeleteOptions.
fn is_alias(api_version: &str, expected: &Gvk) -> bool {
    matches!(
        (&*expected.kind, api_version),
        ("Eviction", "policy/v1beta1" | "policy/v1") | ("DeleteOptions", _)
    )
}

/// Builds upstream's error for a body whose kind cannot be determined.
fn unrecognized(expected: &Gvk, cause: &str, raw: &[u8]) -> Status {
    const SHOWN: usize = 30;
    let dots = if raw.len() > SHOWN { " ..." } else { "" };
    let start = &raw[..raw.len().min(SHOWN)];
    let shown = match raw.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => format!("{}{dots}", String::from_utf8_lossy(start)),
        Some(_) => {
            let hex: String = start.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{hex}{dots}")
        }
    };
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {}): {cause} ({shown})",
        expected.kind
    ))
}

/// Decodes `DeleteOptions` if the request has a body. Any group is accepted, because clients send their
/// resource's group.
pub async fn delete_options(call: &ApiRequest, body: Body) -> Result<Option<Value>, Status> {
    let raw = call.read_body(body).await?;
    if raw.is_empty() {
        return Ok(None);
    }
    let expected = Gvk::new("", "v1", "DeleteOptions");
    let media = ContentType::parse(call.header("content-type")).media()?;
    let json = to_json(media, &raw, &expected).map_err(Status::bad_request)?.text;
    let given = parse_type_meta(&json).map_err(Status::bad_request)?;
    let has_version = !given.api_version.is_empty();
    let gvk = given.with_defaults(&expected).map_err(Status::bad_request)?;
    if gvk.kind != expected.kind {
        let version = if has_version { gvk.api_version() } else { "meta.k8s.io/v1".to_owned() };
        let kind = &gvk.kind;
        return Err(Status::bad_request(if *kind == "Status" {
            format!("converting ({version}.{kind}) to (v1.DeleteOptions): unknown conversion")
        } else {
            format!(
                "no kind {kind:?} is registered for version {version:?} in scheme \"k8s.io/apimachinery/pkg/apis/meta/internalversion/scheme/register.go:27\""
            )
        }));
    }
    let json = if *json == *b"null" { Bytes::from_static(b"{}") } else { json };
    let kinds = api_kinds::kinds();
    let message = kinds.kind_message(&expected).map_or(kinds.custom(), |message| message.id);
    // Unknown fields are ignored here.
    let decoded = decode_strict(message, &json).map_err(|cause| match cause {
        PatchError::Malformed(why) => Status::bad_request(why),
        other => other.to_status(),
    })?;
    Ok(Some(decoded.document.into_value()))
}

/// Decodes a patch according to its content type.
pub async fn patch(
    call: &ApiRequest,
    body: Body,
    strategic: bool,
    options: &WriteOptions,
) -> Result<PatchRequest, Status> {
    let kind = ContentType::parse(call.header("content-type")).essence;
    let mut accepted = vec![JSON_PATCH, MERGE_PATCH];
    if strategic {
        accepted.push(STRATEGIC_PATCH);
    }
    accepted.push(APPLY_PATCH);
    if !accepted.contains(&kind.as_str()) {
        if !strategic {
            return Err(Status::unsupported_media_type(&kind, &accepted));
        }
        let mut status =
            Status::failure(415, StatusReason::UnsupportedMediaType, "415: Unsupported Media Type");
        status.details = Some(Default::default());
        return Err(status);
    }
    let raw = call.read_body(body).await?;
    if kind == APPLY_PATCH {
        let refuse = |cause: String| Status::bad_request(format!("error decoding YAML: {cause}"));
        let unread = |cause: &dyn std::fmt::Display| format!("error converting YAML to JSON: {cause}");
        let read = yaml::read(&raw).map_err(|cause| refuse(unread(&cause)))?;
        match (options.field_validation, read.strict_error()) {
            (FieldValidation::Warn, _) => {
                read.duplicate_keys.iter().for_each(|key| call.warnings.add(key.clone()))
            }
            (FieldValidation::Strict, Some(why)) => {
                return Err(Status::bad_request(format!("error strict decoding YAML: {}", unread(&why))));
            }
            _ => {}
        }
        let document = match read.value {
            Value::Null => Value::Object(Default::default()),
            document @ Value::Object(_) => document,
            other => {
                let why = not_an_object(&other);
                return Err(refuse(format!("error unmarshaling JSON: while decoding JSON: {why}")));
            }
        };
        let manager = options.field_manager.clone().unwrap_or_default();
        return Ok(PatchRequest::Apply { document, manager, force: options.force });
    }
    let strategic = kind == STRATEGIC_PATCH;
    let refuse = |why: String| {
        Status::bad_request(if strategic { why } else { format!("error decoding patch: {why}") })
    };
    let (value, duplicates) = api_patch::parse(&repair_unicode(raw)).map_err(refuse)?;
    if kind == JSON_PATCH {
        let operations = operations(value).map_err(refuse)?;
        if operations.len() > MAX_PATCH_OPERATIONS {
            return Err(Status::too_large(format!(
                "The allowed maximum operations in a JSON patch is {MAX_PATCH_OPERATIONS}, got {}",
                operations.len()
            )));
        }
        return Ok(PatchRequest::Json(Value::Array(operations)));
    }
    let changes = match value {
        Value::Null if strategic => Value::Object(Default::default()),
        Value::Null => return Err(Status::bad_request("Invalid JSON Patch")),
        changes @ Value::Object(_) => changes,
        other => return Err(refuse(not_an_object(&other))),
    };
    match options.field_validation {
        FieldValidation::Warn => duplicates.into_iter().for_each(|problem| call.warnings.add(problem)),
        FieldValidation::Strict if !duplicates.is_empty() => {
            let shown = go::format_value(&changes);
            let error = FieldPath::new("patch").invalid(shown, strict_error(&duplicates));
            return Err(Status::invalid("", "", "", &[error]));
        }
        _ => {}
    }
    Ok(if strategic { PatchRequest::Strategic(changes) } else { PatchRequest::Merge(changes) })
}

/// Upstream's bound on operations in one JSON patch.
const MAX_PATCH_OPERATIONS: usize = 10_000;

fn operations(patch: Value) -> Result<Vec<Value>, String> {
    let wrong = |found: &Value, wanted: &str| {
        format!("json: cannot unmarshal {} into Go value of type {wanted}", go::json_type(found))
    };
    match patch {
        Value::Null => Ok(Vec::new()),
        Value::Array(all) => match all.iter().find(|one| !one.is_object()) {
            Some(other) => Err(wrong(other, "handlers.jsonPatchOp")),
            None => Ok(all),
        },
        other => Err(wrong(&other, "[]handlers.jsonPatchOp")),
    }
}

fn not_an_object(found: &Value) -> String {
    format!("json: cannot unmarshal {} into Go value of type map[string]interface {{}}", go::json_type(found))
}

pub fn is_apply(call: &ApiRequest) -> bool {
    ContentType::parse(call.header("content-type")).essence == APPLY_PATCH
}
