//! The request for snapshots of several volumes from one moment.
//!
//! It travels as JSON. Fields may only be added, with a default. Not here: choosing the volumes of a set, and pausing
//! their writers where a provider cannot make one (`cloud-controllers`).

use std::collections::BTreeSet;

use base_ids::ClusterId;
use serde::{Deserialize, Serialize};

use crate::{ClientToken, CloudError, DesiredResource, ResourceSpec, ResourceTags};

/// EC2 needs one of a snapshot's 50 tags for each member, and most of its instances take fewer volumes than this.
pub const MAX_SNAPSHOT_SET_MEMBERS: usize = 32;

/// The argument of [`crate::CloudProvider::ensure_snapshot_set`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSetSpec {
    pub cluster: ClusterId,
    /// Identifies the set. It must always come with the same members.
    pub set_token: ClientToken,
    /// The tags of every member.
    pub tags: ResourceTags,
    pub members: Vec<SnapshotSetMember>,
}

/// One snapshot of a set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSetMember {
    pub client_token: ClientToken,
    /// A display name, such as `default/data`.
    pub name: String,
    pub volume_id: String,
}

impl SnapshotSetSpec {
    /// Checks the rules that hold at every provider. Each provider calls this first.
    ///
    /// # Errors
    /// `Invalid` if there is no member, or two have the same token or volume. `Unsupported` if there are too many.
    pub fn validate(&self) -> Result<(), CloudError> {
        let count = self.members.len();
        if count > MAX_SNAPSHOT_SET_MEMBERS {
            let reason = format!("a snapshot set has at most {MAX_SNAPSHOT_SET_MEMBERS} volumes");
            return Err(CloudError::Unsupported(reason));
        }

        let tokens: BTreeSet<_> = self.members.iter().map(|member| &member.client_token).collect();
        let volumes: BTreeSet<_> = self.members.iter().map(|member| &member.volume_id).collect();
        if count == 0 || tokens.len() < count || volumes.len() < count {
            let reason = "a snapshot set needs at least one member, and each needs its own token and volume";
            return Err(CloudError::Invalid(reason.to_owned()));
        }
        Ok(())
    }

    /// Returns the request that finds `member` as an ordinary snapshot.
    pub fn member_spec(&self, member: &SnapshotSetMember) -> ResourceSpec {
        ResourceSpec {
            cluster: self.cluster,
            client_token: member.client_token.clone(),
            id: None,
            name: member.name.clone(),
            tags: self.tags.clone(),
            desired: DesiredResource::Snapshot { volume_id: member.volume_id.clone(), retain: false },
        }
    }

    /// Returns the error for a set that has lost a member, or whose tokens belong to other snapshots.
    pub fn not_whole(&self) -> CloudError {
        CloudError::TokenUsed(format!(
            "the snapshots with the tokens of set {} are not one whole set; delete them, and use new tokens",
            self.set_token
        ))
    }
}
