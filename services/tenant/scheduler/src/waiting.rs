//! Pods that wait for a node.
//!
//! Three places, as upstream: *ready* by priority and age, *backing off* until a moment, *parked* until
//! something changes that might help, by the word of the plug-ins that refused them. Every pod is in one of
//! them, in flight, or *held* for a profile that the configuration does not have.
//!
//! Backoff is there to let others go first. While nobody is ready, a pod that a change may have helped need not
//! sit it out (KEP-5142).

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_placement::{Change, Configuration, Plugins, PodInfo};
use api_reconcile::Backoff;

pub(crate) type Key = (Arc<str>, Arc<str>);

/// A parked pod is tried again after this time, should a hint have been wrong.
const PARKED_AT_MOST: Duration = Duration::from_secs(300);

/// Attempts a second that do not wait for their backoff. Upstream has no bound, and a processor of its own.
const EARLY_PER_SECOND: u32 = 200;

#[derive(Debug)]
pub(crate) struct Waiting {
    pods: HashMap<Key, Entry>,
    ready: BTreeSet<(Reverse<i32>, u64, Key)>,
    later: BTreeSet<(Duration, Key)>,
    /// By who refused them: most changes concern few plug-ins.
    parked: HashMap<Plugins, BTreeSet<Key>>,
    /// Those of `later` that may come early, and how many did in which second.
    early: BTreeSet<(Duration, Key)>,
    came_early: (u64, u32),
    /// By the node where room is being made for them.
    nominees: BTreeSet<(String, Key)>,
    arrivals: u64,
    pub backoff: Backoff,
}

#[derive(Debug)]
struct Entry {
    pod: Arc<PodInfo>,
    arrival: u64,
    attempts: u32,
    last_try: Duration,
    place: Place,
    /// What its condition says already, and since when its Event does.
    told: Option<(String, Duration)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Ready,
    Later(Duration),
    Parked(Duration, Plugins),
    InFlight,
    Held,
}

/// What is to be said about a pod that did not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum News {
    /// Nothing that isn't known.
    None,
    /// The same, but its Event may have been forgotten.
    Again,
    First,
    Other,
}

impl Waiting {
    pub fn new(backoff: Backoff) -> Waiting {
        Waiting {
            pods: HashMap::new(),
            ready: BTreeSet::new(),
            later: BTreeSet::new(),
            parked: HashMap::new(),
            early: BTreeSet::new(),
            came_early: (0, 0),
            nominees: BTreeSet::new(),
            arrivals: 0,
            backoff,
        }
    }

    /// A pod that wants a node, new or changed. A changed one is tried again at once. True for a new one.
    pub fn put(&mut self, key: Key, pod: Arc<PodInfo>) -> bool {
        if let Some(entry) = self.pods.get_mut(&key).filter(|entry| entry.pod.uid == pod.uid) {
            // Our own write of its condition comes back as a change; that is no reason to try again. Where room
            // is being made is known here first.
            let stays = matches!(entry.place, Place::InFlight | Place::Held) || is_same(&entry.pod, &pod);
            entry.pod = Arc::new(PodInfo { nominated: entry.pod.nominated.clone(), ..(*pod).clone() });
            if !stays {
                self.make_ready(&key);
            }
            return false;
        }
        self.remove(&key);
        self.arrivals += 1;
        let entry = Entry {
            pod,
            arrival: self.arrivals,
            attempts: 0,
            last_try: Duration::ZERO,
            place: Place::Ready,
            told: None,
        };
        self.ready.insert((Reverse(entry.pod.priority()), entry.arrival, key.clone()));
        self.pods.insert(key, entry);
        true
    }

    pub fn remove(&mut self, key: &Key) {
        self.leave(key);
        if let Some(entry) = self.pods.remove(key) {
            self.nominees.remove(&(entry.pod.nominated.clone(), key.clone()));
        }
    }
    /// Whether it is this pod that waits under the key, and no namesake.
    pub fn has(&self, key: &Key, pod: &PodInfo) -> bool {
        self.pods.get(key).is_some_and(|entry| entry.pod.uid == pod.uid)
    }

    /// It is another scheduler's, for now.
    pub fn hold(&mut self, key: &Key) {
        self.leave(key);
        if let Some(entry) = self.pods.get_mut(key) {
            (entry.place, entry.attempts) = (Place::Held, 0);
        }
    }
    /// The rules have changed: all are tried again.
    pub fn release_all(&mut self) {
        let resting = self.pods.iter().filter(|(_, entry)| entry.place != Place::InFlight);
        for key in resting.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.make_ready(&key);
        }
    }

    /// The most important pod that may be tried now.
    pub fn pop(&mut self, now: Duration) -> Option<(Key, Arc<PodInfo>)> {
        while let Some((_, key)) = self.later.first().filter(|(at, _)| *at <= now).cloned() {
            self.make_ready(&key);
        }
        if self.came_early.0 != now.as_secs() {
            self.came_early = (now.as_secs(), 0);
        }
        let is_early = self.ready.is_empty() && self.has_ready();
        if let Some((_, key)) = self.early.first().filter(|_| is_early).cloned() {
            self.came_early.1 += 1;
            self.make_ready(&key);
        }
        let (_, _, key) = self.ready.pop_first()?;
        let entry = self.pods.get_mut(&key)?;
        entry.place = Place::InFlight;
        entry.attempts = entry.attempts.saturating_add(u32::from(!is_early));
        entry.last_try = now;
        Some((key, entry.pod.clone()))
    }
    /// It could not be decided about yet, which is not its fault.
    pub fn put_back(&mut self, key: &Key) {
        if let Some(entry) = self.pods.get_mut(key) {
            entry.attempts = entry.attempts.saturating_sub(1);
        }
        self.make_ready(key);
    }

    /// It did not fit: it waits until something changes that may help it with the plug-ins in `by`.
    pub fn park(&mut self, key: &Key, by: Plugins, now: Duration) {
        let Some(entry) = self.pods.get_mut(key) else { return };
        let until = now + PARKED_AT_MOST;
        entry.place = Place::Parked(until, by);
        self.later.insert((until, key.clone()));
        self.parked.entry(by).or_default().insert(key.clone());
    }
    /// Notes that the pod is told `message`, unless that is no news.
    pub fn tell(&mut self, key: &Key, message: &str, now: Duration) -> News {
        let Some(entry) = self.pods.get_mut(key) else { return News::None };
        let news = match &entry.told {
            None => News::First,
            Some((told, _)) if told != message => News::Other,
            Some((_, at)) if now.saturating_sub(*at) >= PARKED_AT_MOST => News::Again,
            Some(_) => return News::None,
        };
        entry.told = Some((message.to_owned(), now));
        news
    }

    /// Binding failed: it is tried again after its backoff, whatever happens.
    pub fn retry(&mut self, key: &Key, now: Duration) {
        let Some(entry) = self.pods.get(key) else { return };
        let at = now + self.backoff.after(entry.attempts.max(1));
        self.postpone(key, at);
    }
    /// Something that was to be written for it was not: it is tried and told anew, unless it is being tried.
    pub fn start_over(&mut self, key: &Key, now: Duration) {
        let Some(entry) = self.pods.get_mut(key) else { return };
        entry.told = None;
        if matches!(entry.place, Place::Parked(..)) {
            self.retry(key, now);
        }
    }

    /// Room on `node` is being made for it, or on none.
    pub fn nominate(&mut self, key: &Key, node: &str) -> Option<Arc<PodInfo>> {
        let entry = self.pods.get_mut(key)?;
        self.nominees.remove(&(entry.pod.nominated.clone(), key.clone()));
        if !node.is_empty() {
            self.nominees.insert((node.to_owned(), key.clone()));
        }
        entry.pod = Arc::new(PodInfo { nominated: node.to_owned(), ..(*entry.pod).clone() });
        Some(entry.pod.clone())
    }

    /// Something changed: pods that it may help are tried again, after their backoff.
    pub fn wake(&mut self, change: &Change<'_>, configuration: &Configuration) {
        let concerned = change.concerns();
        let groups = self.parked.iter().filter(|(by, _)| by.is_empty() || by.intersects(concerned));
        let mut woken = Vec::new();
        for (by, keys) in groups {
            for key in keys {
                let Some(entry) = self.pods.get(key) else { continue };
                let profile = configuration.profile(&entry.pod.scheduler);
                if profile.is_some_and(|profile| by.are_helped_by(&entry.pod, change, profile)) {
                    woken.push(key.clone());
                }
            }
        }
        for key in woken {
            let Some(entry) = self.pods.get(&key) else { continue };
            let at = entry.last_try + self.backoff.after(entry.attempts);
            let waits_for_victims = !entry.pod.nominated.is_empty();
            self.postpone(&key, at);
            if !waits_for_victims {
                self.early.insert((at, key));
            }
        }
        // Others leave to make room for these, whether they are parked or something else has woken them.
        let Change::PodGone(gone) = change else { return };
        let from = (gone.node.clone(), Key::default());
        let awaited = self.nominees.range(from..).take_while(|(node, _)| *node == gone.node);
        for key in awaited.map(|(_, key)| key.clone()).collect::<Vec<_>>() {
            self.hurry(&key);
        }
    }
    /// Ends its backoff, or its wait for a change.
    pub fn hurry(&mut self, key: &Key) {
        if self.pods.get(key).is_some_and(|entry| matches!(entry.place, Place::Parked(..) | Place::Later(_)))
        {
            self.make_ready(key);
        }
    }

    pub fn next_at(&self) -> Option<Duration> {
        self.later.first().map(|(at, _)| *at)
    }
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty() || (!self.early.is_empty() && self.came_early.1 < EARLY_PER_SECOND)
    }
    pub fn keys(&self) -> Vec<Key> {
        self.pods.keys().cloned().collect()
    }

    fn make_ready(&mut self, key: &Key) {
        self.leave(key);
        if let Some(entry) = self.pods.get_mut(key) {
            entry.place = Place::Ready;
            self.ready.insert((Reverse(entry.pod.priority()), entry.arrival, key.clone()));
        }
    }
    fn postpone(&mut self, key: &Key, at: Duration) {
        self.leave(key);
        if let Some(entry) = self.pods.get_mut(key) {
            entry.place = Place::Later(at);
            self.later.insert((at, key.clone()));
        }
    }
    fn leave(&mut self, key: &Key) {
        let Some(entry) = self.pods.get(key) else { return };
        match entry.place {
            Place::Ready => {
                self.ready.remove(&(Reverse(entry.pod.priority()), entry.arrival, key.clone()));
            }
            Place::Later(at) => {
                self.later.remove(&(at, key.clone()));
                self.early.remove(&(at, key.clone()));
            }
            Place::Parked(until, by) => {
                self.later.remove(&(until, key.clone()));
                if let Some(keys) = self.parked.get_mut(&by) {
                    keys.remove(key);
                    if keys.is_empty() {
                        self.parked.remove(&by);
                    }
                }
            }
            Place::InFlight | Place::Held => {}
        }
    }
}

/// Whatever may change on a pod that waits and matters to where it can go.
fn is_same(a: &PodInfo, b: &PodInfo) -> bool {
    a.labels == b.labels
        && a.needs == b.needs
        && a.relations == b.relations
        && a.device_claims == b.device_claims
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_placement::Plugin;
    use serde_json::json;

    fn key(name: &str) -> Key {
        ("d".into(), name.into())
    }
    fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
        let pod = json!({"metadata": {"uid": name}, "spec": {"priority": priority, "containers": []}});
        Arc::new(PodInfo::of(&serde_json::from_value(pod).unwrap()))
    }
    fn next(waiting: &mut Waiting, seconds: u64) -> String {
        waiting.pop(Duration::from_secs(seconds)).map(|(key, _)| key.1.to_string()).unwrap_or_default()
    }
    fn park(waiting: &mut Waiting, seconds: u64) -> News {
        let by = [Plugin::NodeResourcesFit].into_iter().collect();
        waiting.park(&key("a"), by, Duration::from_secs(seconds));
        waiting.tell(&key("a"), "no", Duration::from_secs(seconds))
    }

    #[test]
    fn important_pods_come_first_then_older_ones() {
        let mut waiting = Waiting::new(Backoff::SCHEDULER);
        for (name, priority) in [("a", 0), ("b", 5), ("c", 0), ("d", 5)] {
            waiting.put(key(name), pod(name, priority));
        }
        waiting.remove(&key("c"));
        let order: Vec<String> = (0..4).map(|_| next(&mut waiting, 0)).collect();
        assert_eq!(order, ["b", "d", "a", ""]);
    }

    #[test]
    fn a_parked_pod_waits_for_a_change_that_helps_and_its_backoff() {
        let mut waiting = Waiting::new(Backoff::SCHEDULER);
        let (other, configuration) = (pod("other", 0), Configuration::default());
        let wake = |waiting: &mut Waiting, change: &Change<'_>| {
            waiting.wake(change, &configuration);
        };
        waiting.put(key("a"), pod("a", 0));
        assert_eq!(next(&mut waiting, 10), "a");
        assert_eq!(park(&mut waiting, 10), News::First);
        waiting.put(key("a"), pod("a", 0));
        assert_eq!(next(&mut waiting, 100), "", "nothing changed");
        wake(&mut waiting, &Change::PodPlaced(&other));
        assert_eq!(next(&mut waiting, 100), "", "nothing that helps");
        wake(&mut waiting, &Change::PodGone(&other));
        waiting.put(key("lesser"), pod("lesser", -1));
        assert_eq!(next(&mut waiting, 10), "lesser", "backoff lets active pods go first");
        for _ in 0..EARLY_PER_SECOND {
            assert_eq!(next(&mut waiting, 10), "a", "no other pod is active");
            park(&mut waiting, 10);
            wake(&mut waiting, &Change::PodGone(&other));
        }
        assert_eq!(next(&mut waiting, 10), "", "the limit of early attempts is reached");
        assert_eq!(waiting.next_at(), Some(Duration::from_secs(11)));
        assert_eq!(next(&mut waiting, 11), "a");
        assert_eq!(park(&mut waiting, 11), News::None, "already reported");
        wake(&mut waiting, &Change::PodGone(&other));
        assert_eq!(next(&mut waiting, 60), "a", "its backoff is over");
        park(&mut waiting, 60);
        assert_eq!(next(&mut waiting, 359), "");
        assert_eq!(next(&mut waiting, 360), "a", "in case a hint was wrong");
        assert_eq!(park(&mut waiting, 360), News::Again);
    }

    #[test]
    fn who_room_was_made_for_need_not_back_off() {
        let mut waiting = Waiting::new(Backoff::SCHEDULER);
        waiting.put(key("a"), pod("a", 0));
        next(&mut waiting, 10);
        park(&mut waiting, 10);
        waiting.nominate(&key("a"), "n1");
        for (node, wanted) in [("n2", ""), ("n1", "a")] {
            let gone = PodInfo { node: node.to_owned(), ..PodInfo::default() };
            waiting.wake(&Change::PodGone(&gone), &Configuration::default());
            assert_eq!(next(&mut waiting, 10), wanted, "a pod left {node}");
        }
    }
}
