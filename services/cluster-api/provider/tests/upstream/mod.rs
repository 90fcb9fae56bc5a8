//! Runs the provider with Cluster API's real controllers, the shipped templates, and stock kubeadm and kubelets.
//!
//! `cargo xtask test-cluster-api --upstream DIR` runs this test. It needs root. Everything runs in a network namespace
//! that has no route out. The fleet's demo cluster is the management cluster.

mod machines;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_machinery::json::{items, text};
use base_net::pki::{Ca, CertificateProfile};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use dev_testkit::{FleetOptions, Kubectl, TestFleet, free_port, rerun_in_namespaces};
use fleet_model::ClusterState;
use serde_json::{Value, json};

use self::machines::MachineProvider;
use crate::support::{
    ORGANIZATION, Objects, Process, condition, developer_token, eventually, parse_documents, render,
    start_controller,
};

/// The address of the fleet and of the webhooks, on the machines' bridge.
const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 1);

#[test]
#[ignore = "needs root and a build of Cluster API; run `cargo xtask test-cluster-api --upstream DIR`"]
fn real_controllers_create_scale_upgrade_and_delete_clusters() -> Result<()> {
    let upstream = std::env::var_os("ROADSTEAD_CLUSTER_API").context("ROADSTEAD_CLUSTER_API is not set")?;
    let setup = format!(
        "set -e; mount -t tmpfs tmpfs /run; ip link set lo up; ip link add machines type bridge; \
         ip address add {HOST_ADDRESS}/24 dev machines; ip link set machines up; "
    );
    if let Some(status) = rerun_in_namespaces(&["--net"], &setup)? {
        ensure!(status.success(), "the test failed in its namespaces");
        return Ok(());
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(run(PathBuf::from(upstream))))
}

async fn run(upstream: PathBuf) -> Result<()> {
    let fleet = start_fleet()?;
    let objects = Objects::new(&fleet.kubeconfig()?)?;
    let operator = fleet.client()?;
    let organization = ORGANIZATION.parse()?;
    operator.create_organization(&organization).await?;
    objects.set_credentials(&developer_token(&operator).await?).await?;

    let processes = [
        start_upstream(&fleet, &objects, &upstream, "manager", "config").await?,
        start_upstream(&fleet, &objects, &upstream, "kubeadm-bootstrap-manager", "bootstrap/kubeadm/config")
            .await?,
        start_controller(&fleet, operator.server(), "--namespace=default").await?,
    ];
    let mut provider = MachineProvider::install(&objects).await?;

    let story = async {
        plain_template(&fleet, &objects).await.context("the plain template")?;
        cluster_class(&fleet, &objects).await.context("the ClusterClass")
    };
    let result = tokio::select! {
        result = Box::pin(story) => result,
        result = provider.run() => result,
    };
    result.with_context(|| {
        processes.iter().map(Process::log_tail).chain([provider.logs()]).collect::<String>()
    })?;

    ensure!(provider.is_empty(), "a machine is left");
    ensure!(operator.clusters(&organization).await?.is_empty(), "a cluster is left");
    let deleted = operator.deleted_clusters(&organization).await?;
    let states: Vec<ClusterState> = deleted.iter().map(|cluster| cluster.state).collect();
    ensure!(states == [ClusterState::Deleted; 2], "both clusters must be recoverable: {states:?}");
    Ok(())
}

fn start_fleet() -> Result<TestFleet> {
    let extra_args = vec!["--egress-allow".to_owned(), format!("{HOST_ADDRESS}/32")];
    let mut fleet = TestFleet::start(FleetOptions { extra_args, ..FleetOptions::default() })?;

    // A test fleet starts on the loopback address, which machines cannot reach.
    fleet.stop()?;
    fleet.gateway.set_ip(HOST_ADDRESS.into());
    fleet.manager.set_ip(HOST_ADDRESS.into());
    fs::remove_file(fleet.demo_kubeconfig())?;
    fleet.restart()?;
    Ok(fleet)
}

/// Starts `bin/PROGRAM` of the checkout, with the CRDs and the webhooks of its directory `config`.
async fn start_upstream(
    fleet: &TestFleet,
    objects: &Objects,
    upstream: &Path,
    program: &str,
    config: &str,
) -> Result<Process> {
    let config = upstream.join(config);
    for entry in fs::read_dir(config.join("crd/bases"))? {
        for mut crd in parse_documents(&fs::read_to_string(entry?.path())?)? {
            // Without the older versions, no conversion webhook is needed.
            let versions = crd["spec"]["versions"].as_array_mut().context("a CRD has no versions")?;
            versions.retain(|version| version["storage"] == true);
            crd["metadata"]["labels"] = json!({"cluster.x-k8s.io/v1beta2": "v1beta2"});
            objects.create(&crd).await?;
        }
    }

    let ca = Ca::generate(program)?;
    let identity = ca.issue(&CertificateProfile {
        ip_addresses: vec![IpAddr::V4(HOST_ADDRESS)],
        server: true,
        lifetime: Duration::from_secs(86_400),
        ..CertificateProfile::default()
    })?;
    let dir = fleet.data().join(program);
    fs::create_dir(&dir)?;
    fs::write(dir.join("tls.crt"), identity.cert_pem)?;
    fs::write(dir.join("tls.key"), identity.key_pem)?;

    let webhooks = SocketAddr::from((HOST_ADDRESS, free_port()?.port()));
    let mut command = Process::command(upstream.join("bin").join(program));
    command.env("KUBECONFIG", fleet.demo_kubeconfig()).arg("--webhook-cert-dir").arg(&dir);
    command.arg(format!("--webhook-port={}", webhooks.port()));
    command.args(["--feature-gates=ClusterTopology=true", "--health-addr=0", "--diagnostics-address=0"]);
    let process = Process::start(command, dir.join("log"))?;
    let listening = eventually(async || Ok(tokio::net::TcpStream::connect(webhooks).await?)).await;
    listening.with_context(|| process.log_tail())?;

    for mut configuration in parse_documents(&fs::read_to_string(config.join("webhook/manifests.yaml"))?)? {
        configuration["metadata"]["name"] = json!(program);
        for webhook in configuration["webhooks"].as_array_mut().into_iter().flatten() {
            let url = format!("https://{webhooks}{}", text(&webhook["clientConfig"]["service"]["path"]));
            webhook["clientConfig"] = json!({"url": url, "caBundle": STANDARD.encode(ca.cert_pem())});
        }
        objects.create(&configuration).await?;
    }
    Ok(process)
}

async fn create_from_template(objects: &Objects, file: &str, cluster: &str) -> Result<()> {
    let variables = [
        ("CLUSTER_NAME", cluster),
        ("KUBERNETES_VERSION", "v1.35.0"),
        ("WORKER_MACHINE_COUNT", "1"),
        ("INFRASTRUCTURE_KIND", "Test"),
        ("INFRASTRUCTURE_VERSION", "v1beta2"),
    ];
    objects.create_all(&render(file, &variables)?).await
}

async fn plain_template(fleet: &TestFleet, objects: &Objects) -> Result<()> {
    objects
        .create_all(&[
            machines::object("TestCluster", "plain"),
            machines::object("TestMachineTemplate", "plain"),
        ])
        .await?;
    create_from_template(objects, "cluster-template.yaml", "plain").await?;

    let cluster = WorkloadCluster::connect(fleet, objects, "plain").await?;
    cluster.wait_for_nodes(1, "v1.33.").await?;
    recovers_from_a_revocation(fleet, &cluster).await?;
    cluster.delete().await
}

/// Deleting any token of the service account revokes the kubeconfig, and only Cluster API's probe notices that.
async fn recovers_from_a_revocation(fleet: &TestFleet, cluster: &WorkloadCluster<'_>) -> Result<()> {
    let operator = fleet.client()?;
    let tokens = format!("/api/v1/organizations/{ORGANIZATION}/service-accounts/cluster-api/tokens");
    let unused: Value = operator.post(&tokens, Some(&json!({}))).await?;
    operator.delete_token(text(&unused["id"])).await?;
    eventually(async || {
        ensure!(cluster.inside.list("Node").await.is_err(), "the kubeconfig is not revoked");
        Ok(())
    })
    .await?;

    let WorkloadCluster { management, name, .. } = cluster;
    eventually(async || Objects::new(&management.kubeconfig_of(name).await?)?.list("Node").await).await?;
    management.wait_for_condition("Cluster", name, "RemoteConnectionProbe").await?;
    println!("{name}: the revoked kubeconfig was replaced");
    Ok(())
}

async fn cluster_class(fleet: &TestFleet, objects: &Objects) -> Result<()> {
    for kind in ["TestClusterTemplate", "TestMachineTemplate"] {
        objects.create(&machines::object(kind, "roadstead")).await?;
    }
    create_from_template(objects, "clusterclass-roadstead.yaml", "").await?;
    objects.wait_for_condition("ClusterClass", "roadstead", "VariablesReady").await?;
    create_from_template(objects, "cluster-template-topology.yaml", "shop").await?;

    let cluster = WorkloadCluster::connect(fleet, objects, "shop").await?;
    cluster.wait_for_nodes(1, "v1.33.").await?;
    cluster.inside.create(&probe_deployment()).await?;
    cluster.check_pod("35").await?;

    for replicas in [2, 1] {
        let workers =
            json!({"machineDeployments": [{"class": "worker", "name": "workers", "replicas": replicas}]});
        objects.patch("Cluster", "shop", json!({"spec": {"topology": {"workers": workers}}})).await?;
        cluster.wait_for_nodes(replicas, "v1.33.").await?;
    }

    // Cluster API changes the control plane's version, and rolls the workers once its status has that version.
    objects.patch("Cluster", "shop", json!({"spec": {"topology": {"version": "v1.36.0"}}})).await?;
    cluster.wait_for_nodes(1, "v1.34.").await?;
    cluster.check_pod("36").await?;
    cluster.delete().await
}

/// The image has no TLS client, so the pod borrows the machine's curl.
fn probe_deployment() -> Value {
    let directories = ["usr", "lib", "lib64"].into_iter().filter(|name| Path::new("/").join(name).exists());
    let (volumes, mounts): (Vec<Value>, Vec<Value>) = directories
        .map(|name| {
            let path = format!("/{name}");
            (
                json!({"name": name, "hostPath": {"path": path}}),
                json!({"name": name, "mountPath": path, "readOnly": true}),
            )
        })
        .unzip();
    let container = json!({
        "name": "probe", "image": "roadstead.local/demo:1", "volumeMounts": mounts,
        "command": ["/bin/sh", "-c", "echo the probe has started; exec /bin/sleep 86400"],
    });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "probe"},
        "spec": {
            "selector": {"matchLabels": {"app": "probe"}},
            "template": {
                "metadata": {"labels": {"app": "probe"}},
                "spec": {"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes},
            },
        },
    })
}

/// A Cluster, and the clients from its kubeconfig Secret.
struct WorkloadCluster<'a> {
    name: &'a str,
    management: &'a Objects,
    inside: Objects,
    kubectl: Kubectl,
}

impl<'a> WorkloadCluster<'a> {
    async fn connect(
        fleet: &TestFleet,
        management: &'a Objects,
        name: &'a str,
    ) -> Result<WorkloadCluster<'a>> {
        management.wait_for_condition("Cluster", name, "ControlPlaneAvailable").await?;
        let path = fleet.data().join(format!("{name}.kubeconfig"));
        fs::write(&path, management.secret_text(&format!("{name}-kubeconfig"), "value").await?)?;
        let inside = Objects::new(&management.kubeconfig_of(name).await?)?;
        println!("{name}: the control plane is available");
        Ok(WorkloadCluster { name, management, inside, kubectl: Kubectl::new(&path) })
    }

    /// Waits until there are exactly `count` Machines and Nodes, which are ready and have this version of the kubelet.
    async fn wait_for_nodes(&self, count: usize, kubelet: &str) -> Result<()> {
        eventually(async || {
            let machines = self.management.list("Machine").await?;
            let statuses: Vec<&Value> = machines.iter().map(|machine| &machine["status"]).collect();
            let is_current = |machine: &Value| {
                condition(machine, "Available")["status"] == "True"
                    && text(&machine["status"]["nodeInfo"]["kubeletVersion"]).starts_with(kubelet)
            };
            if machines.len() != count || !machines.iter().all(is_current) {
                let cluster = self.management.get("Cluster", self.name).await?;
                anyhow::bail!(
                    "the Machines have {}, and the Cluster has {}",
                    json!(statuses),
                    cluster["status"]
                );
            }

            let nodes = self.inside.list("Node").await?;
            let is_usable = |node: &Value| {
                condition(node, "Ready")["status"] == "True" && items(&node["spec"]["taints"]).is_empty()
            };
            ensure!(nodes.len() == count && nodes.iter().all(is_usable), "the Nodes are {}", json!(nodes));
            Ok(())
        })
        .await?;
        self.management.wait_for_condition("Cluster", self.name, "Available").await?;
        println!("{}: {count} nodes with kubelet {kubelet}x are ready", self.name);
        Ok(())
    }

    /// Checks logs, exec, DNS, and the `kubernetes` Service, which must report the minor version `minor`.
    async fn check_pod(&self, minor: &str) -> Result<()> {
        let account = "/var/run/secrets/kubernetes.io/serviceaccount";
        let request = format!(
            "/usr/bin/curl -sSf --max-time 20 --cacert {account}/ca.crt \
             -H \"Authorization: Bearer $(/bin/cat {account}/token)\" https://kubernetes.default.svc/version"
        );
        let exec = |script| vec!["exec", "deployment/probe", "--", "/bin/sh", "-c", script];

        self.inside.wait_for_condition("Deployment", "probe", "Available").await?;
        for (arguments, expected) in [
            (vec!["logs", "deployment/probe"], "the probe has started"),
            (exec("echo $((6 * 7))"), "42"),
            (exec("/bin/nslookup -type=a kubernetes.default.svc.cluster.local"), "10.96.0.1\n"),
            (exec(&request), &format!("v1.{minor}.")),
        ] {
            eventually(async || {
                let output = self.kubectl.ok_with(&arguments, "")?;
                ensure!(output.contains(expected), "{arguments:?} printed {output}");
                Ok(())
            })
            .await?;
        }
        println!("{}: logs, exec, DNS and the kubernetes Service work with 1.{minor}", self.name);
        Ok(())
    }

    async fn delete(self) -> Result<()> {
        self.management.delete("Cluster", self.name).await?;
        eventually(async || {
            self.management.ensure_absent("Cluster", self.name).await?;
            self.management.ensure_absent("Secret", &format!("{}-kubeconfig", self.name)).await
        })
        .await?;
        println!("{}: deleted", self.name);
        Ok(())
    }
}
