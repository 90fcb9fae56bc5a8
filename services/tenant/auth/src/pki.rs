//! The keys of one cluster.
//!
//! There are two CAs, one for clients and servers and one for front proxies, and the key that signs service
//! account tokens. The front-proxy CA is separate because the holder of a front-proxy certificate can act as
//! any user.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, PkiError, YEAR};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use crate::rotation::{KeyPhase, KeyRotation, RotatedKey};
use crate::token::TokenIssuer;

/// An error from generating or loading a cluster's keys.
#[derive(Debug, thiserror::Error)]
pub enum PkiEntryError {
    #[error("the cluster has no {0}")]
    Missing(&'static str),
    #[error("the cluster's {0} is not valid UTF-8")]
    NotText(&'static str),
    #[error("the cluster's {0} is malformed")]
    Malformed(&'static str),
    #[error("the cluster's {item} is invalid")]
    Pki {
        item: &'static str,
        #[source]
        cause: PkiError,
    },
    #[error("the cluster's service account key is invalid")]
    Token(#[source] crate::token::TokenError),
}

/// The signing keys of one cluster: the cluster CA, the front-proxy CA and the service account token issuer.
///
/// Create them with [`ClusterPki::generate`], store them with [`ClusterPki::to_entries`], and load them with
/// [`ClusterPki::from_entries`]. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct ClusterPki {
    ca: Arc<Ca>,
    front_proxy_ca: Arc<Ca>,
    issuer: Arc<TokenIssuer>,
    /// The certificates of the trusted CAs, starting with that of `ca`.
    ca_bundle: Arc<str>,
    ca_rotation: Arc<KeyRotation>,
    token_rotation: Arc<KeyRotation>,
}

pub(crate) const CA_CERT: &str = "ca.crt";
pub(crate) const CA_KEY: &str = "ca.key";
const FRONT_PROXY_CERT: &str = "front-proxy-ca.crt";
const FRONT_PROXY_KEY: &str = "front-proxy-ca.key";
pub(crate) const SERVICE_ACCOUNT_KEY: &str = "sa.key";

/// The DNS names under which pods reach the API server, the same in every cluster.
pub const API_SERVER_NAMES: [&str; 5] = [
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
    "localhost",
];

/// Returns true if `name` is one of the API server's standard DNS names. No other server may get a
/// certificate for it or be trusted under it.
pub fn is_api_server_name(name: &str) -> bool {
    API_SERVER_NAMES.iter().any(|api_server_name| api_server_name.eq_ignore_ascii_case(name))
}

impl ClusterPki {
    /// The group in kubeadm's `admin.conf`. Its permissions come from the binding `kubeadm:cluster-admins`, so
    /// they can be revoked, unlike those of `system:masters`.
    pub const ADMIN_GROUP: &'static str = "kubeadm:cluster-admins";

    /// Generates three new P-256 keys. This takes a few milliseconds.
    pub fn generate() -> Result<ClusterPki, PkiEntryError> {
        let generate_ca = |item, name| Ca::generate(name).map_err(|cause| PkiEntryError::Pki { item, cause });
        let ca = Arc::new(generate_ca("CA", "kubernetes")?);
        Ok(ClusterPki {
            ca_bundle: ca.cert_pem().into(),
            ca,
            ca_rotation: Arc::default(),
            token_rotation: Arc::default(),
            front_proxy_ca: Arc::new(generate_ca("front-proxy CA", "front-proxy-ca")?),
            issuer: Arc::new(TokenIssuer::generate().map_err(PkiEntryError::Token)?),
        })
    }

    /// Replaces the key that signs tokens. Use it only before the keys are stored.
    pub fn with_issuer(self, issuer: TokenIssuer) -> ClusterPki {
        ClusterPki { issuer: Arc::new(issuer), ..self }
    }

    /// Issues service account tokens as `url`, if given. Accepts every issuer that ends with `path`, so that tokens
    /// stay valid when the URL changes or is no longer used.
    ///
    /// # Errors
    /// Fails if the key cannot be loaded again.
    pub fn with_public_issuer(self, path: &str, url: Option<&str>) -> Result<ClusterPki, PkiEntryError> {
        let issuer = self.issuer.with_public_name(path, url).map_err(PkiEntryError::Token)?;
        Ok(self.with_issuer(issuer))
    }

    /// Returns a new cluster's keys and certificates as named PEM entries for the internal collection `_keys`.
    pub fn to_entries(&self) -> Vec<(&'static str, Bytes)> {
        let text = |pem: &str| Bytes::copy_from_slice(pem.as_bytes());
        vec![
            (CA_CERT, text(self.ca.cert_pem())),
            (CA_KEY, text(self.ca.key_pem())),
            (FRONT_PROXY_CERT, text(self.front_proxy_ca.cert_pem())),
            (FRONT_PROXY_KEY, text(self.front_proxy_ca.key_pem())),
            (SERVICE_ACCOUNT_KEY, text(self.issuer.key_pem())),
        ]
    }

    /// The inverse of [`ClusterPki::to_entries`]. `entry` looks up an entry by name.
    ///
    /// # Errors
    /// Fails if an entry is missing or is not valid PEM.
    pub fn from_entries(entry: impl Fn(&str) -> Option<Bytes>) -> Result<ClusterPki, PkiEntryError> {
        let text = |name: &'static str| {
            let blob = entry(name).ok_or(PkiEntryError::Missing(name))?;
            String::from_utf8(blob.to_vec()).map_err(|_| PkiEntryError::NotText(name))
        };
        let ca = |cert, key| {
            let parsed = Ca::from_pem(&text(cert)?, &text(key)?);
            parsed.map(Arc::new).map_err(|cause| PkiEntryError::Pki { item: cert, cause })
        };

        let issuer = TokenIssuer::from_pem(&text(SERVICE_ACCOUNT_KEY)?).map_err(PkiEntryError::Token)?;
        let rotation = |key: RotatedKey| match entry(key.state_entry()) {
            Some(json) => serde_json::from_slice::<KeyRotation>(&json)
                .map_err(|_| PkiEntryError::Malformed(key.state_entry())),
            None => Ok(KeyRotation::default()),
        };

        let ca_rotation = rotation(RotatedKey::Ca)?;
        let token_rotation = rotation(RotatedKey::ServiceAccount)?;
        let other_key = token_rotation.other_token_key.clone();
        let issuer = issuer.with_other_key(other_key.filter(|_| token_rotation.phase != KeyPhase::Finished));

        let signing_ca = ca(CA_CERT, CA_KEY)?;
        let other_ca =
            if ca_rotation.phase == KeyPhase::Finished { "" } else { ca_rotation.other_ca_pem.as_str() };
        let ca_bundle = format!("{}{other_ca}", signing_ca.cert_pem()).into();

        Ok(ClusterPki {
            ca: signing_ca,
            ca_bundle,
            ca_rotation: Arc::new(ca_rotation),
            token_rotation: Arc::new(token_rotation),
            front_proxy_ca: ca(FRONT_PROXY_CERT, FRONT_PROXY_KEY)?,
            issuer: Arc::new(issuer),
        })
    }

    pub fn ca(&self) -> &Arc<Ca> {
        &self.ca
    }
    pub fn front_proxy_ca(&self) -> &Arc<Ca> {
        &self.front_proxy_ca
    }
    pub fn issuer(&self) -> &Arc<TokenIssuer> {
        &self.issuer
    }
    /// Returns the state of the last rotation of `key`.
    pub fn rotation(&self, key: RotatedKey) -> &KeyRotation {
        match key {
            RotatedKey::Ca => &self.ca_rotation,
            RotatedKey::ServiceAccount => &self.token_rotation,
        }
    }
    /// Returns true if a rotation of the CA has ever started.
    pub fn has_rotated_ca(&self) -> bool {
        !self.ca_rotation.id.is_empty()
    }
    /// Returns the certificate of the CA that the last rotation has dropped.
    pub fn retired_ca_pem(&self) -> Option<&str> {
        let is_retired = self.has_rotated_ca() && self.ca_rotation.phase == KeyPhase::Finished;
        is_retired.then_some(self.ca_rotation.other_ca_pem.as_str())
    }
    /// Extends the chain of a certificate from the CA, so that peers that know only the previous CA accept it.
    pub fn with_cross_certificate(&self, mut issued: CertificateAndKey) -> CertificateAndKey {
        issued.cert_pem.push_str(&self.ca_rotation.cross_certificate_pem);
        issued
    }
    /// Returns the CA certificate that clients trust, as in `kube-root-ca.crt` and
    /// `certificate-authority-data`. During a rotation there are two, and the first one signs.
    pub fn ca_pem(&self) -> &str {
        &self.ca_bundle
    }
    /// Returns all CA certificates, for verifying client certificates in TLS. [`crate::Authenticator`]
    /// interprets a certificate according to the CA that signed it.
    pub fn client_ca_bundle(&self) -> String {
        format!("{}{}", self.ca_bundle, self.front_proxy_ca.cert_pem())
    }

    /// Issues the API server's serving certificate for `names`, `addresses` and the standard in-cluster
    /// names.
    pub fn server_identity(
        &self,
        names: &[String],
        addresses: &[IpAddr],
    ) -> Result<CertificateAndKey, PkiError> {
        let mut dns_names: Vec<String> = names.to_vec();
        for name in API_SERVER_NAMES {
            if !dns_names.iter().any(|existing| existing == name) {
                dns_names.push(name.to_owned());
            }
        }
        let issued = self.ca.issue(&CertificateProfile {
            common_name: "kube-apiserver".to_owned(),
            dns_names,
            ip_addresses: addresses.to_vec(),
            server: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })?;
        Ok(self.with_cross_certificate(issued))
    }

    /// Issues a client certificate for `user` in `groups`.
    pub fn issue_client(
        &self,
        user: &str,
        groups: &[&str],
        lifetime: Duration,
    ) -> Result<CertificateAndKey, PkiError> {
        self.issue_client_at(user, groups, SystemTime::now(), lifetime)
    }

    /// Like [`ClusterPki::issue_client`], with `now` as the issue time. Revocations are compared with that
    /// time.
    pub fn issue_client_at(
        &self,
        user: &str,
        groups: &[&str],
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<CertificateAndKey, PkiError> {
        let profile = CertificateProfile {
            common_name: user.to_owned(),
            organizations: groups.iter().map(|&group| group.to_owned()).collect(),
            client: true,
            lifetime,
            ..CertificateProfile::default()
        };
        self.ca.issue_at(&profile, now)
    }

    /// Issues the client certificate that the API server presents to kubelets and aggregated API servers.
    pub fn front_proxy_client(&self) -> Result<CertificateAndKey, PkiError> {
        self.front_proxy_ca.issue(&CertificateProfile {
            common_name: "front-proxy-client".to_owned(),
            client: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })
    }
}

/// Returns a kubeconfig in YAML with one cluster, user and context. `server` is a URL. Set `tls_server_name`
/// if the name in the server's certificate differs from the URL's host.
pub fn kubeconfig(
    name: &str,
    server: &str,
    tls_server_name: Option<&str>,
    ca_pem: &str,
    user: &str,
    identity: &CertificateAndKey,
) -> String {
    // Every JSON string is a valid YAML string, so JSON quoting works here.
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    let sni =
        tls_server_name.map(|name| format!("    tls-server-name: {}\n", quote(name))).unwrap_or_default();
    let context = quote(&format!("{user}@{name}"));
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: {cluster}\n  cluster:\n    server: {server}\n{sni}    certificate-authority-data: {ca}\nusers:\n- name: {user}\n  user:\n    client-certificate-data: {cert}\n    client-key-data: {key}\ncontexts:\n- name: {context}\n  context:\n    cluster: {cluster}\n    user: {user}\ncurrent-context: {context}\n",
        cluster = quote(name),
        server = quote(server),
        user = quote(user),
        ca = STANDARD.encode(ca_pem),
        cert = STANDARD.encode(&identity.cert_pem),
        key = STANDARD.encode(&identity.key_pem),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_through_entries() {
        let pki = ClusterPki::generate().unwrap();
        let entries = pki.to_entries();
        let find = |name: &str| {
            entries.iter().find(|(entry_name, _)| *entry_name == name).map(|(_, blob)| blob.clone())
        };
        let loaded = ClusterPki::from_entries(find).unwrap();
        assert_eq!(loaded.ca_pem(), pki.ca_pem());
        assert_eq!(loaded.issuer().key_id(), pki.issuer().key_id());
        for missing in entries.iter().map(|(name, _)| *name) {
            let without = |name: &str| if name == missing { None } else { find(name) };
            assert!(ClusterPki::from_entries(without).is_err(), "{missing} is needed");
            let corrupted =
                |name: &str| if name == missing { Some(Bytes::from_static(b"no")) } else { find(name) };
            assert!(ClusterPki::from_entries(corrupted).is_err(), "{missing} is checked");
        }
    }
}
