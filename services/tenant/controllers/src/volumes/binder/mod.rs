//! Binds claims to volumes, asks provisioners for new ones, and releases a volume when its claim is gone.
//!
//! A binding is two references, written without a transaction: first the volume's `claimRef`, whose revision decides
//! between rivals, then the claim's `volumeName`. A round makes one write, and that write wakes the next round, so
//! a failover in between is nothing special. `claim` and `volume` plan for each side, `matching` says what fits.
//!
//! Source: "Persistent Volumes" in the Kubernetes documentation; KEP-3333 (retroactive default class).
//! Not here: making and deleting storage (provisioners), the deprecated reclaim policy Recycle.

mod claim;
mod matching;
#[cfg(test)]
mod tests;
mod volume;

use std::collections::BTreeMap;

use api_reconcile::Plan;

use super::{claim_of, claims_of};
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, News, Now};
use crate::draft::Draft;
use crate::references::{References, named_at};
use crate::world::World;
use matching::Terms;

/// On a claim: it has been bound, so that a missing volume is a loss.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// On either side: the reference is not the user's.
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

#[derive(Default)]
pub struct Binder {
    /// Volumes by `claimRef`.
    volumes: References,
    /// Claims by `volumeName`.
    claims: References,
    /// Pods without a node, by claim.
    unscheduled: References,
    /// Claims that name no volume.
    unbound: BTreeMap<Key, Terms>,
    /// Volumes that any claim may have.
    available: BTreeMap<Key, Terms>,
    /// By volume: the uid of a claim that the API was asked about, and whether it exists. Used once.
    verified: BTreeMap<Key, (String, bool)>,
}

impl Controller for Binder {
    fn name(&self) -> &'static str {
        "persistent-volume-binder"
    }
    fn source(&self) -> &'static str {
        "persistentvolume-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CLAIMS, res::VOLUMES, res::STORAGE_CLASSES, res::PODS]
    }
    /// Claims that are planned side by side would all choose the same volume.
    fn workers(&self) -> usize {
        1
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        match change.of {
            res::CLAIMS => {
                let key = Key::of(change.of, change.object);
                self.claims.follow(change, |claim| named_at(claim, "spec.volumeName", res::VOLUMES));
                match Draft::at(world, &key).filter(|claim| claim.text("spec.volumeName").is_empty()) {
                    Some(claim) => self.unbound.insert(key.clone(), Terms::of_claim(&claim)),
                    None => self.unbound.remove(&key),
                };
                self.volumes.to(&key).chain([key]).for_each(wake);
            }
            res::VOLUMES => {
                let key = Key::of(change.of, change.object);
                self.available.remove(&key);
                if let Some(volume) = Draft::at(world, &key).filter(volume::is_available) {
                    let offer = Terms::of_volume(&volume);
                    let served = self.unbound.iter().filter(|(_, asked)| offer.mismatch(asked).is_none());
                    served.for_each(|(claim, _)| wake(claim.clone()));
                    self.available.insert(key.clone(), offer);
                }
                let claims = self.volumes.follow(change, claim_of).into_iter().chain(self.claims.to(&key));
                claims.chain([key]).for_each(wake);
            }
            res::STORAGE_CLASSES => self.unbound.keys().cloned().for_each(wake),
            _ => {
                let named = self.unscheduled.follow(change, |pod| {
                    let claims = claims_of(pod);
                    let waits = !claims.is_empty() && named_at(pod, "spec.nodeName", res::NODES).is_none();
                    if waits { claims } else { Vec::new() }
                });
                named.into_iter().filter(|claim| self.unbound.contains_key(claim)).for_each(wake);
            }
        }
    }

    fn plan(&mut self, world: &World, key: &Key, _now: Now) -> Plan {
        let verified = self.verified.remove(key);
        match Draft::at(world, key) {
            None => Plan::nothing(),
            Some(claim) if key.of == res::CLAIMS => Plan::of(self.plan_claim(world, key, claim)),
            Some(volume) => volume::plan(world, volume, verified),
        }
    }

    fn learn(&mut self, key: &Key, news: &News) {
        if let News::Verified { uid, exists, .. } = news {
            self.verified.insert(key.clone(), (uid.clone(), *exists));
        }
    }
}
