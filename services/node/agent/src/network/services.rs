//! Services and EndpointSlices, watched once for all who need them, and the settings of the DNS.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Api, ResourceExt};
use node_dns::Settings;
use node_kubelet::Lenient;
use tracing::warn;

use super::watch::{Heard, Key, follow};
use super::{Network, policies};

const SERVICE_NAME: &str = "kubernetes.io/service-name";

pub async fn services(Network { config, reader, proxy, dns, .. }: Network) {
    follow::<Lenient<Service>>(reader.either(Api::all), None, |heard| match heard {
        Heard::Is(_, Lenient(service)) => {
            if config.network.services {
                proxy.service(service);
            }
            dns.service(service);
        }
        Heard::Gone((namespace, name), _) => {
            proxy.service_gone(&namespace, &name);
            dns.service_gone(&namespace, &name);
        }
        Heard::Complete(present) => {
            proxy.services_complete(present);
            dns.services_complete(present);
        }
    })
    .await;
}

pub async fn slices(Network { config, reader, proxy, dns, enforcer }: Network) {
    // Proxy and DNS keep a slice under its Service, which a change of its label can make another.
    let mut owners: HashMap<Key, String> = HashMap::new();
    let take_from = |service: String, slice: &EndpointSlice| {
        let mut former = EndpointSlice { metadata: slice.metadata.clone(), ..EndpointSlice::default() };
        former.labels_mut().insert(SERVICE_NAME.to_owned(), service);
        proxy.slice_gone(&former);
        dns.slice_gone(&former);
    };
    follow::<EndpointSlice>(reader.either(Api::all), None, |heard| {
        if config.network.policies {
            enforcer.update(|cluster| policies::hear_slice(cluster, &heard));
        }
        match heard {
            Heard::Is(key, slice) => {
                let owner = slice.labels().get(SERVICE_NAME);
                if let Some(former) = owners.remove(&key).filter(|former| Some(former) != owner) {
                    take_from(former, slice);
                }
                owners.extend(owner.map(|owner| (key, owner.clone())));
                if config.network.services {
                    proxy.slice(slice);
                }
                dns.slice(slice);
            }
            Heard::Gone(key, slice) => {
                if let Some(former) = owners.remove(&key) {
                    take_from(former, slice);
                }
            }
            Heard::Complete(present) => {
                owners.retain(|key, _| present.contains(key));
                proxy.slices_complete(present);
                dns.slices_complete(present);
            }
        }
    })
    .await;
}

pub async fn dns_settings(Network { config, reader, dns, .. }: Network) {
    let apis = reader.either(|client| Api::namespaced(client, "kube-system"));
    follow::<ConfigMap>(apis, Some("metadata.name=kube-dns".to_owned()), |heard| match heard {
        Heard::Is(_, map) => {
            match Settings::parse(&map.data.clone().unwrap_or_default(), config.cluster.dns_service) {
                Ok(settings) => dns.configure(settings),
                Err(why) => {
                    warn!(
                        "ignoring invalid ConfigMap kube-system/kube-dns; DNS settings are unchanged: {why}"
                    )
                }
            }
        }
        Heard::Complete(present) if !present.is_empty() => {}
        Heard::Complete(_) | Heard::Gone(..) => dns.configure(Settings::default()),
    })
    .await;
}
