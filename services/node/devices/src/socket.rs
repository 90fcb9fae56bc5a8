//! Serves gRPC on the kubelet's Unix sockets: device plug-in registrations, the PodResources API and the Pods API.
//!
//! Most clients are written in Go and send the socket's path as `:authority`, which is invalid and which our
//! HTTP/2 library rejects. No method needs a request header, so the headers of every request are only searched
//! for the path of a known method, and then replaced with fixed headers for that method.

use std::collections::VecDeque;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use base_net::tasks::TaskGroup;
use futures::{StreamExt, stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tonic::service::Routes;

/// Maximum connections per socket. A node has a few clients, which may keep their connection open.
const MAX_CONNECTIONS: usize = 256;
/// Maximum size of one request's headers. gRPC clients send about 200 bytes.
const MAX_HEADER_BYTES: u64 = 16 << 10;

const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(10);

// RFC 9113, sections 3.4 and 6.
const PREFACE_BYTES: u64 = 24;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 32;

// RFC 7541, sections 2.3.3 and 4.1. The dynamic table has 4,096 bytes, and an entry takes at least 32.
const FIRST_DYNAMIC_INDEX: usize = 62;
const MAX_DYNAMIC_ENTRIES: usize = 128;

struct KnownMethod {
    path: &'static str,
    /// `path` in the Huffman code of RFC 7541, appendix B. A text has only one encoding.
    huffman_path: &'static [u8],
    served_as: &'static str,
}

const METHODS: [KnownMethod; 8] = [
    KnownMethod {
        path: "/v1beta1.Registration/Register",
        huffman_path: b"\x63\xb8\x63\x2a\x46\x15\xf6\x96\x63\x21\x36\x0d\x26\x3d\x4c\x6d\x2c\xc6\x42\x4b\x67",
        served_as: "/v1beta1.Registration/Register",
    },
    KnownMethod {
        path: "/v1.PodResourcesLister/List",
        huffman_path: b"\x63\xb8\x57\xd6\x79\x36\x95\x07\xb6\xc2\x15\x19\xcc\x84\x96\xc6\x33\x99\x09",
        served_as: "/v1.PodResourcesLister/List",
    },
    KnownMethod {
        path: "/v1.PodResourcesLister/Get",
        huffman_path: b"\x63\xb8\x57\xd6\x79\x36\x95\x07\xb6\xc2\x15\x19\xcc\x84\x96\xc6\x31\x15\x3f",
        served_as: "/v1.PodResourcesLister/Get",
    },
    KnownMethod {
        path: "/v1.PodResourcesLister/GetAllocatableResources",
        huffman_path: b"\x63\xb8\x57\xd6\x79\x36\x95\x07\xb6\xc2\x15\x19\xcc\x84\x96\xc6\x31\x15\x30\xd1\x41\xc8\x34\x8e\x3a\x0b\xb4\xa8\x3d\xb6\x10\xa8",
        served_as: "/v1.PodResourcesLister/GetAllocatableResources",
    },
    // Its messages are a subset of those of v1.
    KnownMethod {
        path: "/v1alpha1.PodResourcesLister/List",
        huffman_path: b"\x63\xb8\x47\x45\x73\x8c\x2b\xeb\x3c\x9b\x4a\x83\xdb\x61\x0a\x8c\xe6\x42\x4b\x63\x19\xcc\x84\xff",
        served_as: "/v1.PodResourcesLister/List",
    },
    KnownMethod {
        path: "/v1alpha1.Pods/ListPods",
        huffman_path: b"\x63\xb8\x47\x45\x73\x8c\x2b\xeb\x3c\x88\x63\x39\x90\x9d\x67\x91\x1f",
        served_as: "/v1alpha1.Pods/ListPods",
    },
    KnownMethod {
        path: "/v1alpha1.Pods/GetPod",
        huffman_path: b"\x63\xb8\x47\x45\x73\x8c\x2b\xeb\x3c\x88\x63\x11\x53\xac\xf2\x7f",
        served_as: "/v1alpha1.Pods/GetPod",
    },
    KnownMethod {
        path: "/v1alpha1.Pods/WatchPods",
        huffman_path: b"\x63\xb8\x47\x45\x73\x8c\x2b\xeb\x3c\x88\x63\x90\xd2\x49\xf5\x9e\x44\x7f",
        served_as: "/v1alpha1.Pods/WatchPods",
    },
];

/// Serves `routes` on the socket `name` in `dir`, until `tasks` is stopped.
pub fn start(dir: PathBuf, name: &'static str, routes: Routes, tasks: &TaskGroup) {
    tasks.spawn(serve(listen(&dir, name), dir, name, routes));
}

/// Binds the socket. Removes all existing sockets in `dir` first, which signals plug-ins to register again.
fn listen(dir: &Path, name: &str) -> io::Result<UnixListener> {
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            fs::remove_file(entry.path())
                .or_else(|error| if entry.path().exists() { Err(error) } else { Ok(()) })?;
        }
    }
    // The directory's path may be too long for `bind`.
    let dir = fs::File::open(dir)?;
    UnixListener::bind(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()))
}

/// Serves connections, and retries if the socket could not be created. The kubelet must start on a full
/// disk, because it is the component that frees disk space.
async fn serve(mut bind_result: io::Result<UnixListener>, dir: PathBuf, name: &str, routes: Routes) {
    let listener = loop {
        match bind_result {
            Ok(listener) => break listener,
            Err(error) => {
                tracing::warn!(
                    error = %base_error::chain(&error),
                    dir = %dir.display(),
                    "failed to listen on a socket of the kubelet; will retry"
                )
            }
        }
        tokio::time::sleep(LISTEN_RETRY_INTERVAL).await;
        bind_result = listen(&dir, name);
    };
    let incoming = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    let handle_connection = |accepted: io::Result<(UnixStream, _)>| async {
        match accepted {
            Ok((socket, _)) => serve_connection(socket, routes.clone()).await,
            // Most likely out of file descriptors.
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    };
    incoming.for_each_concurrent(MAX_CONNECTIONS, handle_connection).await;
}

/// Serves one connection until either side closes it.
async fn serve_connection(mut socket: UnixStream, routes: Routes) {
    let (proxy_end, server_end) = tokio::io::duplex(4096);
    let ((from_plugin, mut to_plugin), (mut from_server, to_server)) =
        (socket.split(), tokio::io::split(proxy_end));
    let incoming = stream::iter([io::Result::Ok(server_end)]).chain(stream::pending());
    let server = tonic::transport::Server::builder().add_routes(routes).serve_with_incoming(incoming);
    tokio::select! {
        _ = server => {}
        _ = replace_headers(from_plugin, to_server) => {}
        _ = tokio::io::copy(&mut from_server, &mut to_plugin) => {}
    }
}

async fn replace_headers(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    let mut finder = MethodFinder::default();
    let mut block = Vec::new();
    let mut end_stream = 0;

    loop {
        let mut frame_header = [0; 9];
        from.read_exact(&mut frame_header).await?;
        let [high, middle, low, kind, flags, stream @ ..] = frame_header;
        let length = u64::from(u32::from_be_bytes([0, high, middle, low]));
        let mut payload = (&mut from).take(length);

        if !matches!(kind, HEADERS | CONTINUATION) {
            tokio::io::copy(&mut AsyncReadExt::chain(&frame_header[..], payload), &mut to).await?;
            continue;
        }

        if block.len() as u64 + length > MAX_HEADER_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        payload.read_to_end(&mut block).await?;
        if kind == HEADERS {
            end_stream = flags & END_STREAM;
            block = header_fragment(&block, flags).ok_or(io::ErrorKind::InvalidData)?.to_vec();
        }

        if flags & END_HEADERS != 0 {
            let path = finder.find(&block).ok_or(io::ErrorKind::InvalidData)?;
            // Method, scheme, path and content type in HPACK, without its dynamic table.
            block = vec![0x83, 0x86, 0x04, path.len() as u8];
            block.extend_from_slice(path.as_bytes());
            block.extend_from_slice(b"\x0f\x10\x10application/grpc");

            to.write_all(&[0, 0, block.len() as u8, HEADERS, end_stream | END_HEADERS]).await?;
            to.write_all(&stream).await?;
            to.write_all(&block).await?;
            block.clear();
        }
    }
}

/// Returns the payload of a HEADERS frame without its padding and priority.
fn header_fragment(payload: &[u8], flags: u8) -> Option<&[u8]> {
    let (padding, rest) = if flags & PADDED != 0 { payload.split_first()? } else { (&0, payload) };
    let start = if flags & PRIORITY != 0 { 5 } else { 0 };
    rest.get(start..rest.len().checked_sub(usize::from(*padding))?)
}

/// Finds the method in the HPACK header blocks (RFC 7541) of one connection.
#[derive(Default)]
struct MethodFinder {
    /// The method that each entry of the client's dynamic table names, newest first. Entries are kept longer
    /// than by the client, which changes no index.
    table: VecDeque<Option<&'static str>>,
}

impl MethodFinder {
    /// Returns the path to serve, which is `/` for an unknown method. Returns `None` for a malformed block.
    fn find(&mut self, mut block: &[u8]) -> Option<&'static str> {
        let mut found = None;
        while let Some(&first) = block.first() {
            let method = match first {
                // An indexed field.
                0x80.. => {
                    let index = read_integer(&mut block, 0x7f)?.checked_sub(FIRST_DYNAMIC_INDEX);
                    index.and_then(|index| *self.table.get(index)?)
                }
                // A literal field that is added to the table.
                0x40..0x80 => {
                    let method = read_literal(&mut block, 0x3f)?.map(|method| method.served_as);
                    self.table.push_front(method);
                    self.table.truncate(MAX_DYNAMIC_ENTRIES);
                    method
                }
                // A new table size.
                0x20..0x40 => {
                    read_integer(&mut block, 0x1f)?;
                    None
                }
                _ => read_literal(&mut block, 0x0f)?.map(|method| method.served_as),
            };
            found = found.or(method);
        }
        Some(found.unwrap_or("/"))
    }
}

/// Reads a literal field, and returns the method whose path is its value, if there is one.
fn read_literal(block: &mut &[u8], name_mask: u8) -> Option<Option<&'static KnownMethod>> {
    if read_integer(block, name_mask)? == 0 {
        read_string(block)?;
    }
    let is_huffman = block.first()? & 0x80 != 0;
    let value = read_string(block)?;
    let methods: &'static [KnownMethod] = &METHODS;
    Some(
        methods
            .iter()
            .find(|method| value == if is_huffman { method.huffman_path } else { method.path.as_bytes() }),
    )
}

fn read_string<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = read_integer(block, 0x7f)?;
    let (text, rest) = block.split_at_checked(length)?;
    *block = rest;
    Some(text)
}

/// Reads an integer that starts in the bits `mask` of the first byte.
fn read_integer(block: &mut &[u8], mask: u8) -> Option<usize> {
    let mut bytes = block.iter();
    let mut value = usize::from(bytes.next()? & mask);
    let mut has_more = value == usize::from(mask);
    let mut shift = 0;
    while has_more {
        let byte = bytes.next().filter(|_| shift <= 21)?;
        value += usize::from(byte & 0x7f) << shift;
        (has_more, shift) = (byte & 0x80 != 0, shift + 7);
    }
    *block = bytes.as_slice();
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn literal(first: u8, huffman_bit: u8, value: &[u8]) -> Vec<u8> {
        [&[first, huffman_bit | value.len() as u8][..], value].concat()
    }

    #[test]
    fn finds_methods_through_the_dynamic_table() {
        let list = &METHODS[1];
        let get = &METHODS[2];
        let authority = literal(0x41, 0, b"%2Fvar%2Flib%2Fkubelet%2Fpod-resources%2Fkubelet.sock");
        let long_field = [&b"\x40\x01x\x7f\x49"[..], &[b'a'; 200][..]].concat();
        let mut finder = MethodFinder::default();
        for (block, expected) in [
            ([vec![0x83], literal(0x45, 0x80, list.huffman_path), authority].concat(), Some(list.path)),
            (vec![0x83, 0x80 | 63, 0x80 | 62], Some(list.path)),
            ([literal(0x45, 0, get.path.as_bytes()), long_field].concat(), Some(get.path)),
            (vec![0x3f, 0xe1, 0x1f, 0x80 | 65], Some(list.path)),
            (vec![0x80 | 63], Some(get.path)),
            (literal(0x04, 0, b"/v1alpha1.PodResourcesLister/List"), Some(list.path)),
            (literal(0x04, 0, b"/v2.PodResourcesLister/List"), Some("/")),
            (vec![0x04, 9, b'/'], None),
            (vec![0xff; 9], None),
        ] {
            assert_eq!(finder.find(&block), expected, "{block:x?}");
        }
    }
}
