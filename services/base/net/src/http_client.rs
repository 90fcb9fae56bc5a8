//! Sends requests on hyper's client connections without waiting forever for a lost one.
//!
//! hyper passes a request to the connection's task through a channel. If that task ends at the same moment, the
//! request can stay in the channel, and its response future never completes (hyper issue 4122). The task marks the
//! sender as closed before it empties the channel, so a request can only be lost if the sender is closed right after
//! the request was sent.
//!
//! Not here: connecting, pooling and deadlines.

use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};

/// How long to wait on a closed connection. A response that arrived before it closed is only a task switch away.
const CLOSED_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Awaits `response`, and returns `None` if its request was lost.
///
/// `is_closed` is the result of the sender's `is_closed`, called after the request was sent.
pub async fn unless_lost<T>(response: impl Future<Output = T>, is_closed: bool) -> Option<T> {
    if is_closed {
        tokio::time::timeout(CLOSED_CONNECTION_TIMEOUT, response).await.ok()
    } else {
        Some(response.await)
    }
}

/// Sends a request on an HTTP/1 connection.
///
/// # Errors
/// Those of hyper's `send_request`. A lost request fails with "channel closed".
pub async fn send_http1<B: Body + 'static>(
    sender: &mut http1::SendRequest<B>,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>> {
    let response = sender.send_request(request);
    match unless_lost(response, sender.is_closed()).await {
        Some(response) => response,
        None => Err(sender.ready().await.expect_err("a closed sender is never ready")),
    }
}

/// Sends a request on an HTTP/2 connection.
///
/// # Errors
/// Those of hyper's `send_request`. A lost request fails with "channel closed".
pub async fn send_http2<B: Body + 'static>(
    mut sender: http2::SendRequest<B>,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>> {
    let response = sender.send_request(request);
    match unless_lost(response, sender.is_closed()).await {
        Some(response) => response,
        None => Err(sender.ready().await.expect_err("a closed sender is never ready")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_closed_connection_limits_the_wait() {
        let after = |milliseconds| tokio::time::sleep(Duration::from_millis(milliseconds));
        assert_eq!(unless_lost(after(60_000), false).await, Some(()));
        assert_eq!(unless_lost(after(10), true).await, Some(()));
        assert_eq!(unless_lost(std::future::pending::<()>(), true).await, None);
    }
}
