//! `/logs/`: the files in the machine's `/var/log`, with this node's container logs at their usual paths.
//!
//! Pods can write there, so the kernel resolves each path within the directory, and only regular files are
//! opened.
//!
//! Not here: queries by the name of a service (`log_query`).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};

use axum::body::Body;
use axum::response::{Html, IntoResponse, Redirect, Response};
use http::StatusCode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use crate::pod_file;

/// Maximum number of names in a listing, which is built in memory.
const MAX_LISTED_NAMES: usize = 10_000;

/// The result is also safe in HTML.
const ESCAPED_IN_NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// Serves the file or directory at `path`, which is relative to `/logs/`. `root` has the machine's logs.
/// `range` is the request's Range header, or empty.
pub async fn serve(root: PathBuf, path: String, range: String) -> Response {
    let respond = move || respond(&root, &path, &range);
    tokio::task::spawn_blocking(respond).await.unwrap_or_else(|error| super::internal_error(&error))
}

fn respond(root: &Path, path: &str, range: &str) -> Response {
    let response = if path.is_empty() || path.ends_with('/') {
        list(root, path).map(|page| Html(page).into_response())
    } else if pod_file::read_dir(root, path).is_ok() {
        // The links in a listing are relative.
        let name = utf8_percent_encode(path.rsplit('/').next().unwrap_or(path), ESCAPED_IN_NAME);
        Ok(Redirect::permanent(&format!("{name}/")).into_response())
    } else {
        pod_file::open(root, path).and_then(|file| send_file(file, range))
    };
    response.unwrap_or_else(|_| (StatusCode::NOT_FOUND, "404 page not found\n").into_response())
}

/// Returns a response that browsers show as text, whatever a pod has written into the log.
pub fn plain_text(body: Body) -> Response {
    ([("content-type", "text/plain; charset=utf-8"), ("x-content-type-options", "nosniff")], body)
        .into_response()
}

fn send_file(mut file: File, range: &str) -> io::Result<Response> {
    let size = file.metadata()?.len();
    let Some(Range { start, end }) = parse_range(range, size) else {
        return Ok(plain_text(Body::from_stream(ReaderStream::new(tokio::fs::File::from_std(file)))));
    };
    if start >= end {
        let header = [("content-range", format!("bytes */{size}"))];
        return Ok((StatusCode::RANGE_NOT_SATISFIABLE, header, Body::empty()).into_response());
    }
    file.seek(SeekFrom::Start(start))?;
    let body = Body::from_stream(ReaderStream::new(tokio::fs::File::from_std(file).take(end - start)));
    let header = [("content-range", format!("bytes {start}-{}/{size}", end - 1))];
    Ok((StatusCode::PARTIAL_CONTENT, header, plain_text(body)).into_response())
}

/// Returns the bytes of a file that a Range header selects. Returns `None` unless it names exactly one range;
/// RFC 9110 allows a server to send the whole file instead.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    let number = |text: &str| text.parse::<u64>().ok();
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", length) => size.saturating_sub(number(length)?)..size,
        (first, "") => number(first)?..size,
        (first, last) => number(first)?..number(last)?.saturating_add(1).min(size),
    })
}

fn list(root: &Path, path: &str) -> io::Result<String> {
    let mut names = BTreeSet::new();
    for entry in pod_file::read_dir(root, &format!("./{path}"))?.flatten().take(MAX_LISTED_NAMES) {
        let slash = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" };
        let name = entry.file_name().to_string_lossy().into_owned();
        names.insert(format!("{}{slash}", utf8_percent_encode(&name, ESCAPED_IN_NAME)));
    }
    let links: Vec<String> = names.iter().map(|name| format!("<a href=\"{name}\">{name}</a>\n")).collect();
    Ok(format!("<!doctype html>\n<pre>\n{}</pre>\n", links.concat()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[tokio::test]
    async fn serves_only_files_within_the_log_directories() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for path in ["log/apt", "log/pods", "log/containers"] {
            fs::create_dir_all(at(path)).unwrap();
        }
        for (path, text) in [("key", "secret"), ("log/<b>", "booted"), ("log/pods/0.log", "ahoy")] {
            fs::write(at(path), text).unwrap();
        }
        symlink("../pods/0.log", at("log/containers/web.log")).unwrap();
        symlink(at("key"), at("log/absolute")).unwrap();
        symlink("../..", at("log/pods/up")).unwrap();

        let absolute_path = at("key").display().to_string();
        for (path, expected_code, expected_text) in [
            ("", 200, ">%3Cb%3E</a>"),
            ("", 200, "\"containers/\""),
            ("<b>", 200, "booted"),
            ("apt", 308, ""),
            ("pods/", 200, "\"0.log\""),
            ("containers/web.log", 200, "ahoy"),
            ("../key", 404, ""),
            ("pods/../../key", 404, ""),
            ("pods/up/key", 404, ""),
            ("absolute", 404, ""),
            (absolute_path.as_str(), 404, ""),
        ] {
            let response = respond(&at("log"), path, "");
            assert_eq!(response.status().as_u16(), expected_code, "{path}");
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
            assert!(String::from_utf8_lossy(&body).contains(expected_text), "{path}: {body:?}");
        }
    }

    #[tokio::test]
    async fn serves_one_range_of_a_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("log"), "abcdef").unwrap();
        for (range, expected) in [
            ("bytes=1-2", "206 [bytes 1-2/6] bc"),
            ("bytes=4-", "206 [bytes 4-5/6] ef"),
            ("bytes=4-99", "206 [bytes 4-5/6] ef"),
            ("bytes=-1", "206 [bytes 5-5/6] f"),
            ("bytes=6-", "416 [bytes */6] "),
            ("bytes=0-1,3-4", "200 [] abcdef"),
        ] {
            let (head, body) = respond(dir.path(), "log", range).into_parts();
            let header = head.headers.get("content-range").map_or("", |value| value.to_str().unwrap());
            let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            assert_eq!(
                format!("{} [{header}] {}", head.status.as_str(), String::from_utf8_lossy(&body)),
                expected
            );
        }
    }
}
