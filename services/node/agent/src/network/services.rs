//! Watches Services and EndpointSlices for the proxy and the policy enforcer.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use node_client::watch::{ObjectEvent, SliceOwners, run_watch};
use node_kubelet::WithoutConditions;

use super::{NetworkComponents, policies};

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
