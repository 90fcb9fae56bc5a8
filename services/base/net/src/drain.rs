//! Drains the body of a request whose response was sent before the body arrived.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;

/// Limits on the bytes and time spent reading a discarded body.
const DRAIN_BYTES: usize = 1024 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A request body that is drained in the background when it is dropped unread.
///
/// A rejected request gets its response before its body has arrived. Over HTTP/2 this would reset the stream,
/// and some clients (curl 7.88) then report the reset instead of the response. Over HTTP/1, hyper drains the
/// body itself. Draining is bounded, because the stream counts against its connection's stream limit until it
/// ends.
pub struct DrainOnDrop<B>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
{
    body: Option<B>,
}

impl<B> DrainOnDrop<B>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
{
    pub fn new(body: B) -> DrainOnDrop<B> {
        DrainOnDrop { body: Some(body) }
    }
}

impl<B> http_body::Body for DrainOnDrop<B>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }
    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(http_body::Body::is_end_stream)
    }
    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), http_body::Body::size_hint)
    }
}

impl<B> Drop for DrainOnDrop<B>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
{
    fn drop(&mut self) {
        let Some(mut body) = self.body.take().filter(|body| !body.is_end_stream()) else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            let drain = async {
                let mut remaining = DRAIN_BYTES;
                while let Some(Ok(frame)) = body.frame().await {
                    let frame_bytes = frame.data_ref().map_or(0, Bytes::len);
                    match remaining.checked_sub(frame_bytes) {
                        Some(rest) => remaining = rest,
                        None => return,
                    }
                }
            };
            // Draining is best effort.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::StreamExt;
    use http_body_util::StreamBody;

    use super::*;

    /// Returns a body of `frames` frames of 1 KiB that counts the frames read in `read`.
    fn counting_body(
        frames: usize,
        read: &Arc<AtomicUsize>,
    ) -> impl http_body::Body<Data = Bytes, Error = std::io::Error> + Send + Unpin + use<> {
        let read = read.clone();
        StreamBody::new(futures::stream::iter(0..frames).map(move |_| {
            read.fetch_add(1, Ordering::Relaxed);
            Ok(Frame::data(Bytes::from_static(&[0; 1024])))
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_body_is_drained_up_to_the_limit() {
        let max = DRAIN_BYTES / 1024;
        for (frames, consumed, expected) in [
            (7, 0, 7),
            (7, 3, 7),
            (7, 7, 7),
            // The limit is detected by reading one frame past it.
            (max * 2, 0, max + 1),
        ] {
            let read = Arc::new(AtomicUsize::new(0));
            let mut body = DrainOnDrop::new(counting_body(frames, &read));
            for _ in 0..consumed {
                body.frame().await.unwrap().unwrap();
            }
            drop(body);
            tokio::time::sleep(DRAIN_TIMEOUT).await;
            assert_eq!(read.load(Ordering::Relaxed), expected, "{consumed} of {frames} taken");
        }
    }
}
