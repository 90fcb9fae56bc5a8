//! Tests dynamic resource allocation, from a claim template to the reuse of a device by another pod.

use super::*;

const CLASSES: Gvr = Gvr::new("resource.k8s.io", "v1", "deviceclasses");
const DEVICE_SLICES: Gvr = Gvr::new("resource.k8s.io", "v1", "resourceslices");
const TEMPLATES: Gvr = Gvr::new("resource.k8s.io", "v1", "resourceclaimtemplates");
const CLAIMS: Gvr = Gvr::new("resource.k8s.io", "v1", "resourceclaims");

#[tokio::test(start_paused = true)]
async fn device_is_reused_by_next_pod_until_tainted() {
    let cluster = start_paused().await;
    cluster.node("n1").await;
    until!(
        "the default account",
        cluster.read(&Gvr::core("serviceaccounts"), "default", "default").await.is_object()
    );
    let class = json!({"selectors": [{"cel": {"expression": "device.attributes['x.io'].model == 'big'"}}],
        "config": [{"opaque": {"driver": "x.io", "parameters": {"a": 1}}}]});
    let mut device = json!({"name": "gpu", "attributes": {"model": {"string": "big"}},
        "allowMultipleAllocations": true, "capacity": {"memory": {"value": "8Gi"}}});
    let slice = json!({"driver": "x.io", "nodeName": "n1", "devices": [device],
        "pool": {"name": "n1", "generation": 1, "resourceSliceCount": 1}});
    let template = json!({"spec": {"devices": {"requests": [{"name": "r", "firstAvailable": [
        {"name": "two", "deviceClassName": "gpu", "count": 2},
        {"name": "part", "deviceClassName": "gpu", "capacity": {"requests": {"memory": "5Gi"}}}]}]}}});
    for (resource, kind, namespace, spec) in [
        (CLASSES, "DeviceClass", "", class),
        (DEVICE_SLICES, "ResourceSlice", "", slice),
        (TEMPLATES, "ResourceClaimTemplate", "default", template),
    ] {
        let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": "gpu"}, "spec": spec});
        cluster.create(&resource, namespace, object).await;
    }
    let pod = |name: &str| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "containers": [{"name": "c", "image": "one"}],
            "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "gpu"}]}})
    };
    let status = async |name: &str| cluster.read(&PODS, "default", name).await["status"].clone();

    cluster.create(&PODS, "default", pod("a")).await;
    until!("the first runs", status("a").await["phase"] == "Running");
    let claim = cluster.all(&CLAIMS, "default").await.remove(0);
    let result = &claim["status"]["allocation"]["devices"]["results"][0];
    assert_eq!([&result["request"], &result["consumedCapacity"]["memory"]], ["r/part", "5Gi"]);
    assert_eq!(claim["status"]["reservedFor"][0]["name"], "a");
    assert_eq!(claim["metadata"]["finalizers"][0], "resource.kubernetes.io/delete-protection");

    cluster.create(&PODS, "default", pod("b")).await;
    let reason = "0/1 nodes are available: 1 cannot allocate all claims. still not schedulable, preemption: \
        0/1 nodes are available: 1 Preemption is not helpful for scheduling.";
    until!(
        "the second pod is reported unschedulable",
        status("b").await["conditions"][0]["message"] == reason
    );
    cluster.delete(&PODS, "default", "a", PropagationPolicy::Background).await;
    until!("the second runs", status("b").await["phase"] == "Running");

    device["taints"] = json!([{"key": "x.io/hot", "effect": "NoExecute"}]);
    cluster.merge(&DEVICE_SLICES, "", "gpu", json!({"spec": {"devices": [device]}})).await;
    until!("it is evicted", status("b").await.is_null());
    until!("no claim is left", cluster.all(&CLAIMS, "default").await.is_empty());
}
