//! Counts the streams of port-forward sessions against their namespace's share.
//!
//! A session carries any number of connections, and each costs the runtime four file descriptors. The kubelet relays
//! the session's bytes unchanged, and reads only the heads of its SPDY frames.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use base_net::limiter::{KeyedLimiter, KeyedPermit};
use bytes::Buf;
use k8s_openapi::api::core::v1::Pod;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::context::KubeletContext;
use crate::events::EventType;
use crate::pod::PodExt;
use crate::spdy::{FLAG_FIN, RST_STREAM, SYN_STREAM};

const REFUSAL: &str =
    "Closed a port-forward, because this namespace has too many forwarded connections on the node";

/// Streams are counted after they have been sent, so this bounds the excess.
const MAX_WRITE_BYTES: usize = 16 << 10;

/// The open streams of one session.
pub struct StreamCounter {
    pool: KeyedLimiter<String>,
    namespace: String,
    open: HashMap<u32, KeyedPermit<String>>,
    on_refusal: Box<dyn Fn() + Send + Sync>,
}

impl StreamCounter {
    pub fn for_pod(kubelet: &KubeletContext, pod: Arc<Pod>) -> StreamCounter {
        let events = kubelet.events.clone();
        StreamCounter {
            pool: kubelet.shares.forwarded_streams.clone(),
            namespace: pod.namespace().to_owned(),
            open: HashMap::new(),
            on_refusal: Box::new(move || {
                events.pod(&pod, None, EventType::Warning, "TooManySessions", REFUSAL)
            }),
        }
    }

    /// Counts a new stream. Fails if the namespace has its share already.
    pub fn open(&mut self, stream: u32) -> io::Result<()> {
        let Some(permit) = self.pool.try_acquire(self.namespace.clone()) else {
            (self.on_refusal)();
            return Err(io::Error::other(REFUSAL));
        };
        self.open.insert(stream, permit);
        Ok(())
    }

    /// Counts the streams of a connection to the runtime, from which `early` has been read.
    pub fn follow(self, socket: TcpStream, early: &[u8]) -> CountedConnection {
        let mut received = FrameScanner::default();
        received.scan(early);
        CountedConnection { socket, counter: self, sent: FrameScanner::default(), received }
    }
}

/// A connection to the runtime that shuts down when it has too many streams.
pub struct CountedConnection {
    socket: TcpStream,
    counter: StreamCounter,
    sent: FrameScanner,
    received: FrameScanner,
}

impl AsyncRead for CountedConnection {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buf.filled().len();
        ready!(Pin::new(&mut this.socket).poll_read(cx, buf))?;
        for event in this.received.scan(&buf.filled()[start..]) {
            if let StreamEvent::Finished(stream) | StreamEvent::Reset(stream) = event {
                this.counter.open.remove(&stream);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountedConnection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written =
            ready!(Pin::new(&mut this.socket).poll_write(cx, &buf[..buf.len().min(MAX_WRITE_BYTES)]))?;
        for event in this.sent.scan(&buf[..written]) {
            match event {
                StreamEvent::Opened(stream) => this.counter.open(stream).inspect_err(|_| {
                    // This also ends the other direction of the relay.
                    let _ = rustix::net::shutdown(&this.socket, rustix::net::Shutdown::Both);
                })?,
                StreamEvent::Reset(stream) => drop(this.counter.open.remove(&stream)),
                // The runtime can still send.
                StreamEvent::Finished(_) => {}
            }
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum StreamEvent {
    Opened(u32),
    Finished(u32),
    Reset(u32),
}

/// Follows the frames in one direction of a connection.
#[derive(Default)]
struct FrameScanner {
    /// The frame's head and the first word of its body, as far as they have arrived.
    start: Vec<u8>,
    bytes_to_skip: usize,
}

impl FrameScanner {
    fn scan(&mut self, mut bytes: &[u8]) -> Vec<StreamEvent> {
        let mut events = Vec::new();
        loop {
            let skipped = self.bytes_to_skip.min(bytes.len());
            self.bytes_to_skip -= skipped;
            let Some((next, rest)) = bytes[skipped..].split_first() else { return events };
            bytes = rest;
            self.start.push(*next);
            events.extend(self.parse_start());
        }
    }

    fn parse_start(&mut self) -> Option<StreamEvent> {
        const CONTROL_BIT: u32 = 1 << 31;
        let mut fields = self.start.as_slice();
        let first_word = fields.try_get_u32().ok()?;
        let flags = fields.try_get_u8().ok()?;
        let length = fields.try_get_uint(3).ok()? as usize;
        if fields.len() < length.min(4) {
            return None;
        }

        self.bytes_to_skip = length - fields.len();
        let stream = fields.try_get_u32().ok();
        self.start.clear();
        match first_word as u16 {
            _ if first_word & CONTROL_BIT == 0 => {
                (flags & FLAG_FIN != 0).then_some(StreamEvent::Finished(first_word))
            }
            SYN_STREAM => stream.map(StreamEvent::Opened),
            RST_STREAM => stream.map(StreamEvent::Reset),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn control(kind: u8, stream: u8) -> Vec<u8> {
        vec![0x80, 3, 0, kind, 0, 0, 0, 8, 0, 0, 0, stream, 0, 0, 0, 0]
    }

    fn last_data(stream: u8, body: &[u8]) -> Vec<u8> {
        [&[0, 0, 0, stream, FLAG_FIN, 0, 0, body.len() as u8], body].concat()
    }

    #[test]
    fn frames_are_found_however_they_are_split() {
        use StreamEvent::{Finished, Opened, Reset};
        let bytes = [
            control(1, 5),
            last_data(5, &control(1, 9)),
            last_data(7, b"ab"),
            control(3, 7),
            last_data(3, b""),
        ];
        for size in 1..40 {
            let mut scanner = FrameScanner::default();
            let events: Vec<_> = bytes.concat().chunks(size).flat_map(|chunk| scanner.scan(chunk)).collect();
            assert_eq!(events, [Opened(5), Finished(5), Finished(7), Reset(7), Finished(3)], "{size}");
        }
    }

    #[tokio::test]
    async fn a_session_ends_when_it_has_too_many_open_streams() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut runtime, _) = listener.accept().await.unwrap();
        let pool = KeyedLimiter::new(1);
        let counter = StreamCounter {
            pool,
            namespace: "blue".into(),
            open: HashMap::new(),
            on_refusal: Box::new(|| {}),
        };
        let mut connection = counter.follow(socket, &[]);

        // The client's reset and the runtime's last frame each make room for another stream.
        connection.write_all(&[control(1, 1), control(3, 1), control(1, 3)].concat()).await.unwrap();
        runtime.write_all(&last_data(3, b"")).await.unwrap();
        connection.read_exact(&mut [0; 8]).await.unwrap();
        connection.write_all(&[control(1, 5), last_data(5, b"")].concat()).await.unwrap();

        assert!(connection.write_all(&control(1, 7)).await.is_err());
        assert_eq!(connection.read(&mut [0; 8]).await.unwrap(), 0);
    }
}
