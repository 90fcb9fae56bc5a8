//! What waits to be written, and whose turn it is.
//!
//! A batch takes groups in turn, each up to a cap, so that a tenant with a long backlog costs its neighbours one
//! short batch and not the backlog. Order is kept within a group; between groups there is none.

use std::collections::{HashMap, VecDeque};

use crate::frame::{self, GroupId};
use crate::log::Work;

/// Bytes written between two syncs, about. More would make the first in line wait for strangers.
pub(crate) const BATCH_BYTES: usize = 4 << 20;
/// Bytes of one group in one batch, and one frame more: about what a disk writes in the time a sync takes anyway.
const TURN_BYTES: usize = 512 << 10;

#[derive(Default)]
pub(crate) struct Queue {
    waiting: HashMap<GroupId, VecDeque<Work>>,
    /// The groups in `waiting`, the next one first.
    turns: VecDeque<GroupId>,
    /// The group that had the last batch to itself, if one had.
    alone: Option<GroupId>,
    /// Whether the last batch left something behind.
    backlog: bool,
}

impl Queue {
    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    pub(crate) fn push(&mut self, group: GroupId, work: Work) {
        let waiting = self.waiting.entry(group).or_default();
        if waiting.is_empty() {
            self.turns.push_back(group);
        }
        waiting.push_back(work);
    }

    /// Whether it pays to let the next batch fill: several groups are writing, and none is behind. A group that is
    /// alone gathers its entries itself, and would wait for nobody.
    pub(crate) fn expects_more(&self) -> bool {
        !self.backlog && self.turns.iter().any(|group| Some(*group) != self.alone)
    }

    /// The next batch: at most one turn of each group.
    pub(crate) fn take_batch(&mut self) -> Vec<Work> {
        self.alone = self.turns.front().copied().filter(|_| self.turns.len() == 1);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for _ in 0..self.turns.len() {
            let Some(group) = self.turns.pop_front() else { break };
            let mut waiting = self.waiting.remove(&group).unwrap_or_default();
            bytes += take_turn(&mut waiting, &mut batch);
            if !waiting.is_empty() {
                self.waiting.insert(group, waiting);
                self.turns.push_back(group);
            }
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        self.backlog = !self.is_empty();
        batch
    }

    /// All that waits, batch by batch.
    pub(crate) fn take_all(&mut self) -> Vec<Vec<Work>> {
        std::iter::from_fn(|| (!self.is_empty()).then(|| self.take_batch())).collect()
    }
}

/// Moves one group's turn into `batch`; returns its bytes. Work that is split is done when its last frame is.
fn take_turn(waiting: &mut VecDeque<Work>, batch: &mut Vec<Work>) -> usize {
    let mut bytes = 0;
    while bytes < TURN_BYTES
        && let Some(mut work) = waiting.pop_front()
    {
        let mut taken = 0;
        while taken < work.drafts.len() && bytes < TURN_BYTES {
            bytes += frame::size_of(work.drafts[taken].body.len());
            taken += 1;
        }
        if taken < work.drafts.len() {
            waiting.push_front(Work { drafts: work.drafts.split_off(taken), done: work.done.take() });
        }
        batch.push(work);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Kind;
    use crate::log::Draft;

    /// Queues `frames` of 256 KiB, half a turn each, for the group that a letter names.
    fn push(queue: &mut Queue, letter: char, frames: u64) {
        let group = GroupId([letter as u8; 16]);
        let draft = |index| {
            let body = vec![0; TURN_BYTES / 2].into();
            Draft { kind: Kind::Entry, group, term: 1, index, body, record: None }
        };
        queue.push(group, Work { drafts: (0..frames).map(draft).collect(), done: Some(Box::new(drop)) });
    }

    /// A letter per frame, and a full stop where somebody is told.
    fn check(queued: &[(char, u64)], expected: &[&str]) {
        let mut queue = Queue::default();
        queued.iter().for_each(|(letter, frames)| push(&mut queue, *letter, *frames));
        let show = |work: &Work| -> String {
            let letters = work.drafts.iter().map(|draft| char::from(draft.group.0[0]));
            letters.chain(work.done.is_some().then_some('.')).collect()
        };
        let batches: Vec<String> =
            queue.take_all().iter().map(|batch| batch.iter().map(show).collect()).collect();
        assert_eq!(batches, expected);
    }

    #[test]
    fn a_batch_takes_groups_in_turn_each_up_to_its_cap() {
        check(&[('a', 1), ('b', 1), ('a', 1)], &["a.a.b."]);
        check(&[('a', 5), ('b', 1)], &["aab.", "aa", "a."]);
        check(&[('a', 3), ('a', 0), ('b', 3)], &["aabb", "a..b."]);
        // Who found the batch full is first in the next.
        let many: Vec<_> = ('a'..='i').map(|letter| (letter, if letter == 'a' { 3 } else { 2 })).collect();
        check(&many, &["aabb.cc.dd.ee.ff.gg.hh.", "ii.a."]);
    }

    #[test]
    fn neither_a_lone_writer_nor_a_backlog_waits_for_more() {
        for (before, next, expected) in
            [(('a', 1), 'a', false), (('a', 1), 'b', true), (('a', 3), 'b', false)]
        {
            let mut queue = Queue::default();
            push(&mut queue, before.0, before.1);
            queue.take_batch();
            push(&mut queue, next, 1);
            assert_eq!(queue.expects_more(), expected, "{next} after {before:?}");
        }
    }
}
