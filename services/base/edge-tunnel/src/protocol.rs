//! The names and codes on which an edge and a node agree.
//!
//! The edge opens every stream. The first one carries heartbeats. Each other stream starts with a request that names
//! a link, and a response of one byte.

/// The ALPN protocol of a tunnel's TLS connection. An incompatible change needs a new one.
pub const ALPN: &[u8] = b"roadstead-link/1";

/// Follows the cluster's ID in a TLS server name. Nobody resolves the name.
const SERVER_NAME_SUFFIX: &str = ".links.roadstead.internal";

/// Returns the TLS server name with which a node names its cluster.
pub fn server_name(cluster_id: &str) -> String {
    format!("{cluster_id}{SERVER_NAME_SUFFIX}")
}

/// The inverse of [`server_name`].
pub fn cluster_of(server_name: &str) -> Option<&str> {
    server_name.strip_suffix(SERVER_NAME_SUFFIX).filter(|id| !id.is_empty() && !id.contains('.'))
}

/// The protocol that an application speaks on a link's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AppProtocol {
    Http1,
    /// HTTP/2 without TLS.
    Http2,
    /// HTTP over TLS, which the edge starts on the stream.
    Https,
}

/// The reason why a stream was not joined with a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    #[error("the node does not know the link, or knows it with another target")]
    UnknownLink,
    #[error("the Service does not exist")]
    NoService,
    #[error("the Service has no such port")]
    NoPort,
    #[error("the Service has no selector")]
    NoSelector,
    #[error("the Service has no ready pod")]
    NoReadyPod,
    #[error("a NetworkPolicy blocks the connection")]
    BlockedByPolicy,
    #[error("no pod accepted the connection")]
    Unreachable,
    #[error("the node is simulated, and runs no container")]
    Simulated,
    #[error("too many connections are open")]
    Busy,
}

/// The node's response to a request for a stream.
pub(crate) type OpenResponse = Result<AppProtocol, Refusal>;

/// The code of a response is its position here, so only append.
const RESPONSES: [OpenResponse; 12] = [
    Ok(AppProtocol::Http1),
    Ok(AppProtocol::Http2),
    Ok(AppProtocol::Https),
    Err(Refusal::UnknownLink),
    Err(Refusal::NoService),
    Err(Refusal::NoPort),
    Err(Refusal::NoSelector),
    Err(Refusal::NoReadyPod),
    Err(Refusal::BlockedByPolicy),
    Err(Refusal::Unreachable),
    Err(Refusal::Simulated),
    Err(Refusal::Busy),
];

pub(crate) fn encode_response(response: OpenResponse) -> u8 {
    RESPONSES.iter().position(|known| *known == response).map_or(u8::MAX, |code| code as u8)
}

/// Decodes a response. A code of a later release is a refusal.
pub(crate) fn decode_response(code: u8) -> OpenResponse {
    RESPONSES.get(usize::from(code)).copied().unwrap_or(Err(Refusal::Unreachable))
}

pub(crate) fn encode_request(link_id: &str, target: &str) -> String {
    format!("{link_id}\n{target}")
}

/// Returns the link's ID and its target. Ignores further lines, which a later release may add.
pub(crate) fn decode_request(request: &str) -> Option<(&str, &str)> {
    let mut lines = request.split('\n');
    Some((lines.next()?, lines.next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_name_names_one_cluster() {
        let id = "0198f0c2-7d3e-7a11-8c55-3f2b9d6e4a10";
        assert_eq!(cluster_of(&server_name(id)), Some(id));
        for name in ["", "example.com", &server_name(""), &server_name("a.b")] {
            assert_eq!(cluster_of(name), None, "{name}");
        }
    }

    #[test]
    fn messages_of_a_later_release_are_understood() {
        assert_eq!(decode_response(200), Err(Refusal::Unreachable));
        assert_eq!(decode_request("id\nweb/api:80\nmore"), Some(("id", "web/api:80")));
        assert_eq!(decode_request("id"), None);
    }
}
