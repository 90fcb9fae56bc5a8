//! Copies bytes between two connections in both directions.
//!
//! [`relay`] differs from tokio's `copy_bidirectional` in how it ends. A failed write to one side does not
//! stop reading from that side: a server may respond and close while its client is still writing, and the
//! response must still arrive. Also, a write that blocks for hours ends the relay, because it could otherwise
//! hide the source's EOF forever.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

/// Size of the copy buffer for each direction.
const BUFFER_BYTES: usize = 32 * 1024;

/// Time allowed to deliver the remaining data from a side after a write to that side has failed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for a peer that is still writing to receive the end of the response and close. A longer time would keep
/// the peer from learning that its data is lost.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that one write may block. It equals the idle timeout of Kubernetes streams.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);

/// The reason why one direction ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopyOutcome {
    /// The source reached EOF and the sink was shut down.
    SourceClosed,
    /// A write to the sink failed.
    WriteFailed,
}

/// Copies bytes in both directions until both have ended. EOF on one side shuts down writing on the other.
///
/// # Errors
/// Returns the error of a failed read, or `TimedOut` if a side stops reading. The other side may then have
/// received incomplete data. It is not shut down cleanly, so that its peer can tell an abort from a normal
/// end.
pub async fn relay<A, B>(a: A, b: B) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Send + Unpin,
    B: AsyncRead + AsyncWrite + Send + Unpin,
{
    let (mut a_reader, mut a_writer) = tokio::io::split(a);
    let (mut b_reader, mut b_writer) = tokio::io::split(b);
    let (a_outcome, b_outcome) = {
        let mut a_to_b = pin!(copy_one_way(&mut a_reader, &mut b_writer));
        let mut b_to_a = pin!(copy_one_way(&mut b_reader, &mut a_writer));
        tokio::select! {
            outcome = &mut a_to_b => {
                let outcome = outcome?;
                (outcome, finish_other_direction(outcome, b_to_a).await?)
            }
            outcome = &mut b_to_a => {
                let outcome = outcome?;
                (finish_other_direction(outcome, a_to_b).await?, outcome)
            }
        }
    };
    match (a_outcome, b_outcome) {
        (CopyOutcome::WriteFailed, CopyOutcome::SourceClosed) => discard_until_closed(a_reader).await,
        (CopyOutcome::SourceClosed, CopyOutcome::WriteFailed) => discard_until_closed(b_reader).await,
        _ => {}
    }
    Ok(())
}

/// Waits for the second direction after the first has ended.
async fn finish_other_direction(
    first: CopyOutcome,
    other: impl Future<Output = io::Result<CopyOutcome>>,
) -> io::Result<CopyOutcome> {
    match first {
        CopyOutcome::SourceClosed => other.await,
        CopyOutcome::WriteFailed => {
            tokio::time::timeout(LINGER_TIMEOUT, other).await.map_err(|_| write_timeout_error())?
        }
    }
}

/// Reads and drops the data of a peer that is still writing. Closing a TCP socket with unread data resets the
/// connection, which discards the part of the response that the kernel has not sent yet (RFC 9112, section 9.6).
async fn discard_until_closed(mut source: impl AsyncRead + Unpin) {
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, tokio::io::copy(&mut source, &mut tokio::io::sink())).await;
}

async fn copy_one_way<A: AsyncRead, B: AsyncWrite>(
    source: &mut ReadHalf<A>,
    sink: &mut WriteHalf<B>,
) -> io::Result<CopyOutcome> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = source.read(&mut buffer).await?;
        let write = async {
            if len == 0 {
                return sink.shutdown().await;
            }
            sink.write_all(&buffer[..len]).await?;
            // A buffering writer, such as TLS, may hold back the last bytes until it is flushed.
            sink.flush().await
        };
        match tokio::time::timeout(WRITE_TIMEOUT, write).await {
            Err(_) => return Err(write_timeout_error()),
            Ok(Err(_)) => return Ok(CopyOutcome::WriteFailed),
            Ok(Ok(())) if len == 0 => return Ok(CopyOutcome::SourceClosed),
            Ok(Ok(())) => {}
        }
    }
}

fn write_timeout_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the peer to read")
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (dialed, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        (dialed.unwrap(), accepted.unwrap().0)
    }

    /// client ↔ relay ↔ server
    async fn relayed() -> (TcpStream, TcpStream, tokio::task::JoinHandle<io::Result<()>>) {
        let ((client, left), (right, server)) = (pair().await, pair().await);
        (client, server, tokio::spawn(relay(left, right)))
    }

    #[tokio::test]
    async fn directions_close_independently() {
        let (mut client, mut server, relay) = relayed().await;
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut received = Vec::new();
        server.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"question");
        server.write_all(b"answer").await.unwrap();
        drop(server);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"answer");
        relay.await.unwrap().unwrap();
    }

    /// The server responds and closes without reading what the client writes. The connections are in memory,
    /// because a TCP socket that is closed with unread data discards the data that it has not sent yet.
    #[tokio::test(start_paused = true)]
    async fn response_arrives_after_request_write_fails() {
        let response = vec![42; 8 * BUFFER_BYTES];
        let (mut client, left) = tokio::io::duplex(1024);
        let (right, mut server) = tokio::io::duplex(response.len());
        server.write_all(&response).await.unwrap();
        drop(server);
        client.write_all(b"request").await.unwrap();
        let relay = tokio::spawn(relay(left, right));
        // The clock advances once the relay is idle: its write has failed, and the response waits for the client.
        tokio::time::sleep(LINGER_TIMEOUT / 2).await;
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received.len(), response.len());
        // The relay still reads, so a TCP connection would not be reset while the response is on its way.
        client.write_all(&[7; 4096]).await.unwrap();
        relay.await.unwrap().unwrap();
    }

    /// The client has disconnected, but the relay is blocked on its earlier data and would never read the
    /// EOF.
    #[tokio::test(start_paused = true)]
    async fn blocked_write_times_out_after_source_disconnects() {
        let (mut client, left) = tokio::io::duplex(1024);
        let (right, mut server) = tokio::io::duplex(1024);
        let relay = tokio::spawn(relay(left, right));
        client.write_all(&[7; 900]).await.unwrap();
        client.write_all(&[7; 900]).await.unwrap();
        drop(client);
        // The server's write cannot be delivered, and the data that it does not read blocks the other
        // direction.
        server.write_all(&[1; 10]).await.unwrap();
        let ended = tokio::time::timeout(2 * LINGER_TIMEOUT, relay).await.expect("the relay ends");
        assert_eq!(ended.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    /// The relay does not keep one side open after the other is reset.
    #[tokio::test]
    async fn a_broken_side_ends_the_other() {
        let (client, mut server, relay) = relayed().await;
        client.set_zero_linger().unwrap();
        drop(client);
        let ended = tokio::time::timeout(LINGER_TIMEOUT / 2, relay).await.expect("the relay ends");
        assert!(ended.unwrap().is_err(), "a reset must be reported as an error");
        let mut received = Vec::new();
        let _ = server.read_to_end(&mut received).await;
        assert!(received.is_empty());
    }
}
