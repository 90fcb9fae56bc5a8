//! The fleet's own CA and its certificates, for mutual TLS between components and for the manager's HTTPS.
//!
//! Every client stores the CA certificate, so the CA is created once and never replaced silently.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail};
use base_files::{read_text, write_private};
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, PkiError, YEAR};

use super::layout::DataDirLayout;

/// Loads the CA from the data directory, creating it at the first start.
pub fn fleet_ca(layout: &DataDirLayout) -> Result<Ca> {
    let (cert_file, key_file) = (layout.fleet_ca(), layout.fleet_ca_key());
    let missing = match (read_text(&cert_file)?, read_text(&key_file)?) {
        (Some(cert), Some(key)) => {
            return Ca::from_pem(&cert, &key).map_err(|error| {
                let file = if matches!(error, PkiError::CaKey { .. }) { &key_file } else { &cert_file };
                let pair = if matches!(error, PkiError::KeyMismatch) { " with its key" } else { "" };
                let advice = format!(
                    "{}{pair} is damaged; restore it from a backup, or use another data directory",
                    file.display()
                );
                anyhow::Error::new(error).context(advice)
            });
        }
        (None, None) => None,
        // The first start was interrupted while creating the CA, so nothing uses it yet.
        _ if !layout.manager_url().exists() => None,
        (None, Some(_)) => Some((&cert_file, &key_file)),
        (Some(_), None) => Some((&key_file, &cert_file)),
    };
    if let Some((missing, present)) = missing {
        bail!(
            "{} is missing; restore it from a backup. If there is none, also remove {}: a new CA is then \
             created, and every client that has the old certificate (CLI sessions, Terraform, cloud \
             providers) needs the new one",
            missing.display(),
            present.display()
        );
    }
    let ca = Ca::generate("roadstead-fleet")?;
    // Write the key first, so that a certificate never exists without its key.
    write_private(&key_file, ca.key_pem().as_bytes())?;
    write_private(&cert_file, ca.cert_pem().as_bytes())?;
    Ok(ca)
}

pub fn identity(ca: &Ca, name: &str, address: Option<SocketAddr>) -> Result<CertificateAndKey> {
    Ok(ca.issue(&profile(name, Vec::new(), address))?)
}

/// Returns the profile of a server and client certificate for `name` and the additional DNS names in `more`.
pub fn profile(name: &str, more: Vec<String>, address: Option<SocketAddr>) -> CertificateProfile {
    CertificateProfile {
        common_name: name.to_owned(),
        organizations: vec!["roadstead".to_owned()],
        dns_names: [name.to_owned(), "localhost".to_owned()].into_iter().chain(more).collect(),
        ip_addresses: address.map(|address| address.ip()).into_iter().collect(),
        server: true,
        client: true,
        lifetime: YEAR,
    }
}

/// Returns `existing` if it matches `profile` and has at least half of its lifetime left, and otherwise
/// issues a new certificate. Reuse avoids a write, which would fail on a full disk.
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
    use std::fs;

    use super::*;

    #[test]
    fn missing_or_damaged_ca_file_is_named_in_error() {
        let dir = tempfile::tempdir().unwrap();
        let layout = DataDirLayout::new(dir.path());
        let first = fleet_ca(&layout).unwrap();
        assert_eq!(fleet_ca(&layout).unwrap().cert_pem(), first.cert_pem());
        fs::write(layout.manager_url(), "https://127.0.0.1:8443\n").unwrap();
        let files = [layout.fleet_ca(), layout.fleet_ca_key()];
        let whole = files.clone().map(|file| fs::read(file).unwrap());
        let stranger = Ca::generate("stranger").unwrap();
        for (file, content, expected) in [
            (0, None, "fleet-ca.pem is missing"),
            (1, None, "fleet-ca.key is missing"),
            (0, Some("x"), "fleet-ca.pem is damaged"),
            (1, Some("x"), "fleet-ca.key is damaged"),
            (1, Some(stranger.key_pem()), "fleet-ca.pem with its key is damaged"),
        ] {
            match content {
                Some(content) => fs::write(&files[file], content).unwrap(),
                None => fs::remove_file(&files[file]).unwrap(),
            }
            let reason = fleet_ca(&layout).unwrap_err().to_string();
            assert!(reason.contains(expected), "{expected}: {reason}");
            assert_eq!(fs::read(&files[1 - file]).unwrap(), whole[1 - file], "the other one is untouched");
            fs::write(&files[file], &whole[file]).unwrap();
        }
        assert_eq!(fleet_ca(&layout).unwrap().cert_pem(), first.cert_pem());
    }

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
