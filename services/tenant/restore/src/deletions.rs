//! Finds the revision at which a deletion began.
//!
//! An object disappears long after the request that doomed it: finalizers delay it, and it may go with its namespace,
//! its CustomResourceDefinition, its owners or its claim. A state from in between has the object, but the controllers
//! would delete it again.

use std::collections::HashMap;

use store_mvcc::{Revision, StoreKey, StoredEntry};
use uuid::Uuid;

use crate::parse_object;
use crate::undelete::parent_keys;

/// Limits the recursion. Chains of owners are rarely longer than three.
const MAX_CAUSE_DEPTH: usize = 32;

/// The start of a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeletionStart {
    /// Before the first change that the tracker has seen.
    Earlier,
    At(Revision),
}

/// Follows a snapshot and the changes after it.
#[derive(Default)]
pub struct DeletionTracker {
    /// The last object that each key had.
    uids: HashMap<StoreKey, Uuid>,
    /// Includes the objects that are gone.
    objects: HashMap<Uuid, TrackedObject>,
}

struct TrackedObject {
    key: StoreKey,
    /// The object is deleted once all of these are.
    owners: Vec<Uuid>,
    /// The write that gave the object these owners. Their deletion cannot have doomed it any earlier.
    owners_since: DeletionStart,
    own_start: Option<DeletionStart>,
}

impl DeletionTracker {
    /// Applies a record, and returns the UID of its object. `revision` is `None` for an entry of the snapshot, and
    /// `entry` is `None` for a deletion.
    pub fn apply(
        &mut self,
        revision: Option<Revision>,
        key: &StoreKey,
        entry: Option<&StoredEntry>,
    ) -> Option<Uuid> {
        let now = revision.map_or(DeletionStart::Earlier, DeletionStart::At);
        let previous_uid = self.uids.get(key).copied();
        let previous = previous_uid.and_then(|uid| self.objects.get_mut(&uid));
        let ended = previous.map(|previous| *previous.own_start.get_or_insert(now));
        let Some(object) = entry.and_then(parse_object) else { return previous_uid };

        // The object that the key had lives on only if it has this UID, and is then replaced below.
        let header = &object.header;
        let start = ended.filter(|_| previous_uid == Some(header.uid)).unwrap_or(now);
        let mut owners: Vec<Uuid> = header.owners.iter().filter_map(|owner| owner.uid.parse().ok()).collect();
        if &*key.collection == "persistentvolumes"
            && object.field("spec.persistentVolumeReclaimPolicy").is_some_and(|policy| policy == "Delete")
        {
            let claim = object.field("spec.claimRef.uid");
            owners.extend(claim.and_then(|uid| uid.as_str()?.parse::<Uuid>().ok()));
        }

        let own_start = header.deleting_since.map(|_| start);
        let is_undeleted = own_start.is_none() && start != now;
        let unchanged = self.objects.get(&header.uid).filter(|known| !is_undeleted && known.owners == owners);
        let owners_since = unchanged.map_or(now, |known| known.owners_since);
        self.objects.insert(header.uid, TrackedObject { key: key.clone(), owners, owners_since, own_start });
        self.uids.insert(key.clone(), header.uid);
        Some(header.uid)
    }

    pub fn contains(&self, uid: Uuid) -> bool {
        self.objects.contains_key(&uid)
    }

    /// Returns the write that marked or removed the object itself.
    pub fn own_start(&self, uid: Uuid) -> Option<DeletionStart> {
        self.objects.get(&uid)?.own_start
    }

    /// Returns the first write after which the object was bound to be deleted, or `None` if it is not.
    pub fn start(&self, uid: Uuid) -> Option<DeletionStart> {
        self.find_start(uid, 0, &mut HashMap::new())
    }

    fn find_start(
        &self,
        uid: Uuid,
        depth: usize,
        found: &mut HashMap<Uuid, Option<DeletionStart>>,
    ) -> Option<DeletionStart> {
        let Some(object) = self.objects.get(&uid) else { return Some(DeletionStart::Earlier) };
        if let Some(start) = found.get(&uid) {
            return *start;
        }

        // This entry ends a cycle of owners.
        found.insert(uid, object.own_start);
        if depth == MAX_CAUSE_DEPTH {
            return object.own_start;
        }

        let owners: Option<Vec<DeletionStart>> =
            object.owners.iter().map(|owner| self.find_start(*owner, depth + 1, found)).collect();
        let by_owners = owners.and_then(|starts| starts.into_iter().max());
        let by_owners = by_owners.map(|start| start.max(object.owners_since));
        let parents = parent_keys(&object.key).filter_map(|key| self.uids.get(&key).copied());
        let by_parents = parents.filter_map(|parent| self.find_start(parent, depth + 1, found)).min();

        let start = [object.own_start, by_owners, by_parents].into_iter().flatten().min();
        found.insert(uid, start);
        start
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::{cluster, key, owned_by, uid};

    #[test]
    fn a_deletion_begins_with_its_first_cause() {
        const THING: &str = "example.com/things a/x";
        const DEFINITION: &str = "customresourcedefinitions things.example.com";
        let live = || json!({});
        let deleting = || json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}});
        let gone = || Value::Null;
        let of_both = json!({"metadata": {"ownerReferences": [
            owned_by("jobs a/one")["metadata"]["ownerReferences"][0],
            owned_by("jobs a/two")["metadata"]["ownerReferences"][0],
        ]}});
        let volume = |policy: &str| {
            let claim = json!({"uid": uid("persistentvolumeclaims a/x")});
            json!({"spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": claim}})
        };
        let at = |revision| Some(DeletionStart::At(Revision(revision)));

        // The changes have the revisions 1, 2 and so on. The question is about the object of the last one.
        for (story, snapshot, changes, expected) in [
            ("at once", vec![(THING, live())], vec![(THING, live()), (THING, gone())], at(2)),
            ("an update", vec![(THING, live())], vec![(THING, live())], None),
            (
                "a finalizer",
                vec![(THING, live())],
                vec![(THING, live()), (THING, deleting()), (THING, deleting()), (THING, gone())],
                at(2),
            ),
            (
                "before the snapshot",
                vec![(THING, deleting())],
                vec![(THING, gone())],
                Some(DeletionStart::Earlier),
            ),
            (
                "with its namespace",
                vec![(THING, live())],
                vec![("namespaces a", deleting()), (THING, deleting()), (THING, gone())],
                at(1),
            ),
            (
                "with its definition",
                vec![(THING, live()), (DEFINITION, live())],
                vec![(DEFINITION, deleting()), (THING, gone())],
                at(1),
            ),
            (
                "with its owner's owner",
                vec![
                    ("jobs a/one", live()),
                    ("jobs a/two", owned_by("jobs a/one")),
                    (THING, owned_by("jobs a/two")),
                ],
                vec![("jobs a/one", gone()), ("jobs a/two", gone()), (THING, gone())],
                at(1),
            ),
            (
                "with its last owner",
                vec![("jobs a/one", live()), ("jobs a/two", live()), (THING, of_both)],
                vec![("jobs a/one", gone()), ("jobs a/two", gone()), (THING, gone())],
                at(2),
            ),
            (
                "given to an owner that is being deleted",
                vec![("jobs a/one", live()), (THING, live())],
                vec![
                    ("jobs a/one", deleting()),
                    (THING, owned_by("jobs a/one")),
                    (THING, owned_by("jobs a/one")),
                    (THING, gone()),
                ],
                at(2),
            ),
            (
                "given to an owner that does not exist",
                vec![(THING, live())],
                vec![(THING, owned_by("jobs a/one")), (THING, gone())],
                at(1),
            ),
            (
                "created after its owner's deletion",
                vec![("jobs a/one", live())],
                vec![("jobs a/one", gone()), (THING, owned_by("jobs a/one")), (THING, gone())],
                at(2),
            ),
            (
                "undeleted without its owner",
                vec![("jobs a/one", live()), (THING, owned_by("jobs a/one"))],
                vec![
                    ("jobs a/one", gone()),
                    (THING, gone()),
                    (THING, owned_by("jobs a/one")),
                    (THING, gone()),
                ],
                at(3),
            ),
            (
                "owners in a cycle",
                vec![("jobs a/one", owned_by(THING)), (THING, owned_by("jobs a/one"))],
                vec![("jobs a/one", gone()), (THING, gone())],
                at(1),
            ),
            (
                "with its claim",
                vec![("persistentvolumeclaims a/x", live()), ("persistentvolumes v", volume("Delete"))],
                vec![("persistentvolumeclaims a/x", gone()), ("persistentvolumes v", gone())],
                at(1),
            ),
            (
                "a retained volume",
                vec![("persistentvolumeclaims a/x", live()), ("persistentvolumes v", volume("Retain"))],
                vec![("persistentvolumeclaims a/x", gone()), ("persistentvolumes v", gone())],
                at(2),
            ),
            (
                "again after an undelete",
                vec![(THING, live())],
                vec![(THING, gone()), (THING, live()), (THING, gone())],
                at(3),
            ),
        ] {
            let mut tracker = DeletionTracker::default();
            for (key, entry) in &cluster(&snapshot) {
                tracker.apply(None, key, Some(entry));
            }

            let mut last = None;
            for (revision, (location, body)) in (1..).zip(changes) {
                let state = body.is_object().then(|| cluster(&[(location, body)]));
                let entry = state.as_ref().and_then(|state| state.get(&key(location)));
                last = tracker.apply(Some(Revision(revision)), &key(location), entry.map(|entry| &**entry));
            }
            assert_eq!(tracker.start(last.unwrap()), expected, "{story}");
        }
    }
}
