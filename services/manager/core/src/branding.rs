//! Stores the operator's name, look and links. Each manager keeps them in memory with the fleet's [`settings`].

use fleet_model::branding::Branding;
use fleet_model::merge_patch;
use futures::future::BoxFuture;
use manager_db::{DbError, DocumentOwner, ManagerDb};
use serde_json::Value;

use crate::problem::{ApiError, FieldErrors};
use crate::{CoreState, documents, settings};

const NAME: &str = "default";

pub async fn read(db: &ManagerDb) -> Result<Branding, DbError> {
    Ok(db.document(DocumentOwner::Fleet, NAME).await?.map(|row| row.value).unwrap_or_default())
}

/// Applies a merge patch, in which `null` restores a default.
///
/// # Errors
/// `Fields`, or `Unusable` for a name with control characters.
pub fn patch<'a>(state: &'a CoreState, patch: &'a Value) -> BoxFuture<'a, Result<Branding, ApiError>> {
    Box::pin(async move {
        documents::create(state, DocumentOwner::Fleet, NAME, Branding::default(), true).await?;
        let branding = documents::update(state, DocumentOwner::Fleet, NAME, |branding: &mut Branding| {
            *branding = merge_patch::patched(branding, patch)?;
            let mut errors = FieldErrors::default();
            errors.add_nested("", branding.validate());
            errors.into_unusable(|field| field == "/name")
        })
        .await?;

        settings::publish(state).await;
        Ok(branding)
    })
}
