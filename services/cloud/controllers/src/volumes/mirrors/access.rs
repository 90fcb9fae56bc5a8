//! Decides which mirrors a namespace sees, and which of them a claim may use.

use std::collections::BTreeMap;

use api_machinery::{Document, Gvr, Status};
use tenant_client::ListOptions;

use super::{Mirror, namespace_of, recorded_mirrors};
use crate::ledger::LedgerEntry;
use crate::parse::parse_each;
use crate::runner::CloudContext;
use crate::volumes::objects::{CLAIMS, NAMESPACES, str_at};
use crate::volumes::{StorageError, VolumeController, snapshots};

/// Claim annotation: `"true"` allows a snapshot whose set is not from one moment.
const ALLOW_INCONSISTENT: &str = "disk.roadstead.dev/allow-inconsistent";

/// Returns the UIDs of the objects that are not being deleted, by `name` or `namespace/name`.
async fn read_uids(context: &CloudContext, resource: &Gvr) -> Result<BTreeMap<String, String>, Status> {
    let listed = context.api.list(resource, ListOptions::default()).await?;
    let uids = parse_each(&listed.items, |object| {
        let header = &object.header;
        let key = match header.namespace.as_deref() {
            Some(namespace) => format!("{namespace}/{}", header.name),
            None => header.name.to_string(),
        };
        header.deleting_since.is_none().then(|| (key, header.uid.to_string()))
    })
    .await;
    Ok(uids.into_iter().collect())
}

/// Returns the mirrors whose claim was in a namespace that exists, and not in an earlier one with the same name.
pub(super) async fn visible(context: &CloudContext, mut mirrors: Vec<Mirror>) -> Result<Vec<Mirror>, Status> {
    if mirrors.is_empty() {
        return Ok(mirrors);
    }

    let namespaces = read_uids(context, &NAMESPACES).await?;
    let needs_claims = mirrors.iter().any(|mirror| mirror.origin.namespace_uid.is_empty());
    let claims = if needs_claims { read_uids(context, &CLAIMS).await? } else { BTreeMap::new() };

    mirrors.retain(|mirror| {
        let Some(namespace_uid) = namespaces.get(&mirror.namespace) else { return false };
        match mirror.origin.namespace_uid.as_str() {
            // Release 0.2.0 did not record it. The token has the UID of the claim for which the volume was created. A
            // namespace's age proves nothing, because it can be undeleted after another one has had its name.
            "" => claims
                .get(&mirror.origin.claim)
                .is_some_and(|uid| mirror.token.as_str().contains(uid.as_str())),
            recorded => recorded == namespace_uid.as_str(),
        }
    });
    Ok(mirrors)
}

/// Returns true if one of `claims` waits for a volume from the mirror of one of a set's `members`.
pub(in crate::volumes) async fn has_waiting_claim(
    context: &CloudContext,
    claims: &[Document],
    members: &[LedgerEntry],
) -> Result<bool, Status> {
    let namespace = members.iter().find_map(LedgerEntry::snapshot_origin).map_or("", namespace_of);
    let names: Vec<&str> =
        claims.iter().filter_map(|claim| snapshots::awaited_name(claim, namespace)).collect();
    if names.is_empty() {
        return Ok(false);
    }

    let mut mirrors = recorded_mirrors(context, Some(namespace));
    mirrors.retain(|mirror| {
        names.contains(&mirror.name.as_str()) && members.iter().any(|member| member.token == mirror.token)
    });
    Ok(!visible(context, mirrors).await?.is_empty())
}

/// Fails unless `claim` accepts a snapshot whose set is not from one moment.
pub(in crate::volumes) fn require_consent(claim: &Document) -> Result<(), StorageError> {
    if claim.annotation(ALLOW_INCONSISTENT) == Some("true") {
        return Ok(());
    }
    let message = format!(
        "VolumeSnapshot {} is not from the same moment as the snapshots of its pod's other volumes, so data that spans \
         them may be corrupt; choose another one, or annotate this claim with {ALLOW_INCONSISTENT}=true",
        str_at(claim, "spec.dataSource.name")
    );
    Err(StorageError::new("InconsistentSnapshot", message))
}

impl VolumeController {
    /// Returns the snapshot whose mirror `claim` names as its data source, or `None` if its namespace has no such mirror.
    pub(in crate::volumes) async fn mirrored_snapshot_for(
        &self,
        claim: &Document,
    ) -> Result<Option<LedgerEntry>, StorageError> {
        let mut mirrors = recorded_mirrors(&self.context, Some(claim.namespace()));
        mirrors.retain(|mirror| mirror.name == str_at(claim, "spec.dataSource.name"));
        let Some(mirror) = visible(&self.context, mirrors).await?.pop() else { return Ok(None) };

        if mirror.origin.is_block {
            snapshots::require_block_mode(claim)?;
        }
        if !mirror.is_one_moment {
            require_consent(claim)?;
        }
        Ok(self.entry(&mirror.token))
    }
}
