//! Mirror pods: how the cluster comes to see static pods. A mirror is only shown; deleting it brings a new one.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::PostParams;
use kube::{Api, Resource};

use super::{Pods, READ_EVERY};
use crate::lifecycle::execute::delete_now;
use crate::pod::PodExt;
use crate::translate::container::chain;

const MIRROR: &str = "kubernetes.io/config.mirror";

/// The uid of the static pod that `pod` is a mirror of.
pub fn mirrored(pod: &Pod) -> Option<&str> {
    pod.metadata.annotations.as_ref()?.get(MIRROR).map(String::as_str)
}

impl Pods {
    /// Apart from the reading of files, which must go on while the API server hangs.
    pub(super) async fn keep_mirrors(self) {
        let mut reported = Vec::new();
        loop {
            tokio::time::sleep(READ_EVERY).await;
            let (surplus, lacking) = self.pair_mirrors();
            let mut errors = Vec::new();
            for mirror in surplus {
                errors.extend(delete_now(&self.shared, &mirror).await.err().map(|error| chain(&error)));
            }
            for pod in lacking {
                errors.extend(self.create_mirror(&pod).await.err().map(|error| chain(&error)));
            }
            for error in errors.iter().filter(|error| !reported.contains(*error)) {
                tracing::warn!(error, "failed to sync mirror pod");
            }
            reported = errors;
        }
    }

    /// Tells each static pod's worker its mirror. Gives the mirrors without a pod and the pods without a mirror.
    pub(super) fn pair_mirrors(&self) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
        let table = self.table.lock();
        let (mut surplus, mut lacking) = (table.mirrors.clone(), Vec::new());
        for worker in
            table.workers.values().filter(|worker| table.synced && worker.desired.borrow().pod.is_static())
        {
            worker.desired.send_if_modified(|desired| {
                let pod = &desired.pod;
                let shows = |mirror: &&Arc<Pod>| {
                    mirrored(mirror) == Some(pod.uid()) && mirror.is_namesake(pod) && !mirror.is_deleted()
                };
                let mirror =
                    table.mirrors.values().find(shows).and_then(|mirror| surplus.remove(mirror.uid()));
                if mirror.is_none() && !desired.gone {
                    lacking.push(pod.clone());
                }
                std::mem::replace(&mut desired.mirror, mirror) != desired.mirror
            });
        }
        (surplus.into_values().filter(|_| table.synced).collect(), lacking)
    }

    async fn create_mirror(&self, pod: &Pod) -> Result<(), kube::Error> {
        let client = &self.shared.config.client;
        let node = Api::<Node>::all(client.clone()).get(&self.shared.config.node_name).await?;
        let mut owner = node.owner_ref(&()).unwrap_or_default();
        owner.controller = Some(true);
        let mut mirror = pod.clone();
        mirror.metadata.uid = None;
        mirror.metadata.owner_references = Some(vec![owner]);
        mirror.metadata.annotations.get_or_insert_default().insert(MIRROR.to_owned(), pod.uid().to_owned());
        Api::<Pod>::namespaced(client.clone(), pod.namespace())
            .create(&PostParams::default(), &mirror)
            .await
            .map(drop)
    }
}
