//! The fast rules against a slow model, on clusters that change at random.
//!
//! One [`Cluster`] lives through all events of a seed, so that every counter and remembered result is as old as
//! it can get. Checked on the way: the set of feasible nodes, every node's score, the victims of preemption, and
//! that no queueing hint lets a pod sleep through the change that makes it fit.
//!
//! Not here: volumes and devices, which have rows of their own.

mod model;
pub(crate) mod random;

use std::collections::BTreeMap;

use self::model::{Model, Pod, SERVED_APP, Word};
use self::random::{APPS, NODES, Random};
use crate::place::Cycle;
use crate::plugins::resources_fit::Strategy;
use crate::{Change, Cluster, Labels, Owners, Plugins, PodInfo, Profile, Seen, place, preempt};

const SEEDS: u64 = 16;
const ROUNDS: u64 = 300;

#[test]
fn random_clusters_are_judged_as_by_the_model() {
    let mut cases = BTreeMap::new();
    for seed in 0..SEEDS {
        let (mut both, mut random) = (Both::new(seed % 2 == 1, cases), Random(seed));
        for round in 0..ROUNDS {
            both.at = format!("seed {seed}, round {round}");
            both.change(&mut random);
            both.schedule(random.pod(format!("p{round}")), round);
        }
        cases = both.cases;
    }
    // Dice that never lead to a case would prove nothing about it.
    for case in ["scores differ", "refused", "preempted", "woken in time", "left asleep"] {
        assert!(cases.get(case) > Some(&100), "{cases:?}");
    }
}

struct Both {
    model: Model,
    cluster: Cluster,
    profile: Profile,
    /// With who refused them.
    parked: Vec<(Pod, PodInfo, Plugins)>,
    cases: BTreeMap<Word, usize>,
    at: String,
}

fn label(key: &str, value: &str) -> Labels {
    Labels::from([(key.to_owned(), value.to_owned())])
}

impl Both {
    fn new(packs: bool, cases: BTreeMap<Word, usize>) -> Both {
        let mut cluster = Cluster::default();
        cluster.owners.see("Service", "d", "s", Some(Owners::from_labels(&label("app", SERVED_APP))));
        let fit = if packs { Strategy::MostAllocated } else { Strategy::LeastAllocated };
        let (model, profile) = (Model { packs, ..Model::default() }, Profile { fit, ..Profile::default() });
        Both { model, cluster, profile, parked: Vec::new(), cases, at: String::new() }
    }

    fn change(&mut self, random: &mut Random) {
        match random.below(20) {
            0..5 => {
                let node = random.node();
                let seen = self.cluster.see_node(node.facts());
                self.model.nodes.insert(node.name, node);
                match seen {
                    Seen::New(node) => self.hint(&Change::NodeAdded(&node)),
                    Seen::Changed(before, after) => self.hint(&Change::NodeChanged(&before, &after)),
                    Seen::Same => {}
                }
            }
            5 => {
                let name = random.pick(&NODES);
                self.model.nodes.remove(name);
                self.model.nominees.retain(|pod| pod.node != name);
                if let Some(node) = self.cluster.lose_node(name) {
                    self.hint(&Change::NodeGone(&node));
                }
            }
            6 => {
                let (namespace, team) = (random.pick(&["d", "e"]), random.pick(&["red", "blue"]));
                self.model.teams.insert(namespace, team);
                self.cluster.see_namespace(namespace, Some(&label("team", team)));
                self.hint(&Change::Namespace);
            }
            7 | 8 if !self.model.nominees.is_empty() => {
                let gone = self.model.nominees.remove(0);
                self.cluster.withdraw(&gone.name, gone.node);
                self.hint(&Change::PodGone(&gone.info()));
            }
            _ if self.model.pods.is_empty() => {}
            roll => {
                let pod = self.model.pods.swap_remove(random.below(self.model.pods.len()));
                let before = pod.info();
                self.cluster.take(&before);
                if roll < 17 {
                    return self.hint(&Change::PodGone(&before));
                }
                let after = self.put(Pod { app: random.pick(&APPS), deleting: random.one_in(2), ..pod });
                self.hint(&Change::PodChanged(&before, &after));
            }
        }
    }

    fn schedule(&mut self, pod: Pod, tie: u64) {
        let (info, wanted) = (pod.info(), self.model.scores(&pod));
        let ranking =
            Cycle::new(&info, &mut self.cluster, &self.profile).and_then(|mut cycle| cycle.rank(tie));
        let got = ranking.into_iter().flat_map(|ranking| ranking.slots.into_iter().zip(ranking.scores));
        let got = got.map(|(slot, score)| (self.cluster.nodes.at(slot).unwrap().name.as_str(), score));
        assert_eq!(behind_best(got.collect()), behind_best(wanted.clone()), "{}: {pod:?}", self.at);
        if wanted.values().min() != wanted.values().max() {
            self.count("scores differ");
        }
        match place(&info, &mut self.cluster, &self.profile, tie) {
            Ok(placed) => {
                let (node, score) = wanted.iter().find(|(node, _)| **node == placed.node).unwrap();
                assert_eq!(Some(score), wanted.values().max(), "{}", self.at);
                let placed = self.put(Pod { node, ..pod });
                self.hint(&Change::PodPlaced(&placed));
            }
            Err(mut why) => {
                self.count("refused");
                let Some(found) = preempt(&info, &mut self.cluster, &self.profile, &mut why, tie) else {
                    let is_lesser = |other: &Pod| other.priority < pod.priority;
                    let could = self.model.nodes.keys().any(|node| self.fits_without(&pod, node, is_lesser));
                    // Nobody is preempted so that a pod may begin its group anew.
                    assert!(!could || !pod.towards.is_empty(), "{}: {why}", self.at);
                    self.parked.insert(0, (pod, info, why.by));
                    return self.parked.truncate(6);
                };
                self.count("preempted");
                let node = self.model.nodes[found.node.as_str()].name;
                let goes = |other: &Pod| found.victims.iter().any(|victim| victim.name == other.name);
                assert!(self.fits_without(&pod, node, goes), "{}: too few victims", self.at);
                for spared in &found.victims {
                    let is_needed =
                        !self.fits_without(&pod, node, |one| goes(one) && one.name != spared.name);
                    assert!(is_needed && spared.priority() < pod.priority, "{}: {}", self.at, spared.name);
                }
                self.cluster.nominate(info.into(), node);
                self.model.nominees.push(Pod { node, ..pod });
            }
        }
    }

    /// As the scheduler does: who is woken is tried again, and parked anew if that was in vain.
    fn hint(&mut self, change: &Change<'_>) {
        for (pod, info, by) in std::mem::take(&mut self.parked) {
            let is_asked = by.is_empty() || by.intersects(change.concerns());
            if is_asked && by.are_helped_by(&info, change, &self.profile) {
                match place(&info, &mut self.cluster, &self.profile, 0) {
                    Ok(_) => self.count("woken in time"),
                    Err(why) => self.parked.push((pod, info, why.by)),
                }
                continue;
            }
            let fits = self.model.nodes.values().any(|node| self.model.fits(&pod, node));
            assert!(!fits, "{}: {pod:?} was not requeued after {change:?}", self.at);
            self.count("left asleep");
            self.parked.push((pod, info, by));
        }
    }

    fn fits_without(&self, pod: &Pod, node: Word, goes: impl Fn(&Pod) -> bool) -> bool {
        let mut model = self.model.clone();
        model.pods.retain(|other| other.node != node || !goes(other));
        model.fits(pod, &model.nodes[node])
    }
    fn put(&mut self, pod: Pod) -> PodInfo {
        let info = pod.info();
        self.cluster.put(info.clone().into());
        self.model.pods.push(pod);
        info
    }
    fn count(&mut self, case: Word) {
        *self.cases.entry(case).or_default() += 1;
    }
}

/// The fast rules leave out what adds the same to every node.
fn behind_best(scores: BTreeMap<&str, i64>) -> BTreeMap<&str, i64> {
    let best = scores.values().copied().max().unwrap_or(0);
    scores.into_iter().map(|(node, score)| (node, best - score)).collect()
}
