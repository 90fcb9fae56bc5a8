//! The state of one replica and all of its transitions ([`ReplicaState::next`]).
//!
//! Not here: locking and side effects (`map`).

use std::sync::Arc;

use tonic::Status;

use crate::cluster::hosted::HostedCluster;
use crate::replicas::hibernated::HibernatedCluster;

/// The state of this cell's replica of an assigned cluster. It is held in memory and rebuilt at every start.
///
/// A replica keeps its state while an operation on it runs: it is `Hibernated` until a wake has finished, and
/// `Open` until its hibernation stub is written. Requests that arrive in between wait for the cluster lock.
///
/// The type parameters let tests use plain values in place of running clusters.
#[derive(Clone, Default)]
pub(crate) enum ReplicaState<O = Arc<HostedCluster>, H = Arc<HibernatedCluster>> {
    /// The replica is being opened or removed, or it failed to open and the manager must repeat its request.
    #[default]
    Closed,
    /// The Raft group and the API server are running.
    Open(O),
    /// A hibernation stub stands in for the cluster until it is woken.
    Hibernated(H),
    /// An encryption key is unavailable. `lifecycle::keys` reopens the replica.
    AwaitingKey {
        /// Names the key and the remedy.
        message: String,
        /// Set if the cluster was hibernated. Its connections stay open, and a request retries the wake.
        hibernated: Option<H>,
    },
    /// The replica cannot be served. `lifecycle::repair` reopens or rebuilds it.
    Damaged {
        /// The status reported to the manager. The code is `DataLoss` only if there is no readable copy.
        status: Status,
        /// Set if a key is unavailable too. The replica is then also reported and retried like one that is
        /// `AwaitingKey`.
        missing_key: Option<String>,
        /// Set if the cluster was hibernated and no wake has failed since the damage was found.
        hibernated: Option<H>,
    },
}

/// An event that may change a [`ReplicaState`].
#[derive(Clone)]
pub(crate) enum ReplicaEvent<O = Arc<HostedCluster>, H = Arc<HibernatedCluster>> {
    /// The replica was created, reopened or woken.
    Opened(O),
    /// The replica was closed for hibernation, or its stub was found at startup.
    Hibernated(H),
    /// Opening failed because an encryption key is unavailable.
    KeyMissing(String),
    /// Opening failed because the replica's data is damaged. This replaces an earlier missing key.
    DataDamaged(Status),
    /// The replica must be reopened or rebuilt for another reason, such as a full disk or its removal from
    /// the Raft group. An earlier missing key stays recorded.
    RepairNeeded(Status),
    /// A wake failed. It follows the event for the cause, if there is one.
    WakeFailed,
    /// The replica stops serving, because it is being removed or rebuilt or because the cell stops.
    Closed,
}

impl<O: Clone, H: Clone> ReplicaState<O, H> {
    /// Returns the state after `event`.
    pub(crate) fn next(&self, event: &ReplicaEvent<O, H>) -> ReplicaState<O, H> {
        use ReplicaEvent as Event;
        let hibernated = self.hibernated().cloned();
        let missing_key = self.missing_key().map(str::to_owned);
        match (self, event) {
            (_, Event::Opened(cluster)) => Self::Open(cluster.clone()),
            (_, Event::Hibernated(cluster)) => Self::Hibernated(cluster.clone()),

            // A failure is outdated if the replica is open.
            (Self::Open(_), Event::KeyMissing(_) | Event::DataDamaged(_) | Event::RepairNeeded(_)) => {
                self.clone()
            }
            (Self::Damaged { status, .. }, Event::KeyMissing(message)) => {
                Self::Damaged { status: status.clone(), missing_key: Some(message.clone()), hibernated }
            }
            (_, Event::KeyMissing(message)) => Self::AwaitingKey { message: message.clone(), hibernated },
            (_, Event::DataDamaged(status)) => {
                Self::Damaged { status: status.clone(), missing_key: None, hibernated }
            }
            (_, Event::RepairNeeded(status)) => {
                Self::Damaged { status: status.clone(), missing_key, hibernated }
            }

            // After a failed wake, a damaged cluster is treated like one that was found damaged at startup.
            (Self::Damaged { status, .. }, Event::WakeFailed | Event::Closed) => {
                Self::Damaged { status: status.clone(), missing_key, hibernated: None }
            }
            (_, Event::WakeFailed) => self.clone(),
            // Failures stay recorded after `Closed`, because the removal that follows may fail.
            (Self::AwaitingKey { message, .. }, Event::Closed) => {
                Self::AwaitingKey { message: message.clone(), hibernated: None }
            }
            (Self::Closed | Self::Open(_) | Self::Hibernated(_), Event::Closed) => Self::Closed,
        }
    }

    /// Returns the cluster if it is open.
    pub(crate) fn open(&self) -> Option<&O> {
        match self {
            Self::Open(cluster) => Some(cluster),
            _ => None,
        }
    }

    /// Returns the cluster if a request can wake it, even if an earlier attempt failed.
    pub(crate) fn hibernated(&self) -> Option<&H> {
        match self {
            Self::Hibernated(cluster) => Some(cluster),
            Self::AwaitingKey { hibernated, .. } | Self::Damaged { hibernated, .. } => hibernated.as_ref(),
            Self::Closed | Self::Open(_) => None,
        }
    }

    /// Returns true if the cluster is open or a request can wake it.
    pub(crate) fn accepts_requests(&self) -> bool {
        self.open().is_some() || self.hibernated().is_some()
    }

    /// Returns the message about the unavailable key, if the replica is waiting for one.
    pub(crate) fn missing_key(&self) -> Option<&str> {
        match self {
            Self::AwaitingKey { message, .. } => Some(message),
            Self::Damaged { missing_key, .. } => missing_key.as_deref(),
            _ => None,
        }
    }

    /// Returns the status of a damaged replica.
    pub(crate) fn damage(&self) -> Option<&Status> {
        match self {
            Self::Damaged { status, .. } => Some(status),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type State = ReplicaState<(), ()>;

    type Event = ReplicaEvent<(), ()>;

    /// Names a state by its variant. The suffix `+k` stands for a missing key, and `+h` for a cluster that
    /// can still be woken.
    fn name(state: &State) -> String {
        let suffix = |text: &'static str, is_set: bool| if is_set { text } else { "" };
        let hibernated = suffix("+h", state.hibernated().is_some());
        match state {
            State::Closed => "closed".to_owned(),
            State::Open(()) => "open".to_owned(),
            State::Hibernated(()) => "hibernated".to_owned(),
            State::AwaitingKey { .. } => format!("key{hibernated}"),
            State::Damaged { .. } => {
                format!("damaged{}{hibernated}", suffix("+k", state.missing_key().is_some()))
            }
        }
    }

    fn awaiting_key(hibernated: Option<()>) -> State {
        State::AwaitingKey { message: "old key".to_owned(), hibernated }
    }

    fn damaged(missing_key: Option<&str>, hibernated: Option<()>) -> State {
        let missing_key = missing_key.map(str::to_owned);
        State::Damaged { status: Status::data_loss("old damage"), missing_key, hibernated }
    }

    #[test]
    fn every_event_in_every_state() {
        // One column of the table per event.
        let events = [
            Event::KeyMissing("new key".to_owned()),
            Event::DataDamaged(Status::data_loss("new damage")),
            Event::RepairNeeded(Status::unavailable("new damage")),
            Event::WakeFailed,
            Event::Closed,
        ];

        let key = Some("old key");
        let stub = Some(());
        for (state, expected) in [
            (State::Closed, ["key", "damaged", "damaged", "closed", "closed"]),
            (State::Open(()), ["open", "open", "open", "open", "closed"]),
            (State::Hibernated(()), ["key+h", "damaged+h", "damaged+h", "hibernated", "closed"]),
            (awaiting_key(None), ["key", "damaged", "damaged+k", "key", "key"]),
            (awaiting_key(stub), ["key+h", "damaged+h", "damaged+k+h", "key+h", "key"]),
            (damaged(None, None), ["damaged+k", "damaged", "damaged", "damaged", "damaged"]),
            (damaged(None, stub), ["damaged+k+h", "damaged+h", "damaged+h", "damaged", "damaged"]),
            (damaged(key, None), ["damaged+k", "damaged", "damaged+k", "damaged+k", "damaged+k"]),
            (damaged(key, stub), ["damaged+k+h", "damaged+h", "damaged+k+h", "damaged+k", "damaged+k"]),
        ] {
            let from = name(&state);
            let after = |event: &Event| name(&state.next(event));
            assert_eq!(events.each_ref().map(after), expected, "from {from}");
            assert_eq!(after(&Event::Opened(())), "open", "from {from}");
            assert_eq!(after(&Event::Hibernated(())), "hibernated", "from {from}");
        }
    }

    #[test]
    fn failure_replaces_only_its_own_message() {
        for (event, damage, key) in [
            (Event::KeyMissing("new key".to_owned()), "old damage", Some("new key")),
            (Event::DataDamaged(Status::data_loss("new damage")), "new damage", None),
            (Event::RepairNeeded(Status::unavailable("new damage")), "new damage", Some("old key")),
        ] {
            let state = damaged(Some("old key"), None).next(&event);
            assert_eq!((state.damage().map(Status::message), state.missing_key()), (Some(damage), key));
        }
    }

    /// A cell holds one state for each of up to ten thousand hibernated clusters.
    #[test]
    fn state_is_small() {
        assert!(size_of::<ReplicaState>() <= 48);
    }
}
