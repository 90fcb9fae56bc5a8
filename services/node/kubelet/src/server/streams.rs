//! Relays exec, attach and port-forward between a client's WebSocket and containerd's SPDY.
//!
//! `v5.channel.k8s.io` and `v4.channel.k8s.io` prefix each message with a channel number; in v5, 255 closes a
//! channel. Before v4, only failures were reported, as plain text. The base64 variants are for browsers that
//! cannot send binary messages. A tunneled port-forward carries SPDY inside the WebSocket, and a SPDY client
//! uses it directly. Both are relayed unchanged, since containerd supports them. Text and binary frames from a
//! client mean the same. Upstream: `k8s.io/streaming/pkg/httpstream/wsstream/conn.go`.
//!
//! Each session has two independent halves, one for each direction. Otherwise a command like `cat` would
//! deadlock, because it stops reading while its output is not consumed. Both halves have only small buffers,
//! so a slow reader applies backpressure to its writer.

use std::io;
use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket};
use base64::Engine;
use base64::engine::GeneralPurpose;
use base64::engine::general_purpose::{PAD, STANDARD};
use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http::HeaderMap;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::forwarded::StreamCounter;
use crate::logs::{self, LogCursor};
use crate::spdy::{self, SpdyFrame, UpgradedConnection};

const V5: &str = "v5.channel.k8s.io";
const V4: &str = "v4.channel.k8s.io";
const V4_TEXT: &str = "v4.base64.channel.k8s.io";
const V1: &str = "channel.k8s.io";
const V1_TEXT: &str = "base64.channel.k8s.io";
const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";

/// Subprotocols for exec and attach, and for port-forward. See [`negotiate`] for their order.
pub const COMMAND_PROTOCOLS: [&str; 5] = [V5, V4, V4_TEXT, V1, V1_TEXT];
pub const PORT_FORWARD_PROTOCOLS: [&str; 3] = [TUNNEL, V4, V4_TEXT];

/// Maximum size of a client's message, and of a frame. It is the limit of Go's WebSocket library.
pub const MAX_MESSAGE_BYTES: usize = 32 << 20;

/// Decodes like Go, which ignores the unused bits of the last character.
const LENIENT_BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Stream protocols used with the runtime.
const REMOTE_COMMAND: &str = "v4.channel.k8s.io";
const PORT_FORWARD: &str = "portforward.k8s.io";

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// Maximum number of frames buffered for a slow client.
const FRAME_QUEUE_CAPACITY: usize = 16;

/// Maximum number of unanswered pings from the runtime.
const MAX_PENDING_PONGS: usize = 4;

/// Read buffer size of a tunneled connection.
const TUNNEL_BYTES: usize = 32 << 10;

/// Maximum time for a client to read the end of a session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between pings, which keep proxies from closing an idle session.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// Selects one of the `supported` subprotocols, or `None` if the client offers none. The first supported one wins
/// wherever the client lists it, because upstream has a separate handler for it. Otherwise the client's order decides.
///
/// # Errors
/// Returns the message for a 403 if the client offers only other subprotocols.
pub fn negotiate(headers: &HeaderMap, supported: &[&'static str]) -> Result<Option<&'static str>, String> {
    let lines = headers.get_all("sec-websocket-protocol").iter().filter_map(|value| value.to_str().ok());
    let offered: Vec<&str> =
        lines.flat_map(|line| line.split(',')).map(str::trim).filter(|name| !name.is_empty()).collect();
    let preferred = supported.first().filter(|name| offered.contains(name));
    match preferred.or_else(|| offered.iter().find_map(|name| supported.iter().find(|known| *known == name)))
    {
        None if !offered.is_empty() => {
            Err(format!("requested protocol(s) are not supported: {offered:?}; supports {supported:?}"))
        }
        selected => Ok(selected.copied()),
    }
}

/// Returns true if a port-forward with this subprotocol carries SPDY, and so needs no ports in its URL.
pub fn is_tunnel(protocol: Option<&str>) -> bool {
    protocol == Some(TUNNEL)
}

/// Splits a WebSocket into halves that handle base64 if its subprotocol requires it.
fn split(socket: WebSocket) -> (ClientSink, ClientStream) {
    let base64 = socket
        .protocol()
        .is_some_and(|protocol| [V4_TEXT, V1_TEXT].iter().any(|name| name.as_bytes() == protocol.as_bytes()));
    let (sink, stream) = socket.split();
    (ClientSink { socket: sink, base64 }, ClientStream { socket: stream, base64 })
}

struct ClientSink {
    socket: SplitSink<WebSocket, Message>,
    base64: bool,
}

impl ClientSink {
    async fn send(&mut self, message: Message) -> Result<(), axum::Error> {
        let message = match message {
            Message::Binary(data) if self.base64 => Message::Text(to_text(&data).into()),
            message => message,
        };
        self.socket.send(message).await
    }
}

struct ClientStream {
    socket: SplitStream<WebSocket>,
    base64: bool,
}

impl ClientStream {
    async fn next(&mut self) -> Option<Result<Message, axum::Error>> {
        // Upstream ignores the frame type. The Python client sends every `str` as a text frame.
        let data: Bytes = match self.socket.next().await? {
            Ok(Message::Text(text)) => text.into(),
            Ok(Message::Binary(data)) => data,
            other => return Some(other),
        };
        // Invalid base64 becomes an empty message, which is ignored.
        Some(Ok(Message::Binary(if self.base64 { from_text(&data).unwrap_or_default() } else { data })))
    }
}

/// Encodes a message as the channel's digit followed by the payload in base64.
fn to_text(message: &[u8]) -> String {
    let Some((channel, data)) = message.split_first() else { return String::new() };
    format!("{}{}", char::from(b'0'.wrapping_add(*channel)), STANDARD.encode(data))
}

/// The inverse of [`to_text`]. Line breaks are ignored, as in Go.
fn from_text(text: &[u8]) -> Option<Bytes> {
    let (channel, data) = text.split_first()?;
    let data: Vec<u8> = data.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
    let mut message = vec![channel.wrapping_sub(b'0')];
    LENIENT_BASE64.decode_vec(data, &mut message).ok()?;
    Some(message.into())
}

/// Converts a command's `Status` to the format before v4: empty for success, and only the message for a
/// failure.
fn to_legacy_status(status: &[u8]) -> Vec<u8> {
    let status: Value = serde_json::from_slice(status).unwrap_or_default();
    match status["status"].as_str() {
        Some("Success") => Vec::new(),
        _ => status["message"].as_str().unwrap_or_default().into(),
    }
}

/// Maps the client's channels to the runtime's streams.
struct ChannelMap(Vec<(u8, u32)>);

impl ChannelMap {
    fn stream(&self, channel: u8) -> Option<u32> {
        self.0.iter().find(|(candidate, _)| *candidate == channel).map(|(_, stream)| *stream)
    }
    fn channel(&self, stream: u32) -> Option<u8> {
        self.0.iter().find(|(_, candidate)| *candidate == stream).map(|(channel, _)| *channel)
    }
}

/// The streams requested for an exec or attach.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamOptions {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// A larger log is not replayed on attach, because it does not belong to a short session.
const MAX_REPLAY_BYTES: u64 = 1 << 20;

/// An attach that has not failed within this time is considered established.
const ATTACH_SETTLE_TIME: Duration = Duration::from_millis(150);

/// Number and interval of checks of the log, after a session, for output that the runtime has not written
/// yet.
const MISSED_OUTPUT_CHECKS: usize = 5;
const MISSED_OUTPUT_CHECK_INTERVAL: Duration = Duration::from_millis(40);

/// Relays a command's streams until it exits. With `replay`, the session also receives the output that the
/// container logged before the session started.
pub async fn relay_command(socket: WebSocket, url: &str, options: StreamOptions, replay: Option<LogCursor>) {
    let protocol = socket.protocol().map(|negotiated| negotiated.as_bytes().to_vec());
    let is_protocol = |name: &str| protocol.as_deref() == Some(name.as_bytes());
    let v5 = is_protocol(V5);
    let status_as_json = v5 || is_protocol(V4) || is_protocol(V4_TEXT);

    let (mut client, mut messages) = split(socket);
    let result = async {
        let (mut sender, receiver) = spdy::upgrade(url, &[REMOTE_COMMAND.to_owned()]).await?.into_spdy();
        let streams = open_command(&mut sender, options).await?;
        // An empty message signals to the client that the session is established.
        let lowest = [STDOUT, STDERR, ERROR].into_iter().find(|channel| streams.stream(*channel).is_some());
        send(&mut client, lowest.unwrap_or(ERROR), &[]).await?;

        let (pong, pongs) = mpsc::channel(MAX_PENDING_PONGS);
        tokio::select! {
            output_result = command_output(&mut client, spawn_frame_reader(receiver), pong, &streams, replay.as_ref(), status_as_json) => output_result,
            () = command_input(&mut messages, sender, pongs, &streams, v5) => Ok(()),
        }
    };

    let result: io::Result<()> = result.await;
    if let Err(error) = result {
        tracing::debug!(error = %base_error::chain(&error), "failed to relay command streams");
        let status = serde_json::json!({
            "metadata": {}, "status": "Failure", "message": error.to_string(), "reason": "InternalError", "code": 500,
        });
        let status = status.to_string().into_bytes();
        let mut message = vec![ERROR];
        message.extend(if status_as_json { status } else { to_legacy_status(&status) });
        // This fails if the client's connection caused the error.
        let _ = client.send(Message::Binary(message.into())).await;
    }

    close(client, messages).await;
}

/// Opens the command's streams. Kubernetes' server starts the command only after all requested streams are
/// open.
async fn open_command(sender: &mut spdy::SpdySender, options: StreamOptions) -> io::Result<ChannelMap> {
    let mut streams = Vec::new();
    for (channel, kind, is_requested) in [
        (ERROR, "error", true),
        (STDIN, "stdin", options.stdin),
        (STDOUT, "stdout", options.stdout),
        (STDERR, "stderr", options.stderr && !options.tty),
        (RESIZE, "resize", options.tty),
    ] {
        if is_requested {
            streams.push((channel, sender.open(&[("streamtype", kind)]).await?));
        }
    }
    Ok(ChannelMap(streams))
}

/// Relays the runtime's output to the client until all output streams are closed.
async fn command_output(
    client: &mut ClientSink,
    mut frames: mpsc::Receiver<io::Result<SpdyFrame>>,
    pong: mpsc::Sender<u32>,
    streams: &ChannelMap,
    replay: Option<&LogCursor>,
    status_as_json: bool,
) -> io::Result<()> {
    let mut open: Vec<u8> = streams.0.iter().map(|(channel, _)| *channel).collect();
    open.retain(|channel| matches!(*channel, STDOUT | STDERR | ERROR));
    let mut sent = SentOutput::default();

    // Replay only after the runtime has attached. If the attach fails, the client reads the whole log itself.
    let mut pending_replay = replay;
    let attached = tokio::time::sleep(ATTACH_SETTLE_TIME);
    tokio::pin!(attached);
    let mut pings = tokio::time::interval(PING_INTERVAL);
    pings.tick().await;

    while !open.is_empty() {
        tokio::select! {
            frame = frames.recv() => match frame {
                Some(Ok(SpdyFrame::Data { stream, data, last })) => {
                    let Some(channel) = streams.channel(stream) else { continue };
                    if !data.is_empty() {
                        if channel != ERROR && let Some(log) = pending_replay.take() {
                            sent.replayed = replay_output(client, log, channel, &data).await?;
                        }
                        sent.count(channel, &data);
                        if channel != ERROR || status_as_json {
                            send(client, channel, &data).await?;
                        } else if let failure @ [_, ..] = to_legacy_status(&data).as_slice() {
                            send(client, channel, failure).await?;
                        }
                    }
                    if last {
                        open.retain(|open_channel| *open_channel != channel);
                    }
                }
                Some(Ok(SpdyFrame::Reset { stream })) => open.retain(|open_channel| Some(*open_channel) != streams.channel(stream)),
                // A full queue means that stdin is blocked, so the pong could not be sent anyway.
                Some(Ok(SpdyFrame::Ping { id })) => drop(pong.try_send(id)),
                Some(Ok(SpdyFrame::GoAway)) | None => break,
                // The status comes last. The runtime then closes its socket, which resets the connection if some of
                // our frames are still unread.
                Some(Err(_)) if sent.has_status => break,
                Some(Err(error)) => return Err(error),
            },
            () = attached.as_mut(), if pending_replay.is_some() => {
                if let Some(log) = pending_replay.take() {
                    sent.replayed = replay_output(client, log, ERROR, &[]).await?;
                }
            }
            _ = pings.tick() => client.send(Message::Ping(Bytes::new())).await.map_err(io::Error::other)?,
        }
    }

    match replay {
        Some(log) if !sent.failure => send_missed_output(client, log, &sent).await,
        _ => Ok(()),
    }
}

/// Relays the client's input to the runtime until the client disconnects.
async fn command_input(
    messages: &mut ClientStream,
    sender: spdy::SpdySender,
    pongs: mpsc::Receiver<u32>,
    streams: &ChannelMap,
    v5: bool,
) {
    let route = |message: &[u8]| match message {
        [CLOSE, channel @ (STDIN | RESIZE)] if v5 => streams.stream(*channel).map(InputAction::End),
        [channel @ (STDIN | RESIZE), ..] => streams.stream(*channel).map(InputAction::Data),
        _ => None,
    };
    relay_input(messages, sender, pongs, route).await;
}

/// Bytes of stdout and stderr sent to a session, replayed from the log and live.
#[derive(Debug, Default)]
struct SentOutput {
    replayed: [usize; 2],
    live: [usize; 2],
    /// The runtime has reported how the session ended.
    has_status: bool,
    /// The runtime could not attach.
    failure: bool,
}

impl SentOutput {
    fn count(&mut self, channel: u8, data: &[u8]) {
        match channel {
            STDOUT => self.live[0] += data.len(),
            STDERR => self.live[1] += data.len(),
            // A `Status`, whose status is Success or Failure.
            ERROR => {
                self.has_status = true;
                self.failure |= data.windows(9).any(|window| window == b"\"Failure\"");
            }
            _ => {}
        }
    }

    /// Returns the range, within `total` bytes of output, that was written between reading the log and
    /// attaching.
    fn missed(&self, stream: usize, total: usize) -> std::ops::Range<usize> {
        let start = self.replayed[stream].min(total);
        start..total.saturating_sub(self.live[stream]).max(start)
    }
}

/// Replays the log, except for any suffix that overlaps with `next`, which is about to be sent live on
/// `channel`. Returns the bytes sent per stream.
async fn replay_output(
    client: &mut ClientSink,
    log: &LogCursor,
    channel: u8,
    next: &[u8],
) -> io::Result<[usize; 2]> {
    let mut output = logs::read_after(log, MAX_REPLAY_BYTES).await;
    if let Some(output) =
        [STDOUT, STDERR].iter().position(|candidate| *candidate == channel).map(|index| &mut output[index])
    {
        output.truncate(output.len() - overlap(output, next));
    }
    for (channel, output) in [STDOUT, STDERR].into_iter().zip(&output) {
        if !output.is_empty() {
            send(client, channel, output).await?;
        }
    }
    Ok(output.map(|output| output.len()))
}

/// Returns the length of the longest suffix of `before` that is a prefix of `next`.
fn overlap(before: &[u8], next: &[u8]) -> usize {
    (0..=before.len().min(next.len())).rev().find(|length| before.ends_with(&next[..*length])).unwrap_or(0)
}

/// Sends the output written between the first read of the log and the attach. Retries, because the runtime
/// may write its log late.
async fn send_missed_output(client: &mut ClientSink, log: &LogCursor, sent: &SentOutput) -> io::Result<()> {
    for _ in 0..MISSED_OUTPUT_CHECKS {
        let output = logs::read_after(log, MAX_REPLAY_BYTES).await;
        let missed = [0, 1].map(|stream| sent.missed(stream, output[stream].len()));
        if missed.iter().any(|range| !range.is_empty()) {
            for (stream, channel) in [STDOUT, STDERR].into_iter().enumerate() {
                let output = &output[stream][missed[stream].clone()];
                if !output.is_empty() {
                    send(client, channel, output).await?;
                }
            }
            return Ok(());
        }
        tokio::time::sleep(MISSED_OUTPUT_CHECK_INTERVAL).await;
    }
    Ok(())
}

/// Forwards `ports`. Each has a data channel and an error channel, and both start with the port number in two
/// bytes.
pub async fn relay_ports(socket: WebSocket, url: &str, ports: &[u16], mut counter: StreamCounter) {
    let (mut client, mut messages) = split(socket);
    let result = async {
        (0..).take(2 * ports.len()).try_for_each(|id| counter.open(id))?;
        let (mut sender, receiver) = spdy::upgrade(url, &[PORT_FORWARD.to_owned()]).await?.into_spdy();
        let streams = open_ports(&mut sender, ports).await?;

        // In the order in which clients wait for them: each port's data, then its error.
        let mut channels: Vec<u8> = streams.0.iter().map(|(channel, _)| *channel).collect();
        channels.sort_unstable();
        for channel in channels {
            let port = ports.get(usize::from(channel / 2)).copied().unwrap_or(0);
            send(&mut client, channel, &port.to_le_bytes()).await?;
        }

        let (pong, pongs) = mpsc::channel(MAX_PENDING_PONGS);
        // The odd channels carry errors to the client, and accept no input.
        let route = |message: &[u8]| match message {
            [channel, ..] if channel.is_multiple_of(2) => streams.stream(*channel).map(InputAction::Data),
            _ => None,
        };
        tokio::select! {
            output_result = ports_output(&mut client, spawn_frame_reader(receiver), pong, &streams) => output_result,
            () = relay_input(&mut messages, sender, pongs, route) => Ok(()),
        }
    };

    let result: io::Result<()> = result.await;
    if let Err(error) = result {
        tracing::debug!(error = %base_error::chain(&error), "failed to relay port-forward");
    }
    close(client, messages).await;
}

async fn open_ports(sender: &mut spdy::SpdySender, ports: &[u16]) -> io::Result<ChannelMap> {
    let mut streams = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let port_text = port.to_string();
        let request = index.to_string();
        for kind in ["error", "data"] {
            let headers =
                [("streamtype", kind), ("port", port_text.as_str()), ("requestid", request.as_str())];
            let channel = u8::try_from(index * 2 + usize::from(kind == "error")).map_err(io::Error::other)?;
            streams.push((channel, sender.open(&headers).await?));
        }
    }
    Ok(ChannelMap(streams))
}

async fn ports_output(
    client: &mut ClientSink,
    mut frames: mpsc::Receiver<io::Result<SpdyFrame>>,
    pong: mpsc::Sender<u32>,
    streams: &ChannelMap,
) -> io::Result<()> {
    let mut open: Vec<u32> = streams.0.iter().map(|(_, stream)| *stream).collect();
    while !open.is_empty() {
        match frames.recv().await {
            Some(Ok(SpdyFrame::Data { stream, data, last })) => {
                if let Some(channel) = streams.channel(stream).filter(|_| !data.is_empty()) {
                    send(client, channel, &data).await?;
                }
                open.retain(|open_stream| !(last && *open_stream == stream));
            }
            Some(Ok(SpdyFrame::Reset { stream })) => open.retain(|open_stream| *open_stream != stream),
            Some(Ok(SpdyFrame::Ping { id })) => drop(pong.try_send(id)),
            Some(Ok(SpdyFrame::GoAway)) | None => break,
            Some(Err(error)) => return Err(error),
        }
    }
    Ok(())
}

/// Relays a WebSocket that carries SPDY, without changing its bytes.
pub async fn relay_tunnel(socket: WebSocket, url: &str, counter: StreamCounter) {
    let (mut client, mut messages) = split(socket);
    let result = async {
        let UpgradedConnection { stream, buffered: early, .. } =
            spdy::upgrade(url, &[PORT_FORWARD.to_owned()]).await?;
        let (mut reader, mut writer) = tokio::io::split(counter.follow(stream, &early));

        let output = async {
            if !early.is_empty() {
                client.send(Message::Binary(early)).await.map_err(io::Error::other)?;
            }
            let mut buffer = BytesMut::with_capacity(TUNNEL_BYTES);
            while reader.read_buf(&mut buffer).await? > 0 {
                client.send(Message::Binary(buffer.split().freeze())).await.map_err(io::Error::other)?;
                buffer.reserve(TUNNEL_BYTES);
            }
            Ok(())
        };

        let input = async {
            while let Some(data) = next_binary(&mut messages).await {
                if let Err(error) = writer.write_all(&data).await {
                    return drain(&mut messages, error).await;
                }
            }
        };

        tokio::select! {
            output_result = output => output_result,
            () = input => Ok(()),
        }
    };

    let result: io::Result<()> = result.await;
    if let Err(error) = result {
        tracing::debug!(error = %base_error::chain(&error), "failed to relay tunneled port-forward");
    }
    close(client, messages).await;
}

/// Sends log lines as WebSocket messages, for `binary.k8s.io` clients.
pub async fn send_log_lines(socket: WebSocket, mut receiver: mpsc::Receiver<Bytes>) {
    let (mut client, messages) = split(socket);
    while let Some(line) = receiver.recv().await {
        if client.send(Message::Binary(line)).await.is_err() {
            return;
        }
    }
    close(client, messages).await;
}

/// Reads frames in a separate task, because reading a frame is not cancel-safe.
fn spawn_frame_reader(mut receiver: spdy::SpdyReceiver) -> mpsc::Receiver<io::Result<SpdyFrame>> {
    let (sender, frames) = mpsc::channel(FRAME_QUEUE_CAPACITY);
    tokio::spawn(async move {
        loop {
            let (item, is_last) = match receiver.next().await {
                Ok(Some(frame)) => (Ok(frame), false),
                Ok(None) => return,
                Err(error) => (Err(error), true),
            };
            tokio::select! {
                sent = sender.send(item) => if sent.is_err() || is_last { return },
                () = sender.closed() => return,
            }
        }
    });
    frames
}

async fn send(client: &mut ClientSink, channel: u8, data: &[u8]) -> io::Result<()> {
    let mut message = BytesMut::with_capacity(data.len() + 1);
    message.put_u8(channel);
    message.put_slice(data);
    client.send(Message::Binary(message.freeze())).await.map_err(io::Error::other)
}

/// The action on the runtime's streams for one client message.
enum InputAction {
    /// Sends the payload after the channel number to this stream.
    Data(u32),
    End(u32),
}

/// Relays the client's messages to the runtime and responds to the runtime's pings, until the client
/// disconnects.
async fn relay_input(
    messages: &mut ClientStream,
    mut sender: spdy::SpdySender,
    mut pongs: mpsc::Receiver<u32>,
    route: impl Fn(&[u8]) -> Option<InputAction>,
) {
    loop {
        let sent = tokio::select! {
            message = next_binary(messages) => {
                let Some(message) = message else { return };
                match route(&message) {
                    Some(InputAction::Data(stream)) => sender.send_data(stream, &message[1..]).await,
                    Some(InputAction::End(stream)) => sender.close_stream(stream).await,
                    None => Ok(()),
                }
            }
            Some(id) = pongs.recv() => sender.ping(id).await,
        };
        if let Err(error) = sent {
            return drain(messages, error).await;
        }
    }
}

/// Discards input after the runtime has stopped accepting it. The session continues, because the command's
/// last output and exit status may still be in flight.
async fn drain(messages: &mut ClientStream, error: io::Error) {
    tracing::debug!(error = %base_error::chain(&error), "failed to send input to the runtime");
    while next_binary(messages).await.is_some() {}
}

/// Returns the client's next binary message, or `None` if it has disconnected.
async fn next_binary(messages: &mut ClientStream) -> Option<Bytes> {
    loop {
        match messages.next().await? {
            Ok(Message::Binary(data)) => return Some(data),
            Ok(Message::Close(_)) => return None,
            Ok(Message::Text(_) | Message::Ping(_) | Message::Pong(_)) => {}
            Err(error) => {
                tracing::debug!(error = %base_error::chain(&error), "failed to read from the client");
                return None;
            }
        }
    }
}

/// Sends a close frame and waits for the client to close. Dropping the connection with unread input would
/// cause a TCP reset, and a slow client would lose output that is still in flight.
async fn close(mut client: ClientSink, mut messages: ClientStream) {
    let close_frame = Message::Close(Some(CloseFrame { code: 1000, reason: "".into() }));
    let handshake = async {
        if client.send(close_frame).await.is_ok() {
            while let Some(Ok(_)) = messages.next().await {}
        }
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, handshake).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_messages_round_trip() {
        for (message, text) in [(&b"\x01hello"[..], "1aGVsbG8="), (b"\x00", "0"), (b"\x04{}", "4e30=")] {
            assert_eq!(to_text(message), text);
            assert_eq!(from_text(text.as_bytes()).as_deref(), Some(message));
        }
        assert_eq!((from_text(b""), from_text(b"0*")), (None, None));
        for text in ["0aGk=\n", "0aG\r\nk=", "0aGl="] {
            assert_eq!(from_text(text.as_bytes()).as_deref(), Some(b"\0hi".as_slice()), "{text:?}");
        }
    }

    #[test]
    fn subprotocol_is_negotiated_as_upstream() {
        let command = COMMAND_PROTOCOLS.as_slice();
        let forward = PORT_FORWARD_PROTOCOLS.as_slice();
        for (supported, offered, expected) in [
            (command, "", Ok(None)),
            (command, "base64.channel.k8s.io, v4.channel.k8s.io", Ok(Some(V1_TEXT))),
            (command, "v3.channel.k8s.io,channel.k8s.io,v4.channel.k8s.io", Ok(Some(V1))),
            (command, "v4.channel.k8s.io,v5.channel.k8s.io", Ok(Some(V5))),
            (command, "v3.channel.k8s.io", Err(())),
            (forward, "v5.channel.k8s.io, v4.channel.k8s.io", Ok(Some(V4))),
            (forward, "v4.channel.k8s.io, SPDY/3.1+portforward.k8s.io", Ok(Some(TUNNEL))),
            (forward, "channel.k8s.io", Err(())),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("sec-websocket-protocol", offered.parse().unwrap());
            assert_eq!(negotiate(&headers, supported).map_err(drop), expected, "{offered}");
        }
    }

    #[tokio::test]
    async fn a_reset_of_the_runtimes_connection_is_an_error_only_before_the_status() {
        for (channel, expected) in [(ERROR, Ok(())), (STDOUT, Err(io::ErrorKind::ConnectionReset))] {
            let (results, mut result) = mpsc::channel(1);
            let relay = async move |socket: WebSocket| {
                let (runtime, frames) = mpsc::channel(2);
                let data = Bytes::from_static(br#"{"status":"Success"}"#);
                runtime.try_send(Ok(SpdyFrame::Data { stream: channel.into(), data, last: false })).unwrap();
                runtime.try_send(Err(io::ErrorKind::ConnectionReset.into())).unwrap();

                let streams = ChannelMap(vec![(ERROR, ERROR.into()), (STDOUT, STDOUT.into())]);
                let (mut client, _messages) = split(socket);
                let (pong, _pongs) = mpsc::channel(1);
                let relayed = command_output(&mut client, frames, pong, &streams, None, true).await;
                results.try_send(relayed.map_err(|error| error.kind())).unwrap();
            };
            let upgrade =
                move |upgrade: axum::extract::WebSocketUpgrade| std::future::ready(upgrade.on_upgrade(relay));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("ws://{}", listener.local_addr().unwrap());
            tokio::spawn(axum::serve(listener, axum::Router::new().fallback(upgrade)).into_future());

            let _client = tokio_tungstenite::connect_async(url).await.unwrap();
            assert_eq!(result.recv().await, Some(expected), "channel {channel}");
        }
    }

    #[test]
    fn legacy_status_reports_only_failures() {
        for (status, expected) in [
            (r#"{"metadata":{},"status":"Success"}"#, ""),
            (r#"{"status":"Failure","message":"exit 3","reason":"NonZeroExitCode"}"#, "exit 3"),
            ("nonsense", ""),
        ] {
            assert_eq!(to_legacy_status(status.as_bytes()), expected.as_bytes(), "{status}");
        }
    }

    #[test]
    fn live_output_is_not_replayed_twice() {
        for (before, next, expected) in [
            ("", "", 0),
            ("got it\n", "got it\n", 7),
            ("one\ngot it\n", "got it\n", 7),
            ("one\ngot", "got it\n", 3),
            ("one\n", "two\n", 0),
        ] {
            assert_eq!(overlap(before.as_bytes(), next.as_bytes()), expected, "{before:?} {next:?}");
        }
    }

    #[test]
    fn output_between_log_read_and_attach_is_sent_last() {
        for (before, live, total, missed) in [
            (0, 0, 5, 0..5),
            (5, 0, 5, 5..5),
            (0, 5, 5, 0..0),
            (3, 4, 10, 3..6),
            // The runtime has not written all of its log yet.
            (3, 4, 5, 3..3),
            (8, 0, 5, 5..5),
        ] {
            let sent = SentOutput { replayed: [before, 0], live: [live, 0], ..SentOutput::default() };
            assert_eq!(sent.missed(0, total), missed, "{before} before, {live} live, {total} in all");
        }
    }
}
