//! Moves the secrets in the database from older fleet keys to the active one.
//!
//! The fleet key encrypts in three places: the fleet's CAs, the table `manager_keys`, whose row names are the purposes,
//! and each [`crate::encrypted_secret::EncryptedSecret`] in a document. A ciphertext anywhere else must be added here.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleet_pki::FleetKey;
use futures::future::BoxFuture;
use manager_db::{AuthorityRow, DbError, RawDocument};

use crate::encrypted_secret::{SECRET_KINDS, purpose};
use crate::{CoreState, authority};

/// Documents are read in pages, because one can have some hundred kilobytes.
const DOCUMENTS_PER_PAGE: i64 = 100;

/// Returns the number of rows that an older key has encrypted. Without `dry_run`, it also replaces them, but a row that
/// changes at the same time may be missed.
pub fn reencrypt_database(state: &CoreState, dry_run: bool) -> BoxFuture<'_, Result<usize, DbError>> {
    Box::pin(async move {
        let db = &state.db;
        let key = &state.config.fleet_key;
        let mut found = 0;

        if let Some(read) = db.authority().await? {
            let signing = authority::rewrap(key, &read.signing);
            let other = authority::rewrap(key, &read.other);
            let next = AuthorityRow { epoch: read.epoch, signing, other };
            found += usize::from(next != read);
            if next != read && !dry_run {
                db.swap_authority_keys(&read, &next).await?;
            }
        }

        for (name, read) in db.manager_keys().await? {
            let Some(stored) = reencrypt_text(key, &name, &read) else { continue };
            found += 1;
            if !dry_run {
                db.swap_manager_key(&name, &read, &stored).await?;
            }
        }

        let mut after = RawDocument::default();
        loop {
            let mut page = db.raw_documents(&after, DOCUMENTS_PER_PAGE).await?;
            for read in &page {
                let Some(content) = reencrypt_document(key, read) else { continue };
                found += 1;
                if !dry_run {
                    db.swap_raw_document(read, &content).await?;
                }
            }
            let Some(last) = page.pop() else { return Ok(found) };
            after = last;
        }
    })
}

/// Like [`FleetKey::reencrypt`], for a ciphertext in base64.
pub(crate) fn reencrypt_text(key: &FleetKey, purpose: &str, text: &str) -> Option<String> {
    Some(STANDARD.encode(key.reencrypt(purpose, &STANDARD.decode(text).ok()?)?))
}

/// Returns the new content of a document that has a secret under an older key. Only a ciphertext that belongs to the
/// document's owner decrypts, so every string can be tried without knowing the document's type.
fn reencrypt_document(key: &FleetKey, document: &RawDocument) -> Option<String> {
    let purposes = SECRET_KINDS.map(|kind| purpose(&format!("{kind}/{}", document.owner)));
    let reencrypt = |text: &str| purposes.iter().find_map(|purpose| reencrypt_text(key, purpose, text));

    let parts: Vec<String> =
        document.content.split('"').map(|part| reencrypt(part).unwrap_or_else(|| part.to_owned())).collect();
    Some(parts.join("\"")).filter(|content| *content != document.content)
}
