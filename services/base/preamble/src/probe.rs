//! The health probes that a gateway sends to a cell's API port, all on one connection.
//!
//! | message | bytes |
//! |---|---|
//! | [`ProbeRequest`] | [`PROBE`], then a list of clusters |
//! | [`ProbeResponse`] | one byte of flags; if flagged, the cell's name with its length in one byte; if flagged, a list |
//!
//! A list is its length as a big-endian `u32`, and then 16 bytes for each cluster ID.
//!
//! Not here: timeouts, and the decisions of gateway and cell.

use std::io;

use base_ids::{ClusterId, Slug};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The start of a probe. It is not a valid TLS record.
pub const PROBE: &[u8] = b"are you serving?\n";

/// Maximum length of a list. It is several times the number of replicas that fit into a cell.
pub const MAX_LISTED_CLUSTERS: usize = 1 << 16;

const IS_FULL: u8 = 1;
const HAS_NAME: u8 = 2;
const HAS_UNSERVED: u8 = 4;

/// One probe of a gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeRequest {
    /// Clusters that the cell cannot serve, although another replica can. The cell should send their clients away.
    pub served_elsewhere: Vec<ClusterId>,
}

/// A cell's response to one probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeResponse {
    /// The cell serves its connections, but is at its connection limit or is stopping.
    pub is_full: bool,
    /// The cell's name, for log messages. Only the first response on a connection has it.
    pub name: Option<Slug>,
    /// The clusters whose replica on this cell cannot serve now. `None` if they are the same as in the previous
    /// response on this connection.
    pub unserved: Option<Vec<ClusterId>>,
}

impl ProbeRequest {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = PROBE.to_vec();
        write_list(&mut bytes, &self.served_elsewhere);
        bytes
    }

    /// Reads one probe, and not a byte more.
    ///
    /// # Errors
    /// `InvalidData` for other bytes or a list that is too long, and `UnexpectedEof` if the connection closes.
    pub async fn read(stream: &mut (dyn AsyncRead + Send + Unpin)) -> io::Result<ProbeRequest> {
        let mut start = [0; PROBE.len()];
        stream.read_exact(&mut start).await?;
        if start != PROBE {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(ProbeRequest { served_elsewhere: read_list(stream).await? })
    }
}

impl ProbeResponse {
    pub fn encode(&self) -> Vec<u8> {
        let flags = [
            (self.is_full, IS_FULL),
            (self.name.is_some(), HAS_NAME),
            (self.unserved.is_some(), HAS_UNSERVED),
        ];
        let mut bytes = vec![flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum()];
        if let Some(name) = &self.name {
            // A slug has at most 63 bytes.
            bytes.push(name.as_str().len() as u8);
            bytes.extend(name.as_str().as_bytes());
        }
        if let Some(unserved) = &self.unserved {
            write_list(&mut bytes, unserved);
        }
        bytes
    }

    /// Reads one response, and not a byte more.
    ///
    /// # Errors
    /// As [`ProbeRequest::read`].
    pub async fn read(stream: &mut (dyn AsyncRead + Send + Unpin)) -> io::Result<ProbeResponse> {
        let flags = stream.read_u8().await?;
        let mut response = ProbeResponse { is_full: flags & IS_FULL != 0, ..ProbeResponse::default() };
        if flags & HAS_NAME != 0 {
            let mut name = vec![0; usize::from(stream.read_u8().await?)];
            stream.read_exact(&mut name).await?;
            response.name = str::from_utf8(&name).ok().and_then(|name| name.parse().ok());
        }
        if flags & HAS_UNSERVED != 0 {
            response.unserved = Some(read_list(stream).await?);
        }
        Ok(response)
    }
}

fn write_list(bytes: &mut Vec<u8>, clusters: &[ClusterId]) {
    let clusters = &clusters[..clusters.len().min(MAX_LISTED_CLUSTERS)];
    bytes.extend((clusters.len() as u32).to_be_bytes());
    bytes.extend(clusters.iter().flat_map(|cluster| cluster.as_uuid().as_bytes()));
}

async fn read_list(stream: &mut (dyn AsyncRead + Send + Unpin)) -> io::Result<Vec<ClusterId>> {
    let length = stream.read_u32().await? as usize;
    if length > MAX_LISTED_CLUSTERS {
        return Err(io::ErrorKind::InvalidData.into());
    }

    // The buffer grows with the bytes that really arrive.
    let mut bytes = Vec::new();
    if stream.take(16 * length as u64).read_to_end(&mut bytes).await? < 16 * length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let to_id = |id: &[u8; 16]| ClusterId::from_uuid(uuid::Uuid::from_bytes(*id));
    Ok(bytes.as_chunks().0.iter().map(to_id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_are_read_back_one_at_a_time() {
        let clusters = vec![ClusterId::generate(), ClusterId::generate()];
        let requests = [ProbeRequest { served_elsewhere: clusters.clone() }, ProbeRequest::default()];
        let bytes = requests.each_ref().map(ProbeRequest::encode).concat();
        let mut stream = bytes.as_slice();
        for expected in requests {
            assert_eq!(ProbeRequest::read(&mut stream).await.unwrap(), expected);
        }

        let responses = [
            ProbeResponse { is_full: false, name: "cell-1".parse().ok(), unserved: Some(clusters) },
            ProbeResponse { is_full: true, ..ProbeResponse::default() },
            ProbeResponse { unserved: Some(Vec::new()), ..ProbeResponse::default() },
        ];
        let bytes = responses.each_ref().map(ProbeResponse::encode).concat();
        let mut stream = bytes.as_slice();
        for expected in responses {
            assert_eq!(ProbeResponse::read(&mut stream).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn bad_input_is_refused() {
        for (bytes, expected) in [
            (b"are you dancing?\n\0\0\0\0".to_vec(), io::ErrorKind::InvalidData),
            ([PROBE, &[255; 4]].concat(), io::ErrorKind::InvalidData),
            ([PROBE, &[0, 0, 0, 1, 7]].concat(), io::ErrorKind::UnexpectedEof),
        ] {
            assert_eq!(ProbeRequest::read(&mut bytes.as_slice()).await.unwrap_err().kind(), expected);
        }
    }
}
