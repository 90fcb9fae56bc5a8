//! What claims ask for, and whether one device, looked at by itself, is that.

use std::collections::{BTreeMap, HashMap};

use api_cel::{Budget, Program, Value};
use api_machinery::Quantity;
use k8s_openapi::api::resource::v1::{
    DeviceClassSpec, DeviceConstraint, DeviceRequest, DeviceSelector, DeviceSubRequest, DeviceTaint,
    DeviceToleration, ResourceClaim,
};

use super::pool::Device;
use super::search::{Failure, Steps};
use super::{Devices, name_of, quantity};

/// One way to satisfy a request: the only one, or one of `firstAvailable` (KEP-4816).
#[derive(Debug)]
pub(super) struct Alternative<'a> {
    pub claim: &'a ResourceClaim,
    request: &'a str,
    /// `request` or `request/subrequest`.
    pub name: String,
    pub spec: DeviceSubRequest,
    pub class: &'a DeviceClassSpec,
    pub is_admin: bool,
    /// Higher for what comes earlier in `firstAvailable`; 0 where there is no choice.
    pub score: i64,
    /// Those of the claim that hold for it, by their place in the claim.
    pub constraints: BTreeMap<usize, &'a DeviceConstraint>,
}

/// As many as the API allows in `firstAvailable`.
const MAX_ALTERNATIVES: i64 = 8;

impl<'a> Alternative<'a> {
    /// In the order of preference, or which class is missing.
    pub fn all_of(
        claim: &'a ResourceClaim,
        request: &'a DeviceRequest,
        devices: &'a Devices,
    ) -> Result<Vec<Alternative<'a>>, String> {
        let exact = request.exactly.iter().cloned().map(|exact| {
            let spec = DeviceSubRequest {
                allocation_mode: exact.allocation_mode,
                capacity: exact.capacity,
                count: exact.count,
                device_class_name: exact.device_class_name,
                name: String::new(),
                selectors: exact.selectors,
                tolerations: exact.tolerations,
            };
            (request.name.clone(), spec, 0)
        });
        let listed = request.first_available.iter().flatten().zip(0..);
        let listed = listed
            .map(|(one, at)| (format!("{}/{}", request.name, one.name), one.clone(), MAX_ALTERNATIVES - at));
        let is_admin = request.exactly.as_ref().is_some_and(|exact| exact.admin_access == Some(true));
        let mut all = Vec::new();
        for (name, spec, score) in exact.chain(listed) {
            let Some(class) = devices.classes.get(&spec.device_class_name) else {
                return Err(format!(
                    "request {name}: device class {} does not exist",
                    spec.device_class_name
                ));
            };
            let (request, constraints) = (request.name.as_str(), BTreeMap::new());
            let mut one = Alternative { claim, request, name, spec, class, is_admin, score, constraints };
            let constraints = claim.spec.devices.iter().flat_map(|all| all.constraints.iter().flatten());
            one.constraints =
                constraints.enumerate().filter(|(_, rule)| one.is_among(&rule.requests)).collect();
            all.push(one);
        }
        Ok(all)
    }

    /// `None`: all that match.
    pub fn count(&self) -> Option<usize> {
        let count = usize::try_from(self.spec.count.unwrap_or(1)).unwrap_or(1).max(1);
        (self.spec.allocation_mode.as_deref() != Some("All")).then_some(count)
    }
    /// Naming no request means all of them.
    pub fn is_among(&self, names: &Option<Vec<String>>) -> bool {
        let names = names.as_deref().unwrap_or_default();
        names.is_empty() || names.iter().any(|name| *name == self.name || name == self.request)
    }
    pub fn is_of(&self, claim: &ResourceClaim) -> bool {
        std::ptr::eq(self.claim, claim)
    }

    pub fn tolerates(&self, device: &Device) -> bool {
        let tolerations = || self.spec.tolerations.iter().flatten();
        device.taints.iter().all(|taint| tolerations().any(|toleration| tolerates(toleration, taint)))
    }

    /// What it would take of each capacity of the device, in the device's order; `None` if that is too small.
    pub fn takes(&self, device: &Device) -> Option<Vec<Quantity>> {
        let asked = self.spec.capacity.as_ref().and_then(|capacity| capacity.requests.as_ref());
        if asked.is_some_and(|asked| asked.keys().any(|name| !device.capacity.contains_key(name))) {
            return None;
        }
        let of = |name: &String| asked?.get(name).map(quantity);
        device.capacity.iter().map(|(name, capacity)| capacity.taken_by(of(name))).collect()
    }
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let [effect, key, operator, value] =
        [&toleration.effect, &toleration.key, &toleration.operator, &toleration.value]
            .map(|text| text.as_deref().unwrap_or_default());
    (effect.is_empty() || effect == taint.effect)
        && (key.is_empty() || key == taint.key)
        && (operator == "Exists" || value == taint.value.as_deref().unwrap_or_default())
}

/// `claim namespace/name`, as messages have it.
pub(super) fn title(claim: &ResourceClaim) -> String {
    let (namespace, name) = name_of(claim);
    format!("claim {namespace}/{name}")
}

/// Selectors by their text, compiled when first needed and kept for one decision.
#[derive(Debug, Default)]
pub(super) struct Selectors(HashMap<String, Result<Program, String>>);

/// Compiling one byte, or preparing one attribute, in steps.
const STEPS_PER_PART: usize = 8;

impl Selectors {
    /// Whether all of the class, and then all of the request, select the device.
    pub fn select(
        &mut self,
        wanted: &Alternative<'_>,
        driver: &str,
        device: &Device,
        steps: &mut Steps,
    ) -> Result<bool, Failure> {
        for (selectors, is_class) in [(&wanted.class.selectors, true), (&wanted.spec.selectors, false)] {
            for (at, DeviceSelector { cel }) in selectors.iter().flatten().enumerate() {
                let source = cel.as_ref().map_or("", |cel| &cel.expression);
                if !self.0.contains_key(source) {
                    steps.take(STEPS_PER_PART * source.len())?;
                    let program = api_cel::compile(&api_cel::device::ENV, source);
                    self.0.insert(source.to_owned(), program.map_err(|issues| api_cel::render(&issues)));
                }
                let mut budget = Budget::new(u64::MAX);
                let verdict = match &self.0[source] {
                    Ok(program) => run(program, driver, device, &mut budget).map_err(|why| ("runtime", why)),
                    Err(why) => Err(("compile", why.clone())),
                };
                let parts = 1 + device.attributes.len() + device.capacity.len();
                steps.take(STEPS_PER_PART * parts + source.len() / 64)?;
                steps.take(usize::try_from(u64::MAX - budget.left).unwrap_or(usize::MAX))?;
                let selects = verdict.map_err(|(stage, why)| {
                    let class = &wanted.spec.device_class_name;
                    let whose = if is_class { format!("class {class}") } else { title(wanted.claim) };
                    Failure::Error(format!("{whose}: selector #{at}: CEL {stage} error: {why:.1024}"))
                })?;
                if !selects {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

fn run(program: &Program, driver: &str, device: &Device, budget: &mut Budget) -> Result<bool, String> {
    let attributes = device.attributes.iter().map(|(name, value)| (name.as_str(), value));
    let capacity = device.capacity.iter().map(|(name, capacity)| (name.as_str(), capacity.total));
    let value = api_cel::device::value(driver, device.is_shareable, attributes, capacity);
    match value.and_then(|value| program.eval(&[("device", value)], budget)) {
        Ok(Value::Bool(selects)) => Ok(selects),
        Ok(other) => Err(format!("CEL result of type {} could not be converted to bool", other.type_name())),
        Err(error) => Err(error.to_string()),
    }
}
