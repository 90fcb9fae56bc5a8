//! The node's end of a tunnel.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::protocol::{AppProtocol, Refusal, decode_request, encode_response};
use crate::relay::relay;
use crate::session::{CONTROL_STREAM_ID, Session, keep_alive};
use crate::stream::{TunnelStream, reset_error};
use crate::{ByteStream, MAX_STREAMS};

/// Connects to the pods of links.
pub trait LinkDialer: Send + Sync + 'static {
    /// Connects to a pod of the link, if the link has this `target`. The edge waits for 10 seconds.
    fn dial<'a>(&'a self, link_id: &'a str, target: &'a str)
    -> BoxFuture<'a, Result<AppConnection, Refusal>>;

    /// Returns the revision of the targets that [`LinkDialer::dial`] uses, or 0 if it has none. The edge learns of
    /// each change.
    fn revision(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
}

/// A connection to a pod.
pub struct AppConnection {
    /// It is never flushed, so it must not buffer writes.
    pub io: Box<dyn ByteStream>,
    pub protocol: AppProtocol,
    /// Tells the edge to send no new request on the connection.
    pub retire: CancellationToken,
    /// Resets the connection.
    pub abort: CancellationToken,
    /// Is dropped when the connection ends.
    pub guard: Box<dyn Send>,
}

impl AppConnection {
    /// Returns a connection that only its peers can end.
    pub fn new(io: impl ByteStream, protocol: AppProtocol) -> AppConnection {
        AppConnection {
            io: Box::new(io),
            protocol,
            retire: CancellationToken::new(),
            abort: CancellationToken::new(),
            guard: Box::new(()),
        }
    }
}

/// Serves the streams that an edge opens on `io`, until the edge closes the tunnel. Dropping the future resets them.
///
/// Cancelling `drain` asks the edge to open no more streams, and to close after the last one. The caller limits the
/// time for that. If the edge drains, this function cancels `drain`, and the caller should dial a new tunnel.
///
/// # Errors
/// Fails if the connection breaks, the edge is silent for 15 to 20 seconds, or it breaks the protocol.
pub fn serve(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    dialer: Arc<dyn LinkDialer>,
    drain: CancellationToken,
) -> BoxFuture<'static, io::Result<()>> {
    serve_boxed(Box::new(io), dialer, drain)
}

fn serve_boxed(
    io: Box<dyn ByteStream>,
    dialer: Arc<dyn LinkDialer>,
    drain: CancellationToken,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        let session = Session::new(io, yamux::Mode::Server);
        let (control_sender, control) = oneshot::channel();
        let control = async { control.await.map_err(|_| reset_error()) };
        let edge_revision = AtomicU64::new(0);
        let heartbeats = keep_alive(control, session.wire(), &drain, dialer.revision(), &edge_revision);
        tokio::select! {
            biased;
            error = heartbeats => Err(error),
            result = accept_streams(session, control_sender, dialer) => result,
        }
    })
}

async fn accept_streams(
    mut session: Session,
    control_sender: oneshot::Sender<yamux::Stream>,
    dialer: Arc<dyn LinkDialer>,
) -> io::Result<()> {
    let mut control_sender = Some(control_sender);
    let mut streams = JoinSet::new();
    while let Some(stream) = poll_fn(|cx| session.poll_accept(cx)).await? {
        if let Some(sender) = control_sender.take_if(|_| stream.id().val() == CONTROL_STREAM_ID) {
            let _ = sender.send(stream);
            continue;
        }

        while streams.try_join_next().is_some() {}
        let dialer = (streams.len() < MAX_STREAMS).then(|| dialer.clone());
        // A stream's error needs no report: the edge sees the reset, or has caused it.
        streams.spawn(serve_stream(TunnelStream::new(stream), dialer));
    }
    Ok(())
}

/// Joins a stream with a pod of the link that it names. Without a dialer, it responds that the node is busy.
async fn serve_stream(mut stream: TunnelStream, dialer: Option<Arc<dyn LinkDialer>>) -> io::Result<()> {
    // The request is one frame, because it is the first and fits the window.
    let request = poll_fn(|cx| stream.poll_data(cx).map_ok(<[u8]>::to_vec)).await?;
    stream.consume(request.len());
    // Slow pods of one link must not keep the edge from opening the streams of others.
    poll_fn(|cx| stream.poll_acknowledge(cx)).await?;

    let dialed = match (dialer, str::from_utf8(&request).ok().and_then(decode_request)) {
        (Some(dialer), Some((link_id, target))) => dialer.dial(link_id, target).await,
        (Some(_), None) => Err(Refusal::UnknownLink),
        (None, _) => Err(Refusal::Busy),
    };
    let response = dialed.as_ref().map(|app| app.protocol).map_err(|refusal| *refusal);
    stream.write_u8(encode_response(response)).await?;
    match dialed {
        Ok(app) => relay(stream, app).await,
        Err(_) => Ok(()),
    }
}
