//! Installs, upgrades and observes the Helm release of `tests/tests/cluster_copies/chart` in one cluster.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dev_testkit::webhook_pod::{self, WebhookFiles};
use dev_testkit::{Kubectl, TestFleet, helm_command, spawn_child, stdout_of};
use serde_json::{Value, json};

use super::{TIMEOUT, WAIT, run, run_cli};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster_copies/chart");

/// The pods that have a cloud volume at `/data`.
const PODS_WITH_DATA: [&str; 3] = ["db-0", "db-1", "deployment/catalog"];

/// Writes the first contents of the chart's claim `products`.
const SEED_WRITER: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: seed}
spec: {storageClassName: cloud, accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: seed}
spec:
  restartPolicy: Never
  volumes: [{name: data, persistentVolumeClaim: {claimName: seed}}]
  containers:
  - name: main
    image: roadstead.local/demo:1
    command: [sh, -ec, "touch /data/seed; sync /data/seed /data"]
    volumeMounts: [{name: data, mountPath: /data}]
"#;

const SEED_SNAPSHOT: &str = r#"
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: seed}
spec: {source: {persistentVolumeClaimName: seed}}
"#;

/// The state of the application. Each field has names in alphabetical order, separated by spaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct State<'a> {
    /// The label `app` of each running pod. It ends in `(unchecked)` if the pod has not passed the webhook.
    pub running: &'a str,
    /// The Jobs and CronJobs with `spec.suspend`.
    pub suspended: &'a str,
    /// The claims that are not bound.
    pub unbound: &'a str,
    /// The objects with a label by which `cluster resume` finds them.
    pub held: &'a str,
}

/// The state in which everything runs.
pub(super) const RUNNING: State<'static> =
    State { running: "bill catalog db db report web webhook", suspended: "", unbound: "", held: "" };

/// Gives a cluster the chart's images, a pool in two zones, and a tainted pool.
pub(super) fn add_machines(fleet: &TestFleet, cluster: &str) -> Result<()> {
    webhook_pod::load_image(fleet, cluster)?;
    for pool in [
        "workers --size 2 --zone local-1 --zone local-2",
        "reports --size 1 --label role=reports --taint role=reports:NoSchedule",
    ] {
        run_cli(fleet, &format!("nodepool create {pool} --cluster {cluster} --timeout 3m"))?;
    }

    let kubectl = Kubectl::new(&fleet.write_kubeconfig(cluster)?);
    kubectl.wait_for_output("get csidrivers", "disk.roadstead.dev", TIMEOUT)?;
    kubectl.wait_for_output("get storageclass cloud", "cloud", TIMEOUT).map(drop)
}

/// The release `shop` in the namespace `shop` of one cluster.
pub(super) struct Application {
    pub kubeconfig: PathBuf,
    pub kubectl: Kubectl,
    /// The file with the values that all clusters share.
    values: PathBuf,
}

impl Application {
    pub(super) fn connect(fleet: &TestFleet, cluster: &str) -> Result<Application> {
        let kubeconfig = fleet.write_kubeconfig(cluster)?;
        Ok(Application {
            kubectl: Kubectl::new(&kubeconfig),
            kubeconfig,
            values: fleet.data().join("values.json"),
        })
    }

    /// Installs the release, and writes the file `live` to each cloud volume.
    pub(super) fn install(&self) -> Result<()> {
        self.kubectl.ok("create namespace shop")?;
        self.kubectl.wait_for_output("-n shop get serviceaccounts", "default", TIMEOUT)?;
        self.create_seed().context("the seed")?;

        // In a single step, Helm would create the first pods before the webhook.
        let WebhookFiles { files, ca_bundle } = WebhookFiles::new("webhook.shop.svc")?;
        std::fs::write(
            &self.values,
            json!({"webhook": {"files": files, "caBundle": ca_bundle}}).to_string(),
        )?;
        run(&mut self.deploy("install", "webhookOnly=true")?)?;
        self.kubectl.ok("-n shop rollout status deployment/webhook --timeout=180s")?;

        run(&mut self.deploy("upgrade", "version=first")?)?;
        self.wait_for(RUNNING)?;
        self.kubectl.ok("-n shop exec deployment/catalog -- ls /data/seed")?;
        for pod in PODS_WITH_DATA {
            self.kubectl.ok(&format!("-n shop exec {pod} -- touch /data/live"))?;
        }
        Ok(())
    }

    fn create_seed(&self) -> Result<()> {
        self.apply(SEED_WRITER)?;
        self.kubectl.wait_for_output(
            "-n shop get pod seed -o jsonpath={.status.phase}",
            "Succeeded",
            TIMEOUT,
        )?;

        self.apply(SEED_SNAPSHOT)?;
        let is_ready = "-n shop get volumesnapshot seed -o jsonpath={.status.readyToUse}";
        self.kubectl.wait_for_output(is_ready, "true", TIMEOUT)?;
        self.kubectl.ok("-n shop delete pod/seed pvc/seed --timeout=180s").map(drop)
    }

    pub(super) fn helm(&self) -> Result<Command> {
        helm_command(&self.kubeconfig.with_extension("helm"), &self.kubeconfig, "shop")
    }

    /// Returns the command `helm install` or `helm upgrade`, with one more value.
    fn deploy(&self, verb: &str, value: &str) -> Result<Command> {
        let mut command = self.helm()?;
        command.args([verb, "shop", CHART, "--timeout=3m", "--set", value, "--values"]).arg(&self.values);
        Ok(command)
    }

    fn apply(&self, manifest: &str) -> Result<()> {
        self.kubectl.ok_with(&["-n", "shop", "apply", "-f", "-"], manifest).map(drop)
    }

    /// Kills an upgrade while it waits for a hook. If the release has such an upgrade, checks that nothing has changed.
    pub(super) fn interrupt_upgrade(&self) -> Result<()> {
        let waiting = State { running: "bill catalog db db migrate report web webhook", ..RUNNING };
        if !self.kubectl.ok("-n shop get secrets -l owner=helm,status=pending-upgrade -o name")?.is_empty() {
            return self.wait_for(waiting);
        }

        let mut helm = spawn_child(self.deploy("upgrade", "migrationNeverEnds=true")?)?;
        let outcome = self.wait_for(waiting);
        helm.kill()?;
        helm.wait()?;
        outcome?;

        let refusal = stdout_of(&mut self.deploy("upgrade", "version=refused")?).err();
        let refusal = refusal.context("the interrupted upgrade does not block the next one")?;
        ensure!(refusal.to_string().contains("another operation"), "{refusal}");
        Ok(())
    }

    /// Upgrades the release with Helm, and then applies its manifests with kubectl.
    pub(super) fn deploy_again(&self, version: &str) -> Result<()> {
        run(&mut self.deploy("upgrade", &format!("version={version}"))?)?;
        self.apply(&stdout_of(self.helm()?.args(["get", "manifest", "shop"]))?)?;

        let variable = format!("VERSION={version}");
        self.kubectl.wait_for_output("-n shop exec deployment/web -- env", &variable, TIMEOUT).map(drop)
    }

    /// Returns the token that `web` has mounted, once the cluster accepts it.
    pub(super) fn valid_token(&self) -> Result<String> {
        WAIT.blocking_until_ok("the mounted token is valid", || {
            let token = self.kubectl.ok("-n shop exec deployment/web -- cat /token/token")?;
            let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
            let status = self.kubectl.ok_with(&["create", "-f", "-", "-o", "jsonpath={.status}"], &review.to_string())?;
            ensure!(status.contains("system:serviceaccount:shop:web"), "{status}");
            Ok(token)
        })
    }

    /// Checks that all cloud volumes have the file that [`Application::install`] has written, or that none has it.
    pub(super) fn expect_data(&self, has_data: bool) -> Result<()> {
        for pod in PODS_WITH_DATA {
            let files =
                self.kubectl.wait_for_output(&format!("-n shop exec {pod} -- ls /data"), "", TIMEOUT)?;
            ensure!(files.contains("live") == has_data, "{pod} has the files {files:?}");
        }
        Ok(())
    }

    pub(super) fn wait_for(&self, expected: State<'_>) -> Result<()> {
        WAIT.blocking_until_ok(&format!("the state {expected:?}"), || {
            let list =
                self.kubectl.ok("-n shop get pods,deployments,statefulsets,jobs,cronjobs,pvc,pv -o json")?;
            let list: Value = serde_json::from_str(&list)?;
            let running = join_names(&list, running_app);
            let suspended = names_where(&list, |object| object["spec"]["suspend"] == true);
            let unbound = names_where(&list, |object| {
                object["kind"] == "PersistentVolumeClaim" && object["status"]["phase"] != "Bound"
            });
            let held = names_where(&list, is_held);

            let actual = State { running: &running, suspended: &suspended, unbound: &unbound, held: &held };
            ensure!(actual == expected, "{actual:?}");
            Ok(())
        })
    }
}

/// Returns a field of [`State`].
fn join_names(list: &Value, name_of: impl Fn(&Value) -> Option<String>) -> String {
    let mut names: Vec<String> = list["items"].as_array().into_iter().flatten().filter_map(name_of).collect();
    names.sort();
    names.join(" ")
}

fn names_where(list: &Value, is_selected: impl Fn(&Value) -> bool) -> String {
    join_names(list, |object| {
        object["metadata"]["name"].as_str().filter(|_| is_selected(object)).map(str::to_owned)
    })
}

fn running_app(object: &Value) -> Option<String> {
    let labels = &object["metadata"]["labels"];
    let app = labels["app"]
        .as_str()
        .filter(|_| object["kind"] == "Pod" && object["status"]["phase"] == "Running")?;
    let is_checked = app == "webhook" || labels["checked"] == "yes";
    Some(if is_checked { app.to_owned() } else { format!("{app}(unchecked)") })
}

fn is_held(object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    ["roadstead.dev/held", "roadstead.dev/suspended-by-fork"]
        .into_iter()
        .any(|label| labels[label].is_string())
}
