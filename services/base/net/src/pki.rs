//! Certificate authorities, certificates and certificate signing requests.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use zeroize::Zeroizing;

use crate::{csr, subject};

#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("invalid {input}")]
    Input {
        input: &'static str,
        #[source]
        cause: rcgen::Error,
    },
    #[error("invalid CA key")]
    CaKey {
        #[source]
        cause: rcgen::Error,
    },
    #[error("the CA certificate does not match the CA key")]
    KeyMismatch,
    #[error("{input} is not valid PEM")]
    Pem {
        input: &'static str,
        #[source]
        cause: rustls_pki_types::pem::Error,
    },
    #[error("failed to create a certificate")]
    Generate(#[source] rcgen::Error),
    #[error("an RSA key must have at least 2048 bits")]
    WeakKey,
    #[error("failed to encode the certificate subject")]
    Subject,
}

/// The subject, alternative names, usages and lifetime of a certificate to issue.
#[derive(Debug, Clone, Default)]
pub struct CertificateProfile {
    pub common_name: String,
    /// The `O=` attributes, which Kubernetes treats as groups.
    pub organizations: Vec<String>,
    pub dns_names: Vec<String>,
    pub ip_addresses: Vec<IpAddr>,
    /// URI alternative names, such as SPIFFE IDs.
    pub uris: Vec<String>,
    pub email_addresses: Vec<String>,
    pub server: bool,
    pub client: bool,
    /// Validity period, counted from the time of issue.
    pub lifetime: Duration,
}

/// Certificates become valid this long before they are issued, to tolerate clock skew. The time of issue is
/// therefore `notBefore` plus this value.
pub const BACKDATE: Duration = Duration::from_secs(5 * 60);

/// 365 days, the lifetime that kubeadm gives leaf certificates.
pub const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// A CA is not renewed once its machine's clock is corrected, so it must be valid even if that clock was a year ahead.
const CA_BACKDATE: Duration = YEAR.saturating_mul(2);

/// A certificate with its key, both PEM.
#[derive(Clone)]
pub struct CertificateAndKey {
    pub cert_pem: String,
    pub key_pem: String,
}

impl std::fmt::Debug for CertificateAndKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAndKey").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

/// A certificate authority with its private key. Create one with [`Ca::generate`] or load one with
/// [`Ca::from_pem`].
pub struct Ca {
    cert_pem: String,
    key_pem: Zeroizing<String>,
    issuer: Issuer<'static, CaKey>,
}

/// A key whose encoded form is erased when it is dropped. AWS-LC erases its own copy.
struct CaKey(Zeroizing<KeyPair>);

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl rcgen::SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        rcgen::SigningKey::sign(&*self.0, message)
    }
}

impl Ca {
    /// Generates a self-signed CA that is valid for ten years.
    pub fn generate(common_name: &str) -> Result<Ca, PkiError> {
        let key = generate_key().map_err(PkiError::Generate)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(common_name, &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
        ];
        set_validity(&mut params, SystemTime::now(), 10 * YEAR);
        params.not_before -= CA_BACKDATE;
        let cert_pem = params.self_signed(&key).map_err(PkiError::Generate)?.pem();
        let key_pem = key.serialize_pem();
        Ca::from_pem(&cert_pem, &key_pem)
    }

    /// Loads a CA from its certificate and private key.
    ///
    /// # Errors
    /// Fails if either is invalid, or with `KeyMismatch` if they do not belong together.
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Ca, PkiError> {
        let key = KeyPair::from_pem(key_pem).map_err(|cause| PkiError::CaKey { cause })?;
        let public_key = key.subject_public_key_info();
        let issuer = Issuer::from_ca_cert_pem(cert_pem, CaKey(Zeroizing::new(key)))
            .map_err(|cause| PkiError::Input { input: "CA certificate", cause })?;
        let der = CertificateDer::from_pem_slice(cert_pem.as_bytes())
            .map_err(|cause| PkiError::Pem { input: "CA certificate", cause })?;
        let matches_key = x509_parser::parse_x509_certificate(&der)
            .is_ok_and(|(_, certificate)| certificate.public_key().raw == public_key);
        if !matches_key {
            return Err(PkiError::KeyMismatch);
        }
        Ok(Ca { cert_pem: cert_pem.to_owned(), key_pem: key_pem.to_owned().into(), issuer })
    }

    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }
    pub fn cert_der(&self) -> Result<CertificateDer<'static>, PkiError> {
        CertificateDer::from_pem_slice(self.cert_pem.as_bytes())
            .map_err(|cause| PkiError::Pem { input: "CA certificate", cause })
    }

    /// Generates a key and issues a certificate for it.
    pub fn issue(&self, profile: &CertificateProfile) -> Result<CertificateAndKey, PkiError> {
        self.issue_at(profile, SystemTime::now())
    }

    /// Like [`Ca::issue`], with the validity period counted from `now`.
    pub fn issue_at(
        &self,
        profile: &CertificateProfile,
        now: SystemTime,
    ) -> Result<CertificateAndKey, PkiError> {
        let key = generate_key().map_err(PkiError::Generate)?;
        let cert =
            certificate_params(profile, now)?.signed_by(&key, &self.issuer).map_err(PkiError::Generate)?;
        Ok(CertificateAndKey { cert_pem: self.finish_pem(&cert, profile)?, key_pem: key.serialize_pem() })
    }

    /// Issues a PEM certificate for a DER SubjectPublicKeyInfo, valid from `now`. Unlike a CSR, that does not prove
    /// possession of the private key, so the caller must trust its source.
    pub fn issue_for_key(
        &self,
        public_key_der: &[u8],
        profile: &CertificateProfile,
        now: SystemTime,
    ) -> Result<String, PkiError> {
        let key = rcgen::SubjectPublicKeyInfo::from_der(public_key_der)
            .map_err(|cause| PkiError::Input { input: "public key", cause })?;
        let cert =
            certificate_params(profile, now)?.signed_by(&key, &self.issuer).map_err(PkiError::Generate)?;
        self.finish_pem(&cert, profile)
    }

    /// Issues a certificate for the key in a PEM CSR, after verifying the CSR's signature. The subject and
    /// names come from `profile`, not from the CSR, because the approver decides on them.
    pub fn sign_csr(&self, csr_pem: &str, profile: &CertificateProfile) -> Result<String, PkiError> {
        let invalid = |cause| PkiError::Input { input: "certificate signing request", cause };
        let malformed = || invalid(rcgen::Error::CouldNotParseCertificationRequest);
        let (_, pem) = x509_parser::pem::parse_x509_pem(csr_pem.as_bytes()).map_err(|_| malformed())?;
        let (_, request) = X509CertificationRequest::from_der(&pem.contents).map_err(|_| malformed())?;
        if !csr::has_valid_signature(&request) {
            return Err(invalid(rcgen::Error::InvalidCertificationRequestSignature));
        }
        let key = &request.certification_request_info.subject_pki;
        if csr::is_weak_key(key) {
            return Err(PkiError::WeakKey);
        }
        // rcgen's own CSR parser derives the key's curve from the signature algorithm, and rejects most extensions.
        let key = rcgen::SubjectPublicKeyInfo::from_der(key.raw).map_err(invalid)?;
        let params = certificate_params(profile, SystemTime::now())?;
        let cert = params.signed_by(&key, &self.issuer).map_err(PkiError::Generate)?;
        self.finish_pem(&cert, profile)
    }

    /// Encodes the certificate as PEM, with all organizations of the profile in its subject (see
    /// `subject.rs`).
    fn finish_pem(
        &self,
        cert: &rcgen::Certificate,
        profile: &CertificateProfile,
    ) -> Result<String, PkiError> {
        if profile.organizations.len() < 2 {
            return Ok(cert.pem());
        }
        let key =
            KeyPair::from_pem(&self.key_pem).map_err(|cause| PkiError::Input { input: "CA key", cause })?;
        let der =
            subject::rewrite_certificate(cert.der(), &profile.common_name, &profile.organizations, &key)
                .ok_or(PkiError::Subject)?;
        Ok(to_pem("CERTIFICATE", &der))
    }
}

impl std::fmt::Debug for Ca {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ca").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

/// Generates an ECDSA P-256 key, the only kind with which the members of a fleet can sign messages.
pub fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Generates a key and a CSR for it. Returns `(csr, key)`, both PEM.
pub fn generate_csr(profile: &CertificateProfile) -> Result<(String, String), PkiError> {
    let key = generate_key().map_err(PkiError::Generate)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(&profile.common_name, &profile.organizations);
    params.subject_alt_names = alt_names(profile)?;
    let csr = params.serialize_request(&key).map_err(PkiError::Generate)?;
    let pem = if profile.organizations.len() < 2 {
        csr.pem().map_err(PkiError::Generate)?
    } else {
        let der = subject::rewrite_csr(csr.der(), &profile.common_name, &profile.organizations, &key)
            .ok_or(PkiError::Subject)?;
        to_pem("CERTIFICATE REQUEST", &der)
    };
    Ok((pem, key.serialize_pem()))
}

/// A 2048-bit RSA key, for clients that can read no other kind.
pub struct RsaKey {
    /// The SubjectPublicKeyInfo, for [`Ca::issue_for_key`].
    pub public_key_der: Vec<u8>,
    /// The private key as PKCS#1 (`RSA PRIVATE KEY`), the format that kubeadm writes.
    pub key_pem: Zeroizing<String>,
}

impl RsaKey {
    /// Generates a key. This blocks for about 100 ms.
    pub fn generate() -> Result<RsaKey, PkiError> {
        // PKCS#8 puts a version, the algorithm and two DER headers before the PKCS#1 key. Their length is the same
        // for all keys of this size.
        const PKCS8_PREFIX_BYTES: usize = 26;
        let key = KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, rcgen::RsaKeySize::_2048);
        let key = Zeroizing::new(key.map_err(PkiError::Generate)?);
        let key_pem = to_pem("RSA PRIVATE KEY", &key.serialized_der()[PKCS8_PREFIX_BYTES..]).into();
        Ok(RsaKey { public_key_der: key.subject_public_key_info(), key_pem })
    }
}

fn to_pem(label: &str, der: &[u8]) -> String {
    let mut pem = format!("-----BEGIN {label}-----\n");
    for line in STANDARD.encode(der).as_bytes().chunks(64) {
        // Base64 is ASCII, so every chunk is valid UTF-8.
        pem.push_str(&String::from_utf8_lossy(line));
        pem.push('\n');
    }
    pem + &format!("-----END {label}-----\n")
}

/// All certificates of a PEM bundle, in order.
pub fn certs_from_pem(pem: &str) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|cause| PkiError::Pem { input: "certificate bundle", cause })
}

pub fn key_from_pem(pem: &str) -> Result<PrivateKeyDer<'static>, PkiError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|cause| PkiError::Pem { input: "private key", cause })
}

/// Returns `sha256:<hex>` of the certificate's public key (SubjectPublicKeyInfo), the format of kubeadm's
/// `--discovery-token-ca-cert-hash`.
pub fn public_key_hash(cert_pem: &str) -> Result<String, PkiError> {
    let der = CertificateDer::from_pem_slice(cert_pem.as_bytes())
        .map_err(|cause| PkiError::Pem { input: "CA certificate", cause })?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).map_err(|_| PkiError::Input {
        input: "CA certificate",
        cause: rcgen::Error::CouldNotParseCertificate,
    })?;
    Ok(hash_key_info(certificate.public_key().raw))
}

pub(crate) fn hash_key_info(subject_public_key_info: &[u8]) -> String {
    use sha2::{Digest, Sha256};
    format!("sha256:{}", hex::encode(Sha256::digest(subject_public_key_info)))
}

/// Returns the expiry time of the first certificate in `pem`, or `None` if there is no valid one.
pub fn expires_at(pem: &str) -> Option<std::time::SystemTime> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
    std::time::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}

fn certificate_params(profile: &CertificateProfile, now: SystemTime) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(&profile.common_name, &profile.organizations);
    params.subject_alt_names = alt_names(profile)?;
    if profile.common_name.is_empty() && !params.subject_alt_names.is_empty() {
        params.distinguished_name.remove(DnType::CommonName);
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    if profile.server {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    if profile.client {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    }
    set_validity(&mut params, now, profile.lifetime);
    Ok(params)
}

fn alt_names(profile: &CertificateProfile) -> Result<Vec<SanType>, PkiError> {
    let mut names = Vec::new();
    for name in &profile.dns_names {
        let name = name.as_str().try_into().map_err(|cause| PkiError::Input { input: "DNS name", cause })?;
        names.push(SanType::DnsName(name));
    }
    names.extend(profile.ip_addresses.iter().copied().map(SanType::IpAddress));
    for uri in &profile.uris {
        let uri = uri.as_str().try_into().map_err(|cause| PkiError::Input { input: "URI", cause })?;
        names.push(SanType::URI(uri));
    }
    for address in &profile.email_addresses {
        let address =
            address.as_str().try_into().map_err(|cause| PkiError::Input { input: "email address", cause })?;
        names.push(SanType::Rfc822Name(address));
    }
    Ok(names)
}

fn distinguished_name(common_name: &str, organizations: &[String]) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    for organization in organizations {
        name.push(DnType::OrganizationName, organization);
    }
    name.push(DnType::CommonName, common_name);
    name
}

fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) {
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + lifetime).into();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_use_p256() {
        let ca = Ca::generate("test").unwrap();
        assert_eq!(KeyPair::from_pem(ca.key_pem()).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn a_ca_is_valid_although_its_clock_was_a_year_off() {
        let der = Ca::generate("test").unwrap().cert_der().unwrap();
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
        let validity = certificate.validity();

        assert!(validity.not_before.to_datetime() < SystemTime::now() - YEAR);
        assert!(validity.not_after.to_datetime() > SystemTime::now() + YEAR);
    }
}
