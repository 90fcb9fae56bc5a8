//! A cluster's history, and what people ask of it: restores, forks and undone deletions.

use std::fmt;
use std::str::FromStr;

use base_ids::Slug;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Cluster;

/// A state of a cluster to ask for. As text: `latest`, a revision, or an RFC 3339 time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Point {
    #[default]
    Latest,
    /// Any resourceVersion of the cluster.
    Revision(u64),
    Time(Timestamp),
}

/// A state that is in the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestorePoint {
    pub revision: u64,
    /// Of the last change in it.
    #[schema(value_type = String, format = "date-time")]
    pub time: Timestamp,
}

/// Every revision and every time from `first` to `last` can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoreWindow {
    pub first: RestorePoint,
    pub last: RestorePoint,
}

/// What a cluster's archive holds. Changes of the last seconds may not be listed yet, and can be restored too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestorePoints {
    /// Oldest first; more than one where history is missing in between.
    pub windows: Vec<RestoreWindow>,
    /// New changes cannot be archived at the moment.
    pub failing: bool,
    /// A restore is under way.
    pub restoring: bool,
    /// A restore could not be finished and was left half done; another one mends that. Not known of a hibernated cluster.
    #[serde(default)]
    pub incomplete: bool,
}

/// Takes a cluster back to an earlier state. Nodes, tokens and keys stay as they are now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreCluster {
    /// `latest`, a revision, or an RFC 3339 time.
    #[schema(value_type = String, example = "2026-01-02T15:04:05Z")]
    pub point: Point,
    /// Roles and bindings go back too, including rights that were taken away since.
    #[serde(default)]
    pub with_rbac: bool,
}

/// Brings back a deleted object, with all that it contained or owned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Undelete {
    /// As kubectl takes it; a custom resource as `PLURAL.GROUP`.
    pub resource: String,
    /// `default` when absent; of a custom resource that is namespaced it has to be said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
}

/// What a restore or an undo did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Restored {
    pub point: RestorePoint,
    /// Where the cluster was before; restoring to it takes this back.
    pub previous_revision: u64,
    pub written: u64,
    pub deleted: u64,
    /// Roles and bindings that were otherwise then, and were left as they are.
    pub rbac_withheld: u64,
}

/// A new cluster with the objects of another. It has its own CA and keys, and none of the source's nodes, node
/// pools, tokens, webhooks and cloud resources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateFork {
    /// Name or id of a cluster of the same organisation. Its archive is all that is needed of it.
    pub source: String,
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub name: Slug,
    /// `latest`, which is the default, a revision, or an RFC 3339 time.
    #[serde(default)]
    #[schema(value_type = String, example = "latest")]
    pub point: Point,
    /// As for any new cluster.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    pub replicas: Option<u8>,
}

/// A new cluster, and the state of its source that it has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fork {
    pub cluster: Cluster,
    pub point: RestorePoint,
}

impl FromStr for Point {
    type Err = String;

    fn from_str(text: &str) -> Result<Point, String> {
        if text == "latest" {
            return Ok(Point::Latest);
        }
        let parsed = text.parse().map(Point::Revision).or_else(|_| text.parse().map(Point::Time));
        parsed.map_err(|_| {
            "a point must be `latest`, a revision, or a time such as 2026-01-02T15:04:05Z".to_owned()
        })
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Point::Latest => f.write_str("latest"),
            Point::Revision(revision) => revision.fmt(f),
            Point::Time(time) => time.fmt(f),
        }
    }
}

impl TryFrom<String> for Point {
    type Error = String;

    fn try_from(text: String) -> Result<Point, String> {
        text.parse()
    }
}

impl From<Point> for String {
    fn from(point: Point) -> String {
        point.to_string()
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} ({})", self.revision, self.time)
    }
}
