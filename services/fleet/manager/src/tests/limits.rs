//! Tests that one caller cannot use up a pool of the REST API.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::http::Request;
use futures::FutureExt;
use tower::ServiceExt;

use super::Harness;
use crate::http::PeerAddress;

pub(super) async fn one_caller_cannot_use_up_a_pool(harness: &Harness) {
    let red = harness.organization("red").await.id;
    harness.organization("blue").await;
    let ann = harness.member("red", "ann@red.example", "viewer").await;
    let bob = harness.member("blue", "bob@blue.example", "viewer").await;
    let limits = &harness.manager.state.limits;
    let status = async |credentials, path| harness.send(credentials, "GET", path, None).await.status.as_u16();

    let streams: Vec<_> =
        std::iter::from_fn(|| limits.event_streams.try_acquire(red, "ann@red.example".to_owned())).collect();
    assert_eq!(status(&ann, "/api/v1/organizations/red/events").await, 429);
    assert_eq!(status(&bob, "/api/v1/organizations/blue/events").await, 200);
    drop(streams);

    let requests: Vec<_> = std::iter::from_fn(|| limits.requests.try_acquire(red.to_string())).collect();
    assert_eq!(status(&ann, "/api/v1/organizations/red/clusters").await, 429);
    assert_eq!(status(&bob, "/api/v1/organizations/blue/clusters").await, 200);
    drop(requests);

    // These anonymous requests never finish their bodies. They come from the same address as the others.
    let mut slow = Vec::new();
    while limits.unauthenticated_requests.evictions() == 0 {
        assert!(slow.len() < 10_000, "no request was evicted");
        let body = Body::from_stream(futures::stream::pending::<Result<Bytes, Infallible>>());
        let request = Request::post("/api/v1/sessions").extension(PeerAddress(([192, 0, 2, 1], 1).into()));
        let mut response = Box::pin(harness.router.clone().oneshot(request.body(body).unwrap()));
        assert!(response.as_mut().now_or_never().is_none());
        slow.push(response);
    }
    assert_eq!(slow.remove(0).await.unwrap().status(), 503);
    assert_eq!(status(&ann, "/api/v1/organizations/red/clusters").await, 200);
}
