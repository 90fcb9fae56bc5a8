//! Configures clusters' audit sinks, and sends the Kubernetes audit logs to them.
//!
//! The manager reads a log through the cluster's cells, and stores the position that the sink has confirmed. A slow
//! sink therefore only falls behind, and cells never get its credentials. An event may be sent more than once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use base_clock::Timestamp;
use base_ids::{ClusterId, OrgId};
use bytes::Bytes;
use fleet_model::access::OperatorGrant;
use fleet_model::audit::{AuditPosition, AuditSink, AuditSinkKind, FlushAudit, ReadAudit};
use fleet_model::{Cluster, merge_patch};
use futures::future::BoxFuture;
use http::{Request, Uri, header};
use manager_core::documents;
use manager_core::encrypted_secret::EncryptedSecret;
use manager_core::parties::party_of;
use manager_core::problem::{self, ApiError, FieldErrors};
use manager_core::runner::TaskRunner;
use manager_db::{ClusterRow, Document, DocumentOwner};
use manager_lifecycle::{LifecycleState, cell_calls};
use manager_shares::{Job, Party, ShareLimiter};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tenant_outbound::{CallLimits, OutboundError};

/// The name of a cluster's only sink.
const NAME: &str = "default";
/// Interval between checks for new events, and between attempts after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// Time limit for one request, and size limit for its response, which is ignored.
const SEND_LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(20), response_bytes: 64 << 10 };
/// A refused address is reported at once, so a slow server need not delay the caller.
const PROBE_LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(2), ..SEND_LIMITS };
/// Each delivery holds a few MB. The share of an organization keeps its slow sinks from delaying the others.
const MAX_CONCURRENT_DELIVERIES: usize = 64;
const MAX_CONCURRENT_DELIVERIES_PER_SHARE: usize = 4;
/// Batches after which a delivery reads its sink's configuration again.
const MAX_BATCHES: usize = 64;
/// Time after which a delivery starts no further batch, so that a slow sink gives up its turn.
const MAX_TURN: Duration = Duration::from_secs(10);
const MAX_FIELD_CHARS: usize = 2048;
const MAX_CA_CHARS: usize = 16_384;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredSink {
    /// Its `secret` is always `None`.
    sink: AuditSink,
    secret: Option<EncryptedSecret>,
    /// The ID of the grant with which an operator has set the URL. The delivery ends with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grant_id: Option<String>,
}

impl Document for StoredSink {
    const KIND: &'static str = "audit sink";
    const MAX_PER_OWNER: i64 = 1;
}

fn secret_context(cluster: ClusterId) -> String {
    format!("audit-sink/{cluster}")
}

impl StoredSink {
    fn with_secret(&self, state: &LifecycleState, cluster: ClusterId) -> Result<AuditSink, ApiError> {
        let secret = self
            .secret
            .as_ref()
            .map(|secret| secret.decrypt(&state.config.fleet_key, &secret_context(cluster)));
        Ok(AuditSink { secret: secret.transpose()?, ..self.sink.clone() })
    }
}

/// Returns the cluster's sink, without its secret.
pub async fn get(state: &LifecycleState, cluster: ClusterId) -> Result<AuditSink, ApiError> {
    let row = state.db.document::<StoredSink>(DocumentOwner::Cluster(cluster), NAME).await?;
    Ok(row.map(|row| row.value.sink).unwrap_or_default())
}

/// Applies a merge patch to the cluster's sink, and returns it without its secret. `grant_id` names the caller's
/// grant, if they need one.
pub fn patch<'a>(
    state: &'a LifecycleState,
    organization: OrgId,
    cluster: ClusterId,
    grant_id: Option<String>,
    patch: &'a Value,
) -> BoxFuture<'a, Result<AuditSink, ApiError>> {
    Box::pin(async move {
        let owner = DocumentOwner::Cluster(cluster);
        let stored = state.db.document::<StoredSink>(owner, NAME).await?.map(|row| row.value);
        let current =
            stored.as_ref().map(|stored| stored.with_secret(state, cluster)).transpose()?.unwrap_or_default();

        let mut sink = merge_patch::patched(&current, patch)?;
        validate(&sink)?;
        // Otherwise, a caller who does not know the stored secret could have it sent to their own server.
        let has_new_url = sink.url.is_some() && sink.url != current.url;
        if has_new_url && current.secret.is_some() && patch.get("secret").is_none() {
            let reason = "a new URL needs the secret again, or null if it has none";
            return Err(ApiError::Contradiction { field: "/secret", reason });
        }

        if let Some(url) = sink.url.as_ref().filter(|_| sink.url != current.url) {
            let unusable =
                |detail: String| ApiError::Unusable(vec![fleet_model::FieldProblem::new("/url", detail)]);
            url::Url::parse(url).map_err(|error| unusable(error.to_string()))?;
            let probe = Request::head(url).body(Bytes::new()).map_err(|error| unusable(error.to_string()))?;
            let outbound = state.egress.for_organization(organization);
            let probed =
                tenant_outbound::fetch(&*outbound, probe, sink.ca_pem.as_deref(), PROBE_LIMITS).await;
            if let Err(error @ OutboundError::Refused(_)) = probed {
                return Err(unusable(error.to_string()));
            }

            if state.egress.is_refused(url) {
                let detail =
                    "the URL leads to an address that is not public, and not allowed by the operator";
                return Err(unusable(detail.to_owned()));
            }
        }

        let secret = sink
            .secret
            .take()
            .map(|secret| EncryptedSecret::new(&state.config.fleet_key, &secret_context(cluster), &secret));
        let stored_grant_id = stored.as_ref().and_then(|stored| stored.grant_id.clone());
        let grant_id = match grant_id {
            Some(id) if has_new_url || stored_grant_id.is_some() => Some(id),
            // A tenant who names the URL takes the sink over.
            None if patch.get("url").is_some() => None,
            _ => stored_grant_id,
        };

        let desired = StoredSink { sink: sink.clone(), secret, grant_id };
        match stored {
            None => drop(documents::create(state, owner, NAME, desired, false).await?),
            Some(stored) => {
                let replace = |latest: &mut StoredSink| {
                    if *latest != stored {
                        return Err(problem::concurrent_modification());
                    }
                    latest.clone_from(&desired);
                    Ok(())
                };
                documents::update(state, owner, NAME, replace).await?;
            }
        }
        Ok(sink)
    })
}

fn validate(sink: &AuditSink) -> Result<(), ApiError> {
    let mut errors = FieldErrors::default();
    let secret = sink.secret.as_ref().map(|secret| secret.expose());
    for (field, text) in [
        ("/url", sink.url.as_deref()),
        ("/region", sink.region.as_deref()),
        ("/access_key_id", sink.access_key_id.as_deref()),
        ("/secret", secret),
    ] {
        if text.is_some_and(|text| {
            !(1..=MAX_FIELD_CHARS).contains(&text.len()) || !text.bytes().all(|byte| byte.is_ascii_graphic())
        }) {
            errors.check::<(), _>(field, Err("must be 1 to 2048 ASCII characters, without spaces"));
        }
    }

    if sink.ca_pem.as_ref().is_some_and(|pem| pem.chars().count() > MAX_CA_CHARS) {
        errors.check::<(), _>("/ca_pem", Err("must have at most 16384 characters"));
    }
    if sink.url.as_deref().is_some_and(|url| !is_https_url(url)) {
        errors.check::<(), _>(
            "/url",
            Err("must be an https:// URL with a lowercase host name and without credentials"),
        );
    }
    errors.into_result()?;

    let Some(url) = sink.url.as_deref().filter(|_| sink.kind == Some(AuditSinkKind::S3)) else {
        return Ok(());
    };
    if sink.access_key_id.is_none() || secret.is_none() {
        return Err(ApiError::Contradiction {
            field: "/secret",
            reason: "a bucket needs access_key_id and secret",
        });
    }

    // Other characters would need a canonical encoding for the signature.
    let path = url.splitn(4, '/').nth(3).unwrap_or_default();
    if !path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte)) {
        let reason = "the path of a bucket's URL may contain only letters, digits and /-_.~";
        return Err(ApiError::Contradiction { field: "/url", reason });
    }
    Ok(())
}

fn is_https_url(url: &str) -> bool {
    let authority = url.strip_prefix("https://").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let (host, port) = authority.split_once(':').unwrap_or((authority, "443"));
    !host.is_empty()
        && host.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-'))
        && !port.is_empty()
        && port.bytes().all(|byte| byte.is_ascii_digit())
}

/// The versions of a cluster's audit queues (`FlushAudit`) at which its sink had all events.
type QueueVersions = Vec<Option<u64>>;

struct DeliveryLimiter {
    /// Held while a delivery finds its party. Those queries have no share yet, so they use one connection together.
    lookup: tokio::sync::Mutex<()>,
    deliveries: ShareLimiter,
}

impl DeliveryLimiter {
    fn new() -> DeliveryLimiter {
        let deliveries = ShareLimiter::new(MAX_CONCURRENT_DELIVERIES_PER_SHARE);
        DeliveryLimiter {
            lookup: Default::default(),
            deliveries: deliveries.with_total(MAX_CONCURRENT_DELIVERIES),
        }
    }
}

/// Delivers the logs of all clusters that have a sink. Never returns. Run it under a lease.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    let limiter = Arc::new(DeliveryLimiter::new());
    let mut runner = TaskRunner::default();
    // It holds at most one message per task, because each round empties it.
    let (sender, caught_up) = std::sync::mpsc::channel();

    loop {
        let query = state.db.documents_of_all_owners::<StoredSink>();
        let rows = runner.scan("list audit sinks", POLL_INTERVAL, query).await.unwrap_or_default();
        let mut known: HashMap<ClusterId, QueueVersions> = caught_up.try_iter().collect();

        for row in rows.into_iter().filter(|row| row.value.sink.url.is_some()) {
            let DocumentOwner::Cluster(id) = row.owner else { continue };
            let state = state.clone();
            let limiter = limiter.clone();
            let sender = sender.clone();
            let versions = known.remove(&id);
            let delivery = async move {
                // The causes are logged where they are converted, and the next round tries again.
                if let Ok(Some(versions)) = deliver(&state, &limiter, id, &row.value, versions).await {
                    let _ = sender.send((id, versions));
                }
            };
            runner.start(id, base_telemetry::in_cluster(id, delivery));
        }
    }
}

/// Returns true if an operator has set the sink's URL with a grant that has ended, and shows that in its status.
async fn has_outlived_grant(
    state: &LifecycleState,
    organization: OrgId,
    cluster: ClusterId,
    stored: &StoredSink,
) -> Result<bool, ApiError> {
    const REASON: &str =
        "an operator set this sink with a grant that has ended; set its URL again to keep it";
    let Some(id) = &stored.grant_id else { return Ok(false) };
    let grant = state.db.document::<OperatorGrant>(DocumentOwner::Organization(organization), id).await?;
    if grant.is_some_and(|row| row.value.is_active(state.now())) {
        return Ok(false);
    }
    let mut delivery = state.db.audit_delivery(cluster).await?;
    if delivery.status.error.as_deref() != Some(REASON) {
        delivery.status.error = Some(REASON.to_owned());
        state.db.put_audit_delivery(cluster, &delivery).await?;
    }
    Ok(true)
}

/// Returns true if `deliver` refuses the cluster's sink. Every other delivery fails, because the test has no cell.
pub async fn is_stopped(state: &LifecycleState, cluster: ClusterId) -> bool {
    let row = state.db.document::<StoredSink>(DocumentOwner::Cluster(cluster), NAME).await.unwrap().unwrap();
    let limiter = DeliveryLimiter::new();
    deliver(state, &limiter, cluster, &row.value, None).await.is_ok()
}

/// Sends new events, as a job of the cluster's organization. Returns the queues' versions if the sink then has all
/// events.
async fn deliver(
    state: &LifecycleState,
    limiter: &DeliveryLimiter,
    id: ClusterId,
    stored: &StoredSink,
    caught_up: Option<QueueVersions>,
) -> Result<Option<QueueVersions>, ApiError> {
    let lookup = limiter.lookup.lock().await;
    let Some(row) = state.db.cluster_row(id).await? else { return Ok(None) };
    let job = Job::new(party_of(state, row.organization_id).await);
    drop(lookup);

    job.run(send_batches(state, &limiter.deliveries, &row, stored, caught_up)).await
}

async fn send_batches(
    state: &LifecycleState,
    limiter: &ShareLimiter,
    row: &ClusterRow,
    stored: &StoredSink,
    caught_up: Option<QueueVersions>,
) -> Result<Option<QueueVersions>, ApiError> {
    let id = row.cluster.id;
    if has_outlived_grant(state, row.organization_id, id, stored).await? {
        return Ok(None);
    }

    let _permit = limiter.acquire(Party::current()).await;
    let versions = flush(state, &row.cluster).await?;
    if caught_up.as_ref() == Some(&versions) {
        return Ok(caught_up);
    }

    let sink = stored.with_secret(state, id)?;
    let outbound = state.egress.for_organization(row.organization_id);
    let mut delivery = state.db.audit_delivery(id).await?;
    let started = tokio::time::Instant::now();
    for _ in 0..MAX_BATCHES {
        let batch = cell_calls::query(state, &row.cluster, &ReadAudit { from: delivery.next }).await?;
        let Some(next) = batch.next else { return Ok(Some(versions)) };

        // A slow sink can stretch one delivery beyond the end of its grant.
        if has_outlived_grant(state, row.organization_id, id, stored).await? {
            return Ok(None);
        }
        if !batch.lines.is_empty() {
            let request = build_request(&sink, id, delivery.next, &batch.lines, state.now());
            let request = request.map_err(|error| ApiError::Internal(Box::new(error)))?;
            let error = match tenant_outbound::fetch(&*outbound, request, sink.ca_pem.as_deref(), SEND_LIMITS)
                .await
            {
                Ok(response) if response.status().is_success() => None,
                Ok(response) => Some(format!("the server responded with {}", response.status())),
                Err(error) => Some(error.to_string()),
            };

            if error.is_some() {
                if std::mem::replace(&mut delivery.status.error, error) != delivery.status.error {
                    state.db.put_audit_delivery(id, &delivery).await?;
                }
                return Ok(None);
            }
            (delivery.status.error, delivery.status.delivered_at) = (None, Some(state.now()));
        }

        delivery.next = next;
        state.db.put_audit_delivery(id, &delivery).await?;
        if started.elapsed() >= MAX_TURN {
            break;
        }
    }
    Ok(None)
}

/// Makes all reachable replicas store their queued events.
pub fn flush<'a>(
    state: &'a LifecycleState,
    cluster: &'a Cluster,
) -> BoxFuture<'a, Result<QueueVersions, ApiError>> {
    Box::pin(async move {
        Ok(cell_calls::query_all(state, cluster, &FlushAudit {}).await?.into_iter().map(Result::ok).collect())
    })
}

/// Builds the request for the events at `position`. They are copied verbatim, so that their hashes can be verified.
fn build_request(
    sink: &AuditSink,
    cluster: ClusterId,
    position: AuditPosition,
    lines: &[String],
    now: Timestamp,
) -> Result<Request<Bytes>, http::Error> {
    let url = sink.url.as_deref().unwrap_or_default();
    let secret = sink.secret.as_ref().map(|secret| secret.expose());

    if sink.kind != Some(AuditSinkKind::S3) {
        let items = lines.join(",\n");
        let body = format!(
            "{{\"kind\":\"EventList\",\"apiVersion\":\"audit.k8s.io/v1\",\"metadata\":{{}},\"items\":[\n{items}\n]}}"
        );
        let mut request = Request::post(url).header(header::CONTENT_TYPE, "application/json");
        if let Some(token) = secret {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        return request.header("roadstead-cluster", cluster.to_string()).body(body.into());
    }

    // A repeated batch starts at the same position, so it replaces the earlier object.
    let uri: Uri = format!("{}/{cluster}/{position}.jsonl", url.trim_end_matches('/')).parse()?;
    let body = lines.join("\n") + "\n";
    let body_hash = hex::encode(Sha256::digest(&body));
    let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
    let authorization = sign_v4(sink, &uri, &body_hash, &time);
    Request::put(uri)
        .header(header::CONTENT_TYPE, "application/x-ndjson")
        .header("x-amz-content-sha256", body_hash)
        .header("x-amz-date", time)
        .header(header::AUTHORIZATION, authorization)
        .body(body.into())
}

/// Returns the `Authorization` header of a PUT in AWS Signature Version 4. The `object_store` crate cannot be used
/// here, because its connections would bypass the egress rules.
fn sign_v4(sink: &AuditSink, uri: &Uri, body_hash: &str, time: &str) -> String {
    const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";
    let path = uri.path();
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let request = format!(
        "PUT\n{path}\n\nhost:{host}\nx-amz-content-sha256:{body_hash}\nx-amz-date:{time}\n\n{SIGNED_HEADERS}\n{body_hash}"
    );
    let date = time.get(..8).unwrap_or_default();
    let region = sink.region.as_deref().unwrap_or("us-east-1");
    let scope = format!("{date}/{region}/s3/aws4_request");
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hex::encode(Sha256::digest(request)));
    let secret = format!("AWS4{}", sink.secret.as_ref().map_or("", |secret| secret.expose()));
    let signature = [date, region, "s3", "aws4_request", text.as_str()]
        .into_iter()
        .fold(secret.into_bytes(), |key, part| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
        });
    let key_id = sink.access_key_id.as_deref().unwrap_or_default();
    let signature = hex::encode(signature);
    format!(
        "AWS4-HMAC-SHA256 Credential={key_id}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}"
    )
}

#[cfg(test)]
mod tests {
    use fleet_model::SecretString;

    use super::*;

    #[test]
    fn a_webhook_gets_an_event_list_and_a_bucket_a_signed_object() {
        let cluster: ClusterId = "01890000-0000-7000-8000-000000000001".parse().unwrap();
        let lines = ["{\"a\":1}".to_owned(), "{\"a\":2}".to_owned()];

        let build = |kind| {
            let sink = AuditSink {
                kind: Some(kind),
                url: Some("https://s3.example.com/logs/".to_owned()),
                access_key_id: Some("id".to_owned()),
                secret: Some(SecretString::new("hunter2")),
                ..AuditSink::default()
            };
            build_request(
                &sink,
                cluster,
                AuditPosition { segment: 1, line: 2 },
                &lines,
                Timestamp::UNIX_EPOCH,
            )
            .unwrap()
        };

        let webhook = build(AuditSinkKind::Webhook);
        assert_eq!(webhook.headers()["authorization"], "Bearer hunter2");
        assert_eq!(serde_json::from_slice::<Value>(webhook.body()).unwrap()["items"][1]["a"], 2);

        let bucket = build(AuditSinkKind::S3);
        assert_eq!(bucket.uri().path(), format!("/logs/{cluster}/000000000001-000002.jsonl"));
        // The signature was computed with Python's `hmac` module.
        let authorization = bucket.headers()["authorization"].to_str().unwrap();
        assert!(
            authorization.ends_with("=73d5aea5e7bc00240d9c7c0468e1797d8d281b5fe5c174e6b745a7aed59d7deb"),
            "{authorization}"
        );
    }
}
