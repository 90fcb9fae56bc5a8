//! Topology domains as small numbers: which value of a label key each node has.

use std::collections::HashMap;

use crate::model::Labels;

/// By node slot, 0 for a node without the label.
pub(crate) type Domain = u32;

/// Numbers by domain.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally(Vec<i64>);

impl Tally {
    pub fn at(&self, domain: Domain) -> i64 {
        self.0.get(domain as usize).copied().unwrap_or(0)
    }
    /// Nothing is counted where there is no domain.
    pub fn add(&mut self, domain: Domain, amount: i64) {
        if domain == 0 {
            return;
        }
        let domain = domain as usize;
        if self.0.len() <= domain {
            self.0.resize(domain + 1, 0);
        }
        self.0[domain] += amount;
    }
    /// Adds the other `times` over.
    pub fn add_all(&mut self, other: &Tally, times: i64) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(sum, amount)| *sum += amount * times);
    }
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|amount| *amount == 0)
    }
    /// Every domain that may have a number, beginning with 1.
    pub fn domains(&self) -> impl Iterator<Item = Domain> {
        1..self.0.len() as Domain
    }
}

/// The label keys that somebody asks about. Others cost nothing.
#[derive(Debug, Default)]
pub(crate) struct Topology {
    keys: Vec<Key>,
    by_name: HashMap<String, usize>,
}

#[derive(Debug, Default)]
struct Key {
    name: String,
    users: usize,
    /// With how many nodes are in each: a domain without nodes gives its number back.
    domains: HashMap<String, (Domain, usize)>,
    free: Vec<Domain>,
    of_slot: Vec<Domain>,
}

impl Topology {
    /// The number of a key, which counts as used until [`Topology::release`].
    pub fn hold<'a>(&mut self, name: &str, nodes: impl Iterator<Item = (usize, &'a Labels)>) -> usize {
        if let Some(at) = self.by_name.get(name) {
            self.keys[*at].users += 1;
            return *at;
        }
        let at = self.keys.iter().position(|key| key.users == 0).unwrap_or(self.keys.len());
        if at == self.keys.len() {
            self.keys.push(Key::default());
        }
        let mut key = Key { name: name.to_owned(), users: 1, ..Key::default() };
        nodes.for_each(|(slot, labels)| key.enter(slot, labels));
        self.by_name.insert(name.to_owned(), at);
        self.keys[at] = key;
        at
    }
    pub fn release(&mut self, at: usize) {
        let key = &mut self.keys[at];
        key.users -= 1;
        if key.users == 0 {
            self.by_name.remove(&key.name);
            *key = Key::default();
        }
    }
    pub fn enter(&mut self, slot: usize, labels: &Labels) {
        self.keys.iter_mut().filter(|key| key.users > 0).for_each(|key| key.enter(slot, labels));
    }
    pub fn leave(&mut self, slot: usize, labels: &Labels) {
        self.keys.iter_mut().filter(|key| key.users > 0).for_each(|key| key.leave(slot, labels));
    }
    /// By slot; slots beyond the end have none.
    pub fn domains(&self, key: usize) -> &[Domain] {
        &self.keys[key].of_slot
    }
    pub fn domain(&self, key: usize, slot: usize) -> Domain {
        self.keys[key].of_slot.get(slot).copied().unwrap_or(0)
    }
}

impl Key {
    fn enter(&mut self, slot: usize, labels: &Labels) {
        let Some(value) = labels.get(&self.name) else { return };
        let domain = match self.domains.get_mut(value) {
            Some((domain, nodes)) => {
                *nodes += 1;
                *domain
            }
            None => {
                let next = self.domains.len() as Domain + 1;
                let domain = self.free.pop().unwrap_or(next);
                self.domains.insert(value.clone(), (domain, 1));
                domain
            }
        };
        if self.of_slot.len() <= slot {
            self.of_slot.resize(slot + 1, 0);
        }
        self.of_slot[slot] = domain;
    }
    fn leave(&mut self, slot: usize, labels: &Labels) {
        let Some(value) = labels.get(&self.name) else { return };
        if let Some(domain) = self.of_slot.get_mut(slot) {
            *domain = 0;
        }
        let Some((domain, nodes)) = self.domains.get_mut(value) else { return };
        *nodes -= 1;
        if *nodes == 0 {
            self.free.push(*domain);
            self.domains.remove(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_given_back_and_never_shared() {
        let labels = |zone: &str| Labels::from([("zone".to_owned(), zone.to_owned())]);
        let mut topology = Topology::default();
        let zone = topology.hold("zone", std::iter::empty());
        for (slot, value) in ["a", "b", "a", "c"].into_iter().enumerate() {
            topology.enter(slot, &labels(value));
        }
        let numbers =
            |topology: &Topology| (0..5).map(|slot| topology.domain(zone, slot)).collect::<Vec<_>>();
        assert_eq!(numbers(&topology), [1, 2, 1, 3, 0]);
        topology.leave(1, &labels("b"));
        topology.leave(0, &labels("a"));
        topology.enter(0, &labels("d"));
        topology.enter(1, &labels("e"));
        assert_eq!(numbers(&topology), [2, 4, 1, 3, 0]);
        topology.release(zone);
        assert_eq!(numbers(&topology), [0; 5]);
    }
}
