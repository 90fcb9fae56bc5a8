//! TLS client configurations for tenant-chosen servers, and TLS errors in Go's wording.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use base_net::pki::{certs_from_pem, key_from_pem};
use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::destination::{Destination, OutboundError, ServerTrust};

/// Maximum number of cached configurations per cluster, which is more than a cluster has webhooks. The cache
/// is cleared when it is full.
const MAX_CACHED_CONFIGS: usize = 64;

/// One cluster's TLS client configurations, by trusted CAs and client certificate.
#[derive(Default)]
pub(crate) struct TlsConfigCache(Mutex<HashMap<TlsConfigKey, Arc<ClientConfig>>>);

/// The CA bundle, and a string with the trust mode and the client certificate.
type TlsConfigKey = (Option<Arc<str>>, String);

impl TlsConfigCache {
    pub(crate) fn get_or_build(&self, destination: &Destination) -> Result<Arc<ClientConfig>, OutboundError> {
        let (ca, kind) = match &destination.trust {
            ServerTrust::System if destination.identity.is_none() => return system_config(),
            ServerTrust::System => (None, "system"),
            ServerTrust::Ca(pem) => (Some(pem.clone()), "ca"),
            ServerTrust::Insecure => (None, "anyone"),
        };
        let client_cert_pem =
            destination.identity.as_ref().map(|issued| issued.cert_pem.as_str()).unwrap_or_default();
        let key = (ca, format!("{kind} {client_cert_pem}"));
        if let Some(cached) = self.0.lock().get(&key) {
            return Ok(cached.clone());
        }
        let config = build_config(destination)?;
        let mut cache = self.0.lock();
        if cache.len() >= MAX_CACHED_CONFIGS {
            cache.clear();
        }
        cache.insert(key, config.clone());
        Ok(config)
    }
}

fn build_config(destination: &Destination) -> Result<Arc<ClientConfig>, OutboundError> {
    base_net::tls::install_crypto_provider();
    let trust_error = |cause: &dyn std::fmt::Display| OutboundError::Trust(cause.to_string());
    let verifier: Arc<dyn ServerCertVerifier> = match &destination.trust {
        ServerTrust::System => Arc::new(RootOrLeafVerifier::new(system_roots()?)?),
        ServerTrust::Ca(pem) => Arc::new(RootOrLeafVerifier::new(parse_ca_bundle(pem)?)?),
        ServerTrust::Insecure => Arc::new(AnyCertificate),
    };
    let builder = ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match &destination.identity {
        Some(issued) => {
            let chain = certs_from_pem(&issued.cert_pem).map_err(|cause| trust_error(&cause))?;
            let key = key_from_pem(&issued.key_pem).map_err(|cause| trust_error(&cause))?;
            builder.with_client_auth_cert(chain, key).map_err(|cause| trust_error(&cause))?
        }
        None => builder.with_no_client_auth(),
    };
    // Upstream uses HTTP/1.1 for webhooks, so that requests are spread over a Service's endpoints.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Returns the configuration that trusts the system's root CAs, which most external webhooks use. All
/// clusters share it, because it holds about 140 certificates.
fn system_config() -> Result<Arc<ClientConfig>, OutboundError> {
    static SYSTEM_CONFIG: LazyLock<Result<Arc<ClientConfig>, String>> = LazyLock::new(|| {
        let location = crate::destination::DestinationLocation::Url(http::Uri::default());
        let destination = Destination { location, trust: ServerTrust::System, identity: None };
        // This equals the cached configuration for a destination without a client certificate.
        build_config(&destination).map_err(|cause| cause.to_string())
    });
    SYSTEM_CONFIG.clone().map_err(OutboundError::Trust)
}

fn system_roots() -> Result<Vec<CertificateDer<'static>>, OutboundError> {
    let native = rustls_native_certs::load_native_certs();
    if native.certs.is_empty() {
        return Err(OutboundError::Trust("this machine has no certificate authorities".to_owned()));
    }
    Ok(native.certs)
}

/// Parses a CA bundle, skipping invalid certificates as upstream does.
fn parse_ca_bundle(pem: &str) -> Result<Vec<CertificateDer<'static>>, OutboundError> {
    use rustls_pki_types::pem::PemObject;
    let readable: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok).collect();
    if readable.is_empty() {
        return Err(OutboundError::Trust("unable to parse bytes as PEM block".to_owned()));
    }
    Ok(readable)
}

/// Verifies a server against the given roots, and also accepts a root as the server's own certificate.
///
/// Many webhooks use one self-signed certificate and configure it as their CA. Go accepts that, but webpki
/// rejects a CA certificate as a server certificate even if it is trusted.
#[derive(Debug)]
struct RootOrLeafVerifier {
    inner: Arc<WebPkiServerVerifier>,
    roots: Vec<CertificateDer<'static>>,
}

impl RootOrLeafVerifier {
    fn new(roots: Vec<CertificateDer<'static>>) -> Result<RootOrLeafVerifier, OutboundError> {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots.iter().cloned());
        let inner = WebPkiServerVerifier::builder(Arc::new(store))
            .build()
            .map_err(|cause| OutboundError::Trust(cause.to_string()))?;
        Ok(RootOrLeafVerifier { inner, roots })
    }

    /// Checks that `leaf` is one of the roots, matches `name` and is within its validity period.
    fn verify_root_as_leaf(
        &self,
        leaf: &CertificateDer<'_>,
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if !self.roots.iter().any(|root| root.as_ref() == leaf.as_ref()) {
            return Err(CertificateError::UnknownIssuer.into());
        }
        rustls::client::verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        let (_, parsed) =
            x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let (not_before, not_after) =
            (parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp());
        if seconds < not_before {
            return Err(CertificateError::NotValidYet.into());
        }
        if seconds > not_after {
            return Err(CertificateError::Expired.into());
        }
        Ok(())
    }
}

impl ServerCertVerifier for RootOrLeafVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.inner.verify_server_cert(leaf, intermediates, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::Other(_) | CertificateError::UnknownIssuer,
            )) if self.verify_root_as_leaf(leaf, name, now).is_ok() => Ok(ServerCertVerified::assertion()),
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Returns a TLS configuration that skips server verification, for `pods/proxy` and `services/proxy` as
/// upstream does. Those certificates belong to the tenant and have no name that we know. The connection stays
/// inside the cluster's tunnel.
pub fn unverified_tls_config() -> Arc<ClientConfig> {
    base_net::tls::install_crypto_provider();
    let config = ClientConfig::builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    Arc::new(config)
}

#[derive(Debug)]
struct AnyCertificate;

fn crypto_provider() -> Result<&'static Arc<CryptoProvider>, rustls::Error> {
    CryptoProvider::get_default().ok_or_else(|| rustls::Error::General("no crypto provider".to_owned()))
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &crypto_provider()?.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &crypto_provider()?.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider()
            .map(|provider| provider.signature_verification_algorithms.supported_schemes())
            .unwrap_or_default()
    }
}

/// Formats a handshake error in Go's wording.
pub(crate) fn go_tls_error(cause: &std::io::Error, name: &str) -> String {
    let inner = cause.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let x509 = |detail: String| format!("tls: failed to verify certificate: x509: {detail}");
    match inner {
        Some(rustls::Error::InvalidCertificate(cert_error)) => match cert_error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                x509("certificate signed by unknown authority".to_owned())
            }
            CertificateError::Expired
            | CertificateError::NotValidYet
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYetContext { .. } => {
                x509("certificate has expired or is not yet valid".to_owned())
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                x509(format!("certificate is not valid for {name}"))
            }
            other => x509(other.to_string()),
        },
        Some(rustls::Error::InvalidMessage(_)) => {
            "http: server gave HTTP response to HTTPS client".to_owned()
        }
        Some(other) => format!("tls: {other}"),
        None if cause.kind() == std::io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
        None => {
            crate::egress::go_connect_error(std::io::Error::new(cause.kind(), cause.to_string())).to_string()
        }
    }
}
