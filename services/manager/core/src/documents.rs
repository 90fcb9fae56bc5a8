//! Creates, reads, changes and deletes documents (`Document`), with the errors of the REST API.

use manager_db::{DbError, Document, DocumentOwner};

use crate::CoreState;
use crate::problem::{ApiError, MAX_PATCH_ATTEMPTS, concurrent_modification};

/// Returns a document, or `NotFound`.
pub async fn get<T: Document>(state: &CoreState, owner: DocumentOwner, name: &str) -> Result<T, ApiError> {
    Ok(state.db.document::<T>(owner, name).await?.ok_or(ApiError::NotFound(T::KIND))?.value)
}

/// Returns up to `limit` of the owner's documents by name, starting after `after`.
pub async fn list<T: Document>(
    state: &CoreState,
    owner: DocumentOwner,
    after: &str,
    limit: i64,
) -> Result<Vec<T>, ApiError> {
    Ok(state.db.documents::<T>(owner, after, limit).await?.into_iter().map(|row| row.value).collect())
}

/// Stores a new document and returns it. With `is_retry`, an existing one counts as the result of an earlier attempt.
///
/// # Errors
/// `NameTaken`, or `QuotaExceeded` if the owner has too many.
pub async fn create<T: Document>(
    state: &CoreState,
    owner: DocumentOwner,
    name: &str,
    value: T,
    is_retry: bool,
) -> Result<T, ApiError> {
    let inserted = state.db.insert_document(owner, name, &value).await;
    match inserted {
        Ok(true) => Ok(value),
        Ok(false) => Err(ApiError::quota_exceeded(format!(
            "the limit of {} is reached; delete an unused {} first",
            T::MAX_PER_OWNER,
            T::KIND
        ))),
        Err(DbError::Constraint) if is_retry => get(state, owner, name).await,
        Err(DbError::Constraint) => {
            Err(ApiError::name_taken(format!("the {} {name} already exists", T::KIND)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Applies `change` to the latest document and returns the result. It runs again after a concurrent change.
///
/// # Errors
/// `NotFound`, or the error of `change`, which then has no effect.
pub async fn update<T: Document>(
    state: &CoreState,
    owner: DocumentOwner,
    name: &str,
    mut change: impl FnMut(&mut T) -> Result<(), ApiError>,
) -> Result<T, ApiError> {
    for _ in 0..MAX_PATCH_ATTEMPTS {
        let mut row = state.db.document::<T>(owner, name).await?.ok_or(ApiError::NotFound(T::KIND))?;
        change(&mut row.value)?;
        if state.db.update_document(&row).await? {
            return Ok(row.value);
        }
    }
    Err(concurrent_modification())
}

/// Deletes a document, or returns `NotFound`.
pub async fn delete<T: Document>(
    state: &CoreState,
    owner: DocumentOwner,
    name: &str,
) -> Result<(), ApiError> {
    if state.db.delete_document::<T>(owner, name).await? { Ok(()) } else { Err(ApiError::NotFound(T::KIND)) }
}
