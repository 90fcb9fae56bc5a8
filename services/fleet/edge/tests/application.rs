//! An application behind a node. It speaks HTTP/1.1 and HTTP/2, with or without TLS.
//!
//! | path | response |
//! |---|---|
//! | `/echo` | The request's body and trailers, as they arrive. |
//! | `/endless` | Data without an end. |
//! | `/pause` | One chunk, and then nothing. |
//! | `/socket` | Accepts any upgrade, and echoes the bytes. |
//! | `/last` | As any other path. The connection then breaks at its next request. |
//! | any other | The request line and the headers as text. Each `x-respond: NAME: VALUE` becomes a response header. |

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use base_edge_tunnel::{AppConnection, AppProtocol, ByteStream, LinkDialer, Refusal};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, Ready, ready};
use http::{HeaderName, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::client::{TestBody, full, streamed};

pub struct Application {
    /// The node's response to each request for a stream.
    pub dial_result: Mutex<Result<AppProtocol, Refusal>>,
    /// Cancel it to take the present pod out of the Service.
    pub retire: Mutex<CancellationToken>,
    /// The revision of the node's targets.
    pub revision: watch::Sender<u64>,
    pub connections: AtomicUsize,
    pub requests: Arc<AtomicUsize>,
    tls: TlsAcceptor,
}

impl Application {
    pub fn new() -> Arc<Application> {
        let profile = CertificateProfile {
            server: true,
            lifetime: YEAR,
            common_name: "pod".into(),
            ..Default::default()
        };
        let certificate = Ca::generate("unknown").unwrap().issue(&profile).unwrap();
        Arc::new(Application {
            dial_result: Mutex::new(Ok(AppProtocol::Http1)),
            retire: Mutex::default(),
            revision: watch::Sender::new(0),
            connections: AtomicUsize::new(0),
            requests: Arc::default(),
            tls: base_net::tls::server(&certificate, None, &["h2", "http/1.1"]).unwrap().into(),
        })
    }

    fn connect(&self) -> Result<AppConnection, Refusal> {
        let protocol = (*self.dial_result.lock())?;
        self.connections.fetch_add(1, Ordering::Relaxed);
        let (near, far) = tokio::io::duplex(64 * 1024);
        let service = PodService { requests: self.requests.clone(), is_stale: AtomicBool::new(false) };
        if protocol == AppProtocol::Https {
            let accepting = self.tls.accept(far);
            tokio::spawn(async move { serve(accepting.await.unwrap(), service).await });
        } else {
            tokio::spawn(serve(far, service));
        }
        Ok(AppConnection { retire: self.retire.lock().clone(), ..AppConnection::new(near, protocol) })
    }
}

impl LinkDialer for Application {
    fn dial<'a>(
        &'a self,
        _link_id: &'a str,
        _target: &'a str,
    ) -> BoxFuture<'a, Result<AppConnection, Refusal>> {
        Box::pin(ready(self.connect()))
    }

    fn revision(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }
}

fn serve<S: ByteStream>(stream: S, service: PodService) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let builder = auto::Builder::new(TokioExecutor::new());
        let _ = builder.serve_connection_with_upgrades(TokioIo::new(stream), service).await;
    })
}

struct PodService {
    requests: Arc<AtomicUsize>,
    is_stale: AtomicBool,
}

impl hyper::service::Service<Request<Incoming>> for PodService {
    type Response = Response<TestBody>;
    type Error = io::Error;
    type Future = Ready<io::Result<Response<TestBody>>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if self.is_stale.swap(request.uri().path() == "/last", Ordering::Relaxed) {
            return ready(Err(io::Error::other("the connection has timed out")));
        }

        let path = request.uri().path().to_owned();
        let chunk = Bytes::from_static(&[7; 16 * 1024]);
        ready(Ok(match path.as_str() {
            "/echo" => Response::new(request.into_body().boxed_unsync()),
            "/endless" => Response::new(streamed(futures::stream::repeat(chunk).map(Frame::data))),
            "/pause" => Response::new(streamed(
                futures::stream::iter([Frame::data(chunk)]).chain(futures::stream::pending()),
            )),
            "/socket" if request.headers().contains_key("upgrade") => accept_upgrade(request),
            _ => describe(&request),
        }))
    }
}

fn accept_upgrade(request: Request<Incoming>) -> Response<TestBody> {
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header("connection", "upgrade")
        .header("upgrade", request.headers()["upgrade"].clone());
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    });
    response.body(full("")).unwrap()
}

fn describe(request: &Request<Incoming>) -> Response<TestBody> {
    let mut text = format!("{} {} {:?}\n", request.method(), request.uri(), request.version());
    for (name, value) in request.headers() {
        text += &format!("{name}: {}\n", String::from_utf8_lossy(value.as_bytes()));
    }

    let mut response = Response::new(full(text.clone()));
    for line in request.headers().get_all("x-respond") {
        let (name, value) = line.to_str().unwrap().split_once(": ").unwrap();
        response.headers_mut().append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
    }
    if let Some(origin) = request.headers().get("origin") {
        let headers = response.headers_mut();
        headers.insert("access-control-allow-origin", origin.clone());
        headers.insert("access-control-test-request", text.replace('\n', "|").parse().unwrap());
    }
    response
}
