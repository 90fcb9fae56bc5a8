//! Copies bytes between a client and a cell.
//!
//! Unlike `base_net::relay`, it holds a buffer only while data flows. Most connections carry watches and are
//! idle nearly all the time.

use std::io;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::watch;

/// Size of the copy buffer: one TLS record. A client that stops reading keeps one allocated.
const BUFFER_BYTES: usize = 16 * 1024;

/// Time that a client may keep sending after its cell has closed the connection. Without a limit, it could
/// stay half-open forever.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which a client that accepts no data counts as inactive. While it blocks the copy, the gateway cannot
/// notice that the cell has closed the connection.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Copies bytes in both directions until the cell closes. A client that has shut down its write side may
/// still be reading, but a cell that has closed reads nothing more.
///
/// Sets `is_active` to false while the client does not read, and once the cell has closed.
pub(crate) async fn proxy(
    mut client: TcpStream,
    mut cell: TcpStream,
    is_active: &watch::Sender<bool>,
) -> io::Result<()> {
    let (mut from_client, to_client) = client.split();
    let (from_cell, to_cell) = cell.split();
    tokio::pin! {
        let client_to_cell = async {
            match copy(&from_client, to_cell, None).await {
                // The cell has closed. Unread data would turn our close into a reset that could discard its response.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                    tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await.map(drop)
                }
                ended => ended,
            }
        };
        let cell_to_client = copy(&from_cell, to_client, Some(is_active));
    }
    tokio::select! {
        ended = &mut cell_to_client => {
            ended?;
            is_active.send_replace(false);
            tokio::time::timeout(LINGER_TIMEOUT, client_to_cell).await.unwrap_or(Ok(()))
        }
        ended = &mut client_to_cell => {
            ended?;
            cell_to_client.await
        }
    }
}

/// Copies until `source` ends, and then shuts `sink` down. `is_active` is false while `sink` accepts no data.
async fn copy(
    source: &ReadHalf<'_>,
    mut sink: WriteHalf<'_>,
    is_active: Option<&watch::Sender<bool>>,
) -> io::Result<()> {
    let set_active = |active: bool| {
        if let Some(is_active) = is_active {
            is_active.send_replace(active);
        }
    };

    loop {
        source.readable().await?;
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        match source.try_read_buf(&mut buffer) {
            Ok(0) => return sink.shutdown().await,
            Ok(_) => {
                let mut write = std::pin::pin!(sink.write_all(&buffer));
                match tokio::time::timeout(STALL_TIMEOUT, write.as_mut()).await {
                    Ok(written) => written?,
                    Err(_) => {
                        set_active(false);
                        write.await?;
                        set_active(true);
                    }
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn proxies_both_directions_and_closes_half_open_client() {
        let (mut client, client_here) = pair().await;
        let (mut cell, cell_here) = pair().await;
        let proxied =
            tokio::spawn(async move { proxy(client_here, cell_here, &watch::Sender::new(true)).await });
        client.write_all(b"ask").await.unwrap();
        let mut request = [0; 3];
        cell.read_exact(&mut request).await.unwrap();
        cell.write_all(b"answer").await.unwrap();
        let mut response = [0; 6];
        client.read_exact(&mut response).await.unwrap();
        assert_eq!((&request, &response), (b"ask", b"answer"));
        // The cell closes, but the client neither closes nor sends.
        drop(cell);
        assert_eq!(client.read(&mut response).await.unwrap(), 0);
        tokio::time::pause();
        let ended = tokio::time::timeout(LINGER_TIMEOUT + Duration::from_secs(5), proxied).await;
        assert!(ended.is_ok(), "the gateway kept a client whose cell was gone");
    }

    #[tokio::test]
    async fn delivers_response_after_client_half_close() {
        let (mut client, client_here) = pair().await;
        let (mut cell, cell_here) = pair().await;
        let proxied =
            tokio::spawn(async move { proxy(client_here, cell_here, &watch::Sender::new(true)).await });
        client.shutdown().await.unwrap();
        let mut request = Vec::new();
        cell.read_to_end(&mut request).await.unwrap();
        cell.write_all(b"late").await.unwrap();
        drop(cell);
        let mut response = Vec::new();
        client.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"late");
        proxied.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn delivers_response_to_a_request_that_the_cell_did_not_read() {
        let (mut client, client_here) = pair().await;
        let (mut cell, cell_here) = pair().await;
        cell.write_all(b"too large").await.unwrap();
        drop(cell);
        tokio::spawn(async move { proxy(client_here, cell_here, &watch::Sender::new(true)).await });

        // This is more than the kernel's buffers hold.
        client.write_all(&vec![0; 16 << 20]).await.unwrap();
        let mut response = Vec::new();
        client.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"too large");
    }

    #[tokio::test]
    async fn copies_more_than_the_buffers_hold() {
        let (mut client, client_here) = pair().await;
        let (mut cell, cell_here) = pair().await;
        tokio::spawn(async move { proxy(client_here, cell_here, &watch::Sender::new(true)).await });
        let sent: Vec<u8> = (0..=250).cycle().take(4 << 20).collect();
        let mut received = vec![0; sent.len()];
        tokio::try_join!(cell.write_all(&sent), client.read_exact(&mut received)).unwrap();
        assert!(sent == received);
    }

    #[tokio::test]
    async fn client_is_inactive_while_it_lingers_or_does_not_read() {
        for cell_closes in [true, false] {
            let (mut client, client_here) = pair().await;
            let (mut cell, cell_here) = pair().await;
            let (is_active, mut activity) = watch::channel(true);
            tokio::spawn(async move { proxy(client_here, cell_here, &is_active).await });
            tokio::spawn(async move {
                if !cell_closes {
                    while cell.write_all(&[0; BUFFER_BYTES]).await.is_ok() {}
                }
            });
            tokio::time::pause();
            activity.wait_for(|active| !*active).await.unwrap();
            tokio::time::resume();
            if !cell_closes {
                tokio::spawn(async move { tokio::io::copy(&mut client, &mut tokio::io::sink()).await });
                let resumed =
                    tokio::time::timeout(Duration::from_secs(60), activity.wait_for(|active| *active));
                assert!(
                    resumed.await.is_ok_and(|active| active.is_ok()),
                    "a client that reads again stays inactive"
                );
            }
        }
    }
}
