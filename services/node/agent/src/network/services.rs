//! Watches Services, EndpointSlices and the DNS settings. Each is watched once for all components that need
//! it.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Api, ResourceExt};
use node_dns::DnsSettings;
use node_kubelet::WithoutConditions;
use tracing::warn;

use super::watch::{ObjectEvent, ObjectKey, run_watch};
use super::{NetworkComponents, policies};

const SERVICE_NAME: &str = "kubernetes.io/service-name";

pub async fn watch_services(NetworkComponents { watch_clients, proxy, dns, .. }: NetworkComponents) {
    run_watch::<WithoutConditions<Service>>(watch_clients.apis(Api::all), None, |event| match event {
        ObjectEvent::Applied(_, WithoutConditions(service)) => {
            proxy.update_service(service);
            dns.update_service(service);
        }
        ObjectEvent::Deleted((namespace, name), _) => {
            proxy.delete_service(&namespace, &name);
            dns.remove_service(&namespace, &name);
        }
        ObjectEvent::Synced(present) => {
            proxy.mark_services_synced(present);
            dns.services_synced(present);
        }
    })
    .await;
}

pub async fn watch_slices(
    NetworkComponents { config, watch_clients, proxy, dns, enforcer, .. }: NetworkComponents,
) {
    // The proxy and DNS index a slice by its Service, which changes if its label changes.
    let mut owners: HashMap<ObjectKey, String> = HashMap::new();
    let remove_from_service = |service: String, slice: &EndpointSlice| {
        let mut former = EndpointSlice { metadata: slice.metadata.clone(), ..EndpointSlice::default() };
        former.labels_mut().insert(SERVICE_NAME.to_owned(), service);
        proxy.delete_slice(&former);
        dns.remove_slice(&former);
    };
    run_watch::<EndpointSlice>(watch_clients.apis(Api::all), None, |event| {
        if config.network.policies {
            enforcer.update(|inputs| policies::apply_slice_event(inputs, &event));
        }
        match event {
            ObjectEvent::Applied(key, slice) => {
                let owner = slice.labels().get(SERVICE_NAME);
                if let Some(former) = owners.remove(&key).filter(|former| Some(former) != owner) {
                    remove_from_service(former, slice);
                }
                owners.extend(owner.map(|owner| (key, owner.clone())));
                proxy.update_slice(slice);
                dns.update_slice(slice);
            }
            ObjectEvent::Deleted(key, slice) => {
                if let Some(former) = owners.remove(&key) {
                    remove_from_service(former, slice);
                }
            }
            ObjectEvent::Synced(present) => {
                owners.retain(|key, _| present.contains(key));
                proxy.mark_slices_synced(present);
                dns.slices_synced(present);
            }
        }
    })
    .await;
}

pub async fn watch_dns_settings(NetworkComponents { config, watch_clients, dns, .. }: NetworkComponents) {
    let apis = watch_clients.apis(|client| Api::namespaced(client, "kube-system"));
    run_watch::<ConfigMap>(apis, Some("metadata.name=kube-dns".to_owned()), |event| match event {
        ObjectEvent::Applied(_, map) => {
            match DnsSettings::parse(&map.data.clone().unwrap_or_default(), config.cluster.dns_service) {
                Ok(settings) => dns.configure(settings),
                Err(reason) => {
                    warn!("ignoring invalid ConfigMap kube-system/kube-dns; DNS settings are unchanged: {reason}")
                }
            }
        }
        ObjectEvent::Synced(present) if !present.is_empty() => {}
        ObjectEvent::Synced(_) | ObjectEvent::Deleted(..) => dns.configure(DnsSettings::default()),
    })
    .await;
}
