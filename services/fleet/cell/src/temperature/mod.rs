//! The three temperatures of a cluster (DESIGN §5).
//!
//! *Active*: everything runs. *Dozing* (`doze`): nothing but heartbeats is written, so the leader has stopped
//! controllers and scheduler; connections, watches and Lease renewals go on. *Hibernated* (`hibernate`): nobody uses
//! it, so its group is closed and a header answers for it, until `wake` opens it again. Clients' connections belong to
//! no temperature (`front`), and `activity` makes sure that a cluster is never closed under a request.
//!
//! Not here: what a header holds (`tenant-apiserver`) and where it lies (`store-raft`).

mod activity;
pub(crate) mod doze;
pub(crate) mod front;
pub(crate) mod hibernate;
pub(crate) mod wake;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use activity::{Activity, InUse};
pub(crate) use front::Front;
pub(crate) use wake::Sleepers;

/// Where a leader tells the other replicas that the cluster may hibernate, and until when. The API has no name for it.
const IDLE: &str = "_idle";

/// Controllers are started this long before they have something to do, so that they have listed by then.
const AHEAD_MS: i64 = 1000;

/// A cluster that has something to do sooner than this stays as it is.
const WORTHWHILE_MS: i64 = 3 * AHEAD_MS;

/// When clusters cool down by themselves. 0 is never.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Temperatures {
    /// How long nothing but heartbeats is written before a cluster dozes.
    pub doze_after_seconds: u64,
    /// How long nobody uses a cluster before it hibernates. Only one that dozes does.
    pub hibernate_after_seconds: u64,
}

impl Default for Temperatures {
    /// By then history has run out; and longer than a person's break, though they would hardly notice.
    fn default() -> Temperatures {
        Temperatures { doze_after_seconds: 5 * 60, hibernate_after_seconds: 15 * 60 }
    }
}

impl Temperatures {
    pub(crate) fn doze_after(self) -> Option<Duration> {
        (self.doze_after_seconds > 0).then(|| Duration::from_secs(self.doze_after_seconds))
    }
    fn hibernate_after(self) -> Option<Duration> {
        (self.hibernate_after_seconds > 0).then(|| Duration::from_secs(self.hibernate_after_seconds))
    }
}
