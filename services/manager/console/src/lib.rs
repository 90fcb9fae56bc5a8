//! Serves the web console: a single-page application, embedded in the binary as static files, that calls the
//! REST API on the same host.
//!
//! Start reading at [`respond`]. The application's source is in `web/` (React, TypeScript). `cargo xtask
//! console` builds it into `web/dist`, from which `build.rs` generates the file table.
//!
//! Not here: user data. Every client receives the same files, signed in or not. All data comes from the REST
//! API, which does its own authorization.

use std::sync::OnceLock;

use axum::Router;
use axum::body::Body;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode};

/// A built file of the console. `build.rs` generates code that uses these type and field names.
#[derive(Debug)]
struct EmbeddedFile {
    /// Path relative to the root, without a leading slash.
    path: &'static str,
    content_type: &'static str,
    /// The entity tag, including its quotes.
    etag: &'static str,
    /// The binary has only one encoding of each file, because every node downloads it.
    stored: &'static [u8],
    is_brotli: bool,
    /// Filled for the first client that does not accept Brotli. All responses share it, so they allocate nothing.
    decompressed: OnceLock<Vec<u8>>,
}

// Declares `FILES`, an array of `EmbeddedFile` that is sorted by path.
include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Allows no inline code and no resources from other origins. DOM sinks that turn strings into script are
/// disabled completely (Trusted Types without a policy). The operator's logo is a `data:` URL.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self' data:; font-src 'self'; connect-src 'self'; form-action 'none'; base-uri 'none'; \
     frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Headers added to every response. HSTS is omitted because on `localhost` it would force TLS for everything
/// else that a developer runs there.
const SECURITY_HEADERS: &[(&str, &str)] = &[
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("permissions-policy", "camera=(), geolocation=(), microphone=(), payment=(), usb=()"),
];

/// Files under this prefix have a content hash in their name.
const HASHED_PREFIX: &str = "assets/";

/// The page served by a binary that was built without the console.
const NOT_BUILT_PAGE: &str = "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>Roadstead</title>\n\
     <h1>This binary was built without the console</h1>\n\
     <p>Build it with <code>cargo xtask console</code>, then build and start Roadstead again. \
     <code>cargo xtask up</code> does all of it. The REST API and the command line work without it.</p>\n</html>\n";

/// Returns true if the console is embedded in this binary.
pub fn is_built() -> bool {
    !FILES.is_empty()
}

/// Returns a router that serves only the console.
pub fn router() -> Router {
    Router::new().fallback(|request: Request<Body>| async move {
        respond(request.method(), request.uri().path(), request.headers())
    })
}

/// Builds the response for `path`: the matching file, or `index.html` for any other path, because the
/// application routes on the client side.
///
/// Returns 404 for a hashed file from another build, 405 for methods other than GET and HEAD, and 503 if the
/// console is not built.
pub fn respond(method: &Method, path: &str, headers: &HeaderMap) -> Response<Body> {
    let mut response = match lookup(&FILES, method, path) {
        FileLookup::File(file) => serve(file, method, headers),
        FileLookup::NotBuilt => {
            text_response(StatusCode::SERVICE_UNAVAILABLE, "text/html; charset=utf-8", NOT_BUILT_PAGE)
        }
        FileLookup::Missing => {
            text_response(StatusCode::NOT_FOUND, "text/plain", "no such file; reload the page\n")
        }
        FileLookup::MethodNotAllowed => {
            let mut response =
                text_response(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "only GET and HEAD\n");
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
            response
        }
    };
    for &(name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[derive(Debug)]
enum FileLookup<'a> {
    File(&'a EmbeddedFile),
    NotBuilt,
    Missing,
    MethodNotAllowed,
}

fn lookup<'a>(files: &'a [EmbeddedFile], method: &Method, path: &str) -> FileLookup<'a> {
    if method != Method::GET && method != Method::HEAD {
        return FileLookup::MethodNotAllowed;
    }
    let path = path.trim_start_matches('/');
    let find = |path: &str| files.iter().find(|file| file.path == path);
    match find(path) {
        Some(file) => FileLookup::File(file),
        None if path.starts_with(HASHED_PREFIX) => FileLookup::Missing,
        None => find("index.html").map_or(FileLookup::NotBuilt, FileLookup::File),
    }
}

fn serve(file: &'static EmbeddedFile, method: &Method, headers: &HeaderMap) -> Response<Body> {
    let client_etags = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    // Use weak comparison, as RFC 9110 requires for this header.
    let is_not_modified = client_etags
        .flat_map(|value| value.split(','))
        .any(|tag| tag.trim().trim_start_matches("W/") == file.etag || tag.trim() == "*");

    let cache = if file.path.starts_with(HASHED_PREFIX) {
        "public, max-age=31536000, immutable"
    } else {
        // Always revalidated, usually with a 304, because it names this build's hashed files.
        "no-cache"
    };
    let accepted = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    let (encoding, body) = select_encoding(file, accepted.unwrap_or_default());

    let mut response = Response::new(Body::empty());
    if is_not_modified {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        let response_headers = response.headers_mut();
        response_headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(file.content_type));
        response_headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
        if let Some(encoding) = encoding {
            response_headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding));
        }
        if method == Method::GET {
            *response.body_mut() = Body::from(body);
        }
    }

    let response_headers = response.headers_mut();
    response_headers.insert(header::ETAG, HeaderValue::from_static(file.etag));
    response_headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(cache));
    response_headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    response
}

/// Returns the smallest encoding that `accepted` (an `Accept-Encoding` value) allows, and the content in it.
fn select_encoding(file: &'static EmbeddedFile, accepted: &str) -> (Option<&'static str>, &'static [u8]) {
    let accepts_brotli = accepted.split(',').any(|item| {
        let mut parts = item.split(';').map(str::trim);
        let is_match = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("br"));
        is_match && !parts.any(|parameter| parameter.strip_prefix("q=").is_some_and(|q| q.parse() == Ok(0.0)))
    });
    match (file.is_brotli, accepts_brotli) {
        (false, _) => (None, file.stored),
        (true, true) => (Some("br"), file.stored),
        (true, false) => (None, file.decompressed.get_or_init(|| decompress(file.stored))),
    }
}

fn decompress(mut compressed: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    brotli_decompressor::BrotliDecompress(&mut compressed, &mut plain)
        .expect("the console's build writes valid Brotli");
    plain
}

fn text_response(status: StatusCode, content_type: &'static str, text: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use tower::ServiceExt;

    /// The word "plain" in Brotli.
    const COMPRESSED: &[u8] = b"\x0b\x02\x80plain\x03";

    /// A compressed script, and a page that is not compressed.
    static SAMPLES: [EmbeddedFile; 2] = [
        EmbeddedFile {
            path: "assets/index-abc.js",
            content_type: "text/javascript; charset=utf-8",
            etag: "\"1\"",
            stored: COMPRESSED,
            is_brotli: true,
            decompressed: OnceLock::new(),
        },
        EmbeddedFile {
            path: "index.html",
            content_type: "text/html",
            etag: "\"2\"",
            stored: b"plain",
            is_brotli: false,
            decompressed: OnceLock::new(),
        },
    ];

    #[test]
    fn unknown_paths_serve_index_html() {
        for (built, method, path, expected) in [
            (true, Method::GET, "/", "index.html"),
            (true, Method::HEAD, "/index.html", "index.html"),
            (true, Method::GET, "/o/demo/clusters/blue", "index.html"),
            (true, Method::GET, "/o/demo/clusters/a.b", "index.html"),
            (true, Method::GET, "/assets/index-abc.js", "assets/index-abc.js"),
            (true, Method::GET, "/assets/index-old.js", "missing"),
            (true, Method::GET, "/assets/../index.html", "missing"),
            (true, Method::POST, "/", "no reading"),
            (false, Method::GET, "/", "not built"),
        ] {
            let files: &[EmbeddedFile] = if built { &SAMPLES } else { &[] };
            let actual = match lookup(files, &method, path) {
                FileLookup::File(file) => file.path,
                FileLookup::NotBuilt => "not built",
                FileLookup::Missing => "missing",
                FileLookup::MethodNotAllowed => "no reading",
            };
            assert_eq!(actual, expected, "{method} {path}");
        }
    }

    #[test]
    fn selects_smallest_accepted_encoding() {
        let plain = (None, &b"plain"[..]);
        let brotli = (Some("br"), COMPRESSED);
        for (file, accepted, expected) in [
            (0, "", plain),
            (0, "gzip", plain),
            (0, "gzip, deflate, br, zstd", brotli),
            (0, "br;q=0, gzip;q=0.5", plain),
            (0, "BR; q=1.0", brotli),
            (0, "identity", plain),
            (1, "br, gzip", plain),
        ] {
            assert_eq!(select_encoding(&SAMPLES[file], accepted), expected, "{accepted}");
        }
    }

    #[test]
    fn every_embedded_file_is_available_without_compression() {
        for file in &FILES {
            assert!(!select_encoding(file, "").1.is_empty(), "{}", file.path);
        }
    }

    #[tokio::test]
    async fn sets_cache_headers_and_honors_etags() {
        for (file, sent, status, cache, body) in [
            (0, None, 200, "public, max-age=31536000, immutable", "plain"),
            (1, None, 200, "no-cache", "plain"),
            (1, Some("\"2\""), 304, "no-cache", ""),
            (1, Some("\"9\", W/\"2\""), 304, "no-cache", ""),
            (1, Some("\"9\""), 200, "no-cache", "plain"),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(sent) = sent {
                headers.insert(header::IF_NONE_MATCH, HeaderValue::from_static(sent));
            }
            let response = serve(&SAMPLES[file], &Method::GET, &headers);
            assert_eq!(response.status(), status, "{sent:?}");
            assert_eq!(response.headers()[header::CACHE_CONTROL], cache);
            let actual = response.into_body().collect().await.expect("bytes in memory").to_bytes();
            assert_eq!(actual, body, "{sent:?}");
        }
    }

    #[tokio::test]
    async fn every_response_has_security_headers() {
        for (method, path) in [(Method::GET, "/"), (Method::GET, "/assets/none.js"), (Method::PUT, "/x")] {
            let request = Request::builder().method(&method).uri(path).body(Body::empty());
            let response = router().oneshot(request.expect("a request")).await.expect("it never fails");
            let policy = response.headers()[header::CONTENT_SECURITY_POLICY].to_str().expect("ASCII");
            assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{path}: {policy}");
            assert!(!policy.contains("unsafe"), "{path}: {policy}");
            assert_eq!(response.headers()[header::X_CONTENT_TYPE_OPTIONS], "nosniff");
        }
    }
}
