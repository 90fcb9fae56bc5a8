//! Signs the receipts of deleted clusters.
//!
//! The signature is ES256 over the receipt without its `signature` field, as canonical JSON (RFC 8785). The
//! key is created at the manager's first start and stored in the database, encrypted with the fleet key, so that
//! all managers sign with the same key.
//!
//! Not here: deciding that a deletion is complete.

use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base_clock::Timestamp;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use fleet_model::{Cluster, Receipt, ReceiptResource};
use fleet_pki::FleetKey;
use manager_core::error::ManagerError;
use manager_db::{DbError, ManagerDb};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// The key's name in the database.
const KEY_NAME: &str = "receipts";

#[derive(Debug, thiserror::Error)]
pub enum ReceiptError {
    #[error("database access failed")]
    Db(#[from] DbError),
    #[error("the receipt signing key in the database is invalid")]
    Key,
    #[error("failed to sign the receipt")]
    Sign,
}

impl From<ReceiptError> for ManagerError {
    fn from(error: ReceiptError) -> ManagerError {
        ManagerError::Receipts(Box::new(error))
    }
}

pub struct ReceiptSigner {
    key: EcdsaKeyPair,
    key_id: String,
}

impl ReceiptSigner {
    /// Loads the signing key from the database, creating it if there is none.
    pub async fn open(db: &ManagerDb, fleet_key: &FleetKey) -> Result<ReceiptSigner, ReceiptError> {
        let generated = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new())
            .map_err(|_| ReceiptError::Key)?;
        // The first manager's key is stored, and all managers use the stored key.
        let wrapped = STANDARD.encode(fleet_key.encrypt(KEY_NAME, generated.as_ref()));
        let stored = db.get_or_insert_key(KEY_NAME, &wrapped).await?;
        let wrapped = STANDARD.decode(stored).map_err(|_| ReceiptError::Key)?;
        let der = fleet_key.decrypt(KEY_NAME, &wrapped).map_err(|_| ReceiptError::Key)?;
        ReceiptSigner::from_pkcs8(&der)
    }

    fn from_pkcs8(der: &[u8]) -> Result<ReceiptSigner, ReceiptError> {
        let key =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der).map_err(|_| ReceiptError::Key)?;
        let key_id = URL_SAFE_NO_PAD.encode(Sha256::digest(key.public_key().as_ref()));
        Ok(ReceiptSigner { key, key_id })
    }

    pub fn sign(
        &self,
        cluster: &Cluster,
        resources: Vec<ReceiptResource>,
        unconfirmed: Vec<String>,
        deleted_at: Timestamp,
    ) -> Result<Receipt, ReceiptError> {
        let mut receipt = Receipt {
            cluster: cluster.id,
            name: cluster.name.clone(),
            organization: cluster.organization.clone(),
            deleted_at,
            resources,
            unconfirmed,
            signature: String::new(),
        };
        let signature = self
            .key
            .sign(&SystemRandom::new(), signed_part(&receipt).as_bytes())
            .map_err(|_| ReceiptError::Sign)?;
        receipt.signature = URL_SAFE_NO_PAD.encode(signature.as_ref());
        Ok(receipt)
    }

    /// The public key as a JWK (RFC 7517).
    pub fn public_key(&self) -> Value {
        // An uncompressed point: 0x04, then x and y of 32 bytes each.
        let point = self.key.public_key().as_ref();
        let x = point.get(1..33).unwrap_or_default();
        let y = point.get(33..).unwrap_or_default();
        json!({
            "kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": self.key_id,
            "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y),
        })
    }
}

/// Returns the time at which a bucket's lifecycle rule expires the versions of a backup that was deleted at `deleted_at`.
/// S3 rounds it up to the next midnight in UTC.
pub fn version_expiry(deleted_at: Timestamp, retention: Duration) -> Timestamp {
    const DAY_SECONDS: i64 = 24 * 3600;
    let due_at = deleted_at.saturating_add(retention).unwrap_or(Timestamp::MAX);
    let midnight = (due_at.as_second().div_euclid(DAY_SECONDS) + 1) * DAY_SECONDS;
    Timestamp::from_second(midnight).unwrap_or(Timestamp::MAX)
}

/// Returns the signed bytes: the canonical JSON of everything except the signature.
fn signed_part(receipt: &Receipt) -> String {
    let mut value = serde_json::to_value(receipt).unwrap_or_default();
    if let Some(object) = value.as_object_mut() {
        object.remove("signature");
    }
    canonical_json(&value)
}

/// Implements RFC 8785 for the types in receipts: objects, arrays, strings and booleans, but no numbers.
fn canonical_json(value: &Value) -> String {
    match value {
        Value::Object(members) => {
            let mut members: Vec<_> = members.iter().collect();
            members.sort_by_key(|(name, _)| name.encode_utf16().collect::<Vec<u16>>());
            let members: Vec<String> = members
                .into_iter()
                .map(|(name, value)| format!("{}:{}", Value::from(name.as_str()), canonical_json(value)))
                .collect();
            format!("{{{}}}", members.join(","))
        }
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(canonical_json).collect();
            format!("[{}]", items.join(","))
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn signing_key_is_stored_only_under_the_fleet_key() {
        let dir = tempfile::tempdir().unwrap();
        let fleet_key = FleetKey::generate();
        let db =
            ManagerDb::open(&manager_db::DatabaseUrl::Sqlite(dir.path().join("manager.db"))).await.unwrap();
        let signer = ReceiptSigner::open(&db, &fleet_key).await.unwrap();
        let stored = db.manager_key(KEY_NAME).await.unwrap().unwrap();
        assert!(ReceiptSigner::from_pkcs8(&STANDARD.decode(stored).unwrap()).is_err());
        assert!(ReceiptSigner::open(&db, &FleetKey::generate()).await.is_err());
        assert_eq!(ReceiptSigner::open(&db, &fleet_key).await.unwrap().key_id, signer.key_id);
        db.close().await;
    }

    #[test]
    fn versions_expire_at_the_midnight_after_their_retention() {
        for (deleted_at, seconds, expected) in [
            ("2026-12-01T10:30:00Z", 3 * 86_400, at("2026-12-05T00:00:00Z")),
            ("2026-12-01T23:59:59.9Z", 86_400, at("2026-12-03T00:00:00Z")),
            ("2026-12-01T00:00:00Z", u64::MAX, Timestamp::MAX),
        ] {
            assert_eq!(
                version_expiry(at(deleted_at), Duration::from_secs(seconds)),
                expected,
                "{deleted_at}"
            );
        }
    }

    #[test]
    fn signature_covers_canonical_receipt() {
        let der =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new()).unwrap();
        let receipts = ReceiptSigner::from_pkcs8(der.as_ref()).unwrap();

        let id = base_ids::ClusterId::generate();
        let cluster: Cluster = serde_json::from_value(json!({
            "id": id, "organization": "acme", "name": "demo", "state": "deleting",
            "kubernetes_version": "v1.36.0", "server_name": "x", "created_at": "2026-12-01T00:00:00Z",
        }))
        .unwrap();
        let resource = ReceiptResource {
            kind: "machine".to_owned(),
            id: "i-\"1\"".to_owned(),
            name: "workers-1".to_owned(),
            provider: "aws".to_owned(),
            kept: false,
            created_at: at("2026-12-01T00:00:00Z"),
            deleted_at: at("2026-12-01T01:00:00Z"),
            versions_expire_at: None,
        };

        let receipt =
            receipts.sign(&cluster, vec![resource], Vec::new(), at("2026-12-01T01:00:01Z")).unwrap();
        let expected = format!(
            r#"{{"cluster":"{id}","deleted_at":"2026-12-01T01:00:01Z","name":"demo","organization":"acme","resources":[{{"created_at":"2026-12-01T00:00:00Z","deleted_at":"2026-12-01T01:00:00Z","id":"i-\"1\"","kind":"machine","name":"workers-1","provider":"aws"}}]}}"#
        );
        assert_eq!(signed_part(&receipt), expected);

        let jwk = receipts.public_key();
        let coordinate = |name: &str| URL_SAFE_NO_PAD.decode(jwk[name].as_str().unwrap()).unwrap();
        let point = [vec![4], coordinate("x"), coordinate("y")].concat();
        let verify = |text: &str| {
            let signature = URL_SAFE_NO_PAD.decode(&receipt.signature).unwrap();
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &point).verify(text.as_bytes(), &signature)
        };
        assert!(verify(&expected).is_ok());
        assert!(verify(&expected.replace("demo", "other")).is_err());

        let mut with_kept = receipt.clone();
        with_kept.resources[0].kept = true;
        assert_eq!(signed_part(&with_kept), expected.replace(r#""kind""#, r#""kept":true,"kind""#));
    }
}
