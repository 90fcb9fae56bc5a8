//! One call of one webhook, and what its failure is called.

use api_machinery::{Document, Status};
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, LOCATION, USER_AGENT};
use serde_json::Value;
use tenant_outbound::{Limits, Outbound};
use tokio::time::Instant;

use super::hook::Hook;
use super::review;
use crate::attributes::Attributes;
use crate::matching::Matched;

/// Of an answer: a patch may replace the largest object there is, in base64.
const RESPONSE_BYTES: usize = 8 * 1024 * 1024;

/// Of a question: an object that one webhook after the other makes larger is shown to no more of them.
const REQUEST_BYTES: usize = 16 * 1024 * 1024;
/// Of an error's text that is passed on.
const TEXT_BYTES: usize = 2048;

#[derive(Debug)]
pub(crate) enum Failure {
    /// There was no usable answer: the failure policy decides. The code is what it is counted under.
    Calling { code: u16, why: String },
    /// The webhook said no.
    Refused(Box<Status>),
    /// The request is none for it, or what it wants cannot be done.
    Unfit(Box<Status>),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::Unfit(Box::new(status))
    }
}

impl Failure {
    pub(crate) fn into_status(self, hook: &str) -> Status {
        match self {
            Failure::Calling { why, .. } => {
                Status::internal(format!("failed calling webhook {hook:?}: {why}"))
            }
            Failure::Refused(status) | Failure::Unfit(status) => *status,
        }
    }
}

/// Asks; gives the operations to patch the object with. Warnings and annotations are noted on the request.
pub(crate) async fn call(
    outbound: &dyn Outbound,
    hook: &Hook,
    attributes: &Attributes<'_>,
    matched: &Matched,
    object: Option<&Document>,
    old: Option<&Document>,
    mutating: bool,
) -> Result<Option<Value>, Failure> {
    if attributes.dry_run && !hook.dry_runs {
        let why = format!("admission webhook {:?} does not support dry run", hook.name);
        return Err(Status::bad_request(why).into());
    }
    let Some(version) = hook.version else {
        let why = "could not create admission objects: webhook does not accept known AdmissionReview versions (v1, v1beta1)";
        return Err(Failure::Calling { code: 400, why: why.to_owned() });
    };
    let to = hook.destination.as_ref().map_err(|cause| Failure::Calling {
        code: 500,
        why: format!("could not get REST client: {cause}"),
    })?;
    let left = attributes.options.until.map(|until| until.saturating_duration_since(Instant::now()));
    let timeout = left.map_or(hook.timeout, |left| left.min(hook.timeout));
    let target = to.target(&format!("timeout={}s", timeout.as_secs_f64().ceil()));
    let unusable = |why: String| Failure::Calling { code: 503, why };
    let failed = |cause: &dyn std::fmt::Display| {
        unusable(format!("failed to call webhook: Post \"{}{target}\": {cause}", to.base()))
    };
    let Some(pass) = hook.breaker.enter().await else {
        return Err(failed(
            &"context deadline exceeded (the webhook has timed out repeatedly, so only one request at a \
             time may call it)",
        ));
    };
    let uid = uuid::Uuid::new_v4().to_string();
    let body = review::request(version, &uid, attributes, matched, object, old);
    if body.len() > REQUEST_BYTES {
        return Err(failed(&format!("the request is too large ({} bytes)", body.len())));
    }
    let request = http::Request::post(&target)
        .header(CONTENT_TYPE, "application/json")
        .header(ACCEPT, "application/json, */*")
        .header(USER_AGENT, "kube-apiserver-admission")
        .body(Bytes::from(body))
        .map_err(|cause| failed(&cause))?;
    let limits = Limits { timeout, response_bytes: RESPONSE_BYTES };
    let response = match outbound.call(to, request, limits).await {
        Ok(response) => {
            pass.answered();
            response
        }
        Err(cause) => {
            if cause.is_timeout() {
                pass.timed_out()
            } else {
                pass.answered()
            }
            return Err(failed(&cause));
        }
    };
    let code = response.status().as_u16();
    if !(200..=206).contains(&code) {
        let said = in_clients_words(&response);
        return Err(Failure::Calling { code, why: format!("failed to call webhook: {said}") });
    }
    if response.body().is_empty() {
        let media = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let media = media.unwrap_or_default();
        return Err(unusable(format!(
            "failed to call webhook: 0-length response with status code: {code} and content type: {media}"
        )));
    }
    let verdict = review::verdict(version, &uid, &hook.name, mutating, response.body()).map_err(unusable)?;
    for (key, value) in verdict.annotations {
        attributes.annotations.add(format!("{}/{key}", hook.name), value);
    }
    for warning in verdict.warnings {
        attributes.warnings.add(warning);
    }
    match verdict.refusal {
        Some(status) => Err(Failure::Refused(Box::new(status))),
        None => Ok(verdict.patch),
    }
}

/// What upstream's client makes of an answer that is no success.
/// Facts: `apimachinery/pkg/api/errors`, `NewGenericServerResponse`; `client-go/rest/request.go`.
pub fn in_clients_words(answer: &http::Response<Bytes>) -> String {
    let (code, body) = (answer.status().as_u16(), answer.body());
    let header = |name| answer.headers().get(name).and_then(|value| value.to_str().ok());
    if (300..400).contains(&code) && header(LOCATION).is_some() {
        return format!("the webhook responded with a redirect ({code}), which is not followed");
    }
    if let Ok(status) = serde_json::from_slice::<Value>(body)
        && status["kind"] == "Status"
        && let Some(message) = status["message"].as_str().filter(|message| !message.is_empty())
    {
        return message.to_owned();
    }
    // Enough to recognise an error page by, of what says that it is text.
    let is_text = header(CONTENT_TYPE).is_none_or(|media| media.is_empty() || media.starts_with("text/"));
    let text = String::from_utf8_lossy(&body[..body.len().min(TEXT_BYTES)]);
    let said = if is_text { text.trim() } else { "unknown" };
    match code {
        400 => "the server rejected our request for an unknown reason".to_owned(),
        401 => "the server has asked for the client to provide credentials".to_owned(),
        403 | 415 => said.to_owned(),
        404 => "the server could not find the requested resource".to_owned(),
        405 => "the server does not allow this method on the requested resource".to_owned(),
        406 if matches!(said, "" | "unknown") => {
            "the server was unable to respond with a content type that the client supports".to_owned()
        }
        406 => said.to_owned(),
        409 => "the server reported a conflict".to_owned(),
        422 => "the server rejected our request due to an error in our request".to_owned(),
        429 => "the server has received too many requests and has asked us to try again later".to_owned(),
        503 => "the server is currently unable to handle the request".to_owned(),
        504 => "the server was unable to return a response in the time allotted, but may still be processing the request"
            .to_owned(),
        500.. => format!("an error on the server ({said:?}) has prevented the request from succeeding"),
        _ => format!("the server responded with the status code {code} but did not return more information"),
    }
}
