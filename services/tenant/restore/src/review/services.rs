//! Reports the addresses that change, and keeps a Service's status from showing an address that it has lost.
//!
//! Not here: cluster IPs and node ports that another Service has taken (`undelete`).

use std::collections::BTreeSet;

use api_machinery::Document;
use store_mvcc::StoreKey;

use super::{Review, copy_field, document_at, documents, str_at};
use crate::warnings::WarningReason;
use crate::{entries_of, join_names};

const SERVICES: &str = "services";
const INGRESS: &str = "status.loadBalancer.ingress";

impl Review<'_> {
    pub(super) fn check_services(&mut self) {
        if self.rules().source_keeps_running {
            return self.report_addresses_of_fork();
        }

        for (key, mut service) in documents(&self.written(SERVICES)) {
            let current = document_at(self.current, key).unwrap_or_default();
            let kept = self.allocation_keys(&service);
            let released = join_names(self.allocation_keys(&current).difference(&kept));
            if !released.is_empty() {
                self.warnings.add_with_detail(WarningReason::ServiceAddressReverted, key, &released);
            }

            // A load balancer lives as long as its Service has the type, and its controller writes only changes.
            let survivor =
                Some(current).filter(|current| has_same_balancer(current, &service)).unwrap_or_default();
            if has_balancer(&service) && survivor.get(INGRESS) != service.get(INGRESS) {
                let lost = balancer_addresses(&service);
                if !lost.is_empty() {
                    self.warnings.add_with_detail(WarningReason::LoadBalancerAddressChanged, key, &lost);
                }
                copy_field(&mut service, &survivor, INGRESS);
                self.write(key, &service);
            }
        }

        if self.rules().deletes_other_objects {
            self.report_deleted_balancers();
        }
    }

    fn allocation_keys(&self, service: &Document) -> BTreeSet<StoreKey> {
        tenant_registry::service_allocations(service, self.now).into_iter().map(|(key, _)| key).collect()
    }

    fn report_deleted_balancers(&mut self) {
        for (key, current) in documents(entries_of(self.current, SERVICES)) {
            let addresses = balancer_addresses(&current);
            let is_kept = || {
                document_at(&self.desired, key).is_some_and(|desired| has_same_balancer(&current, &desired))
            };
            if has_balancer(&current) && !addresses.is_empty() && !is_kept() {
                self.warnings.add_with_detail(WarningReason::LoadBalancerDeleted, key, &addresses);
            }
        }
    }

    fn report_addresses_of_fork(&mut self) {
        let reason = match self.options.allow_public_load_balancers {
            true => WarningReason::SecondLoadBalancer,
            false => WarningReason::InternalLoadBalancer,
        };
        for (key, service) in documents(&self.written(SERVICES)) {
            if has_balancer(&service) {
                self.warnings.add(reason, key);
            }
        }
    }
}

fn has_balancer(service: &Document) -> bool {
    str_at(service, "spec.type") == "LoadBalancer" && !service.is_deleting()
}

fn has_same_balancer(first: &Document, second: &Document) -> bool {
    has_balancer(first) && has_balancer(second) && first.uid() == second.uid()
}

/// Returns the addresses in a Service's status, separated by commas.
fn balancer_addresses(service: &Document) -> String {
    let ingress = service.get_array(INGRESS).iter();
    ingress
        .filter_map(|item| item["ip"].as_str().or(item["hostname"].as_str()))
        .collect::<Vec<_>>()
        .join(", ")
}
