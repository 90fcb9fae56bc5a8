//! Finds devices for all of a pod's claims on one node, by backtracking.
//!
//! Requests, alternatives and devices are tried in order, and the first complete assignment wins. The problem
//! is NP-hard and tenants control its input, so all work is charged to a [`StepBudget`]. Upstream uses a
//! timeout instead, which here would make the result depend on the load of other tenants.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use api_machinery::Quantity;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceRequest, ExactDeviceRequest, ResourceClaim};

use super::pool::{CounterAmounts, DeviceInfo, DevicePool, PoolId, PoolState};
use super::request::{RequestAlternative, SelectorCache, describe_claim};
use super::{DeviceCache, DeviceUsage, allocation};
use crate::model::NodeProperties;

/// The search budget per node, twice the maximum cost of one selector. A step is one comparison of two
/// devices or one unit of CEL cost.
pub(crate) const STEPS_PER_NODE: usize = 2_000_000;
/// The search budget across all nodes: enough to evaluate two selectors on each of 40,000 devices with a
/// dozen attributes.
const STEPS_PER_POD: usize = 10_000_000;
/// The API's limit on devices in one allocation.
const MAX_DEVICES_PER_CLAIM: usize = 32;
/// Limits stack depth, because the search recurses once per device.
const MAX_DEVICES_PER_POD: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AllocationFailure {
    /// The claims cannot be allocated on this node. The reason uses upstream's wording.
    Unschedulable(&'static str),
    /// A configuration error, which trying other nodes would only hide.
    Error(String),
}

/// The number of steps that the search may still take.
#[derive(Debug)]
pub(super) struct StepBudget(usize);

impl StepBudget {
    pub fn consume(&mut self, steps: usize) -> Result<(), AllocationFailure> {
        self.0 = self.0.saturating_sub(steps);
        if self.0 == 0 {
            Err(AllocationFailure::Unschedulable("timed out trying to allocate devices"))
        } else {
            Ok(())
        }
    }
}

/// Allocates devices for the unallocated claims of one pod. It is prepared once and then tried on many nodes.
#[derive(Debug)]
pub(crate) struct DeviceAllocator<'a> {
    devices: &'a DeviceCache,
    claims: Vec<&'a ResourceClaim>,
    /// The requests of all claims, each with its alternatives.
    requests: Vec<Vec<RequestAlternative<'a>>>,
    selectors: SelectorCache,
    steps_per_node: usize,
    steps_left: usize,
}

impl<'a> DeviceAllocator<'a> {
    /// Prepares the claims for the search. Fails if they cannot be allocated on any node.
    pub fn new(
        devices: &'a DeviceCache,
        claims: Vec<&'a ResourceClaim>,
        steps_per_node: usize,
    ) -> Result<DeviceAllocator<'a>, String> {
        let mut requests = Vec::new();
        let mut total = 0;
        for claim in &claims {
            let mut min_devices = 0usize;
            for request in super::device_claim_of(claim)
                .into_iter()
                .flat_map(|device_claim| device_claim.requests.iter().flatten())
            {
                let alternatives = RequestAlternative::from_request(claim, request, devices)?;
                min_devices = min_devices.saturating_add(min_device_count(&alternatives));
                requests.push(alternatives);
            }

            if min_devices > MAX_DEVICES_PER_CLAIM {
                let claim = describe_claim(claim);
                return Err(format!(
                    "{claim}: number of requested devices {min_devices} exceeds the claim limit of {MAX_DEVICES_PER_CLAIM}"
                ));
            }

            total += min_devices;
            if total > MAX_DEVICES_PER_POD {
                return Err(format!(
                    "number of requested devices exceeds the pod limit of {MAX_DEVICES_PER_POD}"
                ));
            }
        }

        let selectors = SelectorCache::default();
        Ok(DeviceAllocator {
            devices,
            claims,
            requests,
            selectors,
            steps_per_node,
            steps_left: STEPS_PER_POD,
        })
    }

    /// Checks that the node can satisfy all claims, and returns the summed score of the chosen alternatives.
    /// `node_claim` is one more claim that the pod needs on this node.
    pub fn score(
        &mut self,
        node: &NodeProperties,
        node_claim: Option<&ResourceClaim>,
    ) -> Result<i64, AllocationFailure> {
        self.search(node, node_claim, |picks| {
            picks
                .chunk_by(|a, b| std::ptr::eq(a.alternative, b.alternative))
                .map(|group| group[0].alternative.score)
                .sum()
        })
    }

    /// Returns one allocation per claim, for a node that [`DeviceAllocator::score`] accepted. That of
    /// `node_claim` is last.
    pub fn allocate(
        mut self,
        node: &NodeProperties,
        node_claim: Option<&ResourceClaim>,
    ) -> Result<Vec<AllocationResult>, AllocationFailure> {
        self.steps_left = self.steps_per_node;
        let claims = std::mem::take(&mut self.claims);
        self.search(node, node_claim, |picks| {
            claims
                .iter()
                .copied()
                .chain(node_claim)
                .map(|claim| allocation::build_result(claim, picks, node))
                .collect()
        })
    }

    /// Returns the number of devices of `class` that the node can access, and how many of them are in use.
    /// Returns `None` if a selector fails or no steps are left.
    pub fn count_devices(&mut self, node: &NodeProperties, class: &str) -> Option<(i64, i64)> {
        let exactly =
            ExactDeviceRequest { device_class_name: class.to_owned(), ..ExactDeviceRequest::default() };
        let claim = ResourceClaim::default();
        let request = DeviceRequest { exactly: Some(exactly), ..DeviceRequest::default() };
        let alternative = RequestAlternative::from_request(&claim, &request, self.devices).ok()?.pop()?;
        let allowed = self.steps_per_node.min(self.steps_left);
        let mut search = DeviceSearch::new(self.devices, &[], &mut self.selectors, allowed);
        let counts = search.count_matches(node, &alternative);
        self.steps_left -= allowed - search.steps.0;
        counts.ok()
    }

    fn search<T>(
        &mut self,
        node: &NodeProperties,
        node_claim: Option<&ResourceClaim>,
        on_success: impl FnOnce(&[Rc<DevicePick<'_>>]) -> T,
    ) -> Result<T, AllocationFailure> {
        let allowed = self.steps_per_node.min(self.steps_left);
        let mut node_requests = Vec::new();
        if let Some(claim) = node_claim {
            for request in super::device_claim_of(claim)
                .into_iter()
                .flat_map(|devices| devices.requests.iter().flatten())
            {
                let alternatives = RequestAlternative::from_request(claim, request, self.devices);
                node_requests.push(alternatives.map_err(AllocationFailure::Error)?);
            }
        }
        let mut requests: Vec<&[RequestAlternative<'_>]> = Vec::new();
        for alternatives in &self.requests {
            requests.push(alternatives);
        }
        requests.extend(node_requests.iter().map(Vec::as_slice));
        let mut search = DeviceSearch::new(self.devices, &requests, &mut self.selectors, allowed);
        let outcome = search.run(node);
        self.steps_left -= allowed - search.steps.0;
        outcome.map(|()| on_success(&search.picks))
    }
}

fn min_device_count(alternatives: &[RequestAlternative<'_>]) -> usize {
    alternatives.iter().map(|alternative| alternative.count().unwrap_or(1)).min().unwrap_or(1)
}

/// A device that is accessible from the node.
#[derive(Clone, Copy)]
pub(super) struct CandidateDevice<'a> {
    pub id: &'a PoolId,
    pool: &'a DevicePool,
    pub device: &'a DeviceInfo,
    usage: Option<&'a DeviceUsage>,
}

impl CandidateDevice<'_> {
    fn is_free(&self) -> bool {
        self.usage.is_none_or(|usage| self.device.is_shareable && usage.exclusive == 0)
    }
    fn is_same_device(&self, other: &CandidateDevice<'_>) -> bool {
        std::ptr::eq(self.device, other.device)
    }
}

/// A device chosen for a request.
pub(super) struct DevicePick<'a> {
    pub alternative: &'a RequestAlternative<'a>,
    pub candidate: CandidateDevice<'a>,
    /// The amount consumed of each of the device's capacities.
    pub consumed: Vec<Quantity>,
}

/// The devices that match one alternative, ignoring all other requests.
#[derive(Default)]
struct MatchingDevices<'a> {
    picks: Vec<Rc<DevicePick<'a>>>,
    /// The error that ended the list early. A selector error on one device matters only if the devices before
    /// it are not sufficient.
    error: Option<AllocationFailure>,
}

struct DeviceSearch<'a> {
    devices: &'a DeviceCache,
    requests: &'a [&'a [RequestAlternative<'a>]],
    selectors: &'a mut SelectorCache,
    steps: StepBudget,
    candidates: Vec<CandidateDevice<'a>>,
    /// The state of an accessible pool that is incomplete or invalid, if there is one.
    unusable: Option<PoolState>,
    /// Cached matches, by request index and alternative index.
    options: HashMap<(usize, usize), Rc<MatchingDevices<'a>>>,
    /// The counter amounts in each pool that other claims have not consumed.
    counters: HashMap<&'a PoolId, CounterAmounts>,
    picks: Vec<Rc<DevicePick<'a>>>,
}

impl<'a> DeviceSearch<'a> {
    fn new(
        devices: &'a DeviceCache,
        requests: &'a [&'a [RequestAlternative<'a>]],
        selectors: &'a mut SelectorCache,
        steps: usize,
    ) -> DeviceSearch<'a> {
        DeviceSearch {
            devices,
            requests,
            selectors,
            steps: StepBudget(steps),
            candidates: Vec::new(),
            unusable: None,
            options: HashMap::new(),
            counters: HashMap::new(),
            picks: Vec::new(),
        }
    }

    /// Returns the number of the node's devices that match the selectors, and how many of them are in use.
    fn count_matches(
        &mut self,
        node: &NodeProperties,
        alternative: &RequestAlternative<'_>,
    ) -> Result<(i64, i64), AllocationFailure> {
        self.collect_candidates(node)?;
        let mut total = 0;
        let mut used = 0;
        for candidate in &self.candidates {
            if self.selectors.matches(alternative, &candidate.id.driver, candidate.device, &mut self.steps)? {
                total += 1;
                used += i64::from(candidate.usage.is_some());
            }
        }
        Ok((total, used))
    }

    fn run(&mut self, node: &NodeProperties) -> Result<(), AllocationFailure> {
        if self.requests.is_empty() {
            return Ok(());
        }
        self.collect_candidates(node)?;
        if self.may_have_enough_devices() && self.allocate_from(0)? {
            return Ok(());
        }
        Err(AllocationFailure::Unschedulable(match self.unusable {
            Some(PoolState::Invalid) => "invalid resource pools were encountered",
            _ => "cannot allocate all claims",
        }))
    }

    fn collect_candidates(&mut self, node: &NodeProperties) -> Result<(), AllocationFailure> {
        let devices = self.devices;
        let node_pools = [node.name.as_str(), ""].map(|name| devices.by_node.get(name));
        self.steps.consume(node_pools.iter().flatten().map(|pools| pools.len()).sum())?;
        let ids: BTreeSet<&PoolId> =
            node_pools.into_iter().flatten().flat_map(|pools| pools.keys()).collect();
        for (id, pool) in ids.into_iter().filter_map(|id| devices.pools.get_key_value(id)) {
            self.steps.consume(pool.summary().size)?;
            let used = devices.used.get(id);
            for device in pool.devices().filter(|device| device.node_access.includes(node)) {
                let usage = used.and_then(|used| used.get(&device.name));
                match pool.summary().state {
                    PoolState::Usable => self.candidates.push(CandidateDevice { id, pool, device, usage }),
                    other => self.unusable = Some(other),
                }
            }
        }
        // Prefer devices that are ready over those that must be attached first (KEP-5007).
        self.candidates.sort_by_key(|candidate| candidate.device.binding_conditions.is_some());
        Ok(())
    }

    /// A quick check that there are enough free devices. Without it, nine requests for eight devices would be
    /// tried in every order.
    fn may_have_enough_devices(&self) -> bool {
        let non_admin =
            self.requests.iter().filter(|request| !request.iter().any(|alternative| alternative.is_admin));
        let free = || self.candidates.iter().filter(|candidate| candidate.is_free());
        free().any(|candidate| candidate.device.is_shareable)
            || non_admin.map(|request| min_device_count(request)).sum::<usize>() <= free().count()
    }

    /// Allocates this request and all later ones. Leaves `picks` unchanged if it returns false.
    fn allocate_from(&mut self, request: usize) -> Result<bool, AllocationFailure> {
        let requests = self.requests;
        let Some(alternatives) = requests.get(request) else { return Ok(true) };
        for (index, alternative) in alternatives.iter().enumerate() {
            self.steps.consume(1 + self.picks.len())?;
            let options = match self.options.get(&(request, index)) {
                Some(cached) => cached.clone(),
                None => {
                    let options = Rc::new(self.find_matching_devices(alternative)?);
                    self.options.insert((request, index), options.clone());
                    options
                }
            };
            let count = alternative.count().unwrap_or(options.picks.len());
            let in_claim =
                self.picks.iter().filter(|pick| pick.alternative.belongs_to(alternative.claim)).count();
            let max_count = (MAX_DEVICES_PER_CLAIM - in_claim).min(MAX_DEVICES_PER_POD - self.picks.len());
            if (1..=max_count).contains(&count) && self.choose(request, &options.picks, count)? {
                return Ok(true);
            }
            if let Some(error) = &options.error {
                return Err(error.clone());
            }
        }
        Ok(false)
    }

    /// Picks `count` more devices from `options`, trying each combination once, and then allocates the later
    /// requests.
    fn choose(
        &mut self,
        request: usize,
        options: &[Rc<DevicePick<'a>>],
        count: usize,
    ) -> Result<bool, AllocationFailure> {
        if count == 0 {
            return self.allocate_from(request + 1);
        }
        for (index, pick) in options.iter().enumerate().take((options.len() + 1).saturating_sub(count)) {
            let checks = 1
                + pick.alternative.constraints.len()
                + pick.consumed.len()
                + pick.candidate.device.counters.len();
            self.steps.consume(checks * (1 + self.picks.len()))?;
            if self.is_still_available(pick) && self.satisfies_constraints(pick) && self.has_counters(pick)? {
                self.picks.push(pick.clone());
                if self.choose(request, &options[index + 1..], count - 1)? {
                    return Ok(true);
                }
                self.picks.pop();
            }
        }
        Ok(false)
    }

    fn find_matching_devices(
        &mut self,
        alternative: &'a RequestAlternative<'a>,
    ) -> Result<MatchingDevices<'a>, AllocationFailure> {
        let mut options = MatchingDevices::default();
        let wants_all = alternative.count().is_none();

        // "All devices" is undefined while a pool is still being published.
        if wants_all && self.unusable.is_some() {
            return Ok(options);
        }

        for candidate in &self.candidates {
            self.steps.consume(8 + 4 * (candidate.device.capacity.len() + candidate.device.taints.len()))?;
            let mut is_tolerated = candidate.device.taints.iter().all(|taint| alternative.tolerates(taint));
            for rule in self.devices.taint_rules.for_pool(candidate.id) {
                self.steps.consume(4)?;
                is_tolerated &= !rule.selects(&candidate.id.driver, &candidate.device.name)
                    || alternative.tolerates(&rule.taint);
            }

            let is_available = (alternative.is_admin || candidate.is_free()) && is_tolerated;
            let Some(consumed) =
                alternative.consumed_capacity(candidate.device).filter(|_| is_available || wants_all)
            else {
                continue;
            };

            match self.selectors.matches(alternative, &candidate.id.driver, candidate.device, &mut self.steps)
            {
                Ok(false) => {}
                Ok(true) if is_available => {
                    options.picks.push(Rc::new(DevicePick { alternative, candidate: *candidate, consumed }))
                }
                Ok(true) => return Ok(MatchingDevices::default()),
                Err(error) if wants_all => return Err(error),
                Err(error) => return Ok(MatchingDevices { error: Some(error), ..options }),
            }
        }

        Ok(options)
    }

    /// Returns true if the device, or enough of its capacity, is still available after the earlier picks.
    fn is_still_available(&self, pick: &DevicePick<'_>) -> bool {
        let CandidateDevice { device, usage, .. } = pick.candidate;
        let same_device_picks =
            || self.picks.iter().filter(|other| other.candidate.is_same_device(&pick.candidate));
        if !device.is_shareable {
            return same_device_picks().all(|other| {
                (pick.alternative.is_admin || other.alternative.is_admin)
                    && !other.alternative.belongs_to(pick.alternative.claim)
            });
        }
        pick.alternative.is_admin
            || device.capacity.iter().enumerate().all(|(index, (name, capacity))| {
                let used_by_other_claims = usage.and_then(|usage| usage.capacity.get(name)).copied();
                let used_by_picks = same_device_picks()
                    .filter(|other| !other.alternative.is_admin)
                    .map(|other| other.consumed[index]);
                used_by_picks.chain(used_by_other_claims).fold(pick.consumed[index], Quantity::plus)
                    <= capacity.total
            })
    }

    fn satisfies_constraints(&self, pick: &DevicePick<'a>) -> bool {
        pick.alternative.constraints.iter().all(|(index, rule)| {
            let Some(name) = rule.match_attribute.as_ref().or(rule.distinct_attribute.as_ref()) else {
                return false;
            };
            let value = |device_pick: &DevicePick<'a>| {
                device_pick.candidate.device.attribute(&device_pick.candidate.id.driver, name)
            };
            let mut constrained_picks = self.picks.iter().filter(|other| {
                other.alternative.belongs_to(pick.alternative.claim)
                    && other.alternative.constraints.contains_key(index)
            });
            let pick_value = value(pick);
            pick_value.is_some()
                && constrained_picks
                    .all(|other| (value(other) == pick_value) == rule.match_attribute.is_some())
        })
    }

    /// Returns true if the pool has enough counters left. A device consumes its counters once, however many
    /// claims share it.
    fn has_counters(&mut self, pick: &DevicePick<'a>) -> Result<bool, AllocationFailure> {
        let CandidateDevice { id, pool, device, .. } = pick.candidate;
        let consumes_counters = |candidate: &DevicePick<'_>| {
            !candidate.alternative.is_admin
                && candidate.candidate.usage.is_none()
                && candidate.candidate.id == id
        };
        if device.counters.is_empty() || !consumes_counters(pick) {
            return Ok(true);
        }

        if !self.counters.contains_key(id) {
            self.steps.consume(pool.summary().size + pool.summary().counters.len())?;
            let mut remaining = pool.summary().counters.clone();
            let used = self.devices.used.get(id);
            for allocated in
                pool.devices().filter(|candidate| used.is_some_and(|used| used.contains_key(&candidate.name)))
            {
                self.steps.consume(allocated.counters.len())?;
                for (name, amount) in &allocated.counters {
                    remaining
                        .entry(name.clone())
                        .and_modify(|remaining| *remaining = remaining.minus(*amount));
                }
            }
            self.counters.insert(id, remaining);
        }

        let earlier =
            self.picks.iter().filter(|other| consumes_counters(other)).map(|other| other.candidate.device);
        let mut consumers: Vec<&DeviceInfo> = earlier.chain([device]).collect();
        consumers.sort_by_key(|candidate| &candidate.name);
        consumers.dedup_by_key(|candidate| &candidate.name);

        let remaining = &self.counters[id];
        Ok(device.counters.keys().all(|name| {
            let amounts = consumers.iter().filter_map(|candidate| candidate.counters.get(name).copied());
            Some(&amounts.fold(Quantity::ZERO, Quantity::plus)) <= remaining.get(name)
        }))
    }
}
