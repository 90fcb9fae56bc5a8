//! The certificate profile of each component, and the rule for when a certificate is renewed.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};
use cloud_interface::TLS_NAME;

/// Returns the manager's profile: with its `address` for HTTPS, or with `None` for mutual TLS inside the
/// fleet. Cells accept management requests only from this common name.
pub fn manager_profile(address: Option<SocketAddr>) -> CertificateProfile {
    profile("manager", Vec::new(), address)
}

/// Returns a cell's profile. `peer_name` is the DNS name by which other cells identify the cell.
pub fn cell_profile(peer_name: String) -> CertificateProfile {
    profile("cell", vec![peer_name], None)
}

/// Returns a gateway's profile.
pub fn gateway_profile() -> CertificateProfile {
    profile("gateway", Vec::new(), None)
}

/// Returns the profile of the cloud provider that runs on the fleet's own machine.
pub fn local_provider_profile() -> CertificateProfile {
    profile(TLS_NAME, Vec::new(), None)
}

/// Returns the profile of an external cloud provider that listens on `address`. A server certificate is
/// enough, because providers never call the fleet.
pub fn external_provider_profile(address: SocketAddr) -> CertificateProfile {
    CertificateProfile {
        dns_names: vec![TLS_NAME.to_owned()],
        client: false,
        ..profile(TLS_NAME, Vec::new(), Some(address))
    }
}

/// Returns the profile of a server and client certificate for `name` and the additional DNS names in
/// `extra_names`.
fn profile(name: &str, extra_names: Vec<String>, address: Option<SocketAddr>) -> CertificateProfile {
    CertificateProfile {
        common_name: name.to_owned(),
        organizations: vec!["roadstead".to_owned()],
        dns_names: [name.to_owned(), "localhost".to_owned()].into_iter().chain(extra_names).collect(),
        ip_addresses: address.map(|address| address.ip()).into_iter().collect(),
        server: true,
        client: true,
        lifetime: YEAR,
    }
}

/// Returns `existing` if it matches `profile` and has at least half of its lifetime left, and otherwise
/// issues a new certificate. Reuse avoids a write, which would fail on a full disk.
///
/// # Errors
/// Fails if the CA cannot sign a certificate with this profile.
pub fn reuse_or_issue(
    ca: &Ca,
    profile: &CertificateProfile,
    existing: Option<CertificateAndKey>,
) -> Result<CertificateAndKey> {
    match existing {
        Some(existing) if ca.has_issued(&existing, profile, profile.lifetime / 2) => Ok(existing),
        _ => ca.issue(profile).context("failed to issue a certificate"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_reused_while_it_matches_profile() {
        let (ca, other) = (Ca::generate("one").unwrap(), Ca::generate("two").unwrap());
        let cert_profile = profile("cell", vec!["cell-7".to_owned()], None);
        let first = ca.issue(&cert_profile).unwrap();
        let reused = |ca: &Ca, profile: &CertificateProfile, reused: CertificateAndKey| {
            reuse_or_issue(ca, profile, Some(reused)).unwrap().cert_pem == first.cert_pem
        };
        assert!(reused(&ca, &cert_profile, first.clone()));
        assert!(!reused(&other, &cert_profile, first.clone()), "of another CA");
        assert!(!reused(&ca, &profile("cell", vec!["cell-8".to_owned()], None), first.clone()));
        assert!(!reused(
            &ca,
            &profile("cell", vec!["cell-7".to_owned()], "127.0.0.1:1".parse().ok()),
            first.clone()
        ));
        let longer = CertificateProfile { lifetime: YEAR * 3, ..cert_profile.clone() };
        assert!(!reused(&ca, &longer, first.clone()), "expires too soon");
    }
}
