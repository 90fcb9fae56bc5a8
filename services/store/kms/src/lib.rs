//! The provider's key in a key management service, behind a KMS v2 plug-in of Kubernetes.
//!
//! [`Kms`] is a [`Vault`]. It is asked when a replica is made or opened and when keys are rotated, never for a read
//! or a write, so an outage stops only clusters whose data key is not in memory.
//!
//! Not here: any cloud's KMS (that is the plug-in), and a cache of data keys (an open replica is one).

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base_ids::TenantId;
use parking_lot::Mutex;
use prost::Message;
use store_raft::{KeyFile, Unwrapped, Vault};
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

/// What a key that a plug-in wrapped begins with; the plug-in's whole answer follows.
const PREFIX: &[u8] = b"RDSTKMS2";
/// For one call, as kube-apiserver's default. After one that took so long, calls fail at once for as long again: a
/// cell that starts must not wait for each of its thousands of clusters.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long the id of the plug-in's newest key is believed; kube-apiserver asks as often.
const KEY_ID_KEPT: Duration = Duration::from_secs(60);
/// Upstream allows 1 KiB of ciphertext, 1 KiB of key id and 32 KiB of annotations.
const ANSWER_BYTES: usize = 64 << 10;

type Client = KeyManagementServiceClient<Channel>;

/// A plug-in at a Unix socket. It need not be there yet, and may come and go.
#[derive(Debug)]
pub struct Kms {
    socket: PathBuf,
    client: Client,
    /// A runtime of its own: callers block, and may be the very threads that would have to do the work.
    runtime: Handle,
    _ends_runtime: oneshot::Sender<()>,
    former: Option<KeyFile>,
    newest_key: Mutex<Option<(String, Instant)>>,
    timed_out_at: Mutex<Option<Instant>>,
}

impl Kms {
    /// Sends nothing yet. `former` unwraps what was wrapped before there was a plug-in, and wraps nothing.
    pub fn new(socket: &Path, former: Option<KeyFile>) -> io::Result<Kms> {
        let endpoint =
            Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(io::Error::other)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (ends_runtime, ended) = oneshot::channel();
        std::thread::Builder::new().name("store-kms".into()).spawn(move || runtime.block_on(ended))?;
        let channel = {
            let _within = handle.enter();
            endpoint.connect_lazy()
        };
        Ok(Kms {
            socket: socket.to_owned(),
            client: Client::new(channel).max_decoding_message_size(ANSWER_BYTES),
            runtime: handle,
            _ends_runtime: ends_runtime,
            former,
            newest_key: Mutex::default(),
            timed_out_at: Mutex::default(),
        })
    }

    fn decrypt(&self, tenant: TenantId, wrapped: EncryptResponse) -> io::Result<Vec<u8>> {
        let EncryptResponse { ciphertext, key_id, annotations } = wrapped;
        let doing = format!("decrypt with key {key_id:?}");
        let request = DecryptRequest { ciphertext, uid: uid(), key_id, annotations };
        let answer = self.call(&doing, |mut client| async move { client.decrypt(request).await })?;
        let key = answer.plaintext.strip_prefix(tenant.as_uuid().as_bytes());
        key.map(<[u8]>::to_vec).ok_or_else(|| self.failure(&doing, "the result is not a key of this cluster"))
    }

    /// As last heard. A plug-in that decrypts and cannot say how it is keeps no cluster shut.
    fn newest_key(&self) -> Option<String> {
        if self.newest_key.lock().as_ref().is_none_or(|(_, at)| at.elapsed() > KEY_ID_KEPT) {
            let _ = self.refresh();
        }
        self.newest_key.lock().as_ref().map(|(id, _)| id.clone())
    }

    fn call<T: Send + 'static, F>(&self, doing: &str, call: impl FnOnce(Client) -> F) -> io::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let late = || self.failure(doing, &format!("no response within {TIMEOUT:?}"));
        if self.timed_out_at.lock().is_some_and(|at| at.elapsed() < TIMEOUT) {
            return Err(late());
        }
        let (sender, answer) = std::sync::mpsc::sync_channel(1);
        let call = call(self.client.clone());
        let task = self.runtime.spawn(async move { sender.send(call.await).is_ok() });
        let Ok(answer) = answer.recv_timeout(TIMEOUT) else {
            task.abort();
            *self.timed_out_at.lock() = Some(Instant::now());
            return Err(late());
        };
        answer.map(Response::into_inner).map_err(|status| self.failure(doing, status.message()))
    }

    fn failure(&self, doing: &str, why: &str) -> io::Error {
        io::Error::other(format!("the KMS plug-in at {} cannot {doing}: {why}", self.socket.display()))
    }
}

impl Vault for Kms {
    fn wrap(&self, tenant: TenantId, key: &[u8]) -> io::Result<Vec<u8>> {
        // The protocol has no associated data, so whose key it is goes inside.
        let request = EncryptRequest { plaintext: [tenant.as_uuid().as_bytes(), key].concat(), uid: uid() };
        let wrapped = self.call("encrypt", |mut client| async move { client.encrypt(request).await })?;
        // This becomes the only copy, and a policy may well allow the one call and not the other.
        if wrapped.key_id.is_empty() || self.decrypt(tenant, wrapped.clone())? != key {
            return Err(self.failure("encrypt", "the result has no key ID or decrypts to different data"));
        }
        // Whoever is told that all is rewrapped destroys the old key.
        let is_old = || self.newest_key().is_some_and(|newest| newest != wrapped.key_id);
        if is_old() && self.refresh().is_ok() && is_old() {
            return Err(self.failure("encrypt", "it used a different key than its status reports"));
        }
        Ok([PREFIX, &wrapped.encode_to_vec()].concat())
    }

    fn unwrap(&self, tenant: TenantId, wrapped: &[u8]) -> io::Result<Unwrapped> {
        let Some(answer) = wrapped.strip_prefix(PREFIX) else {
            let missing =
                || io::Error::other("the data key is wrapped by a key file, but no key file is configured");
            return Ok(Unwrapped {
                stale: true,
                ..self.former.as_ref().ok_or_else(missing)?.unwrap(tenant, wrapped)?
            });
        };
        let answer = EncryptResponse::decode(answer).map_err(io::Error::other)?;
        let key = self.decrypt(tenant, answer.clone())?;
        Ok(Unwrapped { key, stale: self.newest_key().is_some_and(|newest| newest != answer.key_id) })
    }

    fn refresh(&self) -> io::Result<()> {
        let status =
            self.call("be used", |mut client| async move { client.status(StatusRequest {}).await })?;
        let id = key_id(status).map_err(|why| self.failure("be used", &why))?;
        *self.newest_key.lock() = Some((id, Instant::now()));
        Ok(())
    }
}

/// The key of a plug-in that is well, or what is wrong with it.
fn key_id(status: StatusResponse) -> Result<String, String> {
    match (status.version.as_str(), status.healthz.as_str()) {
        ("v2" | "v2beta1", "ok") if status.key_id.is_empty() => Err("it reports no key ID".to_owned()),
        ("v2" | "v2beta1", "ok") => Ok(status.key_id),
        ("v2" | "v2beta1", health) => Err(format!("its health is {health:?}")),
        (version, _) => Err(format!("its API version is {version:?}, not v2")),
    }
}

fn uid() -> String {
    uuid::Uuid::new_v4().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_names_a_key_or_what_is_wrong() {
        for (version, healthz, id, expected) in [
            ("v2", "ok", "k1", Ok("k1")),
            ("v2beta1", "ok", "k1", Ok("k1")),
            ("v2", "ok", "", Err("it reports no key ID")),
            ("v2", "sealed", "k1", Err("its health is \"sealed\"")),
            ("v1beta1", "ok", "k1", Err("its API version is \"v1beta1\", not v2")),
        ] {
            let found = key_id(StatusResponse {
                version: version.into(),
                healthz: healthz.into(),
                key_id: id.into(),
            });
            assert_eq!(found.as_deref().map_err(String::as_str), expected);
        }
    }

    #[test]
    fn a_plug_in_that_hangs_is_waited_for_once_and_not_by_every_cluster() {
        let directory = tempfile::tempdir().expect("a directory");
        let socket = directory.path().join("kms.sock");
        let _silent = std::os::unix::net::UnixListener::bind(&socket).expect("a socket");
        let (kms, started) = (Kms::new(&socket, None).expect("a client"), Instant::now());
        for _ in 0..20 {
            let error = kms.wrap(TenantId::generate(), &[0; 32]).expect_err("the plug-in does not respond");
            assert!(error.to_string().contains("kms.sock cannot encrypt: no response"), "{error}");
        }
        assert!(started.elapsed() < TIMEOUT * 10);
    }
}
