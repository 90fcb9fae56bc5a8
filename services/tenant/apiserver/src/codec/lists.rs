//! Encodes list responses: small ones in one buffer, large ones as a stream.
//!
//! A list can exceed a cell's spare memory: a hundred slow clients that each read 100 MB must not use 10 GB.
//! JSON is therefore produced from the stored bytes while it is sent, mostly without copying. Protobuf starts
//! with a length, so it is encoded twice unless the memory budget allows buffering it. YAML is converted one
//! item at a time. Formats that must be buffered (indented JSON, tables) reserve from that budget or fail
//! with 429.
//!
//! Not here: selecting the objects (`tenant-registry`).

use std::io::Write;
use std::sync::{Arc, LazyLock};

use api_machinery::{Gvk, Object, Status};
use api_wire::{protobuf, yaml};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{Stream, StreamExt};
use http::HeaderValue;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, VARY};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tenant_registry::{ListScan, ObjectList, ResourceHandle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::codec::encode::{
    self, GZIP_MIN_BYTES, PARTIAL_METADATA, PARTIAL_METADATA_LIST, ResponseFormat, partial_metadata,
};
use crate::codec::negotiate::{MediaType, Representation};
use crate::codec::tables::{self, IncludeObject};
use crate::codec::transcode;
use crate::transport::body::{BodyError, Response, stream, with_stall_timeout};

/// Lists up to this size are sent in one buffer, with a `Content-Length`.
const MAX_UNSTREAMED_BYTES: usize = 128 * 1024;

/// Target chunk size. The task also yields after this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// Objects of at least this size are sent from storage without a copy.
const ZERO_COPY_MIN_BYTES: usize = 16 * 1024;

/// Process-wide memory budget for large buffered responses.
const BUFFER_BUDGET_KIB: usize = 96 * 1024;

/// Estimated size of a table row without its object.
const ROW_BYTES: usize = 2 * 1024;

static BUFFER_BUDGET: LazyLock<Arc<Semaphore>> =
    LazyLock::new(|| Arc::new(Semaphore::new(BUFFER_BUDGET_KIB)));

/// Encodes a list, or one page of it, in the negotiated format.
pub async fn respond(
    format: &ResponseFormat,
    resource: &ResourceHandle,
    list: ObjectList,
) -> Result<Response, Status> {
    respond_with_scan(format, resource, list, ListScan::default()).await
}

/// Like `respond`, for a list whose items continue in `remaining_scan`. JSON streaming starts before those
/// are read.
pub async fn respond_with_scan(
    format: &ResponseFormat,
    resource: &ResourceHandle,
    list: ObjectList,
    mut remaining_scan: ListScan,
) -> Result<Response, Status> {
    let representation = format.negotiated.representation;
    let mut encoder =
        ListEncoder { metadata: list_metadata(&list), resource: resource.clone(), representation, list };
    if format.negotiated.media == MediaType::Json
        && !format.negotiated.pretty
        && representation != Representation::Table
    {
        while encoder.stored_bytes() <= MAX_UNSTREAMED_BYTES {
            match remaining_scan.next() {
                Some(batch) => encoder.list.items.extend(batch?),
                None => return encode::response_from_json(format, 200, encoder.json(), &encoder.gvk()),
            }
        }
        return Ok(streamed_response(format, MediaType::Json, json_chunks(encoder, remaining_scan)));
    }
    remaining_scan.append_to(&mut encoder.list)?;
    let stored_bytes = encoder.stored_bytes();
    match format.negotiated.media {
        _ if representation == Representation::Table => {
            let estimated_bytes = if format.include == IncludeObject::Object {
                stored_bytes
            } else {
                encoder.list.items.len() * ROW_BYTES
            };
            let permit = reserve_or_reject(estimated_bytes)?;
            let list = &encoder.list;
            let json = tables::render(resource, &list.items, list, format.include, true, format.now);
            Ok(with_reservation(encode::table(format, 200, json), permit))
        }
        MediaType::Protobuf if stored_bytes <= MAX_UNSTREAMED_BYTES => {
            Ok(encode::bytes(format.gzip, 200, MediaType::Protobuf.content_type(), encoder.protobuf().await?))
        }
        MediaType::Protobuf => match try_reserve(stored_bytes) {
            Some(permit) => {
                let response = encode::bytes(
                    format.gzip,
                    200,
                    MediaType::Protobuf.content_type(),
                    encoder.protobuf().await?,
                );
                Ok(with_reservation(response, Some(permit)))
            }
            None => {
                let lengths = encoder.protobuf_lengths().await?;
                let head = transcode::protobuf_list_head(
                    &encoder.gvk(),
                    &encoder.metadata,
                    lengths.iter().copied(),
                )?;
                Ok(streamed_response(format, MediaType::Protobuf, protobuf_chunks(head, encoder)))
            }
        },
        MediaType::Yaml if stored_bytes > MAX_UNSTREAMED_BYTES => {
            Ok(streamed_response(format, MediaType::Yaml, yaml_chunks(encoder)))
        }
        // Parsing and re-encoding takes several times the stored size.
        _ => {
            let permit =
                if stored_bytes > MAX_UNSTREAMED_BYTES { reserve_or_reject(stored_bytes * 4)? } else { None };
            Ok(with_reservation(
                encode::response_from_json(format, 200, encoder.json(), &encoder.gvk())?,
                permit,
            ))
        }
    }
}

fn list_metadata(list: &ObjectList) -> Value {
    let mut metadata = json!({"resourceVersion": list.revision.to_string()});
    if let Some(token) = &list.continue_token {
        metadata["continue"] = json!(token);
    }
    if let Some(remaining) = list.remaining {
        metadata["remainingItemCount"] = json!(remaining);
    }
    metadata
}

/// Reserves `bytes`, capped at the whole budget. Returns `None` if not enough is free.
fn try_reserve(bytes: usize) -> Option<OwnedSemaphorePermit> {
    let kib = u32::try_from(bytes.div_ceil(1024).min(BUFFER_BUDGET_KIB)).ok()?;
    BUFFER_BUDGET.clone().try_acquire_many_owned(kib).ok()
}

fn reserve_or_reject(bytes: usize) -> Result<Option<OwnedSemaphorePermit>, Status> {
    if bytes <= MAX_UNSTREAMED_BYTES {
        return Ok(None);
    }
    try_reserve(bytes).map(Some).ok_or_else(|| {
        Status::too_many_requests("too many large lists are being answered, please try again later", 1)
    })
}

/// Holds the reservation until the last byte of `response` has been read.
fn with_reservation(response: Response, permit: Option<OwnedSemaphorePermit>) -> Response {
    match permit {
        None => response,
        Some(permit) => response.map(|body| {
            // Split into chunks, so that the last one is not read before it can be sent.
            let chunks =
                body.into_data_stream().flat_map(|data| futures::stream::iter(split_into_chunks(data)));
            with_stall_timeout(stream(chunks.map(move |chunk| {
                let _permit = &permit;
                chunk
            })))
        }),
    }
}

fn split_into_chunks(data: ChunkResult) -> impl Iterator<Item = ChunkResult> + Send {
    let (mut rest, mut failed) = match data {
        Ok(bytes) => (bytes, None),
        Err(cause) => (Bytes::new(), Some(cause)),
    };
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return failed.take().map(Err);
        }
        Some(Ok(rest.split_to(rest.len().min(CHUNK_BYTES))))
    })
}

/// The objects of a list and their output representation.
struct ListEncoder {
    list: ObjectList,
    metadata: Value,
    resource: ResourceHandle,
    representation: Representation,
}

impl ListEncoder {
    fn stored_bytes(&self) -> usize {
        self.list.items.iter().map(|item| item.body().len() + 200).sum()
    }

    fn gvk(&self) -> Gvk {
        if self.representation == Representation::PartialMetadata {
            return PARTIAL_METADATA_LIST;
        }
        Gvk {
            group: self.resource.gvk.group.clone(),
            version: self.resource.gvk.version.clone(),
            kind: self.resource.list_kind().into(),
        }
    }

    /// Custom resource items include `apiVersion` and `kind`, unlike the items of typed lists.
    fn item_gvk(&self) -> Option<&Gvk> {
        self.resource.is_custom().then_some(&self.resource.gvk)
    }

    /// Returns the JSON that precedes the first item.
    fn json_head(&self) -> Vec<u8> {
        let gvk = self.gvk();
        format!(
            "{{\"kind\":\"{}\",\"apiVersion\":\"{}\",\"metadata\":{},\"items\":[",
            gvk.kind,
            gvk.api_version(),
            self.metadata
        )
        .into_bytes()
    }

    fn json(&self) -> Vec<u8> {
        let mut out = self.json_head();
        out.reserve(self.stored_bytes());
        for (index, item) in self.list.items.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            self.write_json_item(item, &mut out);
        }
        out.extend_from_slice(b"]}");
        out
    }

    fn write_json_item(&self, item: &Object, out: &mut Vec<u8>) {
        match self.representation {
            Representation::PartialMetadata => partial_metadata(item, out),
            _ => item.write_json(self.item_gvk(), out),
        }
    }

    async fn protobuf(&self) -> Result<Vec<u8>, Status> {
        let mut items = Vec::with_capacity(self.list.items.len());
        let mut bytes_since_yield = 0;
        for item in &self.list.items {
            items.push(self.protobuf_item(item)?);
            bytes_since_yield += item.body().len();
            if bytes_since_yield >= CHUNK_BYTES {
                bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
        transcode::protobuf_list(&self.gvk(), &self.metadata, &items)
    }

    fn protobuf_item(&self, item: &Object) -> Result<Vec<u8>, Status> {
        let mut json = Vec::new();
        if self.representation == Representation::PartialMetadata {
            partial_metadata(item, &mut json);
            transcode::protobuf_item(&PARTIAL_METADATA, &json)
        } else {
            item.write_json(None, &mut json);
            transcode::protobuf_item(&self.resource.gvk, &json)
        }
    }

    /// Measures the encoded length of each item without keeping the bytes.
    async fn protobuf_lengths(&self) -> Result<Vec<usize>, Status> {
        let mut lengths = Vec::with_capacity(self.list.items.len());
        let mut bytes_since_yield = 0;
        for item in &self.list.items {
            lengths.push(self.protobuf_item(item)?.len());
            bytes_since_yield += item.body().len();
            if bytes_since_yield >= CHUNK_BYTES {
                bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
        Ok(lengths)
    }
}

type ChunkResult = Result<Bytes, BodyError>;

/// Yields the same bytes as `ListEncoder::json`, followed by a newline.
fn json_chunks(
    mut encoder: ListEncoder,
    mut rest: ListScan,
) -> impl Iterator<Item = ChunkResult> + Send + 'static {
    let mut current_batch = std::mem::take(&mut encoder.list.items).into_iter();
    let mut first = true;
    let mut head = encoder.json_head();
    // The tail of a zero-copy object, sent after the chunk that precedes it.
    let mut zero_copy_tail: Option<Bytes> = None;
    let mut ended = false;
    std::iter::from_fn(move || {
        if let Some(bytes) = zero_copy_tail.take() {
            return Some(Ok(bytes));
        }
        if ended {
            return None;
        }
        let mut out = std::mem::take(&mut head);
        out.reserve(CHUNK_BYTES + ZERO_COPY_MIN_BYTES);
        while out.len() < CHUNK_BYTES && zero_copy_tail.is_none() && !ended {
            let Some(item) = current_batch.next() else {
                match rest.next() {
                    Some(Ok(batch)) => current_batch = batch.into_iter(),
                    // It is too late to send a `Status`. Clients treat a truncated body as an error.
                    Some(Err(status)) => {
                        ended = true;
                        return Some(Err(BodyError::other(status.message)));
                    }
                    None => {
                        ended = true;
                        out.extend_from_slice(b"]}\n");
                    }
                }
                continue;
            };
            if !std::mem::take(&mut first) {
                out.push(b',');
            }
            match encoder.representation {
                Representation::PartialMetadata => partial_metadata(&item, &mut out),
                _ if item.body().len() >= ZERO_COPY_MIN_BYTES => {
                    zero_copy_tail = Some(item.split_json(encoder.item_gvk(), &mut out))
                }
                _ => item.write_json(encoder.item_gvk(), &mut out),
            }
        }
        Some(Ok(out.into()))
    })
}

/// Yields the YAML form of `ListEncoder::json`. The list must not be empty. Keys are sorted, so `items` comes
/// after `apiVersion` and before the other members.
fn yaml_chunks(encoder: ListEncoder) -> impl Iterator<Item = ChunkResult> + Send + 'static {
    let gvk = encoder.gvk();
    let mut head = yaml::from_json(&json!({"apiVersion": gvk.api_version()})) + "items:\n";
    let mut tail = Some(yaml::from_json(&json!({"kind": gvk.kind, "metadata": encoder.metadata})));
    let mut next_index = 0;
    std::iter::from_fn(move || {
        let mut out = std::mem::take(&mut head);
        while let Some(item) = encoder.list.items.get(next_index) {
            if out.len() >= CHUNK_BYTES {
                return Some(Ok(out.into()));
            }
            next_index += 1;
            let mut json = Vec::new();
            encoder.write_json_item(item, &mut json);
            match transcode::yaml_item(&json) {
                Ok(text) => out.push_str(&text),
                // It is too late to send a `Status`. Clients treat a truncated body as an error.
                Err(status) => {
                    (next_index, tail) = (usize::MAX, None);
                    return Some(Err(BodyError::other(status.message)));
                }
            }
        }
        out.push_str(&tail.take()?);
        Some(Ok(out.into()))
    })
}

/// Yields the same bytes as `ListEncoder::protobuf`.
fn protobuf_chunks(
    head: Vec<u8>,
    encoder: ListEncoder,
) -> impl Iterator<Item = ChunkResult> + Send + 'static {
    let mut next_index = 0;
    let mut head = head;
    let mut ended = false;
    std::iter::from_fn(move || {
        if ended {
            return None;
        }
        let mut out = std::mem::take(&mut head);
        while let Some(item) = encoder.list.items.get(next_index) {
            if out.len() >= CHUNK_BYTES {
                return Some(Ok(out.into()));
            }
            next_index += 1;
            match encoder.protobuf_item(item) {
                Ok(encoded) => {
                    out.extend(protobuf::item_head(encoded.len()));
                    out.extend_from_slice(&encoded);
                }
                // Should not happen, because the item was just encoded to measure it. Clients treat a
                // truncated body as an error.
                Err(status) => {
                    ended = true;
                    return Some(Err(BodyError::other(status.message)));
                }
            }
        }
        ended = true;
        out.extend_from_slice(protobuf::ENVELOPE_END);
        Some(Ok(out.into()))
    })
}

fn streamed_response(
    format: &ResponseFormat,
    media: MediaType,
    chunks: impl Iterator<Item = ChunkResult> + Send + 'static,
) -> Response {
    const { assert!(MAX_UNSTREAMED_BYTES >= GZIP_MIN_BYTES) };
    let body = if format.gzip { stream(yielding(gzip_chunks(chunks))) } else { stream(yielding(chunks)) };
    let mut response = Response::new(with_stall_timeout(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media.content_type()));
    if format.gzip {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    response
}

/// Yields to other tasks for each chunk, however fast the client reads.
fn yielding(
    chunks: impl Iterator<Item = ChunkResult> + Send + 'static,
) -> impl Stream<Item = ChunkResult> + Send {
    futures::stream::iter(chunks).then(|chunk| async {
        tokio::task::yield_now().await;
        chunk
    })
}

/// Compresses a sequence of chunks incrementally.
fn gzip_chunks(
    mut chunks: impl Iterator<Item = ChunkResult> + Send + 'static,
) -> impl Iterator<Item = ChunkResult> + Send {
    let mut encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
    std::iter::from_fn(move || {
        loop {
            let gzip = encoder.as_mut()?;
            match chunks.next() {
                Some(Ok(chunk)) => {
                    if let Err(cause) = gzip.write_all(&chunk) {
                        return Some(Err(cause));
                    }
                    if gzip.get_ref().len() >= CHUNK_BYTES / 4 {
                        return Some(Ok(std::mem::take(gzip.get_mut()).into()));
                    }
                }
                Some(Err(cause)) => return Some(Err(cause)),
                None => return encoder.take().map(|finished| finished.finish().map(Bytes::from)),
            }
        }
    })
}
