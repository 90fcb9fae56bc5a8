//! Gives each request an ID, by which support finds its log lines and its trace.
//!
//! The ID is always drawn here. One that a client chose could imitate another customer's request.

use std::fmt;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use fleet_model::{Problem, REQUEST_ID_HEADER};
use uuid::Uuid;

/// A request extension.
#[derive(Debug, Clone, Copy)]
pub struct RequestId(Uuid);

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The middleware. It puts the ID into the header of every response, and into the body of an error.
pub(crate) async fn assign(mut request: Request, next: Next) -> Response {
    let id = RequestId(Uuid::new_v4());
    request.extensions_mut().insert(id);
    let mut response = next.run(request).await;

    if let Ok(value) = HeaderValue::try_from(id.to_string()) {
        response.headers_mut().insert(REQUEST_ID_HEADER, value);
    }
    if let Some(problem) = response.extensions_mut().remove::<Problem>()
        && let Ok(body) = serde_json::to_vec(&Problem { request_id: Some(id.to_string()), ..problem })
    {
        response.headers_mut().remove(header::CONTENT_LENGTH);
        *response.body_mut() = Body::from(body);
    }
    response
}
