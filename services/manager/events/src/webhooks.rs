//! Sends an organization's events to its webhooks, signed as in <https://www.standardwebhooks.com>.
//!
//! [`publish`] queues an event in the database, and `run` delivers it at least once. A slow receiver only falls
//! behind.
//!
//! Not here: creating and changing webhooks (`rest/webhooks.rs`), and Kubernetes audit events (`audit_sinks`).

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use base_clock::Timestamp;
use base_ids::{OperationId, OrgId};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleet_model::webhook::{Webhook, WebhookEventType};
use fleet_model::{OperationState, SecretString};
use futures::future::BoxFuture;
use http::{Request, header};
use manager_core::encrypted_secret::EncryptedSecret;
use manager_core::parties::party_of;
use manager_core::problem::ApiError;
use manager_core::runner::TaskRunner;
use manager_core::time::saturating_add;
use manager_core::{CoreState, secret};
use manager_db::{DbError, Document, DocumentOwner, PendingEvent};
use manager_shares::{Job, Party, ShareLimiter};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tenant_outbound::{CallLimits, OutboundError};

/// Marks a secret whose key is encoded in base64.
const SECRET_PREFIX: &str = "whsec_";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for one request, and size limit for its response, which is ignored.
const SEND_LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(10), response_bytes: 64 << 10 };
/// A refused address is reported at once, so a slow server need not delay the caller.
const PROBE_LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(2), ..SEND_LIMITS };
/// The delay doubles after each failure. With these values, an event is tried for about a day.
const FIRST_RETRY_DELAY_MS: i64 = 5000;
const MAX_RETRY_DELAY_MS: i64 = 3600 * 1000;
const MAX_ATTEMPTS: u32 = 34;
/// A dropped event marks this much of the future too, so that a full queue does not cause a write for each event.
const DROP_WINDOW: Duration = Duration::from_secs(60);
/// A request that has no outcome after this time was interrupted.
const MAX_REQUEST_TIME: Duration = Duration::from_secs(300);
/// A new lease holder looks this far back for interrupted requests, which covers a long outage of the managers.
const INTERRUPTION_LOOKBACK: Duration = Duration::from_secs(7 * 24 * 3600);
const INTERRUPTION_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// The share of an organization keeps its slow receivers from delaying the others.
const MAX_CONCURRENT_REQUESTS: usize = 256;
const MAX_CONCURRENT_REQUESTS_PER_SHARE: usize = 4;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredWebhook {
    /// Keeps a new webhook from getting the events of a deleted one with the same name.
    pub id: String,
    /// Its `secret` is always empty, and its `delivery` has only `dropped_until`.
    pub webhook: Webhook,
    pub secret: EncryptedSecret,
}

impl Document for StoredWebhook {
    const KIND: &'static str = "webhook";
    /// Every change of the organization inserts one row for each.
    const MAX_PER_OWNER: i64 = 10;
}

impl StoredWebhook {
    fn selects(&self, kind: WebhookEventType, time: Timestamp) -> bool {
        let Webhook { events, created_at, .. } = &self.webhook;
        *created_at <= time && (events.is_empty() || events.contains(&kind))
    }
}

pub fn secret_context(organization: OrgId) -> String {
    format!("webhook/{organization}")
}

pub fn generate_secret() -> SecretString {
    SecretString::new(format!("{SECRET_PREFIX}{}", STANDARD.encode(secret::random::<32>())))
}

/// Rejects a URL that the egress rules refuse. The server need not exist yet.
pub async fn check_egress(state: &CoreState, organization: OrgId, url: &str) -> Result<(), ApiError> {
    let refusal = |reason| ApiError::Contradiction { field: "/url", reason };
    let probe = Request::head(url).body(Bytes::new()).map_err(|_| refusal("the URL is not valid"))?;
    let outbound = state.egress.for_organization(organization);
    let probed = tenant_outbound::fetch(&*outbound, probe, None, PROBE_LIMITS).await;
    if state.egress.is_refused(url) || matches!(probed, Err(OutboundError::Refused(_))) {
        return Err(refusal(
            "the URL leads to an address that is not public, and not allowed by the operator",
        ));
    }
    Ok(())
}

async fn of_organization(state: &CoreState, organization: OrgId) -> Result<Vec<StoredWebhook>, DbError> {
    let rows =
        state.db.documents::<StoredWebhook>(DocumentOwner::Organization(organization), "", i64::MAX).await?;
    Ok(rows.into_iter().map(|row| row.value).collect())
}

/// Queues the event `id` for the organization's webhooks that select `kind` and that existed at `time`.
pub fn publish<'a>(
    state: &'a CoreState,
    organization: OrgId,
    kind: WebhookEventType,
    id: &'a str,
    time: Timestamp,
    data: Value,
) -> BoxFuture<'a, Result<(), DbError>> {
    Box::pin(async move {
        let payload = json!({"id": id, "type": kind, "timestamp": time, "data": data}).to_string();
        for stored in of_organization(state, organization).await? {
            if stored.selects(kind, time)
                && !state.db.queue_webhook_event(organization, &stored.id, id, &payload, state.now()).await?
            {
                record_drop(state, organization, &stored, state.now()).await?;
            }
        }
        Ok(())
    })
}

/// Records in a webhook's status that it will not get an event from `time` or before.
async fn record_drop(
    state: &CoreState,
    organization: OrgId,
    stored: &StoredWebhook,
    time: Timestamp,
) -> Result<(), DbError> {
    let owner = DocumentOwner::Organization(organization);
    while let Some(mut row) = state.db.document::<StoredWebhook>(owner, stored.webhook.name.as_str()).await? {
        if row.value.id != stored.id || row.value.webhook.delivery.dropped_until >= Some(time) {
            break;
        }
        row.value.webhook.delivery.dropped_until = Some(saturating_add(time, DROP_WINDOW));
        if state.db.update_document(&row).await? {
            break;
        }
    }
    Ok(())
}

/// Records a drop for the requests after `start` that a crash or a disconnection has interrupted. They may have taken
/// effect without an event. Returns the `start` of the next search.
async fn record_interruptions(state: &CoreState, start: Timestamp) -> Result<Timestamp, DbError> {
    let end = state.now() - MAX_REQUEST_TIME;
    if end < start + INTERRUPTION_SEARCH_INTERVAL {
        // The clock may have been set back.
        return Ok(start.min(end));
    }

    let rows = state.db.audit_events_without_status(StoredWebhook::KIND, start, end).await?;
    for row in rows.iter().filter(|row| row.event.status.is_none()) {
        for stored in of_organization(state, row.organization).await? {
            if stored.selects(WebhookEventType::ResourceChanged, row.event.time) {
                record_drop(state, row.organization, &stored, row.event.time).await?;
            }
        }
    }
    Ok(rows.last().map_or(end, |row| row.event.time))
}

/// Publishes the operations that have ended. Many statements end operations, so they are searched for.
async fn publish_operations(state: &CoreState) -> Result<(), DbError> {
    for ended in state.db.unpublished_operations(StoredWebhook::KIND, state.now()).await? {
        let Ok(id) = ended.id.parse::<OperationId>() else { continue };
        let Some(row) = state.db.operation(ended.organization, id).await? else { continue };
        let kind = match row.operation.state {
            OperationState::Running => continue,
            OperationState::Succeeded => WebhookEventType::OperationSucceeded,
            OperationState::Failed => WebhookEventType::OperationFailed,
            OperationState::Cancelled => WebhookEventType::OperationCancelled,
        };
        let time = row.operation.finished_at.unwrap_or(row.operation.created_at);
        publish(state, ended.organization, kind, &ended.id, time, json!(row.operation)).await?;
        state.db.mark_published(id, state.now()).await?;
    }
    Ok(())
}

/// Delivers the events of each webhook in a task of its own. Never returns. Run it under a lease.
pub(crate) async fn run(state: Arc<CoreState>) {
    let limiter = ShareLimiter::new(MAX_CONCURRENT_REQUESTS_PER_SHARE).with_total(MAX_CONCURRENT_REQUESTS);
    let mut runner = TaskRunner::<String>::default();
    let mut searched_until = state.now() - INTERRUPTION_LOOKBACK;

    loop {
        base_ticks::tick(POLL_INTERVAL).await;

        // The change feed logs an outage of the database as a warning.
        if let Err(error) = publish_operations(&state).await {
            tracing::debug!(error = %base_error::chain(&error), "failed to publish operations");
        }
        match record_interruptions(&state, searched_until).await {
            Ok(time) => searched_until = time,
            Err(error) => {
                tracing::debug!(error = %base_error::chain(&error), "failed to find interrupted requests")
            }
        }

        for due in state.db.due_webhooks(state.now()).await.unwrap_or_default() {
            if runner.is_running(&due.id) {
                continue;
            }

            let job = Job::new(party_of(&state, due.organization).await);
            let state = state.clone();
            let limiter = limiter.clone();
            let id = due.id.clone();
            let delivery = job.run(async move {
                if let Err(error) = deliver(&state, &limiter, due.organization, &due.id).await {
                    tracing::warn!(error = %base_error::chain(&error), "failed to deliver events to a webhook");
                }
            });
            runner.start(id, base_telemetry::in_organization(due.organization, delivery));
        }
    }
}

/// Sends the due events of one webhook, until one fails.
async fn deliver(
    state: &CoreState,
    limiter: &ShareLimiter,
    organization: OrgId,
    id: &str,
) -> Result<(), DbError> {
    loop {
        let _permit = limiter.acquire(Party::current()).await;
        let Some(event) = state.db.due_webhook_event(id, state.now()).await? else { return Ok(()) };
        let Some(stored) =
            of_organization(state, organization).await?.into_iter().find(|stored| stored.id == id)
        else {
            return state.db.delete_webhook_events(id, None).await;
        };
        match send(state, organization, &stored, &event).await {
            Err(error) if event.attempts + 1 < MAX_ATTEMPTS => {
                let delay_ms = (FIRST_RETRY_DELAY_MS << event.attempts).min(MAX_RETRY_DELAY_MS);
                let due_ms = state.now().as_millisecond() + delay_ms;
                return state.db.postpone_webhook_event(id, &event.id, due_ms, &error).await;
            }
            Err(_) => record_drop(state, organization, &stored, state.now()).await?,
            Ok(()) => {}
        }
        state.db.delete_webhook_events(id, Some(event.id.as_str())).await?;
    }
}

/// Makes one attempt. The error is meant for the tenant.
async fn send(
    state: &CoreState,
    organization: OrgId,
    stored: &StoredWebhook,
    event: &PendingEvent,
) -> Result<(), String> {
    let secret = stored.secret.decrypt(&state.config.fleet_key, &secret_context(organization));
    let secret = secret.map_err(|error| error.response_parts().2)?;
    let timestamp = state.now().as_second().to_string();
    let request = Request::post(stored.webhook.url.as_str())
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::USER_AGENT, "roadstead")
        .header("webhook-id", event.id.as_str())
        .header("webhook-timestamp", timestamp.as_str())
        .header("webhook-signature", sign(secret.expose(), &event.id, &timestamp, &event.payload))
        .body(Bytes::from(event.payload.clone()))
        .map_err(|error| error.to_string())?;
    let outbound = state.egress.for_organization(organization);
    let response =
        tenant_outbound::fetch(&*outbound, request, stored.webhook.ca_pem.as_deref(), SEND_LIMITS).await;
    let status = response.map_err(|error| error.to_string().replace('\0', ""))?.status();
    if status.is_success() { Ok(()) } else { Err(format!("the server responded with {status}")) }
}

/// Returns the value of the `webhook-signature` header.
pub fn sign(secret: &str, id: &str, timestamp: &str, payload: &str) -> String {
    let decoded = secret.strip_prefix(SECRET_PREFIX).and_then(|text| STANDARD.decode(text).ok());
    let key = hmac::Key::new(hmac::HMAC_SHA256, decoded.as_deref().unwrap_or(secret.as_bytes()));
    let tag = hmac::sign(&key, format!("{id}.{timestamp}.{payload}").as_bytes());
    format!("v1,{}", STANDARD.encode(tag.as_ref()))
}

#[cfg(test)]
mod tests {
    /// The expected value was computed with Python's `hmac` module.
    #[test]
    fn the_signature_covers_id_timestamp_and_payload() {
        for secret in ["0123456789abcdef", "whsec_MDEyMzQ1Njc4OWFiY2RlZg=="] {
            assert_eq!(
                super::sign(secret, "id", "1", "{}"),
                "v1,yeZaAZsMj+p9HYOuD1F+F/7d48vEptDLSKbEg9Q37pk="
            );
        }
    }
}
