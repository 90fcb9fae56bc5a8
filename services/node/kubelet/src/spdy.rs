//! A minimal SPDY/3.1 client for Kubernetes streaming servers.
//!
//! containerd's streaming server also supports WebSocket, but only `v4.channel.k8s.io`, which cannot signal
//! the end of stdin. SPDY can, so the kubelet always uses SPDY with containerd, regardless of its own
//! client's protocol.
//!
//! Headers must be zlib-compressed with SPDY's dictionary. We send them as stored (uncompressed) blocks,
//! which need no dictionary, and do not read reply headers, which carry no information. Flow control is
//! omitted because Kubernetes' SPDY library ignores it; TCP provides backpressure.

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// A zlib header that announces a preset dictionary, and the checksum of SPDY/3's.
const ZLIB_START: [u8; 6] = [0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2];

const VERSION: u16 = 0x8003;
pub const SYN_STREAM: u16 = 1;
pub const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GO_AWAY: u16 = 7;
pub const FLAG_FIN: u8 = 1;

/// Maximum size of the HTTP response head.
const MAX_HEAD_BYTES: usize = 8 << 10;

/// Maximum size of an outgoing data frame. The length field would allow 16 MiB.
const MAX_SEND_FRAME_BYTES: usize = 32 << 10;

/// Maximum size of an incoming frame. Streaming servers never send larger ones.
const MAX_FRAME_BYTES: usize = 4 << 20;

const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A received frame.
#[derive(Debug, PartialEq, Eq)]
pub enum SpdyFrame {
    Data {
        stream: u32,
        data: Bytes,
        last: bool,
    },
    /// The stream was refused or aborted.
    Reset {
        stream: u32,
    },
    Ping {
        id: u32,
    },
    GoAway,
}

/// An upgraded connection, before anything was sent on it.
pub struct UpgradedConnection {
    pub stream: TcpStream,
    /// Bytes that were received after the response head.
    pub buffered: Bytes,
    /// The protocol that the server selected.
    pub protocol: Option<String>,
}

/// Connects to the streaming server at `url` (`http://127.0.0.1:PORT/PATH`) and upgrades to SPDY, offering
/// `protocols`.
pub async fn upgrade(url: &str, protocols: &[String]) -> io::Result<UpgradedConnection> {
    let upgrade_error = |message: String| io::Error::other(format!("streaming server: {message}"));
    let uri: http::Uri =
        url.parse().map_err(|error| upgrade_error(format!("invalid URL {url:?}: {error}")))?;
    let authority = uri.authority().ok_or_else(|| upgrade_error(format!("{url:?} has no host")))?.to_string();
    let path = uri.path_and_query().map_or("/", |path| path.as_str());

    let mut request = format!(
        "POST {path} HTTP/1.1\r\nHost: {authority}\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\nContent-Length: 0\r\n"
    );
    for protocol in protocols {
        request += &format!("X-Stream-Protocol-Version: {protocol}\r\n");
    }
    request += "\r\n";

    let exchange = async {
        let mut stream = TcpStream::connect(&authority).await?;
        stream.set_nodelay(true)?;
        stream.write_all(request.as_bytes()).await?;

        let mut buffer = BytesMut::with_capacity(1024);
        let end = loop {
            if let Some(position) = buffer.windows(4).position(|window| window == b"\r\n\r\n") {
                break position + 4;
            }
            if buffer.len() > MAX_HEAD_BYTES {
                return Err(upgrade_error("response head is too large".to_owned()));
            }
            if stream.read_buf(&mut buffer).await? == 0 {
                return Err(upgrade_error("connection closed before the response".to_owned()));
            }
        };

        let head = String::from_utf8_lossy(&buffer.split_to(end)).into_owned();
        let mut lines = head.lines();
        let status = lines.next().unwrap_or_default().to_owned();
        if status.split(' ').nth(1) != Some("101") {
            return Err(upgrade_error(format!("upgrade rejected: {status}")));
        }

        let protocol = lines.filter_map(|line| line.split_once(':'));
        let protocol = protocol.filter(|(name, _)| name.eq_ignore_ascii_case("x-stream-protocol-version"));
        let protocol = protocol.map(|(_, value)| value.trim().to_owned()).next();
        Ok(UpgradedConnection { stream, buffered: buffer.freeze(), protocol })
    };

    match tokio::time::timeout(DIAL_TIMEOUT, exchange).await {
        Ok(result) => result,
        Err(_) => Err(upgrade_error("timed out waiting for the response".to_owned())),
    }
}

/// The sending half.
pub struct SpdySender {
    writer: OwnedWriteHalf,
    opened_streams: u32,
}

/// The receiving half.
pub struct SpdyReceiver {
    reader: Box<dyn AsyncRead + Send + Unpin>,
}

impl UpgradedConnection {
    pub fn into_spdy(self) -> (SpdySender, SpdyReceiver) {
        let (reader, writer): (OwnedReadHalf, OwnedWriteHalf) = self.stream.into_split();
        let reader = AsyncReadExt::chain(io::Cursor::new(self.buffered), reader);
        (SpdySender { writer, opened_streams: 0 }, SpdyReceiver::new(reader))
    }
}

impl SpdySender {
    /// Opens a stream with these headers and returns its ID.
    pub async fn open(&mut self, headers: &[(&str, &str)]) -> io::Result<u32> {
        let id = self.opened_streams * 2 + 1;
        let block = header_block(headers, self.opened_streams == 0);
        self.opened_streams += 1;
        let mut frame = BytesMut::with_capacity(block.len() + 18);
        frame.put_u16(VERSION);
        frame.put_u16(SYN_STREAM);
        put_flags_and_length(&mut frame, 0, block.len() + 10);
        frame.put_u32(id);
        frame.put_u32(0);
        frame.put_u16(0);
        frame.put_slice(&block);
        self.writer.write_all(&frame).await?;
        Ok(id)
    }

    pub async fn send_data(&mut self, stream: u32, data: &[u8]) -> io::Result<()> {
        for chunk in data.chunks(MAX_SEND_FRAME_BYTES) {
            let mut frame = BytesMut::with_capacity(chunk.len() + 8);
            frame.put_u32(stream);
            put_flags_and_length(&mut frame, 0, chunk.len());
            frame.put_slice(chunk);
            self.writer.write_all(&frame).await?;
        }
        Ok(())
    }

    /// Closes the sending side of a stream.
    pub async fn close_stream(&mut self, stream: u32) -> io::Result<()> {
        let mut frame = BytesMut::with_capacity(8);
        frame.put_u32(stream);
        put_flags_and_length(&mut frame, FLAG_FIN, 0);
        self.writer.write_all(&frame).await
    }

    /// Sends a ping. With the ID of a received one, it is the response.
    pub async fn ping(&mut self, id: u32) -> io::Result<()> {
        let mut frame = BytesMut::with_capacity(12);
        frame.put_u16(VERSION);
        frame.put_u16(PING);
        put_flags_and_length(&mut frame, 0, 4);
        frame.put_u32(id);
        self.writer.write_all(&frame).await
    }
}

impl SpdyReceiver {
    pub fn new(reader: impl AsyncRead + Send + Unpin + 'static) -> SpdyReceiver {
        SpdyReceiver { reader: Box::new(reader) }
    }

    /// Returns the next relevant frame, or `None` when the connection is closed.
    pub async fn next(&mut self) -> io::Result<Option<SpdyFrame>> {
        loop {
            let mut head = [0; 8];
            match self.reader.read_exact(&mut head).await {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                Err(error) => return Err(error),
            }
            let mut fields = &head[..];
            let first_word = fields.get_u32();
            let flags = fields.get_u8();
            let length = usize::try_from(fields.get_uint(3)).unwrap_or(usize::MAX);
            if length > MAX_FRAME_BYTES {
                return Err(io::Error::other(format!("SPDY frame of {length} bytes is too large")));
            }
            let mut body = vec![0; length];
            self.reader.read_exact(&mut body).await?;
            if let Some(frame) = parse_frame(first_word, flags, body) {
                return Ok(Some(frame));
            }
        }
    }
}

fn parse_frame(first_word: u32, flags: u8, body: Vec<u8>) -> Option<SpdyFrame> {
    let is_control = first_word & 0x8000_0000 != 0;
    if !is_control {
        return Some(SpdyFrame::Data { stream: first_word, data: body.into(), last: flags & FLAG_FIN != 0 });
    }
    let kind = u16::try_from(first_word & 0xffff).unwrap_or(0);
    let mut fields = body.as_slice();
    match kind {
        GO_AWAY => Some(SpdyFrame::GoAway),
        RST_STREAM if fields.len() >= 4 => Some(SpdyFrame::Reset { stream: fields.get_u32() }),
        PING if fields.len() >= 4 => Some(SpdyFrame::Ping { id: fields.get_u32() }),
        // SYN_REPLY, SETTINGS, HEADERS and WINDOW_UPDATE are ignored.
        _ => None,
    }
}

fn put_flags_and_length(frame: &mut BytesMut, flags: u8, length: usize) {
    frame.put_u8(flags);
    frame.put_uint(length as u64, 3);
}

/// Encodes headers as the next part of the connection's single zlib stream.
fn header_block(headers: &[(&str, &str)], is_first: bool) -> Vec<u8> {
    let mut uncompressed = Vec::new();
    uncompressed.put_u32(u32::try_from(headers.len()).unwrap_or(u32::MAX));
    for part in headers.iter().flat_map(|(name, value)| [name, value]) {
        uncompressed.put_u32(u32::try_from(part.len()).unwrap_or(u32::MAX));
        uncompressed.put_slice(part.as_bytes());
    }
    // Our headers are a few dozen bytes; a stored block holds 65,535.
    let length = u16::try_from(uncompressed.len()).unwrap_or(u16::MAX);
    let mut block = if is_first { ZLIB_START.to_vec() } else { Vec::new() };
    block.push(0);
    block.put_u16_le(length);
    block.put_u16_le(!length);
    block.extend_from_slice(&uncompressed[..usize::from(length)]);
    // An empty block is a zlib flush. Without it, Go's reader waits for more input before it returns any
    // data.
    block.extend_from_slice(&[0, 0, 0, 0xff, 0xff]);
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_frame_types() {
        for (first, flags, body, expected) in [
            (3, 1, vec![], Some(SpdyFrame::Data { stream: 3, data: Bytes::new(), last: true })),
            (5, 0, vec![7], Some(SpdyFrame::Data { stream: 5, data: Bytes::from_static(&[7]), last: false })),
            (0x8003_0003, 0, vec![0, 0, 0, 9, 0, 0, 0, 1], Some(SpdyFrame::Reset { stream: 9 })),
            (0x8003_0003, 0, vec![0], None),
            (0x8003_0006, 0, vec![0, 0, 0, 2], Some(SpdyFrame::Ping { id: 2 })),
            (0x8003_0007, 0, vec![0; 8], Some(SpdyFrame::GoAway)),
            (0x8003_0002, 0, vec![0; 20], None),
        ] {
            assert_eq!(parse_frame(first, flags, body), expected, "{first:x}");
        }
    }

    #[test]
    fn headers_are_one_zlib_stream_of_stored_blocks() {
        let first = header_block(&[("a", "bc")], true);
        let second = header_block(&[("a", "bc")], false);
        assert_eq!(first[..6], ZLIB_START);
        assert_eq!(first[6..], second);
        let uncompressed = [0, 0, 0, 1, 0, 0, 0, 1, b'a', 0, 0, 0, 2, b'b', b'c'];
        assert_eq!(second[..5], [0, 15, 0, 0xf0, 0xff]);
        assert_eq!(second[5..20], uncompressed);
        assert_eq!(second[20..], [0, 0, 0, 0xff, 0xff]);
    }
}
