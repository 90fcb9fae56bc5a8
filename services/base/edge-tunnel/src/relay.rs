//! Copies bytes between a stream and a pod.
//!
//! Unlike `base_net::relay`, it has no buffer of its own while both sides keep up, so an idle WebSocket costs almost
//! nothing. It also ends as soon as the edge drops the stream, whatever the pod does.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::time::Sleep;

use crate::ByteStream;
use crate::node::AppConnection;
use crate::stream::{TunnelStream, reset_error};

/// While a pod does not read, the stream is not read either, and only a check at this interval finds its reset.
const RESET_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Copies until both directions have ended. After an error, dropping the stream tells the edge that data is missing.
pub(crate) async fn relay(stream: TunnelStream, app: AppConnection) -> io::Result<()> {
    let AppConnection { io, retire, abort, guard: _guard, .. } = app;
    let mut relay = Relay { stream, app: io, unsent: Vec::new(), write_failure: None, reset_check: None };
    let mut retiring = pin!(retire.cancelled());
    let mut aborting = pin!(abort.cancelled());
    let mut has_retired = false;
    let mut has_upload_ended = false;
    let mut has_download_ended = false;

    poll_fn(|cx| {
        if aborting.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(reset_error()));
        }
        if !has_retired && retiring.as_mut().poll(cx).is_ready() {
            has_retired = relay.stream.poll_retire(cx)?.is_ready();
        }

        has_upload_ended = has_upload_ended || relay.poll_upload(cx)?.is_ready();
        has_download_ended = has_download_ended || relay.poll_download(cx)?.is_ready();
        match (has_upload_ended, has_download_ended) {
            (true, true) => Poll::Ready(Ok(())),
            (true, false) => relay.stream.poll_reset(cx).map(Err),
            (false, _) => Poll::Pending,
        }
    })
    .await
}

struct Relay {
    stream: TunnelStream,
    app: Box<dyn ByteStream>,
    /// Bytes from the pod that the stream has not taken yet: at most one frame.
    unsent: Vec<u8>,
    /// The error of a write to the pod. The rest of the upload is then discarded, because a pod may respond and close
    /// without reading the whole request, and its response must still arrive.
    write_failure: Option<io::ErrorKind>,
    reset_check: Option<Pin<Box<Sleep>>>,
}

impl Relay {
    /// Copies from the stream to the pod. Is ready at the end of the data.
    fn poll_upload(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let data = ready!(self.stream.poll_data(cx))?;
            if data.is_empty() {
                // This fails only if the pod has closed, which the download reports.
                let _ = ready!(Pin::new(&mut self.app).poll_shutdown(cx));
                return Poll::Ready(Ok(()));
            }

            let mut consumed = data.len();
            if self.write_failure.is_none() {
                match Pin::new(&mut self.app).poll_write(cx, data) {
                    Poll::Ready(Ok(0)) => self.write_failure = Some(io::ErrorKind::WriteZero),
                    Poll::Ready(Ok(written)) => consumed = written,
                    Poll::Ready(Err(error)) => self.write_failure = Some(error.kind()),
                    Poll::Pending => return self.poll_reset_check(cx).map(Err),
                }
            }
            self.stream.consume(consumed);
            self.reset_check = None;
        }
    }

    fn poll_reset_check(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            let check =
                self.reset_check.get_or_insert_with(|| Box::pin(tokio::time::sleep(RESET_CHECK_INTERVAL)));
            ready!(check.as_mut().poll(cx));
            self.reset_check = None;
            if self.stream.is_reset() {
                return Poll::Ready(reset_error());
            }
        }
    }

    /// Copies from the pod to the stream. Is ready at the end of the data.
    fn poll_download(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while !self.unsent.is_empty() {
                let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent))?;
                self.unsent = self.unsent.split_off(written);
            }

            if ready!(self.stream.poll_copy_from(cx, &mut self.app, &mut self.unsent))? == 0 {
                // A socket reports its reset only once. If a write got the error, a read gets a normal end.
                if self.write_failure == Some(io::ErrorKind::ConnectionReset) {
                    return Poll::Ready(Err(reset_error()));
                }
                return Pin::new(&mut self.stream).poll_shutdown(cx);
            }
        }
    }
}
