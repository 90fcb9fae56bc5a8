//! Finds devices for all of a pod's claims on one node, by backtracking.
//!
//! Requests are served in their order, alternatives and devices are tried in theirs, and the first complete
//! assignment wins. The problem is NP-hard and a tenant writes it, so all work is counted in [`Steps`]: upstream
//! has a timeout in that place, which would make the answer depend on the neighbours' load.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use api_machinery::Quantity;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};

use super::pool::{Counters, Device, Pool, PoolId, State};
use super::request::{Alternative, Selectors, title};
use super::{Devices, Usage, allocation};
use crate::model::NodeFacts;

/// A step is a comparison of two devices, or a unit of CEL's cost: twice the dearest selector there may be.
pub(crate) const STEPS_PER_NODE: usize = 2_000_000;
/// On all nodes together: enough to ask two selectors about each of 40,000 devices with a dozen attributes.
const STEPS_PER_POD: usize = 10_000_000;
/// What the API allows in one allocation.
const DEVICES_PER_CLAIM: usize = 32;
/// The search recurses once for each.
const DEVICES_PER_POD: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// Not on this node, in upstream's words.
    Refused(&'static str),
    /// Somebody's mistake, which trying other nodes would only hide.
    Error(String),
}

/// Work that may still be done.
#[derive(Debug)]
pub(super) struct Steps(usize);

impl Steps {
    pub fn take(&mut self, steps: usize) -> Result<(), Failure> {
        self.0 = self.0.saturating_sub(steps);
        if self.0 == 0 { Err(Failure::Refused("timed out trying to allocate devices")) } else { Ok(()) }
    }
}

/// The unallocated claims of one pod, ready to be tried on node after node.
#[derive(Debug)]
pub(crate) struct Allocator<'a> {
    devices: &'a Devices,
    claims: Vec<&'a ResourceClaim>,
    /// Of all claims, each with its alternatives.
    requests: Vec<Vec<Alternative<'a>>>,
    selectors: Selectors,
    steps_per_node: usize,
    steps_left: usize,
}

impl<'a> Allocator<'a> {
    /// Or what is wrong with the claims on every node.
    pub fn new(
        devices: &'a Devices,
        claims: Vec<&'a ResourceClaim>,
        steps_per_node: usize,
    ) -> Result<Allocator<'a>, String> {
        let (mut requests, mut in_all) = (Vec::new(), 0);
        for claim in &claims {
            let mut least = 0usize;
            for request in claim.spec.devices.iter().flat_map(|all| all.requests.iter().flatten()) {
                let alternatives = Alternative::all_of(claim, request, devices)?;
                least = least.saturating_add(fewest(&alternatives));
                requests.push(alternatives);
            }
            if least > DEVICES_PER_CLAIM {
                let claim = title(claim);
                return Err(format!(
                    "{claim}: number of requested devices {least} exceeds the claim limit of {DEVICES_PER_CLAIM}"
                ));
            }
            in_all += least;
            if in_all > DEVICES_PER_POD {
                return Err(format!(
                    "number of requested devices exceeds the pod limit of {DEVICES_PER_POD}"
                ));
            }
        }
        let selectors = Selectors::default();
        Ok(Allocator { devices, claims, requests, selectors, steps_per_node, steps_left: STEPS_PER_POD })
    }

    /// Whether the node can serve all claims, and how good the alternatives are that it serves.
    pub fn score(&mut self, node: &NodeFacts) -> Result<i64, Failure> {
        self.search(node, |picks| {
            picks.chunk_by(|a, b| std::ptr::eq(a.wanted, b.wanted)).map(|same| same[0].wanted.score).sum()
        })
    }

    /// One allocation for each claim, on a node that [`Allocator::score`] has accepted.
    pub fn allocate(mut self, node: &NodeFacts) -> Result<Vec<AllocationResult>, Failure> {
        self.steps_left = self.steps_per_node;
        let claims = std::mem::take(&mut self.claims);
        self.search(node, |picks| claims.iter().map(|claim| allocation::of(claim, picks, node)).collect())
    }

    fn search<T>(
        &mut self,
        node: &NodeFacts,
        found: impl FnOnce(&[Rc<Pick<'_>>]) -> T,
    ) -> Result<T, Failure> {
        let allowed = self.steps_per_node.min(self.steps_left);
        let mut search = Search {
            devices: self.devices,
            requests: &self.requests,
            selectors: &mut self.selectors,
            steps: Steps(allowed),
            offers: Vec::new(),
            unusable: None,
            options: HashMap::new(),
            counters: HashMap::new(),
            picks: Vec::new(),
        };
        let outcome = search.run(node);
        self.steps_left -= allowed - search.steps.0;
        outcome.map(|()| found(&search.picks))
    }
}

fn fewest(alternatives: &[Alternative<'_>]) -> usize {
    alternatives.iter().map(|one| one.count().unwrap_or(1)).min().unwrap_or(1)
}

/// A device that the node can reach.
#[derive(Clone, Copy)]
pub(super) struct Offer<'a> {
    pub id: &'a PoolId,
    pool: &'a Pool,
    pub device: &'a Device,
    usage: Option<&'a Usage>,
}

impl Offer<'_> {
    fn is_free(&self) -> bool {
        self.usage.is_none_or(|usage| self.device.is_shareable && usage.whole == 0)
    }
    fn is(&self, other: &Offer<'_>) -> bool {
        std::ptr::eq(self.device, other.device)
    }
}

/// A device for a request.
pub(super) struct Pick<'a> {
    pub wanted: &'a Alternative<'a>,
    pub offer: Offer<'a>,
    /// Of each of the device's capacities.
    pub takes: Vec<Quantity>,
}

/// The devices that would do for one alternative, if it were alone.
#[derive(Default)]
struct Options<'a> {
    picks: Vec<Rc<Pick<'a>>>,
    /// Why the list ends early. A selector that fails on a device matters only if those before it don't do.
    error: Option<Failure>,
}

struct Search<'a> {
    devices: &'a Devices,
    requests: &'a [Vec<Alternative<'a>>],
    selectors: &'a mut Selectors,
    steps: Steps,
    offers: Vec<Offer<'a>>,
    /// The state of a pool within reach that nothing can be taken from.
    unusable: Option<State>,
    /// By request and alternative.
    options: HashMap<(usize, usize), Rc<Options<'a>>>,
    /// What other claims have left in each pool.
    counters: HashMap<&'a PoolId, Counters>,
    picks: Vec<Rc<Pick<'a>>>,
}

impl<'a> Search<'a> {
    fn run(&mut self, node: &NodeFacts) -> Result<(), Failure> {
        if self.requests.is_empty() {
            return Ok(());
        }
        self.gather(node)?;
        if self.may_be_enough() && self.serve(0)? {
            return Ok(());
        }
        Err(Failure::Refused(match self.unusable {
            Some(State::Invalid) => "invalid resource pools were encountered",
            _ => "cannot allocate all claims",
        }))
    }

    fn gather(&mut self, node: &NodeFacts) -> Result<(), Failure> {
        let devices = self.devices;
        let near = [node.name.as_str(), ""].map(|name| devices.by_node.get(name));
        self.steps.take(near.iter().flatten().map(|pools| pools.len()).sum())?;
        let ids: BTreeSet<&PoolId> = near.into_iter().flatten().flat_map(|pools| pools.keys()).collect();
        for (id, pool) in ids.into_iter().filter_map(|id| devices.pools.get_key_value(id)) {
            self.steps.take(pool.summary().size)?;
            let used = devices.used.get(id);
            for device in pool.devices().filter(|device| device.reach.includes(node)) {
                let usage = used.and_then(|used| used.get(&device.name));
                match pool.summary().state {
                    State::Usable => self.offers.push(Offer { id, pool, device, usage }),
                    other => self.unusable = Some(other),
                }
            }
        }
        // What is ready comes before what has to be attached first (KEP-5007).
        self.offers.sort_by_key(|offer| offer.device.binding_conditions.is_some());
        Ok(())
    }

    /// Nine requests for eight devices would otherwise be tried in every order.
    fn may_be_enough(&self) -> bool {
        let ordinary = self.requests.iter().filter(|request| !request.iter().any(|one| one.is_admin));
        let free = || self.offers.iter().filter(|offer| offer.is_free());
        free().any(|offer| offer.device.is_shareable)
            || ordinary.map(|request| fewest(request)).sum::<usize>() <= free().count()
    }

    /// This request and all after it. When false, `picks` is as it was.
    fn serve(&mut self, request: usize) -> Result<bool, Failure> {
        let requests = self.requests;
        let Some(alternatives) = requests.get(request) else { return Ok(true) };
        for (at, wanted) in alternatives.iter().enumerate() {
            self.steps.take(1 + self.picks.len())?;
            let options = match self.options.get(&(request, at)) {
                Some(known) => known.clone(),
                None => {
                    let options = Rc::new(self.options_for(wanted)?);
                    self.options.insert((request, at), options.clone());
                    options
                }
            };
            let count = wanted.count().unwrap_or(options.picks.len());
            let in_claim = self.picks.iter().filter(|pick| pick.wanted.is_of(wanted.claim)).count();
            let room = (DEVICES_PER_CLAIM - in_claim).min(DEVICES_PER_POD - self.picks.len());
            if (1..=room).contains(&count) && self.choose(request, &options.picks, count)? {
                return Ok(true);
            }
            if let Some(error) = &options.error {
                return Err(error.clone());
            }
        }
        Ok(false)
    }

    /// `count` more out of `options`, each set of them once, and then the requests that follow.
    fn choose(&mut self, request: usize, options: &[Rc<Pick<'a>>], count: usize) -> Result<bool, Failure> {
        if count == 0 {
            return self.serve(request + 1);
        }
        for (at, pick) in options.iter().enumerate().take((options.len() + 1).saturating_sub(count)) {
            let checks =
                1 + pick.wanted.constraints.len() + pick.takes.len() + pick.offer.device.counters.len();
            self.steps.take(checks * (1 + self.picks.len()))?;
            if self.is_left(pick) && self.keeps_constraints(pick) && self.has_counters(pick)? {
                self.picks.push(pick.clone());
                if self.choose(request, &options[at + 1..], count - 1)? {
                    return Ok(true);
                }
                self.picks.pop();
            }
        }
        Ok(false)
    }

    fn options_for(&mut self, wanted: &'a Alternative<'a>) -> Result<Options<'a>, Failure> {
        let mut options = Options::default();
        let wants_all = wanted.count().is_none();
        // Nobody knows what "all" is while a pool is being published.
        if wants_all && self.unusable.is_some() {
            return Ok(options);
        }
        for offer in &self.offers {
            self.steps.take(8 + 4 * (offer.device.capacity.len() + offer.device.taints.len()))?;
            let is_available = (wanted.is_admin || offer.is_free()) && wanted.tolerates(offer.device);
            let Some(takes) = wanted.takes(offer.device).filter(|_| is_available || wants_all) else {
                continue;
            };
            match self.selectors.select(wanted, &offer.id.driver, offer.device, &mut self.steps) {
                Ok(false) => {}
                Ok(true) if is_available => {
                    options.picks.push(Rc::new(Pick { wanted, offer: *offer, takes }))
                }
                Ok(true) => return Ok(Options::default()),
                Err(error) if wants_all => return Err(error),
                Err(error) => return Ok(Options { error: Some(error), ..options }),
            }
        }
        Ok(options)
    }

    /// Whether earlier picks have left the device, or enough of it.
    fn is_left(&self, pick: &Pick<'_>) -> bool {
        let Offer { device, usage, .. } = pick.offer;
        let same = || self.picks.iter().filter(|other| other.offer.is(&pick.offer));
        if !device.is_shareable {
            return same().all(|other| {
                (pick.wanted.is_admin || other.wanted.is_admin) && !other.wanted.is_of(pick.wanted.claim)
            });
        }
        pick.wanted.is_admin
            || device.capacity.iter().enumerate().all(|(at, (name, capacity))| {
                let of_others = usage.and_then(|usage| usage.capacity.get(name)).copied();
                let ours = same().filter(|other| !other.wanted.is_admin).map(|other| other.takes[at]);
                ours.chain(of_others).fold(pick.takes[at], Quantity::plus) <= capacity.total
            })
    }

    fn keeps_constraints(&self, pick: &Pick<'a>) -> bool {
        pick.wanted.constraints.iter().all(|(at, rule)| {
            let Some(name) = rule.match_attribute.as_ref().or(rule.distinct_attribute.as_ref()) else {
                return false;
            };
            let value = |of: &Pick<'a>| of.offer.device.attribute(&of.offer.id.driver, name);
            let mut bound = self.picks.iter().filter(|other| {
                other.wanted.is_of(pick.wanted.claim) && other.wanted.constraints.contains_key(at)
            });
            let own = value(pick);
            own.is_some() && bound.all(|other| (value(other) == own) == rule.match_attribute.is_some())
        })
    }

    /// A device draws on its counters once, however many have a share of it.
    fn has_counters(&mut self, pick: &Pick<'a>) -> Result<bool, Failure> {
        let Offer { id, pool, device, .. } = pick.offer;
        let draws = |one: &Pick<'_>| !one.wanted.is_admin && one.offer.usage.is_none() && one.offer.id == id;
        if device.counters.is_empty() || !draws(pick) {
            return Ok(true);
        }
        if !self.counters.contains_key(id) {
            self.steps.take(pool.summary().size + pool.summary().counters.len())?;
            let mut left = pool.summary().counters.clone();
            let used = self.devices.used.get(id);
            for taken in pool.devices().filter(|one| used.is_some_and(|used| used.contains_key(&one.name))) {
                self.steps.take(taken.counters.len())?;
                for (name, amount) in &taken.counters {
                    left.entry(name.clone()).and_modify(|left| *left = left.minus(*amount));
                }
            }
            self.counters.insert(id, left);
        }
        let earlier = self.picks.iter().filter(|other| draws(other)).map(|other| other.offer.device);
        let mut drawing: Vec<&Device> = earlier.chain([device]).collect();
        drawing.sort_by_key(|one| &one.name);
        drawing.dedup_by_key(|one| &one.name);
        let left = &self.counters[id];
        Ok(device.counters.keys().all(|name| {
            let amounts = drawing.iter().filter_map(|one| one.counters.get(name).copied());
            Some(&amounts.fold(Quantity::ZERO, Quantity::plus)) <= left.get(name)
        }))
    }
}
