//! A KMS v2 plug-in on a Unix socket, written from upstream's protocol and sharing nothing with the cell's client.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::Result;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Response, Status};
use tower::service_fn;

/// Stops listening, and hangs up, when dropped.
pub struct Plugin {
    _runtime: Runtime,
    socket: PathBuf,
}

/// The service behind it. A ciphertext is a place in a list, so nothing can be decrypted without asking.
#[derive(Default)]
pub struct Kms {
    /// The one that encrypts first.
    pub keys: Vec<&'static str>,
    encrypted: Vec<(Encrypted, Vec<u8>)>,
}

impl Plugin {
    pub fn start(socket: &Path, kms: &Arc<Mutex<Kms>>) -> Result<Plugin> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(async { tokio::net::UnixListener::bind(socket) })?;
        let kms = kms.clone();
        let service = service_fn(move |request| answer(kms.clone(), request));
        runtime.spawn(
            tonic::transport::Server::builder()
                .serve_with_incoming(service, UnixListenerStream::new(listener)),
        );
        Ok(Plugin { _runtime: runtime, socket: socket.to_owned() })
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.socket);
    }
}

impl Kms {
    fn status(&mut self, (): ()) -> Result<Health, Status> {
        Ok(Health { version: "v2".into(), healthz: "ok".into(), key_id: self.keys[0].into() })
    }

    fn encrypt(&mut self, asked: Plain) -> Result<Encrypted, Status> {
        let ciphertext = self.encrypted.len().to_string().into_bytes();
        let annotations = HashMap::from([("serial.kms.example.com".to_owned(), ciphertext.clone())]);
        let encrypted = Encrypted { ciphertext, key_id: self.keys[0].into(), annotations };
        self.encrypted.push((encrypted.clone(), asked.plaintext));
        Ok(encrypted)
    }

    fn decrypt(&mut self, Decrypt { ciphertext, key_id, annotations }: Decrypt) -> Result<Plain, Status> {
        let asked = Encrypted { ciphertext, key_id, annotations };
        match self.encrypted.iter().find(|(known, _)| *known == asked) {
            Some((_, plaintext)) if self.keys.contains(&asked.key_id.as_str()) => {
                Ok(Plain { plaintext: plaintext.clone() })
            }
            Some(_) => Err(Status::not_found("that key is destroyed")),
            None => Err(Status::invalid_argument("unknown ciphertext")),
        }
    }
}

async fn answer(
    kms: Arc<Mutex<Kms>>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    Ok(match request.uri().path() {
        "/v2.KeyManagementService/Status" => unary(kms, request, Kms::status).await,
        "/v2.KeyManagementService/Encrypt" => unary(kms, request, Kms::encrypt).await,
        "/v2.KeyManagementService/Decrypt" => unary(kms, request, Kms::decrypt).await,
        other => Status::unimplemented(other).into_http(),
    })
}

async fn unary<A: prost::Message + Default + 'static, B: prost::Message + 'static>(
    kms: Arc<Mutex<Kms>>,
    request: http::Request<Body>,
    method: fn(&mut Kms, A) -> Result<B, Status>,
) -> http::Response<Body> {
    let call = move |asked: Request<A>| {
        std::future::ready(method(&mut kms.lock().expect("no panic"), asked.into_inner()).map(Response::new))
    };
    tonic::server::Grpc::new(tonic_prost::ProstCodec::<B, A>::default())
        .unary(service_fn(call), request)
        .await
}

#[derive(prost::Message)]
struct Health {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    healthz: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

#[derive(prost::Message)]
struct Plain {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Encrypted {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(map = "string, bytes", tag = "3")]
    annotations: HashMap<String, Vec<u8>>,
}

#[derive(prost::Message)]
struct Decrypt {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(map = "string, bytes", tag = "4")]
    annotations: HashMap<String, Vec<u8>>,
}
