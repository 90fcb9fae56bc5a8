//! What the rules said about recent pods on each node, so that the next pod of the same kind need not ask.
//!
//! A result holds until the node changes. Placing thousands of equal pods then costs a look at the one or two
//! nodes that changed since the last, and a pass over numbers.

use std::sync::Arc;

use crate::model::{Needs, NodeInfo, PodInfo};
use crate::plugins::default_preemption::Trialled;
use crate::plugins::{
    Ask, Plugin, Refusal, balanced_allocation, filter, image_locality, node_affinity, resources_fit,
    taint_toleration,
};

/// Kinds of pods remembered per cluster, at 24 bytes a node each.
const KINDS: usize = 16;

/// What one node is to one pod.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cell {
    /// 0 for a node that fits, `ABSENT` for a slot without one, else the refusal's number.
    refusal: u16,
    /// Taints that the pod would rather not have.
    pub disliked: i16,
    /// Weights of the node affinity's preferences.
    pub preference: i32,
    /// The other scores about this node alone, weighed.
    pub score: i64,
}

const ABSENT: u16 = u16::MAX;

#[derive(Debug, Default)]
pub(crate) struct Results {
    kinds: Vec<Kind>,
    uses: u64,
}

#[derive(Debug)]
pub(crate) struct Kind {
    needs: Arc<Needs>,
    scheduler: String,
    cells: Vec<Cell>,
    refusals: Vec<(Plugin, Refusal)>,
    /// Who would have to leave, by slot, where that was tried out.
    trials: Vec<Option<Trialled>>,
    /// On some node `disliked` or `preference` was not 0.
    pub has_preferences: bool,
    /// Changes of nodes and images that are taken into account.
    seen: u64,
    images_seen: u64,
    last_used: u64,
}

impl Results {
    /// False for a pod like no other: volumes change without the node, and a nominee alone may have its room.
    pub fn hold_for(pod: &PodInfo) -> bool {
        pod.needs.claims.is_empty() && pod.nominated.is_empty()
    }
    /// Up to date with all nodes.
    pub fn of(&mut self, ask: &Ask<'_>) -> &Kind {
        self.known(ask)
    }
    /// What preemption found out about pods of this kind, where nothing changed since.
    pub fn trials(&mut self, ask: &Ask<'_>) -> &mut [Option<Trialled>] {
        let trials = &mut self.known(ask).trials;
        trials.resize(ask.nodes.slots(), None);
        trials
    }
    fn known(&mut self, ask: &Ask<'_>) -> &mut Kind {
        self.uses += 1;
        let needs = &ask.pod.needs;
        let is_same = |kind: &Kind| {
            (Arc::ptr_eq(&kind.needs, needs) || *kind.needs == **needs)
                && kind.scheduler == ask.profile.scheduler
        };
        let at = match self.kinds.iter().position(is_same) {
            Some(at) => at,
            None => {
                if self.kinds.len() == KINDS {
                    let oldest = self.kinds.iter().enumerate().min_by_key(|(_, kind)| kind.last_used);
                    let oldest = oldest.map_or(0, |(at, _)| at);
                    self.kinds.swap_remove(oldest);
                }
                self.kinds.push(Kind::new(ask));
                self.kinds.len() - 1
            }
        };
        let kind = &mut self.kinds[at];
        kind.last_used = self.uses;
        kind.catch_up(ask);
        kind
    }
    pub fn forget(&mut self) {
        self.kinds.clear();
    }
}

impl Kind {
    /// For one use, of `only` these slots or of all.
    pub fn once(ask: &Ask<'_>, only: Option<&[usize]>) -> Kind {
        let mut kind = Kind::new(ask);
        match only {
            None => kind.catch_up(ask),
            Some(slots) => {
                kind.cells.resize(ask.nodes.slots(), Cell { refusal: ABSENT, ..Cell::default() });
                slots.iter().for_each(|slot| kind.look(ask, *slot));
            }
        }
        kind
    }

    fn new(ask: &Ask<'_>) -> Kind {
        Kind {
            needs: ask.pod.needs.clone(),
            scheduler: ask.profile.scheduler.clone(),
            cells: Vec::new(),
            refusals: Vec::new(),
            trials: Vec::new(),
            has_preferences: false,
            seen: 0,
            images_seen: ask.nodes.images_moved,
            last_used: 0,
        }
    }

    fn catch_up(&mut self, ask: &Ask<'_>) {
        let nodes = ask.nodes;
        let images_moved = self.images_seen != nodes.images_moved && !self.needs.images.is_empty();
        let first = self.cells.is_empty();
        self.cells.resize(nodes.slots(), Cell { refusal: ABSENT, ..Cell::default() });
        match nodes.changed_since(self.seen) {
            Some(slots) if !first && !images_moved => slots.for_each(|slot| self.look(ask, slot)),
            _ => {
                self.refusals.clear();
                self.trials.clear();
                (0..nodes.slots()).for_each(|slot| self.look(ask, slot));
            }
        }
        (self.seen, self.images_seen) = (nodes.changes(), nodes.images_moved);
    }
    fn look(&mut self, ask: &Ask<'_>, slot: usize) {
        if let Some(trial) = self.trials.get_mut(slot) {
            *trial = None;
        }
        self.cells[slot] = match ask.nodes.at(slot).map(|node| judge(ask, node)) {
            None => Cell { refusal: ABSENT, ..Cell::default() },
            Some(Ok(cell)) => {
                self.has_preferences |= cell.disliked != 0 || cell.preference != 0;
                cell
            }
            Some(Err(refusal)) => Cell { refusal: self.number(refusal), ..Cell::default() },
        };
    }
    /// Refusals are few and often the same.
    fn number(&mut self, refusal: (Plugin, Refusal)) -> u16 {
        let at = self.refusals.iter().position(|known| *known == refusal).unwrap_or_else(|| {
            self.refusals.push(refusal);
            self.refusals.len() - 1
        });
        // More different ones than fit would need as many extended resources; they then share a text.
        u16::try_from(at + 1).unwrap_or(ABSENT - 1).min(ABSENT - 1)
    }

    /// The slots of the nodes that no rule refuses.
    pub fn fitting(&self) -> Vec<usize> {
        let mut slots = Vec::with_capacity(self.cells.len());
        slots.extend(
            self.cells.iter().enumerate().filter(|(_, cell)| cell.refusal == 0).map(|(slot, _)| slot),
        );
        slots
    }
    pub fn cell(&self, slot: usize) -> &Cell {
        &self.cells[slot]
    }
    /// Every refusal with the slots it holds for.
    pub fn refused(&self) -> impl Iterator<Item = (&(Plugin, Refusal), Vec<usize>)> {
        let mut slots = vec![Vec::new(); self.refusals.len()];
        for (slot, cell) in
            self.cells.iter().enumerate().filter(|(_, cell)| !matches!(cell.refusal, 0 | ABSENT))
        {
            slots[usize::from(cell.refusal) - 1].push(slot);
        }
        self.refusals.iter().zip(slots).filter(|(_, slots)| !slots.is_empty())
    }
}

/// The rules about this one node, asked.
fn judge(ask: &Ask<'_>, node: &NodeInfo) -> Result<Cell, (Plugin, Refusal)> {
    // Room that is made for pods at least as important is not free: with them, and should they not come,
    // without them.
    if let Some(crowded) = with_nominees(ask, node) {
        filter(ask, &crowded)?;
    }
    filter(ask, node)?;
    let weigh = |plugin: Plugin, score: fn(&Ask<'_>, &NodeInfo) -> i64| match ask.profile.weight(plugin) {
        0 => 0,
        weight => weight * score(ask, node),
    };
    let narrow = |value: i64| i32::try_from(value).unwrap_or(i32::MAX);
    Ok(Cell {
        refusal: 0,
        disliked: i16::try_from(taint_toleration::disliked(ask.pod, node)).unwrap_or(i16::MAX),
        preference: narrow(node_affinity::preference(ask, node)),
        score: weigh(Plugin::NodeResourcesFit, resources_fit::score)
            + weigh(Plugin::NodeResourcesBalancedAllocation, balanced_allocation::score)
            + weigh(Plugin::ImageLocality, image_locality::score),
    })
}

/// The node as if those were there that others make room for; `None` when there are none to respect.
pub(crate) fn with_nominees(ask: &Ask<'_>, node: &NodeInfo) -> Option<NodeInfo> {
    let respected = || nominees(ask, node);
    respected().next()?;
    let mut crowded = node.clone();
    respected().for_each(|pod| crowded.add(pod.clone()));
    Some(crowded)
}
pub(crate) fn nominees<'a>(
    ask: &Ask<'a>,
    node: &'a NodeInfo,
) -> impl Iterator<Item = &'a Arc<PodInfo>> + use<'a> {
    let pod = ask.pod;
    node.nominees.iter().filter(move |other| other.priority() >= pod.priority() && other.uid != pod.uid)
}
