//! Keeps the key-encryption key in a key management service (KMS), reached through a Kubernetes KMS v2
//! plug-in.
//!
//! [`KmsKeyProvider`] is a [`KeyProvider`]. It is called when a replica is created or opened and when keys
//! are rotated, never for a read or a write. A KMS outage therefore affects only clusters whose data key is
//! not in memory.
//!
//! Not here: code for a specific cloud's KMS (that is the plug-in), and a cache of data keys (an open replica
//! holds its key).

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base_ids::ClusterId;
use parking_lot::Mutex;
use prost::Message;
use store_raft::{KeyFile, KeyProvider, UnwrappedKey};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::proto::key_management_service_client::KeyManagementServiceClient;
use crate::proto::{DecryptRequest, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse};

#[allow(clippy::all)]
mod proto {
    tonic::include_proto!("v2");
}

/// Prefix of a key that was wrapped by a plug-in. The plug-in's whole encoded response follows it.
const PREFIX: &[u8] = b"RDSTKMS2";
/// Timeout of one call, equal to kube-apiserver's default. After a timeout, calls fail immediately for the
/// same duration, so that a starting cell does not wait once for each of its thousands of clusters.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the ID of the plug-in's newest key is cached. kube-apiserver polls at the same interval.
const KEY_ID_TTL: Duration = Duration::from_secs(60);
/// Maximum size of a response. Upstream allows 1 KiB of ciphertext, 1 KiB of key ID and 32 KiB of
/// annotations.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

type Client = KeyManagementServiceClient<Channel>;

/// Wraps data keys through a KMS v2 plug-in on a Unix socket.
///
/// The connection is made on demand, so the plug-in may start later and may restart. Calls block for at most
/// three seconds each. The protocol is defined by KEP-3299.
#[derive(Debug)]
pub struct KmsKeyProvider {
    socket: PathBuf,
    client: Client,
    /// A dedicated runtime, because callers block and may be the worker threads that would otherwise run the
    /// call.
    runtime: Handle,
    _shutdown: oneshot::Sender<()>,
    previous_key_file: Option<KeyFile>,
    cached_key_id: Mutex<Option<(String, Instant)>>,
    timed_out_at: Mutex<Option<Instant>>,
}

impl KmsKeyProvider {
    /// Creates a client without connecting. `previous_key_file` unwraps keys that were wrapped before the
    /// plug-in was configured. It is never used for wrapping.
    #[expect(clippy::disallowed_methods, reason = "one thread for the connection to the plug-in")]
    pub fn new(socket: &Path, previous_key_file: Option<KeyFile>) -> io::Result<KmsKeyProvider> {
        let endpoint =
            Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(io::Error::other)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (shutdown, shutdown_signal) = oneshot::channel();
        std::thread::Builder::new()
            .name("store-kms".into())
            .spawn(move || runtime.block_on(shutdown_signal))?;
        let channel = {
            let _guard = handle.enter();
            endpoint.connect_lazy()
        };
        Ok(KmsKeyProvider {
            socket: socket.to_owned(),
            client: Client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES),
            runtime: handle,
            _shutdown: shutdown,
            previous_key_file,
            cached_key_id: Mutex::default(),
            timed_out_at: Mutex::default(),
        })
    }

    fn decrypt(&self, tenant: ClusterId, wrapped: EncryptResponse) -> io::Result<Vec<u8>> {
        let EncryptResponse { ciphertext, key_id, annotations } = wrapped;
        let operation = format!("decrypt with key {key_id:?}");
        let request = DecryptRequest { ciphertext, uid: new_request_uid(), key_id, annotations };
        let response = self.call(&operation, |mut client| async move { client.decrypt(request).await })?;
        let key = response.plaintext.strip_prefix(tenant.as_uuid().as_bytes());
        key.map(<[u8]>::to_vec)
            .ok_or_else(|| self.plugin_error(&operation, "the result is not a key of this cluster"))
    }

    /// Returns the last known ID of the newest key. A failed status call is ignored, so that clusters still
    /// open as long as the plug-in can decrypt.
    fn newest_key_id(&self) -> Option<String> {
        if self.cached_key_id.lock().as_ref().is_none_or(|(_, fetched_at)| fetched_at.elapsed() > KEY_ID_TTL)
        {
            let _ = self.refresh();
        }
        self.cached_key_id.lock().as_ref().map(|(id, _)| id.clone())
    }

    fn call<T: Send + 'static, F>(&self, operation: &str, call: impl FnOnce(Client) -> F) -> io::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let timeout_error = || self.plugin_error(operation, &format!("no response within {TIMEOUT:?}"));
        if self.timed_out_at.lock().is_some_and(|timed_out_at| timed_out_at.elapsed() < TIMEOUT) {
            return Err(timeout_error());
        }
        let (sender, response) = std::sync::mpsc::sync_channel(1);
        let call = call(self.client.clone());
        let task = self.runtime.spawn(async move { sender.send(call.await).is_ok() });
        let Ok(response) = response.recv_timeout(TIMEOUT) else {
            task.abort();
            *self.timed_out_at.lock() = Some(Instant::now());
            return Err(timeout_error());
        };
        response.map(Response::into_inner).map_err(|status| self.plugin_error(operation, status.message()))
    }

    fn plugin_error(&self, operation: &str, reason: &str) -> io::Error {
        io::Error::other(format!("the KMS plug-in at {} cannot {operation}: {reason}", self.socket.display()))
    }
}

impl KeyProvider for KmsKeyProvider {
    fn wrap(&self, tenant: ClusterId, key: &[u8]) -> io::Result<Vec<u8>> {
        // The protocol has no associated data, so the tenant ID is included in the plaintext.
        let request =
            EncryptRequest { plaintext: [tenant.as_uuid().as_bytes(), key].concat(), uid: new_request_uid() };
        let wrapped = self.call("encrypt", |mut client| async move { client.encrypt(request).await })?;
        // Verify by decrypting: the result becomes the only copy, and a policy may allow encryption but deny
        // decryption.
        if wrapped.key_id.is_empty() || self.decrypt(tenant, wrapped.clone())? != key {
            return Err(
                self.plugin_error("encrypt", "the result has no key ID or decrypts to different data")
            );
        }
        // Never wrap with an old key: the operator destroys it once rewrapping is reported as complete.
        let used_old_key = || self.newest_key_id().is_some_and(|newest| newest != wrapped.key_id);
        if used_old_key() && self.refresh().is_ok() && used_old_key() {
            return Err(self.plugin_error("encrypt", "it used a different key than its status reports"));
        }
        Ok([PREFIX, &wrapped.encode_to_vec()].concat())
    }

    fn unwrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<UnwrappedKey> {
        let Some(response) = wrapped.strip_prefix(PREFIX) else {
            let no_key_file_error =
                || io::Error::other("the data key is wrapped by a key file, but no key file is configured");
            return Ok(UnwrappedKey {
                stale: true,
                ..self.previous_key_file.as_ref().ok_or_else(no_key_file_error)?.unwrap(tenant, wrapped)?
            });
        };
        let response = EncryptResponse::decode(response).map_err(io::Error::other)?;
        let key = self.decrypt(tenant, response.clone())?.into();
        Ok(UnwrappedKey { key, stale: self.newest_key_id().is_some_and(|newest| newest != response.key_id) })
    }

    fn refresh(&self) -> io::Result<()> {
        let status =
            self.call("be used", |mut client| async move { client.status(StatusRequest {}).await })?;
        let id = key_id_from_status(status).map_err(|reason| self.plugin_error("be used", &reason))?;
        *self.cached_key_id.lock() = Some((id, Instant::now()));
        Ok(())
    }
}

/// Returns the key ID of a healthy plug-in, or a description of the problem.
fn key_id_from_status(status: StatusResponse) -> Result<String, String> {
    match (status.version.as_str(), status.healthz.as_str()) {
        ("v2" | "v2beta1", "ok") if status.key_id.is_empty() => Err("it reports no key ID".to_owned()),
        ("v2" | "v2beta1", "ok") => Ok(status.key_id),
        ("v2" | "v2beta1", health) => Err(format!("its health is {health:?}")),
        (version, _) => Err(format!("its API version is {version:?}, not v2")),
    }
}

fn new_request_uid() -> String {
    uuid::Uuid::new_v4().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_yields_key_id_or_problem() {
        for (version, healthz, id, expected) in [
            ("v2", "ok", "k1", Ok("k1")),
            ("v2beta1", "ok", "k1", Ok("k1")),
            ("v2", "ok", "", Err("it reports no key ID")),
            ("v2", "sealed", "k1", Err("its health is \"sealed\"")),
            ("v1beta1", "ok", "k1", Err("its API version is \"v1beta1\", not v2")),
        ] {
            let actual = key_id_from_status(StatusResponse {
                version: version.into(),
                healthz: healthz.into(),
                key_id: id.into(),
            });
            assert_eq!(actual.as_deref().map_err(String::as_str), expected);
        }
    }

    #[test]
    fn hanging_plugin_delays_only_the_first_call() {
        let directory = tempfile::tempdir().expect("a directory");
        let socket = directory.path().join("kms.sock");
        let _silent = std::os::unix::net::UnixListener::bind(&socket).expect("a socket");
        let kms = KmsKeyProvider::new(&socket, None).expect("a client");
        let started = Instant::now();
        for _ in 0..20 {
            let error = kms.wrap(ClusterId::generate(), &[0; 32]).expect_err("the plug-in does not respond");
            assert!(error.to_string().contains("kms.sock cannot encrypt: no response"), "{error}");
        }
        assert!(started.elapsed() < TIMEOUT * 10);
    }
}
