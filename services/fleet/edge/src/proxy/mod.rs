//! Forwards an admitted request to its application. Start at [`forward`].
//!
//! `exchange` counts the request and can end it, `upstream` and `pool` supply a connection, and `body` and `websocket`
//! move the data. `request_headers` and `response_headers` keep visitors and applications from forging each other's
//! headers and harming their neighbors. `sweep` enforces the timeouts.

mod body;
mod exchange;
mod pool;
mod request_headers;
mod response_headers;
pub(crate) mod sweep;
mod upstream;
mod websocket;

use std::sync::Arc;

use http::header::{CONNECTION, CONTENT_TYPE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body;
use hyper::body::Incoming;

use crate::table::{Admission, Destination, Table};
use crate::visitors::{Problem, Visitor};
pub(crate) use body::ResponseBody;
use body::{DownloadBody, UploadBody};
use exchange::Exchange;
pub(crate) use exchange::ExchangeSet;
pub(crate) use pool::Pool;
use response_headers::Audience;
pub(crate) use websocket::WebSocket;

/// The kinds of requests that need different connections to the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Plain,
    Grpc,
    WebSocket,
}

impl RequestKind {
    fn of(request: &Request<Incoming>) -> RequestKind {
        let headers = request.headers();
        let content_type = headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);

        // Any other upgrade, such as h2c, would let a visitor send further requests with unchecked headers.
        if request.version() == Version::HTTP_11 && *request.method() == Method::GET && is_websocket(headers)
        {
            RequestKind::WebSocket
        } else if matches!(content_type.strip_prefix(b"application/grpc"), Some([] | [b'+' | b';', ..])) {
            RequestKind::Grpc
        } else {
            RequestKind::Plain
        }
    }
}

fn is_websocket(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

fn add_upgrade(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// Sends `request` to the application, and returns the response for the visitor. `table` has admitted the request.
pub(crate) async fn forward(
    visitor: &Arc<Visitor>,
    table: &Table,
    destination: Destination<'_>,
    admission: Admission,
    mut request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Problem> {
    let link = &destination.route.link;
    let is_preflight = matches!(admission, Admission::Preflight);
    let kind = if is_preflight { RequestKind::Plain } else { RequestKind::of(&request) };
    let audience = Audience::of(&admission, request.headers());
    let exchange = Exchange::begin(visitor, table, link, admission)?;

    let visitor_upgrade = (kind == RequestKind::WebSocket).then(|| hyper::upgrade::on(&mut request));
    let (mut head, body) = request.into_parts();
    let body = (!is_preflight && !body.is_end_stream()).then_some(body);
    head.extensions.clear();
    request_headers::rewrite(&mut head.headers, destination.site, &exchange);
    if kind == RequestKind::WebSocket {
        add_upgrade(&mut head.headers);
    }
    // Otherwise hyper would drop such a body from a GET.
    if body.as_ref().is_some_and(|body| body.size_hint().exact().is_none()) {
        head.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }

    let request = Request::from_parts(head, UploadBody::new(body, exchange.clone(), kind));
    let (mut response, upstream) = upstream::send(&exchange, request, kind).await?;

    let is_switching = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    if is_switching {
        let visitor_upgrade = visitor_upgrade.filter(|_| is_websocket(response.headers()));
        let visitor_upgrade = visitor_upgrade.ok_or(Problem::NoResponse)?;
        let application = hyper::upgrade::on(&mut response).await.map_err(|_| Problem::NoResponse)?;
        visitor.upgrade_to(WebSocket { visitor: visitor_upgrade, application, exchange: exchange.clone() });
    }

    let (mut head, body) = response.into_parts();
    head.version = Version::HTTP_11;
    head.extensions.clear();
    response_headers::rewrite(&mut head.headers, destination, audience);
    exchange.bill(head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum());
    if is_switching {
        add_upgrade(&mut head.headers);
        return Ok(Response::from_parts(head, ResponseBody::Local(None)));
    }

    let body = DownloadBody::new(body, upstream, exchange);
    Ok(Response::from_parts(
        head,
        if is_preflight { ResponseBody::Local(None) } else { ResponseBody::Forwarded(body) },
    ))
}
