//! The objects through which copies of a database find each other when they share nothing but the bucket.
//!
//! A newcomer writes the empty object `manager/claims/<owner>/<claim>`. A running manager deletes it, and may first
//! write `manager/objections/<owner>/<claim>`. A takeover leaves `manager/claims/<owner>/successor`. The last two are
//! encrypted with the fleet key, so a cell cannot forge them.

use std::fmt;

use base_ids::FleetId;
use futures::{StreamExt, TryStreamExt};
use manager_db::owner::Takeover;
use manager_lifecycle::backup_store::BucketError;
use manager_lifecycle::backup_store::bucket::ManagerBucket;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};

const SUCCESSOR_OBJECT: &str = "successor";

/// Claims that one listing returns. A real fleet has at most one for each manager.
const MAX_LISTED_CLAIMS: usize = 64;

/// A question to the running managers. All fields are hexadecimal, and `id` is random.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// A manager is starting, and has written `id` to its database.
    Start { id: String, site: String },
    /// An operator believes that no manager is running.
    Takeover { id: String },
}

impl Claim {
    fn parse(name: &str) -> Option<Claim> {
        match name.split('-').collect::<Vec<_>>()[..] {
            ["start", id, site] => Some(Claim::Start { id: id.to_owned(), site: site.to_owned() }),
            ["takeover", id] => Some(Claim::Takeover { id: id.to_owned() }),
            _ => None,
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Claim::Start { id, site } => write!(f, "start-{id}-{site}"),
            Claim::Takeover { id } => write!(f, "takeover-{id}"),
        }
    }
}

fn claim_path(owner: FleetId, name: impl fmt::Display) -> Path {
    format!("manager/claims/{owner}/{name}").into()
}

fn objection_path(owner: FleetId, claim: &Claim) -> Path {
    format!("manager/objections/{owner}/{claim}").into()
}

pub async fn put(bucket: &ManagerBucket, owner: FleetId, claim: &Claim) -> Result<(), BucketError> {
    bucket.store()?.put(&claim_path(owner, claim), PutPayload::new()).await?;
    Ok(())
}

/// Returns the open claims, and true if the owner may have a successor. It takes one request.
pub async fn list(bucket: &ManagerBucket, owner: FleetId) -> Result<(Vec<Claim>, bool), BucketError> {
    let listing = bucket.store()?.list(Some(&claim_path(owner, ""))).take(MAX_LISTED_CLAIMS);
    let objects: Vec<_> = listing.try_collect().await?;
    let names: Vec<&str> = objects.iter().filter_map(|object| object.location.filename()).collect();
    Ok((names.iter().copied().filter_map(Claim::parse).collect(), names.contains(&SUCCESSOR_OBJECT)))
}

/// Closes a claim. With `objector`, the manager of that name objects to it.
pub async fn close(
    bucket: &ManagerBucket,
    owner: FleetId,
    claim: &Claim,
    objector: Option<&str>,
) -> Result<(), BucketError> {
    if let Some(name) = objector {
        bucket.put(&objection_path(owner, claim), name.as_bytes(), PutMode::Overwrite).await?;
    }
    bucket.delete_object(&claim_path(owner, claim)).await
}

/// Returns the name of the manager that has objected to a claim, and deletes the objection.
pub async fn take_objection(
    bucket: &ManagerBucket,
    owner: FleetId,
    claim: &Claim,
) -> Result<Option<String>, BucketError> {
    let path = objection_path(owner, claim);
    let Some(name) = get_authentic(bucket, &path).await? else { return Ok(None) };
    // An objection that stays behind does no harm.
    let _ = bucket.delete_object(&path).await;
    Ok(Some(String::from_utf8_lossy(&name).into_owned()))
}

pub async fn put_successor(bucket: &ManagerBucket, takeover: &Takeover) -> Result<(), BucketError> {
    // This cannot fail, because a takeover holds only strings and an integer.
    let text = serde_json::to_vec(takeover).unwrap_or_default();
    bucket.put(&claim_path(takeover.from, SUCCESSOR_OBJECT), &text, PutMode::Overwrite).await
}

/// Returns the last takeover from `owner`.
pub async fn successor(bucket: &ManagerBucket, owner: FleetId) -> Result<Option<Takeover>, BucketError> {
    let text = get_authentic(bucket, &claim_path(owner, SUCCESSOR_OBJECT)).await?;
    Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
}

/// Returns true if the previous owner has written a change since a takeover.
pub async fn has_continued(bucket: &ManagerBucket, takeover: &Takeover) -> Result<bool, BucketError> {
    if let Some(newest) = bucket.segments_after(takeover.from, takeover.segment).await?.into_iter().max() {
        return match bucket.read_segments(takeover.from, vec![newest]).await {
            Err(BucketError::Unreadable { .. }) => Ok(false),
            read => read.map(|_| true),
        };
    }

    let mut dumps = bucket.dumps(Some(takeover.from)).await?;
    dumps.retain(|dump| dump.segment > takeover.segment);
    Ok(bucket.first_readable(&dumps).await?.is_some())
}

/// Returns `None` for an object that is missing or was not written with the fleet key.
async fn get_authentic(bucket: &ManagerBucket, path: &Path) -> Result<Option<Vec<u8>>, BucketError> {
    match bucket.get(path).await {
        Err(BucketError::Request(object_store::Error::NotFound { .. }) | BucketError::Unreadable { .. }) => {
            Ok(None)
        }
        read => read.map(Some),
    }
}
