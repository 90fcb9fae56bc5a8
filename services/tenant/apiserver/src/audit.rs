//! Builds the audit events (`audit.k8s.io/v1`) of a request. Start at [`RequestAudit::begin`].
//!
//! The last event is written when its [`RequestAudit`] is dropped, so a client cannot avoid it by disconnecting. A
//! client can choose the names in its certificate, so [`AuditSender`] rests on the kind and the origin of the
//! credential.
//!
//! Not here: the policy and the storage, which the host provides as an [`AuditBackend`].
//!
//! Upstream: `apiserver/pkg/endpoints/filters/audit.go`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use api_audit::{AuditLevel, AuditPolicy, AuditStage, AuditedRequest, AuditedResource};
use api_machinery::{Status, truncate_text};
use base_clock::SharedClock;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tenant_admission::AuditAnnotations;
use tenant_auth::{CredentialChain, CredentialKind};
use tenant_client::UserInfo;
use tenant_request_budget::estimate;

use crate::control_plane::ControlPlane;
use crate::history::HISTORY_PREFIX;
use crate::request::info::{RequestInfo, ResourcePath};
use crate::request::query::QueryParams;
use crate::transport::body::{self, Body, BodyError, Request, Response};
use crate::transport::connection::ClientAddress;

/// Carries the name in a request's body from the decoder to the event. It is not recorded as an annotation.
pub(crate) const OBJECT_NAME: &str = "object-name";
pub(crate) const DECISION: &str = "authorization.k8s.io/decision";
/// The audit annotation with the revision that a request wrote, or `FIRST-LAST` if it wrote several times.
pub const REVISION_ANNOTATION: &str = "audit.roadstead.dev/revision";
/// The audit annotation with the users from whom the request's credential is derived, separated by `, `.
pub const ORIGIN_ANNOTATION: &str = "audit.roadstead.dev/origin";
/// The audit annotation with the names of the objects that a `deletecollection` has reached, as a JSON array. It is
/// absent if there were too many.
const DELETED_ANNOTATION: &str = "audit.roadstead.dev/deleted";
const CREDENTIAL_ANNOTATION: &str = "audit.roadstead.dev/credential";
/// Webhooks and admission policies cannot set the annotations with this prefix.
const OWN_ANNOTATION_PREFIX: &str = "audit.roadstead.dev/";
const TRUNCATED: &str = "audit.k8s.io/truncated";

/// `serde_json` gives a special meaning to keys with this prefix, and readers could not parse an event that has one.
const RESERVED_KEY_PREFIX: &str = "$serde_json::";

/// Larger bodies are left out. Upstream's limit for a whole event, if it is enabled, is 100 KiB.
const MAX_BODY_BYTES: usize = 128 << 10;
/// Limit on the estimated size of a decoded body, which is outside of the request's memory reservation.
const MAX_DECODED_BYTES: usize = 8 << 20;
/// Readers must be able to parse every event, and common JSON parsers stop at a depth of 128.
const MAX_BODY_DEPTH: usize = 100;
/// Limits on text that a client controls. With them, an event stays below 1 MiB.
const MAX_NAME_BYTES: usize = 512;
const MAX_TEXT_BYTES: usize = 8 << 10;
const MAX_ANNOTATION_BYTES: usize = 32 << 10;
const MAX_DELETED_BYTES: usize = 128 << 10;
/// The number of groups that remain of a user who exceeds [`MAX_TEXT_BYTES`].
const MAX_GROUPS: usize = 16;

/// The code of a request whose client left before the response. The request may have taken effect.
const CLIENT_CLOSED: u16 = 499;

/// The audit policy and the destination of a cluster's events. Both methods run during requests, and must not block.
pub trait AuditBackend: Send + Sync {
    /// Returns the parts of the request to record, or `None` for the level `None`.
    fn scope(&self, user: &UserInfo, info: &RequestInfo) -> Option<AuditScope>;
    /// Takes one event, as JSON on one line whose last member is the object `annotations`.
    fn write(&self, event: &str, sender: &AuditSender);
}

/// The party that has caused an event, from general to specific. A backend uses it to divide limited space.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditSender {
    /// One of a few fixed names, such as `people` or `service accounts`.
    pub class: &'static str,
    /// The user from whom the credential is derived, or else a service account's namespace, or else `user`.
    pub owner: String,
    /// The authenticated user, even under impersonation.
    pub user: String,
    /// True if the request has no credential that the cluster recognizes.
    pub is_anonymous: bool,
    /// True if the request was refused. An anonymous request counts as refused until its response is known.
    pub is_refused: bool,
}

impl AuditSender {
    fn new(user: &UserInfo, chain: &CredentialChain) -> AuditSender {
        let origin = chain.origins().first().map(|origin| origin.credential.user.as_str());
        let is_person = origin.is_some() || chain.issued_by_manager().is_some();
        let (class, fallback_owner) = match chain.kind {
            CredentialKind::Anonymous => ("anonymous", None),
            CredentialKind::UserToken => ("people", None),
            CredentialKind::ClientCertificate if is_person => ("people", None),
            CredentialKind::ClientCertificate => match chain.requester() {
                Some(requester) => ("other certificates", Some(requester)),
                None => ("nodes", None),
            },
            CredentialKind::ServiceAccountToken => ("service accounts", user.name.split(':').nth(2)),
            CredentialKind::JoinToken => ("join tokens", None),
            CredentialKind::OidcToken | CredentialKind::FrontProxy => ("external users", None),
            CredentialKind::InProcess => ("control plane", None),
        };

        let is_anonymous = chain.kind == CredentialKind::Anonymous;
        let name = if is_anonymous { "system:anonymous" } else { user.name.as_str() };
        let owner = short(origin.or(fallback_owner).unwrap_or(name)).into_owned();
        AuditSender { class, owner, user: short(name).into_owned(), is_anonymous, is_refused: is_anonymous }
    }
}

/// The policy's decision about a request. The default is the level `Metadata` at all stages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AuditScope {
    pub request_object: bool,
    pub response_object: bool,
    pub omit_managed_fields: bool,
    /// In the order `RequestReceived`, `ResponseStarted`, `ResponseComplete`, `Panic`.
    pub omitted_stages: [bool; 4],
}

impl AuditScope {
    /// Returns what `policy` records of a request, or `None` for the level `None`.
    pub fn for_request(policy: &AuditPolicy, user: &UserInfo, info: &RequestInfo) -> Option<AuditScope> {
        use AuditStage::{Panic, RequestReceived, ResponseComplete, ResponseStarted};

        let resource = info.resource.as_ref().map(|target| AuditedResource {
            group: &target.group,
            resource: &target.resource,
            subresource: &target.subresource,
            namespace: &target.namespace,
            name: &target.name,
        });
        let request = AuditedRequest {
            user: &user.name,
            groups: &user.groups,
            verb: &info.verb,
            path: &info.path,
            resource,
        };

        let rule = policy.rule_for(&request)?;
        Some(AuditScope {
            request_object: rule.level >= AuditLevel::Request,
            response_object: rule.level == AuditLevel::RequestResponse,
            omit_managed_fields: rule.omit_managed_fields == Some(true),
            omitted_stages: [RequestReceived, ResponseStarted, ResponseComplete, Panic]
                .map(|stage| rule.omit_stages.contains(&stage)),
        })
    }

    /// Returns the scope that records all that either of the two does.
    fn union(self, other: AuditScope) -> AuditScope {
        AuditScope {
            request_object: self.request_object || other.request_object,
            response_object: self.response_object || other.response_object,
            omit_managed_fields: self.omit_managed_fields && other.omit_managed_fields,
            omitted_stages: std::array::from_fn(|stage| {
                self.omitted_stages[stage] && other.omitted_stages[stage]
            }),
        }
    }
}

#[derive(Debug, Clone, Copy, Serialize)]
enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// The start of a body, up to one byte more than [`MAX_BODY_BYTES`].
type BodyCopy = Arc<Mutex<Vec<u8>>>;

/// The audit state of one request.
pub(crate) struct RequestAudit {
    backend: Arc<dyn AuditBackend>,
    clock: SharedClock,
    scope: AuditScope,
    /// The JSON members that all stages share, after the opening brace.
    head: Vec<u8>,
    target: Option<ResourcePath>,
    sender: AuditSender,
    credential: CredentialKind,
    /// The value of [`ORIGIN_ANNOTATION`].
    origin: Option<String>,
    is_long_running: bool,
    deletes_collection: bool,
    last_stage: Stage,
    code: u16,
    failure: Option<Value>,
    /// The annotations of a request that is canceled are still in `recorder`.
    recorder: AuditAnnotations,
    annotations: BTreeMap<String, String>,
    request_body: Option<BodyCopy>,
    response_body: Option<BodyCopy>,
}

/// The sender of a request. `user` is the impersonated user, if there is an `impersonator`.
#[derive(Clone, Copy)]
pub(crate) struct AuditedUsers<'a> {
    pub(crate) user: &'a UserInfo,
    pub(crate) impersonator: Option<&'a UserInfo>,
    pub(crate) chain: &'a CredentialChain,
}

impl RequestAudit {
    /// Writes the `RequestReceived` event, and starts to copy the request's body if the policy asks for it. Returns
    /// `None` if the request is not audited. As in upstream, the policy sees the authenticated user.
    ///
    /// The policy also sees the users from whom the credential is derived, and the request inside of a view of the
    /// past. Choosing a name or a URL that the policy leaves out therefore avoids no event.
    pub(crate) fn begin(
        plane: &ControlPlane,
        request: &mut Request,
        info: &RequestInfo,
        id: &str,
        users: AuditedUsers<'_>,
        recorder: &AuditAnnotations,
    ) -> Option<Box<RequestAudit>> {
        let backend = plane.audit.get()?;
        let sender = users.impersonator.unwrap_or(users.user);
        let origins = origin_users(users.chain);
        let historical = historical_request(request, info);
        let requests = [Some(info), historical.as_ref()];
        let scopes = std::iter::once(sender).chain(&origins).flat_map(|user| {
            requests.into_iter().flatten().filter_map(move |request| backend.scope(user, request))
        });
        let mut scope = scopes.reduce(AuditScope::union)?;

        let is_long_running = info.is_long_running();
        if is_long_running || info.resource.as_ref().is_none_or(has_secrets) {
            (scope.request_object, scope.response_object) = (false, false);
        }
        let level = match (scope.request_object, scope.response_object) {
            (_, true) => "RequestResponse",
            (true, false) => "Request",
            (false, false) => "Metadata",
        };

        let mut head = Vec::with_capacity(512);
        head.extend_from_slice(br#"{"kind":"Event","apiVersion":"audit.k8s.io/v1""#);
        add(&mut head, "level", &level);
        add(&mut head, "auditID", &id);
        let uri = request.uri().path_and_query().map_or("", |uri| uri.as_str());
        let is_anonymous = users.chain.kind == CredentialKind::Anonymous;
        let max_uri_bytes = if is_anonymous { MAX_NAME_BYTES } else { MAX_TEXT_BYTES };
        add(&mut head, "requestURI", &truncate_text(uri, max_uri_bytes));
        add(&mut head, "verb", &short(&info.verb));

        add_user(&mut head, "user", sender);
        if users.impersonator.is_some() {
            add_user(&mut head, "impersonatedUser", users.user);
        }
        if let Some(ClientAddress(address)) = request.extensions().get::<ClientAddress>() {
            add(&mut head, "sourceIPs", &[address.to_canonical()]);
        }
        if let Some(agent) = request.headers().get(http::header::USER_AGENT) {
            add(&mut head, "userAgent", &short(&String::from_utf8_lossy(agent.as_bytes())));
        }
        add(&mut head, "requestReceivedTimestamp", &format!("{:.6}", plane.clock.now()));

        let mut origin_names: Vec<_> = origins.iter().map(|user| short(&user.name)).collect();
        origin_names.dedup();
        let audit = Box::new(RequestAudit {
            backend: backend.clone(),
            clock: plane.clock.clone(),
            scope,
            head,
            target: historical.as_ref().unwrap_or(info).resource.clone(),
            sender: AuditSender::new(sender, users.chain),
            credential: users.chain.kind,
            origin: (!origin_names.is_empty()).then(|| origin_names.join(", ")),
            is_long_running,
            deletes_collection: info.verb == "deletecollection",
            last_stage: Stage::ResponseComplete,
            code: CLIENT_CLOSED,
            failure: None,
            recorder: recorder.clone(),
            annotations: BTreeMap::new(),
            request_body: scope.request_object.then(BodyCopy::default),
            response_body: scope.response_object.then(BodyCopy::default),
        });

        audit.write(Stage::RequestReceived);
        if let Some(copy) = audit.request_body.clone() {
            let body = std::mem::replace(request.body_mut(), body::empty());
            *request.body_mut() = CopiedBody { body, copy }.boxed_unsync();
        }
        Some(audit)
    }

    /// Records the request's error.
    pub(crate) fn fail(&mut self, status: &Status) {
        let mut failure = json!({"metadata": {}, "status": "Failure", "code": status.code});
        if let Some(reason) = &status.reason {
            failure["reason"] = json!(reason);
        }
        // A message may quote the object. A path under `/history/` may also refer to a Secret.
        if self.target.as_ref().is_some_and(|target| !has_secrets(target)) {
            failure["message"] = json!(truncate_text(&status.message, MAX_TEXT_BYTES));
        }
        self.failure = Some(failure);
    }

    pub(crate) fn record_panic(&mut self) {
        self.last_stage = Stage::Panic;
    }

    /// Writes the last event, or leaves that to the end of the response's body.
    pub(crate) fn finish(mut self: Box<Self>, mut response: Response) -> Response {
        self.code = response.status().as_u16();
        self.sender.is_refused = response.status().is_client_error();
        self.annotations = self.recorder.take();
        if let Some(copy) = self.response_body.clone() {
            response = response.map(|body| CopiedBody { body, copy }.boxed_unsync());
        } else if self.is_long_running {
            self.write(Stage::ResponseStarted);
        } else {
            return response;
        }
        response.map(|body| {
            body::with_chunk_observer(body, move |_| {
                let _held = &self;
            })
        })
    }

    fn write(&self, stage: Stage) {
        if self.scope.omitted_stages[stage as usize] {
            return;
        }

        let mut event = Vec::with_capacity(self.head.len() + 512);
        event.extend_from_slice(&self.head);
        add(&mut event, "stage", &stage);
        add(&mut event, "stageTimestamp", &format!("{:.6}", self.clock.now()));

        if let Some(target) = &self.target {
            let generated_name = self.recorder.generated_name();
            let name = generated_name
                .as_ref()
                .or(self.annotations.get(OBJECT_NAME))
                .filter(|_| target.name.is_empty());
            let reference = ObjectReference {
                resource: short(&target.resource),
                namespace: short(&target.namespace),
                name: short(name.unwrap_or(&target.name)),
                api_group: short(&target.group),
                api_version: short(&target.version),
                subresource: short(&target.subresource),
            };
            add(&mut event, "objectRef", &reference);
        }

        let revisions = self.recorder.revisions();
        let revisions = revisions
            .map(|(first, last)| if first == last { first.to_string() } else { format!("{first}-{last}") });
        let deleted = self.deletes_collection.then(|| self.recorder.deleted_names()).flatten();
        let deleted =
            deleted.map(|names| json!(names.iter().map(|name| short(name)).collect::<Vec<_>>()).to_string());
        let deleted = deleted.filter(|text| text.len() <= MAX_DELETED_BYTES);
        let mut annotations = BTreeMap::new();
        if !matches!(stage, Stage::RequestReceived) {
            annotations.extend(deleted.as_deref().map(|text| (DELETED_ANNOTATION, text)));
            self.add_outcome(&mut event, &mut annotations);
        }
        annotations.extend(revisions.as_deref().map(|text| (REVISION_ANNOTATION, text)));
        annotations.insert(CREDENTIAL_ANNOTATION, self.credential.as_str());
        annotations.extend(self.origin.as_deref().map(|text| (ORIGIN_ANNOTATION, text)));
        add(&mut event, "annotations", &annotations);
        event.push(b'}');

        let Ok(mut event) = String::from_utf8(event) else { return };
        if event.contains(RESERVED_KEY_PREFIX) {
            event = event.replace(RESERVED_KEY_PREFIX, "$serde_json…");
        }
        self.backend.write(&event, &self.sender);
    }

    fn add_outcome<'a>(&'a self, event: &mut Vec<u8>, annotations: &mut BTreeMap<&'a str, &'a str>) {
        match &self.failure {
            Some(failure) => add(event, "responseStatus", failure),
            None => {
                event.extend(format!(r#","responseStatus":{{"metadata":{{}},"code":{}}}"#, self.code).bytes())
            }
        }

        for (name, copy) in [("requestObject", &self.request_body), ("responseObject", &self.response_body)] {
            let bytes = copy.as_ref().map(|copy| std::mem::take(&mut *copy.lock())).unwrap_or_default();
            if bytes.is_empty() {
                continue;
            }
            match decode(&bytes, self.scope.omit_managed_fields) {
                Some(object) => add(event, name, &object),
                None => annotations.extend([(TRUNCATED, "true")]),
            }
        }

        if self.code < 400 {
            annotations.insert(DECISION, "allow");
        }

        let mut total_bytes = 0;
        for (key, value) in &self.annotations {
            // A webhook's patch is a part of the object.
            let is_patch = key.starts_with("patch.webhook.admission.k8s.io/");
            // Webhooks and admission policies can copy any field of a Secret into their annotations.
            let may_quote_secret = self.target.as_ref().is_some_and(has_secrets) && key != DECISION;
            let is_reserved = key == OBJECT_NAME || key.starts_with(OWN_ANNOTATION_PREFIX);
            if is_reserved || may_quote_secret || (is_patch && !self.scope.request_object) {
                continue;
            }

            if total_bytes + key.len() + value.len() > MAX_ANNOTATION_BYTES {
                annotations.insert(TRUNCATED, "true");
                continue;
            }
            total_bytes += key.len() + value.len();
            annotations.insert(key.as_str(), value.as_str());
        }
    }
}

impl Drop for RequestAudit {
    fn drop(&mut self) {
        self.annotations.append(&mut self.recorder.take());
        // A request can write before its client leaves, or before it fails.
        self.sender.is_refused &= self.recorder.revisions().is_none();
        self.write(self.last_stage);
    }
}

impl ControlPlane {
    /// Starts auditing. Only the first call has an effect.
    pub fn set_audit_backend(&self, backend: Arc<dyn AuditBackend>) {
        self.audit.get_or_init(|| backend);
    }

    /// Returns the recent errors of the cluster's webhooks, scheduler and controllers on this replica.
    pub fn error_log(&self) -> &tenant_client::ErrorLog {
        &self.metrics.webhooks.error_log
    }

    /// Records a write that a client in this process has made, as if it had sent `method` to `path`.
    pub(crate) fn audit_write(
        &self,
        user: &UserInfo,
        recorder: &AuditAnnotations,
        method: http::Method,
        path: &str,
    ) {
        if self.audit.get().is_none() {
            return;
        }
        let Ok(mut request) = http::Request::builder().method(method).uri(path).body(body::empty()) else {
            return;
        };
        let info = RequestInfo::parse(request.method(), path, &Default::default());
        let id = uuid::Uuid::new_v4().to_string();
        let chain = CredentialChain::of_kind(CredentialKind::InProcess);
        let users = AuditedUsers { user, impersonator: None, chain: &chain };
        if let Some(audit) = RequestAudit::begin(self, &mut request, &info, &id, users, recorder) {
            drop(audit.finish(Response::new(body::empty())));
        }
    }
}

/// Returns the users from whom the credential is derived.
fn origin_users(chain: &CredentialChain) -> Vec<UserInfo> {
    let holders = chain.origins().iter().map(|origin| origin.holder());
    let requester = chain.requester().map(|name| {
        match name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':')) {
            Some((namespace, account)) => UserInfo::service_account(namespace, account),
            None => UserInfo::component(name),
        }
    });
    holders.chain(requester).collect()
}

/// Returns the request that follows `/history/REVISION` in the URL, if there is one.
fn historical_request(request: &Request, info: &RequestInfo) -> Option<RequestInfo> {
    let rest = info.path.strip_prefix(HISTORY_PREFIX)?;
    let path = &rest[rest.find('/')?..];
    Some(RequestInfo::parse(request.method(), path, &QueryParams::parse(request.uri().query())))
}

/// Returns true if the bodies of requests for `target` contain credentials.
fn has_secrets(target: &ResourcePath) -> bool {
    matches!(target.resource.as_str(), "secrets" | "tokenreviews") || target.subresource == "token"
}

fn short(text: &str) -> Cow<'_, str> {
    truncate_text(text, MAX_NAME_BYTES)
}

/// Appends a member to an unfinished JSON object that already has one.
fn add(event: &mut Vec<u8>, name: &str, value: &impl Serialize) {
    for part in [",\"", name, "\":"] {
        event.extend_from_slice(part.as_bytes());
    }
    // This cannot fail, because the output is in memory and all keys are strings.
    let _ = serde_json::to_writer(event, value);
}

fn add_user(event: &mut Vec<u8>, name: &str, user: &UserInfo) {
    #[derive(Serialize)]
    struct UserReference<'a> {
        username: Cow<'a, str>,
        #[serde(skip_serializing_if = "str::is_empty")]
        uid: Cow<'a, str>,
        groups: &'a [String],
        #[serde(skip_serializing_if = "Option::is_none")]
        extra: Option<&'a BTreeMap<String, Vec<String>>>,
    }
    let start = event.len();
    let extra = Some(&user.extra).filter(|extra| !extra.is_empty());
    let reference =
        UserReference { username: short(&user.name), uid: short(&user.uid), groups: &user.groups, extra };
    add(event, name, &reference);
    if event.len() - start > MAX_TEXT_BYTES {
        event.truncate(start);
        let groups = user.groups.iter().take(MAX_GROUPS).map(|group| short(group).into_owned());
        let groups: Vec<String> = groups.chain(["…".to_owned()]).collect();
        add(event, name, &UserReference { groups: &groups, extra: None, ..reference });
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ObjectReference<'a> {
    resource: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    api_group: Cow<'a, str>,
    api_version: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    subresource: Cow<'a, str>,
}

/// Decodes a body in any of the API's encodings. Returns `None` if it is too large, or must not be recorded.
fn decode(bytes: &[u8], omit_managed_fields: bool) -> Option<Value> {
    let fits = |decoded_bytes: usize| bytes.len() <= MAX_BODY_BYTES && decoded_bytes <= MAX_DECODED_BYTES;
    let mut object: Value = if bytes.starts_with(b"k8s\0") {
        fits(estimate::protobuf_bytes(bytes)).then(|| api_wire::protobuf::decode(bytes, None))?.ok()?.1
    } else if let Ok(object) = fits(estimate::json_bytes(bytes)).then(|| base_json::from_slice(bytes))? {
        object
    } else {
        fits(estimate::yaml_bytes(bytes)).then(|| api_wire::yaml::read(bytes))?.ok()?.value
    };

    // A client may send a Secret to the wrong URL.
    if !(object.is_object() || object.is_array())
        || object["kind"] == "Secret"
        || depth(&object) > MAX_BODY_DEPTH
    {
        return None;
    }

    if omit_managed_fields {
        remove_managed_fields(&mut object);
        object
            .get_mut("items")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
            .for_each(remove_managed_fields);
    }
    Some(object)
}

fn remove_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

struct CopiedBody {
    body: Body,
    copy: BodyCopy,
}

impl http_body::Body for CopiedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            let mut copy = self.copy.lock();
            let room = MAX_BODY_BYTES + 1 - copy.len();
            copy.extend_from_slice(&data[..data.len().min(room)]);
        }
        polled
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
