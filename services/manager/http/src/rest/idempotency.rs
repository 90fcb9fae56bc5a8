//! `Idempotency-Key` support: a POST that is sent twice takes effect once.
//!
//! Before the handler runs, the key is stored together with the ID that the new resource will have. The
//! response is stored afterwards. A crash in between leaves a key without a response. Its lease expires
//! within seconds, and a retry then runs the handler again *with the same ID* (`NewId`). A handler that
//! finds a resource with this ID returns it. A crash therefore never creates duplicates, and never turns a
//! success into "already exists" or "too many".
//!
//! Successful responses are stored for a day. A rejected request changes nothing, so its retry is evaluated
//! again. An organization that stores too much gets 429 for new keys (`limits`).
//!
//! Responses can contain secrets (tokens, kubeconfigs), so they are encrypted with a key derived from the
//! caller's secret, of which the database has only a hash. For the same reason, unauthenticated POSTs are not
//! stored: a second sign-in creates a second session, and an invitation works only once anyway.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use axum::body::Body;
use axum::extract::{Request, State as Extract};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base_clock::Timestamp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use manager_core::problem::ApiError;
use manager_core::time::saturating_add;
use manager_db::IdempotencyRowKey;
use manager_identity::auth::Caller;
use manager_lifecycle::{names, operations};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::ApiResult;
use super::extract::NewId;
use crate::HttpState;
use crate::limits::HandlerSlot;

pub(super) const HEADER: &str = "idempotency-key";

/// Marks a response that is replayed from storage.
const REPLAYED_HEADER: HeaderName = HeaderName::from_static("idempotency-replayed");

/// Time for which keys and responses are stored, as the API documents.
pub const KEY_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Duration of a running request's lease on its key. The lease is renewed three times per duration.
const LEASE_DURATION: Duration = Duration::from_secs(9);
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum number of stored keys per caller: enough for one every ten seconds, all day.
const MAX_KEYS: i64 = 10_000;

/// Larger responses are sent but not stored.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// A response in its stored form.
#[derive(Serialize, Deserialize)]
struct StoredResponse {
    headers: Vec<(String, String)>,
    body: String,
}

/// Middleware that runs between `authorize` and the handler of every POST.
pub(super) async fn once(Extract(state): Extract<Arc<HttpState>>, request: Request, next: Next) -> Response {
    let caller = request.extensions().get::<Caller>().cloned();
    // These bodies hold a password, of which not even a fast hash may be stored.
    let has_password = ["/api/v1/session/totp", "/api/v1/session/link"]
        .iter()
        .any(|path| request.uri().path().starts_with(path));
    let key = request.headers().get(HEADER).filter(|_| !has_password).cloned();
    match (request.method(), caller, key) {
        (&Method::POST, Some(caller), Some(key)) => handle_with_key(state, caller, key, request, next)
            .await
            .unwrap_or_else(IntoResponse::into_response),
        _ => next.run(request).await,
    }
}

/// Returns the body of a new cloud account without the secret of its application credential, and `None` for any other
/// body. A person may have chosen that secret, so a stored hash could reveal it. The credential's ID identifies it.
fn without_credential_secret(path: &str, body: &[u8]) -> Option<Vec<u8>> {
    if !path.ends_with("/cloud-accounts") {
        return None;
    }
    let mut account: serde_json::Value = serde_json::from_slice(body).ok()?;
    account.as_object_mut()?.remove("application_credential_secret")?;
    Some(account.to_string().into_bytes())
}

async fn handle_with_key(
    state: Arc<HttpState>,
    caller: Caller,
    key: HeaderValue,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    let key = key
        .to_str()
        .ok()
        .filter(|key| (1..=128).contains(&key.len()) && key.bytes().all(|byte| (32..127).contains(&byte)))
        .ok_or_else(|| ApiError::Invalid("Idempotency-Key must be 1 to 128 printable characters".to_owned()))?
        .to_owned();

    let (mut parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, super::MAX_BODY_BYTES).await.map_err(|_| ApiError::TooLarge)?;
    let request_hash = {
        let mut hash = Sha256::new();
        for part in [parts.method.as_str().as_bytes(), parts.uri.path().as_bytes()] {
            hash.update(part);
            hash.update([0]);
        }
        hash.update(parts.uri.query().unwrap_or_default().as_bytes());
        hash.update([0]);
        hash.update(without_credential_secret(parts.uri.path(), &body).as_deref().unwrap_or(&body[..]));
        hex::encode(hash.finalize())
    };

    let row_key = IdempotencyRowKey { caller: caller.key(), key };
    let cipher = ResponseCipher::new(&caller, &row_key.key)?;
    let slot = parts.extensions.get::<HandlerSlot>().cloned();
    let key_lease = match claim_key(&state, slot.as_ref(), &row_key, &request_hash).await? {
        KeyClaim::Acquired(key_lease) => key_lease,
        KeyClaim::Completed(status, encrypted) => return cipher.decrypt(status, &encrypted),
    };

    parts.extensions.insert(NewId { id: key_lease.id, is_retry: key_lease.is_retry });
    let request = Request::from_parts(parts, Body::from(body));
    // Run in a separate task, so that the outcome is recorded even if the client disconnects. The task keeps the slot.
    let handler =
        async move { run_handler(&state, slot.as_ref(), &row_key, &cipher, key_lease, request, next).await };
    let work = tokio::spawn(manager_shares::inherit(operations::with_actor(caller.actor(), handler)));
    work.await.map_err(|error| ApiError::Internal(Box::new(error)))
}

/// Returns true if the request's organization may store another `kib` KiB. The operator has no slot and no limit.
fn may_store(state: &HttpState, slot: Option<&HandlerSlot>, kib: usize) -> bool {
    slot.is_none_or(|slot| state.limits.admit_idempotency_data(slot.owner, kib, state.clock.monotonic()))
}

enum KeyClaim {
    Acquired(KeyLease),
    Completed(u16, String),
}

struct KeyLease {
    id: Uuid,
    /// True if an earlier attempt started but recorded no outcome.
    is_retry: bool,
    created_at: Timestamp,
    lease: Timestamp,
}

/// Claims the key for this request, or returns the stored response. Fails if the key is in use or belongs to
/// a different request.
async fn claim_key(
    state: &HttpState,
    slot: Option<&HandlerSlot>,
    row_key: &IdempotencyRowKey,
    request_hash: &str,
) -> ApiResult<KeyClaim> {
    // Retry if a concurrent request deletes or inserts the row between two statements.
    for _ in 0..3 {
        let now = state.now();
        let id = names::new_id(state);
        let lease = saturating_add(now, LEASE_DURATION);

        if let Some(row) = state.db.idempotency_row(row_key).await? {
            if saturating_add(row.created_at, KEY_RETENTION) <= now {
                state.db.delete_idempotency_key(row_key, row.created_at).await?;
                continue;
            }

            if row.request_hash != request_hash {
                return Err(ApiError::KeyReused);
            }
            if let Some((status, encrypted)) = row.response {
                return Ok(KeyClaim::Completed(status, encrypted));
            }

            if row.lease > now || !state.db.take_lease(row_key, row.lease, lease).await? {
                return Err(ApiError::StillRunning);
            }
            let id = row.resource_id.parse().map_err(|error| ApiError::Internal(Box::new(error)))?;
            return Ok(KeyClaim::Acquired(KeyLease {
                id,
                is_retry: true,
                created_at: row.created_at,
                lease,
            }));
        }

        if state.db.count_idempotency_keys(&row_key.caller).await? >= MAX_KEYS || !may_store(state, slot, 1) {
            return Err(ApiError::RateLimited(Duration::from_secs(60)));
        }
        if state.db.insert_idempotency_key(row_key, request_hash, &id.to_string(), now, lease).await? {
            return Ok(KeyClaim::Acquired(KeyLease { id, is_retry: false, created_at: now, lease }));
        }
    }
    Err(ApiError::StillRunning)
}

async fn run_handler(
    state: &HttpState,
    slot: Option<&HandlerSlot>,
    row_key: &IdempotencyRowKey,
    cipher: &ResponseCipher,
    key_lease: KeyLease,
    request: Request,
    next: Next,
) -> Response {
    let (running, mut ended) = tokio::sync::oneshot::channel::<()>();
    let handler = async {
        let response = super::shares::with_limits(Box::pin(next.run(request))).await;
        drop(running);
        response
    };

    // The handler must be polled during a renewal, which may wait for the handler's own transaction.
    let renewals = async {
        let mut lease = key_lease.lease;
        while tokio::time::timeout(LEASE_RENEW_INTERVAL, &mut ended).await.is_err() {
            let renewed = saturating_add(state.now(), LEASE_DURATION);
            // Ignore a lost lease or a database failure. Continuing is safe, because any later attempt uses the
            // same ID.
            if let Ok(true) = state.db.take_lease(row_key, lease, renewed).await {
                lease = renewed;
            }
        }
        lease
    };

    let (response, lease) = tokio::join!(handler, renewals);
    match record_response(state, slot, row_key, cipher, &key_lease, lease, response).await {
        Ok(response) => response,
        Err(failure) => failure.into_response(),
    }
}

async fn record_response(
    state: &HttpState,
    slot: Option<&HandlerSlot>,
    row_key: &IdempotencyRowKey,
    cipher: &ResponseCipher,
    key_lease: &KeyLease,
    lease: Timestamp,
    response: Response,
) -> ApiResult<Response> {
    let status = response.status();
    if status.is_client_error() {
        state.db.delete_idempotency_key(row_key, key_lease.created_at).await?;
        return Ok(response);
    }
    if !status.is_success() {
        // The request may have partly succeeded. Keep the ID, and release the lease so that a retry can start
        // immediately.
        state.db.take_lease(row_key, lease, state.now()).await?;
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    let body =
        axum::body::to_bytes(body, usize::MAX).await.map_err(|error| ApiError::Internal(Box::new(error)))?;
    if body.len() <= MAX_RESPONSE_BYTES && may_store(state, slot, body.len() >> 10) {
        let text = |value: &HeaderValue| value.to_str().unwrap_or_default().to_owned();
        let stored = StoredResponse {
            headers: parts.headers.iter().map(|(name, value)| (name.to_string(), text(value))).collect(),
            body: STANDARD.encode(&body),
        };
        state.db.store_response(row_key, status.as_u16(), &cipher.encrypt(&stored)?).await?;
    }
    Ok(Response::from_parts(parts, Body::from(body)))
}

/// Encrypts the stored response for one caller and key.
struct ResponseCipher {
    key: RandomizedNonceKey,
    aad: Vec<u8>,
}

impl ResponseCipher {
    fn new(caller: &Caller, key: &str) -> ApiResult<ResponseCipher> {
        let cipher_key = RandomizedNonceKey::new(&AES_256_GCM, &caller.encryption_key())
            .map_err(|_| ApiError::Internal("failed to create the encryption key".into()))?;
        Ok(ResponseCipher { key: cipher_key, aad: key.as_bytes().to_vec() })
    }

    fn encrypt(&self, stored: &StoredResponse) -> ApiResult<String> {
        let mut bytes = serde_json::to_vec(stored).map_err(|error| ApiError::Internal(Box::new(error)))?;
        let nonce = self
            .key
            .seal_in_place_append_tag(Aad::from(&self.aad), &mut bytes)
            .map_err(|_| ApiError::Internal("failed to encrypt the response".into()))?;
        let mut encrypted = nonce.as_ref().to_vec();
        encrypted.append(&mut bytes);
        Ok(STANDARD.encode(encrypted))
    }

    fn decrypt(&self, status: u16, encrypted: &str) -> ApiResult<Response> {
        let decrypt_error = || ApiError::Internal("failed to decrypt the stored response".into());
        let bytes = STANDARD.decode(encrypted).map_err(|_| decrypt_error())?;
        let (nonce, ciphertext) = bytes.split_at_checked(NONCE_LEN).ok_or_else(decrypt_error)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| decrypt_error())?;
        let mut ciphertext = ciphertext.to_vec();
        let plaintext = self
            .key
            .open_in_place(nonce, Aad::from(&self.aad), &mut ciphertext)
            .map_err(|_| decrypt_error())?;

        let stored: StoredResponse =
            serde_json::from_slice(plaintext).map_err(|error| ApiError::Internal(Box::new(error)))?;
        let body = STANDARD.decode(stored.body).map_err(|_| decrypt_error())?;

        let mut response = Response::new(Body::from(body));
        *response.status_mut() = StatusCode::from_u16(status).map_err(|_| decrypt_error())?;
        for (name, value) in stored.headers {
            // The server regenerates these headers.
            if name == header::DATE.as_str() || name == header::CONTENT_LENGTH.as_str() {
                continue;
            }
            if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
                response.headers_mut().append(name, value);
            }
        }

        response.headers_mut().insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
        Ok(response)
    }
}
