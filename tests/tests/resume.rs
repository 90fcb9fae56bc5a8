//! Tests `roadstead cluster resume` and its REST routes on a fork without nodes.

use std::time::Duration;

use anyhow::{Result, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, Kubectl, TestFleet};
use fleet_model::resume::{HeldObject, ResumeReport};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The annotation of `disk` makes it a `local-path` volume, whose data no fork gets.
const APPLICATION: &str = r#"
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: share}
  spec: {accessModes: [ReadWriteMany], capacity: {storage: 1Gi}, nfs: {server: 192.0.2.53, path: /}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: uploads}
  spec: {storageClassName: "", accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: disk, annotations: {roadstead.dev/node: gone}}
  spec: {storageClassName: manual, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /data}}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: bill}
  spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: none}]}}}
- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: mail}
  spec:
    schedule: "0 0 1 1 *"
    jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: none}]}}}}
- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: paused}
  spec:
    schedule: "0 0 1 1 *"
    suspend: true
    jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: none}]}}}}
"#;

const CLAIM: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, labels: {chart: first}}
spec: {storageClassName: manual, volumeName: disk, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"#;

const SUSPENDED: &str = "get job/bill cronjob/mail cronjob/paused -o jsonpath={.items[*].spec.suspend}";
const CLAIM_UID: &str = "get pvc data -o jsonpath={.metadata.uid}";

fn apply(kubectl: &Kubectl, manifest: &str) -> Result<()> {
    kubectl.ok_with(&["apply", "--server-side", "-f", "-"], manifest).map(drop)
}

/// Runs the command, and checks the names of the objects that it reports as resumed and as held.
fn resume(fleet: &TestFleet, arguments: &str, expected: [&str; 2]) -> Result<()> {
    let report: ResumeReport =
        serde_json::from_str(&fleet.cli(&format!("cluster resume {arguments} -o json"))?)?;
    let names = |objects: &[HeldObject]| {
        objects.iter().map(|object| object.name.as_str()).collect::<Vec<_>>().join(" ")
    };
    ensure!([names(&report.resumed), names(&report.held)] == expected, "{arguments}: {report:?}");
    Ok(())
}

fn refused(fleet: &TestFleet, command: &str, expected: &str) -> Result<()> {
    let result = fleet.cli(command);
    ensure!(
        result.as_ref().is_err_and(|error| error.to_string().contains(expected)),
        "{command}: {result:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn one_command_lifts_the_holds_of_a_fork() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    let source = fleet.kubectl();
    apply(&source, APPLICATION)?;
    apply(&source, CLAIM)?;
    for claim in ["data", "uploads"] {
        source.wait_for_output(&format!("get pvc {claim}"), "Bound", TIMEOUT)?;
    }

    fleet.cli("cluster fork demo --name copy --dry-run")?;
    fleet.cli("cluster fork demo --name copy --yes")?;
    for flag in ["--dry-run", "--yes"] {
        refused(
            &fleet,
            &format!("cluster fork demo --name copy {flag}"),
            "already has a cluster named copy",
        )?;
    }

    let kubeconfig = fleet.data().join("copy.kubeconfig");
    std::fs::write(&kubeconfig, fleet.cli("cluster kubeconfig copy --certificate")?)?;
    let fork = Kubectl::new(&kubeconfig);
    let old_uid = fork.ok(CLAIM_UID)?;

    resume(&fleet, "copy --dry-run", ["mail bill", "share data"])?;
    resume(&fleet, &format!("--to {} --dry-run", kubeconfig.display()), ["mail bill", "share data"])?;
    resume(&fleet, "copy -n kube-system --yes", ["", ""])?;
    for target in ["copy".to_owned(), format!("--to {}", kubeconfig.display())] {
        refused(&fleet, &format!("cluster resume {target} -n other --yes"), "has no namespace other")?;
    }
    ensure!(fleet.cli("cluster resume copy").is_err(), "a script needs --yes");
    ensure!(fork.ok(SUSPENDED)? == "true true true");

    resume(&fleet, "copy --yes --share-volumes", ["share", "data mail bill"])?;
    ensure!(fork.ok(SUSPENDED)? == "true true true");
    fork.wait_for_output("get pvc uploads", "Bound", TIMEOUT)?;

    resume(&fleet, "copy --dry-run --run-jobs --replace-lost-volumes", ["data mail bill", ""])?;
    resume(&fleet, "copy --yes", ["mail bill", "data"])?;
    ensure!(fork.ok(SUSPENDED)? == "false false true");
    ensure!(!fork.ok("get cronjob mail -o jsonpath={.status.lastScheduleTime}")?.is_empty());
    ensure!(fork.ok(CLAIM_UID)? == old_uid);

    resume(&fleet, "copy --yes --replace-lost-volumes", ["data", ""])?;
    ensure!(fork.ok(CLAIM_UID)? != old_uid);
    ensure!(fork.ok("get pv disk -o jsonpath={.spec.persistentVolumeReclaimPolicy}")? == "Retain");
    ensure!(fork.ok("get configmaps -l roadstead.dev/replaces-claim -o name")?.is_empty());
    resume(&fleet, "copy --run-jobs --share-volumes --replace-lost-volumes", ["", ""])?;

    // The manifest's manager owns the new claim's fields, so it can change them.
    apply(&fork, &CLAIM.replace("first", "second"))?;
    ensure!(fork.ok("get pvc data -o jsonpath={.metadata.labels.chart}:{.spec.volumeName}")? == "second:");

    let search = || fleet.cli("audit list --cluster copy --resource jobs --name bill -o json");
    let has_patch = |log: &String| log.contains("\"patch\"");
    Wait::up_to(TIMEOUT).blocking_until("the audit log has the write", search, has_patch).map(drop)
}
