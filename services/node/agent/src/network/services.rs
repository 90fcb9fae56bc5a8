//! Watches Services and EndpointSlices for the proxy and the policy enforcer.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Api, ResourceExt};
use node_kubelet::WithoutConditions;

use super::watch::{ObjectEvent, ObjectKey, run_watch};
use super::{NetworkComponents, policies};

const SERVICE_NAME: &str = "kubernetes.io/service-name";

pub async fn watch_services(NetworkComponents { watch_clients, proxy, .. }: NetworkComponents) {
    run_watch::<WithoutConditions<Service>>(watch_clients.apis(Api::all), None, |event| match event {
        ObjectEvent::Applied(_, WithoutConditions(service)) => proxy.update_service(service),
        ObjectEvent::Deleted((namespace, name), _) => proxy.delete_service(&namespace, &name),
        ObjectEvent::Synced(present) => proxy.mark_services_synced(present),
    })
    .await;
}

pub async fn watch_slices(
    NetworkComponents { config, watch_clients, proxy, enforcer, .. }: NetworkComponents,
) {
    let mut owners = SliceOwners::default();
    run_watch::<EndpointSlice>(watch_clients.apis(Api::all), None, |event| {
        if config.network.policies {
            enforcer.update(|inputs| policies::apply_slice_event(inputs, &event));
        }
        if let Some(former) = owners.apply(&event) {
            proxy.delete_slice(&former);
        }
        match event {
            ObjectEvent::Applied(_, slice) => proxy.update_slice(slice),
            ObjectEvent::Deleted(..) => {}
            ObjectEvent::Synced(present) => proxy.mark_slices_synced(present),
        }
    })
    .await;
}

/// The Service of each EndpointSlice. The proxy and DNS index a slice by its Service, which changes with its label.
#[derive(Default)]
pub struct SliceOwners(HashMap<ObjectKey, String>);

impl SliceOwners {
    /// Records `event`. If a slice has left a Service, returns the slice's metadata with that Service's label.
    pub fn apply(&mut self, event: &ObjectEvent<'_, EndpointSlice>) -> Option<EndpointSlice> {
        let (former_owner, slice) = match event {
            ObjectEvent::Applied(key, slice) => {
                let owner = slice.labels().get(SERVICE_NAME);
                let former_owner = self.0.remove(key).filter(|former| Some(former) != owner);
                self.0.extend(owner.map(|owner| (key.clone(), owner.clone())));
                (former_owner?, slice)
            }
            ObjectEvent::Deleted(key, slice) => (self.0.remove(key)?, slice),
            ObjectEvent::Synced(present) => {
                self.0.retain(|key, _| present.contains(key));
                return None;
            }
        };

        let mut former = EndpointSlice { metadata: slice.metadata.clone(), ..EndpointSlice::default() };
        former.labels_mut().insert(SERVICE_NAME.to_owned(), former_owner);
        Some(former)
    }
}
