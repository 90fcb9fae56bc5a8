//! Who is worked on and who waits: the seats of one cluster's levels.
//!
//! A seat that is free goes to the flow that holds the fewest, and among equals to the one whose last turn is
//! longest ago. Whoever sends slow or many requests holds seats, and so waits behind those who hold none. Upstream
//! deals flows onto a fixed number of queues, so that queues cost a bounded amount; here a queue exists while
//! somebody is in it, and each flow has its own.
//!
//! Levels lend one another what they do not need, at once and without a timer: what is above a level's own least
//! share is a common pool. A level that has less than its nominal share comes before all who have more, so what was
//! lent comes back as soon as a borrower is done.
//!
//! Not here: which level and flow a request belongs to (`rules`), time.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use super::rules::{Level, Limits};

/// A request's place. Names, not positions: rules change while requests are worked on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    pub level: Arc<str>,
    /// A hash: two flows that share one also share a turn, which harms nobody who does not choose both.
    pub flow: u64,
    /// Seats it takes.
    pub width: u32,
}

/// Why a request is not even let in to wait. Upstream's labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Full {
    Seats,
    Queue,
}

/// `T` is what a waiter is told through.
#[derive(Debug)]
pub struct Seats<T> {
    /// Levels on which something goes on.
    levels: HashMap<Arc<str>, Busy<T>>,
    /// What levels lend in all.
    lendable: u32,
    turns: u64,
}

#[derive(Debug)]
struct Busy<T> {
    limits: Limits,
    taken: u32,
    waiting: usize,
    flows: HashMap<u64, Flow<T>>,
    /// Flows with somebody waiting: seats held, last turn, flow.
    order: BTreeSet<(u32, u64, u64)>,
}

#[derive(Debug)]
struct Flow<T> {
    held: u32,
    last_turn: u64,
    queue: VecDeque<Waiter<T>>,
}

#[derive(Debug)]
struct Waiter<T> {
    number: u64,
    width: u32,
    tell: T,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Entered {
    Seated,
    /// Under this number, behind this many of its flow.
    Waits {
        number: u64,
        behind: usize,
    },
    Refused(Full),
}

impl<T> Default for Seats<T> {
    fn default() -> Seats<T> {
        Seats { levels: HashMap::new(), lendable: 0, turns: 0 }
    }
}

impl<T> Seats<T> {
    /// Takes seats if there are any, else waits if there is room. `tell` is made only for who waits.
    pub fn enter(
        &mut self,
        level: &Level,
        lendable: u32,
        place: &Place,
        tell: impl FnOnce() -> T,
    ) -> Entered {
        self.lendable = lendable;
        let busy = self.levels.entry(level.name.clone()).or_insert_with(|| Busy::new(level.limits));
        busy.limits = level.limits;
        if level.limits.exempt || (busy.waiting == 0 && self.may_take(&level.name, place.width)) {
            self.take(&level.name, place.flow, place.width);
            return Entered::Seated;
        }
        let Some(busy) = self.levels.get_mut(&level.name) else { return Entered::Refused(Full::Seats) };
        let Some(queue) = busy.limits.queue else {
            self.forget_idle(&level.name);
            return Entered::Refused(Full::Seats);
        };
        let behind = busy.flows.get(&place.flow).map_or(0, |flow| flow.queue.len());
        if busy.waiting >= queue.waiting || behind >= queue.waiting_per_flow {
            self.forget_idle(&level.name);
            return Entered::Refused(Full::Queue);
        }
        self.turns += 1;
        let number = self.turns;
        let flow = busy.flows.entry(place.flow).or_insert_with(|| Flow {
            held: 0,
            last_turn: number,
            queue: VecDeque::new(),
        });
        flow.queue.push_back(Waiter { number, width: place.width, tell: tell() });
        busy.waiting += 1;
        busy.order.insert((flow.held, flow.last_turn, place.flow));
        Entered::Waits { number, behind }
    }

    /// Gives seats back. Who is next is told by [`Seats::next`].
    pub fn leave(&mut self, place: &Place) {
        if let Some(busy) = self.levels.get_mut(&place.level) {
            busy.taken = busy.taken.saturating_sub(place.width);
            busy.hold(place.flow, |held| held.saturating_sub(place.width));
        }
        self.forget_idle(&place.level);
    }

    /// No longer waits. Nothing happens if its turn has come in between.
    pub fn give_up(&mut self, place: &Place, number: u64) {
        let Some(busy) = self.levels.get_mut(&place.level) else { return };
        let Some(flow) = busy.flows.get_mut(&place.flow) else { return };
        let Some(at) = flow.queue.iter().position(|waiter| waiter.number == number) else { return };
        flow.queue.remove(at);
        busy.waiting -= 1;
        if flow.queue.is_empty() {
            busy.order.remove(&(flow.held, flow.last_turn, place.flow));
            busy.hold(place.flow, |held| held);
        }
        self.forget_idle(&place.level);
    }

    /// Seats whoever is next, if there is room. To be asked again until there is nobody.
    pub fn next(&mut self) -> Option<(Place, T)> {
        let waiting = self.levels.iter().filter_map(|(name, busy)| Some((name, busy, busy.next_width()?)));
        let mut best: Option<(f64, Arc<str>)> = None;
        // Somebody who lacks part of their own share comes before all who would borrow it.
        let mut claimed = false;
        for (name, busy, width) in waiting {
            let load = f64::from(busy.taken + width) / f64::from(busy.limits.nominal.max(1));
            if !self.may_take(name, width) {
                claimed |= load <= 1.0;
            } else if best.as_ref().is_none_or(|(least, _)| load < *least) {
                best = Some((load, name.clone()));
            }
        }
        let (load, name) = best?;
        if claimed && load > 1.0 {
            return None;
        }
        let busy = self.levels.get_mut(&name)?;
        let (_, _, id) = busy.order.pop_first()?;
        let flow = busy.flows.get_mut(&id)?;
        let waiter = flow.queue.pop_front()?;
        self.turns += 1;
        flow.last_turn = self.turns;
        busy.waiting -= 1;
        if !flow.queue.is_empty() {
            busy.order.insert((flow.held, flow.last_turn, id));
        }
        self.take(&name, id, waiter.width);
        Some((Place { level: name, flow: id, width: waiter.width }, waiter.tell))
    }

    /// Whether this many seats are free for `level`: of its own, or lent by others.
    fn may_take(&self, level: &Arc<str>, width: u32) -> bool {
        let Some(busy) = self.levels.get(level) else { return false };
        let wanted = busy.taken.saturating_add(width);
        // A request that is wider than its level's limits goes when it is alone.
        if wanted > busy.limits.most && busy.taken > 0 {
            return false;
        }
        let above = |busy: &Busy<T>, taken: u32| taken.saturating_sub(busy.limits.least);
        if above(busy, wanted) == 0 {
            return true;
        }
        let lent: u32 = self.levels.values().map(|busy| above(busy, busy.taken)).sum();
        let more = above(busy, wanted) - above(busy, busy.taken);
        lent.saturating_add(more) <= self.lendable
    }

    fn take(&mut self, level: &Arc<str>, flow: u64, width: u32) {
        let Some(busy) = self.levels.get_mut(level) else { return };
        busy.taken = busy.taken.saturating_add(width);
        busy.hold(flow, |held| held.saturating_add(width));
    }

    fn forget_idle(&mut self, level: &Arc<str>) {
        if self.levels.get(level).is_some_and(|busy| busy.taken == 0 && busy.waiting == 0) {
            self.levels.remove(level);
        }
    }

    /// Seats that `level` could have now if nobody else asked for more.
    pub fn current_limit(&self, level: &Level, lendable: u32) -> u32 {
        let limits = level.limits;
        let others = self.levels.iter().filter(|(name, _)| **name != level.name);
        let lent: u32 = others.map(|(_, busy)| busy.taken.saturating_sub(busy.limits.least)).sum();
        (limits.least + lendable.saturating_sub(lent)).min(limits.most)
    }

    #[cfg(test)]
    fn is_idle(&self) -> bool {
        self.levels.is_empty()
    }
}

impl<T> Busy<T> {
    fn new(limits: Limits) -> Busy<T> {
        Busy { limits, taken: 0, waiting: 0, flows: HashMap::new(), order: BTreeSet::new() }
    }

    fn next_width(&self) -> Option<u32> {
        let (_, _, flow) = self.order.first()?;
        Some(self.flows.get(flow)?.queue.front()?.width)
    }

    /// Changes what a flow holds, and its place in the order with it; forgets it when nothing is left.
    fn hold(&mut self, id: u64, change: impl FnOnce(u32) -> u32) {
        let flow =
            self.flows.entry(id).or_insert_with(|| Flow { held: 0, last_turn: 0, queue: VecDeque::new() });
        let before = flow.held;
        flow.held = change(before);
        if !flow.queue.is_empty() {
            self.order.remove(&(before, flow.last_turn, id));
            self.order.insert((flow.held, flow.last_turn, id));
        } else if flow.held == 0 {
            self.flows.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::rules::Queue;
    use super::*;

    fn level(name: &str, nominal: u32, least: u32, most: u32, waiting: usize) -> Level {
        let queue =
            (waiting > 0).then_some(Queue { waiting, waiting_per_flow: waiting / 2, widest: nominal });
        Level { name: name.into(), limits: Limits { exempt: false, nominal, least, most, queue } }
    }

    /// Seats under test: requests are told apart by a word.
    struct Hall {
        seats: Seats<&'static str>,
        levels: Vec<Level>,
    }

    impl Hall {
        fn new(levels: Vec<Level>) -> Hall {
            Hall { seats: Seats::default(), levels }
        }
        fn place(&self, level: &str, flow: u64, width: u32) -> Place {
            Place { level: level.into(), flow, width }
        }
        fn enter(&mut self, word: &'static str, level: &str, flow: u64, width: u32) -> Entered {
            let lendable = self.levels.iter().map(|level| level.limits.nominal - level.limits.least).sum();
            let place = self.place(level, flow, width);
            let level = self.levels.iter().find(|one| *one.name == *level).unwrap();
            self.seats.enter(level, lendable, &place, || word)
        }
        fn leave(&mut self, level: &str, flow: u64, width: u32) -> Vec<&'static str> {
            let place = self.place(level, flow, width);
            self.seats.leave(&place);
            std::iter::from_fn(|| self.seats.next()).map(|(_, word)| word).collect()
        }
    }

    #[test]
    fn who_holds_least_is_next() {
        let mut hall = Hall::new(vec![level("a", 3, 3, 3, 10)]);
        for _ in 0..3 {
            assert_eq!(hall.enter("", "a", 1, 1), Entered::Seated);
        }
        for (word, flow) in [("greedy 1", 1), ("greedy 2", 1), ("modest 1", 2), ("modest 2", 2), ("late", 3)]
        {
            assert!(matches!(hall.enter(word, "a", flow, 1), Entered::Waits { .. }), "{word}");
        }
        let order: Vec<_> = (0..3).flat_map(|_| hall.leave("a", 1, 1)).collect();
        // Greedy held two when the first of its seats went on, modest and late none.
        assert_eq!(order, ["modest 1", "late", "greedy 1"]);
        assert_eq!(hall.leave("a", 2, 1), ["modest 2"]);
        assert_eq!(hall.leave("a", 1, 1), ["greedy 2"]);
        for flow in [1, 2, 3] {
            assert!(hall.leave("a", flow, 1).is_empty());
        }
        assert!(hall.seats.is_idle(), "{:?}", hall.seats);
    }

    #[test]
    fn what_is_lent_comes_back_first() {
        let mut hall = Hall::new(vec![level("lends", 4, 1, 100, 10), level("borrows", 2, 2, 100, 10)]);
        for _ in 0..5 {
            assert_eq!(hall.enter("", "borrows", 1, 1), Entered::Seated);
        }
        assert!(matches!(hall.enter("more", "borrows", 1, 1), Entered::Waits { .. }), "one is never lent");
        assert_eq!(hall.enter("", "lends", 2, 1), Entered::Seated);
        assert!(matches!(hall.enter("back", "lends", 2, 1), Entered::Waits { .. }));
        assert_eq!(hall.leave("borrows", 1, 1), ["back"]);
        assert_eq!(hall.leave("borrows", 1, 1), ["more"]);
    }

    #[test]
    fn a_wide_request_gets_its_seats_in_the_end() {
        let mut hall = Hall::new(vec![level("a", 3, 3, 3, 10)]);
        for _ in 0..3 {
            hall.enter("", "a", 1, 1);
        }
        hall.enter("wide", "a", 2, 3);
        hall.enter("narrow", "a", 3, 1);
        assert!(hall.leave("a", 1, 1).is_empty(), "narrow ones do not overtake it");
        assert!(hall.leave("a", 1, 1).is_empty());
        assert_eq!(hall.leave("a", 1, 1), ["wide"]);
        assert_eq!(hall.leave("a", 2, 3), ["narrow"]);
    }

    #[test]
    fn rooms_are_bounded() {
        let mut hall = Hall::new(vec![level("queues", 1, 1, 1, 4), level("refuses", 1, 1, 1, 0)]);
        assert_eq!(hall.enter("", "refuses", 1, 1), Entered::Seated);
        assert_eq!(hall.enter("", "refuses", 2, 1), Entered::Refused(Full::Seats));
        assert_eq!(hall.enter("", "queues", 1, 1), Entered::Seated);
        let first = hall.enter("a", "queues", 1, 1);
        let Entered::Waits { number, behind: 0 } = first else { panic!("{first:?}") };
        assert!(matches!(hall.enter("b", "queues", 1, 1), Entered::Waits { behind: 1, .. }));
        assert_eq!(hall.enter("c", "queues", 1, 1), Entered::Refused(Full::Queue), "two of a flow");
        hall.seats.give_up(&hall.place("queues", 1, 1), number);
        assert!(matches!(hall.enter("d", "queues", 1, 1), Entered::Waits { behind: 1, .. }), "one gave up");
        for flow in [2, 3] {
            assert!(matches!(hall.enter("", "queues", flow, 1), Entered::Waits { .. }));
        }
        assert_eq!(hall.enter("", "queues", 4, 1), Entered::Refused(Full::Queue), "four in all");
    }

    #[test]
    fn exempt_ones_take_what_they_like() {
        let exempt = Limits { exempt: true, nominal: 0, least: 0, most: u32::MAX, queue: None };
        let mut hall =
            Hall::new(vec![Level { name: "exempt".into(), limits: exempt }, level("a", 2, 1, 2, 4)]);
        for _ in 0..100 {
            assert_eq!(hall.enter("", "exempt", 1, 1), Entered::Seated);
        }
        assert_eq!(hall.enter("", "a", 1, 1), Entered::Seated, "a level always keeps its minimum seats");
        assert!(matches!(hall.enter("", "a", 1, 1), Entered::Waits { .. }));
    }
}
