//! Device requests from claims, and checks of a single device against a request.

use std::collections::{BTreeMap, HashMap};

use api_cel::{CostBudget, Program, Value};
use api_helpers::tolerates;
use api_machinery::Quantity;
use k8s_openapi::api::resource::v1::{
    DeviceClassSpec, DeviceConstraint, DeviceRequest, DeviceSelector, DeviceSubRequest, DeviceTaint,
    ResourceClaim,
};

use super::pool::DeviceInfo;
use super::search::{AllocationFailure, StepBudget};
use super::{DeviceCache, name_of, quantity};

/// One way to satisfy a request: the only one, or one of `firstAvailable` (KEP-4816).
#[derive(Debug)]
pub(super) struct RequestAlternative<'a> {
    pub claim: &'a ResourceClaim,
    request: &'a str,
    /// `request` or `request/subrequest`.
    pub name: String,
    pub spec: DeviceSubRequest,
    pub class: &'a DeviceClassSpec,
    pub is_admin: bool,
    /// Higher for earlier entries in `firstAvailable`; 0 for a request without alternatives.
    pub score: i64,
    /// The claim's constraints that apply to this alternative, by their index in the claim.
    pub constraints: BTreeMap<usize, &'a DeviceConstraint>,
}

/// The API's limit on entries in `firstAvailable`.
const MAX_ALTERNATIVES: i64 = 8;

impl<'a> RequestAlternative<'a> {
    /// Returns the request's alternatives in order of preference. Fails if a device class does not exist.
    pub fn from_request(
        claim: &'a ResourceClaim,
        request: &'a DeviceRequest,
        devices: &'a DeviceCache,
    ) -> Result<Vec<RequestAlternative<'a>>, String> {
        let exact = request.exactly.iter().cloned().map(|exact| {
            let spec = DeviceSubRequest {
                allocation_mode: exact.allocation_mode,
                capacity: exact.capacity,
                count: exact.count,
                derived_attributes: exact.derived_attributes,
                device_class_name: exact.device_class_name,
                name: String::new(),
                selectors: exact.selectors,
                tolerations: exact.tolerations,
            };
            (request.name.clone(), spec, 0)
        });

        let subrequests = request.first_available.iter().flatten().zip(0..);
        let subrequests = subrequests.map(|(alternative, index)| {
            (format!("{}/{}", request.name, alternative.name), alternative.clone(), MAX_ALTERNATIVES - index)
        });

        let is_admin = request.exactly.as_ref().is_some_and(|exact| exact.admin_access == Some(true));
        let mut items = Vec::new();
        for (name, spec, score) in exact.chain(subrequests) {
            let Some(class) = devices.classes.get(&spec.device_class_name) else {
                return Err(format!(
                    "request {name}: device class {} does not exist",
                    spec.device_class_name
                ));
            };

            let request = request.name.as_str();
            let constraints = BTreeMap::new();
            let mut alternative =
                RequestAlternative { claim, request, name, spec, class, is_admin, score, constraints };
            let constraints = super::device_claim_of(claim)
                .into_iter()
                .flat_map(|items| items.constraints.iter().flatten());
            alternative.constraints =
                constraints.enumerate().filter(|(_, rule)| alternative.is_among(&rule.requests)).collect();
            items.push(alternative);
        }

        Ok(items)
    }

    /// Returns the number of requested devices, or `None` for all matching devices.
    pub fn count(&self) -> Option<usize> {
        let count = usize::try_from(self.spec.count.unwrap_or(1)).unwrap_or(1).max(1);
        (self.spec.allocation_mode.as_deref() != Some("All")).then_some(count)
    }
    /// Returns true if `names` includes this request. An empty list includes all requests.
    pub fn is_among(&self, names: &Option<Vec<String>>) -> bool {
        let names = names.as_deref().unwrap_or_default();
        names.is_empty() || names.iter().any(|name| *name == self.name || name == self.request)
    }
    pub fn belongs_to(&self, claim: &ResourceClaim) -> bool {
        std::ptr::eq(self.claim, claim)
    }

    pub fn tolerates(&self, taint: &DeviceTaint) -> bool {
        self.spec.tolerations.iter().flatten().any(|toleration| tolerates(toleration, taint))
    }

    /// Returns the amount that the request would consume of each of the device's capacities, in the device's
    /// order. Returns `None` if the device cannot provide it.
    pub fn consumed_capacity(&self, device: &DeviceInfo) -> Option<Vec<Quantity>> {
        let requested = self.spec.capacity.as_ref().and_then(|capacity| capacity.requests.as_ref());
        if requested.is_some_and(|requested| requested.keys().any(|name| !device.capacity.contains_key(name)))
        {
            return None;
        }
        let requested_amount = |name: &String| requested?.get(name).map(quantity);
        device.capacity.iter().map(|(name, capacity)| capacity.consumed_by(requested_amount(name))).collect()
    }
}

/// Returns `claim namespace/name`, for use in messages.
pub(super) fn describe_claim(claim: &ResourceClaim) -> String {
    let (namespace, name) = name_of(claim);
    format!("claim {namespace}/{name}")
}

/// Compiled CEL selectors by source text. They are compiled on first use and cached for one scheduling
/// decision.
#[derive(Debug, Default)]
pub(super) struct SelectorCache(HashMap<String, Result<Program, String>>);

/// The cost in steps of compiling one byte or preparing one attribute.
const STEPS_PER_INPUT_UNIT: usize = 8;

impl SelectorCache {
    /// Returns true if the device matches all selectors of the class and then all selectors of the request.
    pub fn matches(
        &mut self,
        alternative: &RequestAlternative<'_>,
        driver: &str,
        device: &DeviceInfo,
        steps: &mut StepBudget,
    ) -> Result<bool, AllocationFailure> {
        for (selectors, is_class) in
            [(&alternative.class.selectors, true), (&alternative.spec.selectors, false)]
        {
            for (index, DeviceSelector { cel }) in selectors.iter().flatten().enumerate() {
                let source = cel.as_ref().map_or("", |cel| &cel.expression);
                if !self.0.contains_key(source) {
                    steps.consume(STEPS_PER_INPUT_UNIT * source.len())?;
                    let program = api_cel::compile(&api_cel::device::ENV, source);
                    self.0.insert(source.to_owned(), program.map_err(|issues| api_cel::join_issues(&issues)));
                }

                let mut budget = CostBudget::new(u64::MAX);
                let result = match &self.0[source] {
                    Ok(program) => evaluate_selector(program, driver, device, &mut budget)
                        .map_err(|message| ("runtime", message)),
                    Err(message) => Err(("compile", message.clone())),
                };

                let parts = 1 + device.attributes.len() + device.capacity.len();
                steps.consume(STEPS_PER_INPUT_UNIT * parts + source.len() / 64)?;
                steps.consume(usize::try_from(u64::MAX - budget.remaining).unwrap_or(usize::MAX))?;

                let is_match = result.map_err(|(stage, message)| {
                    let class = &alternative.spec.device_class_name;
                    let origin =
                        if is_class { format!("class {class}") } else { describe_claim(alternative.claim) };
                    AllocationFailure::Error(format!(
                        "{origin}: selector #{index}: CEL {stage} error: {message:.1024}"
                    ))
                })?;
                if !is_match {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

fn evaluate_selector(
    program: &Program,
    driver: &str,
    device: &DeviceInfo,
    budget: &mut CostBudget,
) -> Result<bool, String> {
    let attributes = device.attributes.iter().map(|(name, value)| (name.as_str(), value));
    let capacity = device.capacity.iter().map(|(name, capacity)| (name.as_str(), capacity.total));
    let value = api_cel::device::value(driver, device.is_shareable, attributes, capacity);
    match value.and_then(|value| program.eval(&[("device", value)], budget)) {
        Ok(Value::Bool(is_match)) => Ok(is_match),
        Ok(other) => Err(format!("CEL result of type {} could not be converted to bool", other.type_name())),
        Err(error) => Err(error.to_string()),
    }
}
