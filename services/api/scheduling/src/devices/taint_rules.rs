//! The DeviceTaintRules that keep devices from being allocated (KEP-5055).

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule, DeviceTaintSelector};

use super::pool::PoolId;

#[derive(Debug, Default)]
pub(super) struct TaintRules {
    /// The rules by pool and name. Those for all pools are under the empty name.
    by_pool: HashMap<String, BTreeMap<String, TaintRule>>,
    pool_of_rule: HashMap<String, String>,
}

#[derive(Debug)]
pub(super) struct TaintRule {
    selector: DeviceTaintSelector,
    pub taint: DeviceTaint,
}

impl TaintRules {
    pub fn update(&mut self, rule: DeviceTaintRule) {
        let name = rule.metadata.name.unwrap_or_default();
        self.remove(&name);

        let taint = rule.spec.taint;
        let is_blocking = matches!(&*taint.effect, "NoSchedule" | "NoExecute");
        let Some(selector) = rule.spec.device_selector.filter(|_| is_blocking) else { return };
        let pool = selector.pool.clone().unwrap_or_default();
        self.pool_of_rule.insert(name.clone(), pool.clone());
        self.by_pool.entry(pool).or_default().insert(name, TaintRule { selector, taint });
    }

    pub fn remove(&mut self, name: &str) {
        let Some(pool) = self.pool_of_rule.remove(name) else { return };
        let Some(rules) = self.by_pool.get_mut(&pool) else { return };
        rules.remove(name);
        if rules.is_empty() {
            self.by_pool.remove(&pool);
        }
    }

    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.pool_of_rule.keys()
    }

    /// Returns the rules that may select devices of this pool.
    pub fn for_pool(&self, pool: &PoolId) -> impl Iterator<Item = &TaintRule> {
        [self.by_pool.get(""), self.by_pool.get(&pool.name)].into_iter().flatten().flat_map(BTreeMap::values)
    }
}

impl TaintRule {
    /// The device must be in a pool for which [`TaintRules::for_pool`] has returned this rule.
    pub fn selects(&self, driver: &str, device: &str) -> bool {
        self.selector.driver.as_ref().is_none_or(|name| name == driver)
            && self.selector.device.as_ref().is_none_or(|name| name == device)
    }
}
