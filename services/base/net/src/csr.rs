//! Checks the keys and signatures of certificate signing requests.
//!
//! Upstream: `CheckSignature` in Go's `crypto/x509`, which accepts more algorithms than `x509-parser`.

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::prelude::{SubjectPublicKeyInfo, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

/// Returns true if the request is signed with its own key.
pub fn has_valid_signature(request: &X509CertificationRequest<'_>) -> bool {
    if request.verify_signature().is_ok() {
        return true;
    }
    // An algorithm for another curve rejects the key.
    let others: &[&'static dyn VerificationAlgorithm] =
        match request.signature_algorithm.algorithm.to_id_string().as_str() {
            "1.2.840.113549.1.1.11" => &[&signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY],
            "1.2.840.113549.1.1.13" => &[&signature::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY],
            "1.2.840.10045.4.1" => &[&signature::ECDSA_P256_SHA1_ASN1, &signature::ECDSA_P521_SHA1_ASN1],
            "1.2.840.10045.4.3.2" => &[&signature::ECDSA_P521_SHA256_ASN1],
            "1.2.840.10045.4.3.3" => &[&signature::ECDSA_P521_SHA384_ASN1],
            "1.2.840.10045.4.3.4" => &[
                &signature::ECDSA_P256_SHA512_ASN1,
                &signature::ECDSA_P384_SHA512_ASN1,
                &signature::ECDSA_P521_SHA512_ASN1,
            ],
            _ => return false,
        };
    let info = &request.certification_request_info;
    others.iter().any(|algorithm| {
        let key = UnparsedPublicKey::new(*algorithm, &*info.subject_pki.subject_public_key.data);
        key.verify(info.raw, &request.signature_value.data).is_ok()
    })
}

/// Returns true for an RSA key with fewer than 2,048 bits. Go accepts 1,024 bits, but rustls does not.
pub fn is_weak_key(key: &SubjectPublicKeyInfo<'_>) -> bool {
    matches!(key.parsed(), Ok(PublicKey::RSA(rsa)) if rsa.modulus.len() < 2048 / 8)
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::FromDer;

    use super::*;
    use crate::pki::{Ca, CertificateProfile, YEAR, certs_from_pem};

    /// Requests from `openssl req`, each after a line with its key type and digest. All of them request an
    /// extension that rcgen does not know.
    const REQUESTS: &str = include_str!("csr_samples.txt");

    #[test]
    fn certificate_has_the_key_of_the_request() {
        let ca = Ca::generate("test").unwrap();
        let profile = CertificateProfile { lifetime: YEAR, ..CertificateProfile::default() };
        for sample in REQUESTS.split("\n\n") {
            let (name, pem) = sample.split_once('\n').unwrap();
            let der = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap().1.contents;
            let (_, request) = X509CertificationRequest::from_der(&der).unwrap();
            assert!(has_valid_signature(&request), "{name}");
            let signed = ca.sign_csr(pem, &profile);
            if name.starts_with("rsa:1024") {
                assert!(signed.unwrap_err().to_string().contains("2048 bits"), "{name}");
            } else {
                let chain = certs_from_pem(&signed.unwrap()).unwrap();
                let (_, issued) = x509_parser::parse_x509_certificate(&chain[0]).unwrap();
                assert_eq!(
                    issued.public_key().raw,
                    request.certification_request_info.subject_pki.raw,
                    "{name}"
                );
            }
            let mut forged = der.clone();
            *forged.last_mut().unwrap() ^= 1;
            assert!(!has_valid_signature(&X509CertificationRequest::from_der(&forged).unwrap().1), "{name}");
        }
    }
}
