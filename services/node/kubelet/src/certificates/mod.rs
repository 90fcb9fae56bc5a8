//! The content of the projected volume sources `clusterTrustBundle` and `podCertificate`.
//!
//! Not here: the node's own certificates (`node-agent`), and writing the files (`node-volumes`).

pub mod pod_credentials;
pub mod trust_bundles;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

fn encode_pem(label: &str, der: &[u8]) -> String {
    // 48 bytes make a line of 64 characters.
    let lines: String = der.chunks(48).map(|bytes| STANDARD.encode(bytes) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// Returns each certificate in `pem` as a block without the text around it, which some programs cannot read.
fn split_certificates(pem: &str) -> Result<Vec<String>, String> {
    let certificates = base_net::pki::certs_from_pem(pem).map_err(|error| describe(&error))?;
    Ok(certificates.iter().map(|der| encode_pem("CERTIFICATE", der)).collect())
}

fn describe(error: &dyn std::error::Error) -> String {
    base_error::chain(error).to_string()
}
