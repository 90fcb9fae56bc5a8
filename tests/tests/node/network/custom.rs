//! Tests that a running cluster can turn off the built-in network components, install a CNI plug-in of its own,
//! and return to the built-in ones.

use anyhow::{Result, ensure};
use dev_testkit::{Kubectl, TestFleet};

use super::{
    KUBE_DNS_ANSWER, LOOK_UP_KUBE_DNS, WAIT_TIMEOUT, apply, kernel_state, nodes_reach_the_api_server, pod,
    wait_for_no_trace, wait_until,
};

/// Installs a plug-in and its configuration as CNI daemons do, and removes the configuration when it stops. The
/// addresses are outside the cluster's pod range, as Calico's and Cilium's are by default.
const INSTALLER: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cni}
spec:
  selector: {matchLabels: {app: cni}}
  template:
    metadata: {labels: {app: cni}}
    spec:
      hostNetwork: true
      tolerations: [{operator: Exists}]
      containers:
      - name: install
        image: roadstead.local/demo:1
        command:
        - sh
        - -ec
        - |
          test -S /host/containerd.sock
          cp /host/bin/ptp /host/bin/own-ptp
          trap 'rm /host/net.d/05-own.conflist; exit' TERM
          echo '{"cniVersion": "0.4.0", "name": "own", "plugins": [{"type": "own-ptp", "ipam":
            {"type": "host-local", "subnet": "10.200.1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}' > /host/net.d/draft
          mv /host/net.d/draft /host/net.d/05-own.conflist
          sleep 3600 & wait
        volumeMounts:
        - {name: bin, mountPath: /host/bin}
        - {name: conf, mountPath: /host/net.d}
        - {name: runtime, mountPath: /host/containerd.sock}
      volumes:
      - {name: bin, hostPath: {path: /opt/cni/bin, type: Directory}}
      - {name: conf, hostPath: {path: /etc/cni/net.d, type: Directory}}
      - {name: runtime, hostPath: {path: /run/containerd/containerd.sock, type: Socket}}
"#;

/// Expects the pod `client` and the Service `web`, but no pod `web`.
pub fn built_in_components_can_be_replaced(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    // Each component is turned off by itself, and must leave the later ones alone.
    let components = [
        ("--custom-dns", "10.96.0.10 . udp . 53 : goto own-"),
        ("--custom-service-proxy", "10.96.0.0/16"),
        ("--custom-pod-network", "roadstead-pods"),
    ];
    for (flag, trace) in components {
        ensure!(kernel_state(fleet)?.contains(trace), "no {trace} before {flag}");
        fleet.roadstead(&["cluster", "update", "demo", flag, "--yes"])?;
        wait_for_no_trace(fleet, &[trace])?;
    }
    wait_for_no_trace(fleet, &["roadstead-vx", "proto 82"])?;
    kubectl.ok("wait nodes --all --for=condition=Ready=false --timeout=120s")?;
    nodes_reach_the_api_server(fleet, "10.96.0.1", 443)?;

    kubectl.ok_with(&["create", "-f", "-"], INSTALLER)?;
    kubectl.ok("wait nodes --all --for=condition=Ready --timeout=120s")?;
    apply(kubectl, &pod("web", "node-1"))?;
    kubectl.wait_for_output("get pod web -o jsonpath={.status.podIP}", "10.200.1.", WAIT_TIMEOUT)?;
    // The API server reaches a Service's pods in the same way as a webhook's.
    kubectl.wait_for_output(
        "get --raw /api/v1/namespaces/default/services/web:80/proxy/",
        "web",
        WAIT_TIMEOUT,
    )?;
    kubectl.ok("exec web -- nc -w 20 10.96.0.1 443 -e true")?;

    kubectl.ok("delete pod web")?;
    kubectl.ok("delete daemonset cni")?;
    for (flag, _) in components {
        fleet.roadstead(&["cluster", "update", "demo", &format!("{flag}=false"), "--yes"])?;
    }
    wait_until(WAIT_TIMEOUT, "the built-in components are not back", || {
        let state = kernel_state(fleet)?;
        Ok(components.iter().all(|(_, trace)| state.matches(trace).count() >= 2))
    })?;
    kubectl.wait_for_output(LOOK_UP_KUBE_DNS, KUBE_DNS_ANSWER, WAIT_TIMEOUT).map(drop)
}
