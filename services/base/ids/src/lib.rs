//! Typed IDs and validated names.
//!
//! Every ID is a UUID with its own type, so mixing them up is a compile error. [`Slug`] is the only type for
//! user-chosen names (organizations, clusters, cells). It is a validated DNS label, because a key, path,
//! label or metric must never contain unvalidated tenant input (`docs/architecture.md`).
//!
//! Not here: names of Kubernetes objects, which the API validates.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Error returned when a string is not a valid ID or name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseIdError {
    #[error("{given:?} is not a {kind} id (a UUID)")]
    NotUuid { kind: &'static str, given: String },
    #[error(
        "{given:?} is not a name: 1 to 40 lowercase letters, digits and '-', starting with a letter, not ending in '-'"
    )]
    NotSlug { given: String },
}

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Uuid);

        impl $name {
            /// Generates a new ID. It is a version 7 UUID, so IDs sort by creation time.
            pub fn generate() -> Self {
                Self(Uuid::now_v7())
            }
            pub const fn from_uuid(uuid: Uuid) -> Self {
                Self(uuid)
            }
            pub const fn as_uuid(&self) -> &Uuid {
                &self.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($kind, ":{}"), self.0)
            }
        }
        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(input: &str) -> Result<Self, ParseIdError> {
                Uuid::parse_str(input)
                    .map(Self)
                    .map_err(|_| ParseIdError::NotUuid { kind: $kind, given: input.to_owned() })
            }
        }
    };
}

uuid_id!(
    /// Identifies a fleet: one database and the data directories that belong to it.
    FleetId,
    "fleet"
);
uuid_id!(
    /// Identifies an organization (a customer).
    OrgId,
    "organization"
);
uuid_id!(
    /// Identifies a cluster: one control plane with its Raft group, CA and data key.
    ClusterId,
    "cluster"
);
uuid_id!(
    /// Identifies a cell: a process that hosts replicas of many clusters.
    CellId,
    "cell"
);
uuid_id!(
    /// Identifies a member of a fleet: a manager, cell, gateway or cloud provider. A cell's member ID has the
    /// same UUID as its [`CellId`].
    FleetMemberId,
    "fleet member"
);
uuid_id!(
    /// Identifies an operation: a long-running change.
    OperationId,
    "operation"
);
uuid_id!(
    /// Identifies a person who signs in.
    UserId,
    "user"
);
uuid_id!(
    /// Identifies a node pool: a set of identical machines in one cluster.
    NodePoolId,
    "node pool"
);
uuid_id!(
    /// Identifies a link: an HTTPS address for a Service.
    LinkId,
    "link"
);
uuid_id!(
    /// Identifies a visitor's or a script's session at a cluster's links.
    LinkSessionId,
    "link session"
);

/// Replaces the time in a canary's ID. No generated ID has it, and canaries sort after all other clusters, so a canary
/// never takes a cluster's IP address.
const CANARY_PREFIX: [u8; 6] = [0xff; 6];

impl ClusterId {
    /// Returns the ID of a cell's canary: the cluster to which the managers' probes write.
    pub fn canary_of(cell: CellId) -> ClusterId {
        let mut bytes = cell.0.into_bytes();
        bytes[..CANARY_PREFIX.len()].copy_from_slice(&CANARY_PREFIX);
        ClusterId(Uuid::from_bytes(bytes))
    }

    /// Returns true for the ID of any cell's canary.
    pub fn is_canary(&self) -> bool {
        self.0.as_bytes().starts_with(&CANARY_PREFIX)
    }

    /// Returns the first DNS label of the cluster's address and TLS server name.
    ///
    /// The label is the letter `c` followed by the UUID without dashes, because some resolvers reject labels
    /// that start with a digit. It has 33 characters, well under the limit of 63.
    pub fn dns_label(&self) -> String {
        format!("c{}", self.0.simple())
    }

    /// The inverse of [`ClusterId::dns_label`].
    pub fn from_dns_label(label: &str) -> Option<ClusterId> {
        let hex = label.strip_prefix('c')?;
        (hex.len() == 32).then(|| Uuid::try_parse(hex).ok().map(ClusterId)).flatten()
    }
}

/// A user-chosen name that is safe in paths, DNS names, labels and metrics. It has 1 to 40 lowercase letters,
/// digits and `-`, starts with a letter and does not end in `-`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Slug(String);

impl Slug {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
impl FromStr for Slug {
    type Err = ParseIdError;
    fn from_str(input: &str) -> Result<Self, ParseIdError> {
        let bytes = input.as_bytes();
        let valid = (1..=40).contains(&bytes.len())
            && bytes[0].is_ascii_lowercase()
            && bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-')
            && bytes[bytes.len() - 1] != b'-';
        if valid {
            Ok(Slug(input.to_owned()))
        } else {
            Err(ParseIdError::NotSlug { given: input.to_owned() })
        }
    }
}
impl TryFrom<String> for Slug {
    type Error = ParseIdError;
    fn try_from(input: String) -> Result<Self, ParseIdError> {
        input.parse()
    }
}
impl From<Slug> for String {
    fn from(slug: Slug) -> String {
        slug.0
    }
}
impl fmt::Display for Slug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slugs_are_dns_labels_that_start_with_a_letter() {
        let longest = "a".repeat(40);
        let too_long = "a".repeat(41);
        for (input, valid) in [
            ("demo", true),
            ("a", true),
            ("blue-2", true),
            (longest.as_str(), true),
            ("", false),
            ("2blue", false),
            ("Blue", false),
            ("blue-", false),
            ("../etc", false),
            ("b lue", false),
            ("blü", false),
            (too_long.as_str(), false),
        ] {
            assert_eq!(input.parse::<Slug>().is_ok(), valid, "{input:?}");
        }
    }

    #[test]
    fn dns_label_round_trips() {
        let id = ClusterId::generate();
        assert_eq!(ClusterId::from_dns_label(&id.dns_label()), Some(id));
        for label in ["", "c", "www", "c123", &id.to_string()] {
            assert_eq!(ClusterId::from_dns_label(label), None, "{label:?}");
        }
    }
}
