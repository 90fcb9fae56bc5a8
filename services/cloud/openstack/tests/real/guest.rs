//! Boots the image of `cargo xtask image` through Nova, in the operator's project, and follows that machine from its
//! first boot to its deletion.
//!
//! Nova runs the guest with libvirt and QEMU. Neutron's agents give it DHCP, a router, the metadata service and its
//! security group. The fleet listens on the external network, which leads nowhere else.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::guest::{APPLICATION, DownloadServer, debugfs};
use dev_testkit::{FleetOptions, Kubectl, TestFleet, free_port};
use serde_json::{Value, json};

use super::fleet::start_provider;
use super::{OpenStack, until_empty, with_openstack};
use crate::support::project::{MEMBER_ROLES, Project, text};
use crate::support::{self, installation};

/// The test's address in the external network, as in `services/settings.py`.
const HOST_ADDRESS: &str = "203.0.113.1";
const METADATA_URL: &str = "http://169.254.169.254/openstack/latest/user_data";

/// The time limit of each step. The guest's CPU is emulated, and a pool waits ten minutes for a machine to join.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);

/// A web server in the machine's own network.
const HOST_NETWORK_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: host}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 0
  containers:
  - {name: main, image: "roadstead.local/demo:1", command: [httpd, -f, -p, "8080", -h, /etc]}
"#;

#[test]
#[ignore = "needs root and OpenStack's packages; run `cargo xtask test --openstack`"]
fn a_server_boots_joins_reboots_and_is_deleted() -> Result<()> {
    with_openstack(Some(&dev_testkit::guest::image()?), async |openstack| {
        let fleet = TestFleet::start(FleetOptions {
            demo: false,
            gateway: Some(format!("{HOST_ADDRESS}:6443").parse()?),
            extra_args: vec!["--cloud".to_owned(), format!("openstack={}", free_port()?)],
            ..FleetOptions::default()
        })?;
        let scenario = GuestScenario {
            project: openstack.admin.create_project().await?,
            kubectl: Kubectl::new(&fleet.data().join("shop.kubeconfig")),
            fleet,
            started: Instant::now(),
        };
        match scenario.run(openstack).await {
            Ok(()) => Ok(()),
            Err(error) => Err(error.context(scenario.diagnostics().await)),
        }
    })
}

struct GuestScenario {
    /// The operator's project.
    project: Project,
    fleet: TestFleet,
    kubectl: Kubectl,
    started: Instant,
}

impl GuestScenario {
    async fn run(&self, openstack: &OpenStack) -> Result<()> {
        let directory = tempfile::tempdir()?;
        let downloads = DownloadServer::start(directory.path(), HOST_ADDRESS).await?;
        downloads.publish_agent()?;

        // Without the setting `gateway`, machines use the fleet's own address.
        let mut config = openstack.config();
        config["gateway"] = Value::Null;
        config["node_binary"] = downloads.node_binary.clone();
        let credential = self.project.credential(&MEMBER_ROLES).await?;
        let config_directory = self.fleet.data().join("clouds/openstack");
        let _provider = start_provider(&support::write_config(
            &config_directory,
            &config,
            &self.project.id,
            &credential,
        )?)?;

        let node = self.the_machine_joins(&downloads).await?;
        self.a_pod_uses_a_cinder_volume().await?;
        self.the_security_group_keeps_neighbors_out().await?;
        self.pods_cannot_reach_the_metadata_service().await?;
        self.the_machine_and_the_data_survive_a_reboot(&node).await?;
        self.pods_cannot_reach_the_metadata_service().await?;
        self.the_machine_is_drained_and_deleted().await?;
        self.the_statement_has_the_flavors_price()
    }

    /// Returns the name of the node.
    async fn the_machine_joins(&self, downloads: &DownloadServer) -> Result<String> {
        let prices = r#"machine_types=[{"name":"small","machine_hour":0.25}]"#;
        self.fleet.roadstead(&[
            "fleet",
            "prices",
            "update",
            "--set",
            prices,
            "--set",
            "volume_gib_hour=0.5",
        ])?;
        self.fleet.roadstead(&["fleet", "org", "create", "acme"])?;
        self.roadstead("cluster create shop --provider openstack")?;
        let kubeconfig = self.roadstead("cluster kubeconfig shop --certificate")?;
        std::fs::write(self.fleet.data().join("shop.kubeconfig"), kubeconfig)?;

        let setting = format!("machine.user_data={}", json!(downloads.user_data()));
        let create = "nodepool create workers --size 1 --wait=false --cluster shop --org acme --set";
        self.fleet.roadstead(&create.split(' ').chain([&*setting]).collect::<Vec<_>>())?;
        self.until_output("the node is Ready", "get nodes", " Ready ").await?;

        let node = self.node()?;
        let server = self.only("compute/servers/detail", "servers").await?;
        ensure!(text(&node["spec"]["providerID"]).ends_with(&text(&server["id"])), "{node} is not {server}");

        let name = text(&node["metadata"]["name"]);
        let log = self.roadstead(&format!("nodepool boot-log workers {name} --cluster shop"))?;
        ensure!(log.contains("DataSourceOpenStack") && !log.contains("Reading package lists"), "{log}");
        Ok(name)
    }

    async fn a_pod_uses_a_cinder_volume(&self) -> Result<()> {
        self.kubectl.ok_with(&["create", "-f", "-"], &format!("{APPLICATION}---{HOST_NETWORK_POD}"))?;
        self.until_output("the pod has written to its volume", "logs deployment/app", "started").await?;
        self.until_output("the volume is the attached disk", "exec deployment/app -- df /data", "/dev/vdb")
            .await
    }

    /// The organization's router stands in for another machine in the subnet.
    async fn the_security_group_keeps_neighbors_out(&self) -> Result<()> {
        let router = text(&self.only("network/routers", "routers").await?["id"]);
        let namespace = installation::root()?.join(format!("run/netns/qrouter-{router}"));
        let address = self.kubectl.ok("get pod host -o jsonpath={.status.hostIP}")?;
        let url = format!("http://{address}:8080/hosts");
        let request = || {
            let mut curl = Command::new("nsenter");
            curl.arg(format!("--net={}", namespace.display()));
            Ok::<_, anyhow::Error>(
                curl.args(["curl", "--noproxy", "*", "-fsm", "10", &url]).output()?.status.code(),
            )
        };

        self.until_output("the machine serves", &format!("exec host -- wget -qO- {url}"), "localhost")
            .await?;
        ensure!(request()? == Some(28), "the request from the subnet did not time out");

        // The guide lets the operator add rules.
        let groups = self.project.list("network/security-groups", "security_groups").await?;
        let group = groups.iter().find(|group| group["name"] != "default").context("no security group")?;
        let rule = json!({"security_group_id": group["id"], "direction": "ingress", "protocol": "tcp"});
        self.project.create("network/security-group-rules", "security_group_rule", rule).await?;
        self.until("a rule admits the subnet", async || Ok(request()? == Some(0))).await
    }

    async fn pods_cannot_reach_the_metadata_service(&self) -> Result<()> {
        for pod in ["deployment/app", "host"] {
            let wget = |url: &str| format!("exec {pod} -- timeout 20 wget -qO- {url}");
            // Nothing listens on this port, so a refusal shows that the pod reaches addresses outside the machine.
            let step = format!("{pod} reaches the external network");
            self.until_output(&step, &wget(&format!("http://{HOST_ADDRESS}:9/")), "refused").await?;
            let output = self.kubectl.run(&wget(METADATA_URL))?;
            ensure!(output.stderr.contains("exit code 143"), "the request did not time out: {output:?}");
        }
        Ok(())
    }

    async fn the_machine_and_the_data_survive_a_reboot(&self, node: &str) -> Result<()> {
        let before = self.node()?["status"]["nodeInfo"].take();
        self.kubectl.ok("delete pod host")?;
        self.roadstead(&format!("nodepool reboot-machine workers {node} --cluster shop --yes --wait=false"))?;
        self.until_output("the pod runs again", "logs deployment/app", "started stopped started").await?;

        let after = self.node()?["status"]["nodeInfo"].take();
        ensure!(after["bootID"] != before["bootID"], "the machine has not rebooted: {after}");
        ensure!(after["machineID"] == before["machineID"], "{before} became {after}");
        self.kubectl.ok_with(&["create", "-f", "-"], HOST_NETWORK_POD).map(drop)
    }

    async fn the_machine_is_drained_and_deleted(&self) -> Result<()> {
        self.kubectl.ok("delete pod host")?;
        self.roadstead("nodepool delete workers --cluster shop --yes --timeout 15m")?;
        ensure!(self.project.list("compute/servers", "servers").await?.is_empty(), "the server remains");

        // ext4 has the feature `needs_recovery` for as long as it is mounted.
        let volume = text(&self.only("volumev3/volumes", "volumes").await?["id"]);
        let file = installation::root()?.join(format!("run/state/volume-{volume}")).display().to_string();
        ensure!(!debugfs(&file, "features")?.contains("needs_recovery"), "the volume was not unmounted");
        let log = debugfs(&file, "cat /log")?;
        ensure!(log == "started\nstopped\nstarted\nstopped\n", "the volume has {log:?}");

        self.roadstead("cluster delete shop --purge --yes --timeout 10m")?;
        until_empty(&self.project).await
    }

    fn the_statement_has_the_flavors_price(&self) -> Result<()> {
        let statement: Value = serde_json::from_str(&self.roadstead("billing statement -o json")?)?;
        let lines = statement["lines"].as_array().context("the statement has no lines")?;
        for (meter, machine_type, price) in
            [("machine_seconds", "small", 0.25), ("volume_mib_seconds", "", 0.5)]
        {
            let is_billed = |line: &Value| {
                line["meter"] == meter
                    && text(&line["machine_type"]) == machine_type
                    && line["unit_price"] == price
                    && line["amount"].as_f64() > Some(0.0)
            };
            ensure!(lines.iter().any(is_billed), "{meter} is not billed: {statement}");
        }
        Ok(())
    }

    async fn until(&self, step: &str, check: impl AsyncFn() -> Result<bool>) -> Result<()> {
        // Each poll takes CPU time from the guest.
        Wait::up_to(STEP_TIMEOUT).every_ms(3000).until(step, check, |is_done| *is_done).await?;
        eprintln!("{:>4} s: {step}", self.started.elapsed().as_secs());
        Ok(())
    }

    /// Repeats a kubectl command until it prints `expected`.
    async fn until_output(&self, step: &str, command: &str, expected: &str) -> Result<()> {
        self.until(step, async || {
            let output = self.kubectl.run(command)?;
            Ok(output.stdout.contains(expected) || output.stderr.contains(expected))
        })
        .await
    }

    /// Returns the only item of one of the project's listings.
    async fn only(&self, path: &str, key: &str) -> Result<Value> {
        let mut items = self.project.list(path, key).await?;
        ensure!(items.len() == 1, "the project has these {key}: {items:?}");
        Ok(items.remove(0))
    }

    fn roadstead(&self, args: &str) -> Result<String> {
        self.fleet.roadstead(&args.split(' ').chain(["--org", "acme"]).collect::<Vec<_>>())
    }

    fn node(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.kubectl.ok("get nodes -o jsonpath={.items[0]}")?)?)
    }

    async fn diagnostics(&self) -> String {
        let server = self.only("compute/servers", "servers").await.unwrap_or_default();
        let action = format!("compute/servers/{}/action", text(&server["id"]));
        let console = self.project.call("POST", &action, json!({"os-getConsoleOutput": {}})).await;
        let console = text(&console.unwrap_or_default()["output"]);

        let objects =
            self.kubectl.ok("get nodes,pods,pvc,volumeattachments,events -A -o wide").unwrap_or_default();
        let pool = self.roadstead("nodepool get workers --cluster shop").unwrap_or_default();
        format!("{console}\n{objects}\n{pool}\n{}", self.fleet.logs())
    }
}
