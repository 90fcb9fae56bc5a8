//! Builds rustls configurations from PEM certificates and keys.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ClientCertVerifierBuilder, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    WantsVerifier,
};

use crate::pki::{CertificateAndKey, PkiError, certs_from_pem, hash_key_info, key_from_pem};

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("invalid certificate or key")]
    Pki(#[from] PkiError),
    #[error("invalid TLS configuration")]
    Rustls(#[from] rustls::Error),
    #[error("failed to build the client certificate verifier")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// Installs aws-lc-rs as the process's crypto provider. Every `main` and every test that uses TLS calls this
/// first.
pub fn install_crypto_provider() {
    if CryptoProvider::get_default().is_none() {
        // This fails only if another thread was faster, which is fine.
        let _ = aws_lc_rs::default_provider().install_default();
    }
}

/// Returns the process's crypto provider, and installs it if necessary.
pub fn crypto_provider() -> &'static Arc<CryptoProvider> {
    install_crypto_provider();
    CryptoProvider::get_default().expect("a provider was just installed")
}

/// Starts a server configuration with TLS 1.2 and 1.3.
pub fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(crypto_provider().clone());
    builder.with_safe_default_protocol_versions().expect("aws-lc-rs supports both versions")
}

/// Starts a client configuration with TLS 1.2 and 1.3.
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(crypto_provider().clone());
    builder.with_safe_default_protocol_versions().expect("aws-lc-rs supports both versions")
}

/// Starts a verifier of the client certificates that one of `roots` has issued.
pub fn client_verifier(roots: RootCertStore) -> ClientCertVerifierBuilder {
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider().clone())
}

/// The encoded fatal TLS alert `unrecognized_name` (RFC 6066). It is sent instead of a handshake to a client
/// that requests an unknown server name, so the client can tell a wrong name from a network failure.
pub const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// Specifies whether a server requires client certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// A certificate is requested and verified if present. A member that enrolls has none yet.
    Optional,
    /// mTLS between our own processes.
    Required,
}

/// Builds a server configuration that presents `identity` and offers the `alpn` protocols. If `client_ca` is
/// given, client certificates are verified against that PEM bundle.
pub fn server(
    identity: &CertificateAndKey,
    client_ca: Option<(&str, ClientAuth)>,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    let builder = server_builder();
    let builder = match client_ca {
        Some((pem, auth)) => {
            let verifier = client_verifier(root_store(pem)?);
            let verifier = match auth {
                ClientAuth::Optional => verifier.allow_unauthenticated(),
                ClientAuth::Required => verifier,
            };
            builder.with_client_cert_verifier(verifier.build()?)
        }
        None => builder.with_no_client_auth(),
    };
    let chain = certs_from_pem(&identity.cert_pem)?;
    let mut config = builder.with_single_cert(chain, key_from_pem(&identity.key_pem)?)?;
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    Ok(Arc::new(config))
}

/// Builds a client configuration that trusts only `ca_pem` and presents `identity`, if given.
pub fn client(
    ca_pem: &str,
    identity: Option<&CertificateAndKey>,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = client_builder().with_root_certificates(root_store(ca_pem)?);
    let mut config = match identity {
        Some(issued) => builder
            .with_client_auth_cert(certs_from_pem(&issued.cert_pem)?, key_from_pem(&issued.key_pem)?)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    Ok(Arc::new(config))
}

pub(crate) fn root_store(pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for cert in certs_from_pem(pem)? {
        roots.add(cert)?;
    }
    Ok(roots)
}

/// Builds a client configuration that accepts any server, and offers the `alpn` protocols.
///
/// Use it only where the server's identity does not matter, or where the data is verified by other means.
pub fn unverified_client(alpn: &[&str]) -> ClientConfig {
    let builder = client_builder().dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate));
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    config
}

/// Accepts every server. It does not check the handshake's signature either: that proves nothing for an unverified
/// key, and webpki would refuse version 1 certificates and short keys, which Go accepts.
///
/// The peer's certificate is therefore meaningless on such a connection. To pin a key, use [`PinnedKey`].
#[derive(Debug)]
pub struct AnyCertificate;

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
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts only a server that has the key with this [`public_key_hash`](crate::pki::public_key_hash). The names, dates
/// and issuer of its certificate do not matter.
#[derive(Debug)]
pub struct PinnedKey(pub String);

impl ServerCertVerifier for PinnedKey {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let key_info = ParsedCertificate::try_from(leaf)?.subject_public_key_info();
        if hash_key_info(&key_info) != self.0 {
            return Err(rustls::Error::General("the server does not have the expected key".to_owned()));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &crypto_provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &crypto_provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
