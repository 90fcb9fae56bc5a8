//! The two ConfigMaps that `kubeadm join` reads, which `kubeadm init` would have uploaded:
//! <https://kubernetes.io/docs/reference/setup-tools/kubeadm/implementation-details/#kubeadm-join-phases-internal-design>.
//!
//! They are made with a join token, so that a cluster without machines does not carry them, and are the
//! owner's from then on. They name no address, and so hold for a fork as well.
//!
//! Not here: `cluster-info` (the bootstrap signer's) and the `kubeadm:*` roles (`tenant-auth`).

use api_machinery::{Document, Gvr};
use serde_json::json;
use tenant_client::{CreateOptions, SharedApi};
use tenant_registry::bootstrap::service_cidrs;

use crate::assignments::Assignment;

const NAMESPACE: &str = "kube-system";

/// kubeadm fills in the rest. The API server believes only kubelets with a certificate by the cluster's CA.
const KUBELET: &str = "\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
rotateCertificates: true
serverTLSBootstrap: true
";

/// Makes those that are missing. Failing is no reason to withhold a token: our own agent reads neither.
pub(crate) async fn publish(api: &SharedApi, assignment: &Assignment) {
    let (version, services) =
        (&assignment.kubernetes_version, service_cidrs(assignment.dual_stack).join(","));
    let cluster = format!(
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\nkubernetesVersion: {version}\n\
         networking:\n  dnsDomain: cluster.local\n  serviceSubnet: {services}\n\
         dns:\n  disabled: true\nproxy:\n  disabled: true\n"
    );
    let maps = Gvr::core("configmaps");
    for (name, data) in [
        ("kubeadm-config", json!({"ClusterConfiguration": cluster})),
        ("kubelet-config", json!({"kubelet": KUBELET})),
    ] {
        match api.get(&maps, Some(NAMESPACE), name).await {
            Ok(_) => continue,
            Err(status) if status.is_not_found() => {}
            // The token's own write will say why.
            Err(_) => return,
        }
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        let options = CreateOptions { namespace: Some(NAMESPACE.to_owned()), ..CreateOptions::default() };
        if let Err(status) = api.create(&maps, Document::from_value(map).unwrap_or_default(), options).await
            && !status.is_already_exists()
        {
            tracing::warn!(name, why = %status.message, "failed to create a ConfigMap that kubeadm needs");
        }
    }
}
