//! Puts one application through every kind of copy, and then deploys it again.
//!
//! The source of each copy has a Job that runs, and a Helm upgrade that waits for a hook.

use anyhow::{Context, Result, ensure};
use dev_testkit::{Scenarios, TestFleet};

use super::application::{Application, RUNNING, State, add_machines};
use super::{
    delete_with_volumes, print_diagnostics, purge, revision, run, run_cli, take_scheduled_snapshots,
    with_fleet,
};

const SOURCE: &str = "demo";

/// One kind of copy, and its expected outcome.
struct Case {
    name: &'static str,
    /// The cluster that has the copy.
    cluster: &'static str,
    /// Makes the copy of the source's application in that cluster.
    copy: fn(&TestFleet, &Application, &str) -> Result<()>,
    /// The state after the copy, which deploying again does not change.
    copied: State<'static>,
    /// The state after `cluster resume` without flags. After a second one with the flags for volumes, everything runs.
    resumed: State<'static>,
    has_data: bool,
    /// True if `cluster resume` gets a kubeconfig instead of the cluster's name.
    resumes_by_kubeconfig: bool,
}

/// A restore and an undelete leave the CronJob scheduled, and no other cluster uses their NFS volume.
const IN_PLACE: State<'static> =
    State { running: "catalog db db report web webhook", suspended: "bill", unbound: "", held: "bill" };

/// An import and a load copy no data, so the workloads with volumes are held too.
const TRANSFERRED: State<'static> = State {
    running: "report web webhook",
    suspended: "bill mail",
    unbound: "data-db-0 data-db-1 products uploads",
    held: "bill catalog data-db-0 data-db-1 db mail products uploads uploads-share",
};
const TRANSFERRED_AND_RESUMED: State<'static> = State {
    running: "bill report web webhook",
    suspended: "",
    held: "catalog data-db-0 data-db-1 db products uploads uploads-share",
    ..TRANSFERRED
};

/// The cases that change the source come last.
const CASES: [Case; 5] = [
    Case {
        name: "fork",
        cluster: "forked",
        copy: fork,
        copied: State {
            running: "catalog db db report web webhook",
            suspended: "bill mail",
            unbound: "uploads",
            held: "bill mail uploads uploads-share",
        },
        resumed: State { unbound: "uploads", held: "uploads uploads-share", ..RUNNING },
        has_data: true,
        resumes_by_kubeconfig: false,
    },
    Case {
        name: "import",
        cluster: "imported",
        copy: import,
        copied: TRANSFERRED,
        resumed: TRANSFERRED_AND_RESUMED,
        has_data: false,
        resumes_by_kubeconfig: false,
    },
    Case {
        name: "load",
        cluster: "loaded",
        copy: load,
        copied: TRANSFERRED,
        resumed: TRANSFERRED_AND_RESUMED,
        has_data: false,
        resumes_by_kubeconfig: true,
    },
    Case {
        name: "restore",
        cluster: SOURCE,
        copy: restore,
        copied: IN_PLACE,
        resumed: RUNNING,
        has_data: true,
        resumes_by_kubeconfig: false,
    },
    Case {
        name: "undelete",
        cluster: SOURCE,
        copy: undelete,
        copied: IN_PLACE,
        resumed: RUNNING,
        has_data: true,
        resumes_by_kubeconfig: false,
    },
];

#[test]
#[ignore = "needs root and Helm; run `cargo xtask test --system`"]
fn a_helm_release_survives_every_kind_of_copy() -> Result<()> {
    with_fleet(|fleet| {
        let scenarios = Scenarios::from_env();
        let source = scenarios.run_required("install", || {
            add_machines(fleet, SOURCE)?;
            let source = Application::connect(fleet, SOURCE)?;
            source.install()?;
            Ok(source)
        })?;

        for case in CASES {
            scenarios.run(case.name, || {
                let outcome =
                    check(fleet, &source, &case).inspect_err(|_| print_diagnostics(fleet, case.cluster));
                let removal = if case.cluster == SOURCE { Ok(()) } else { purge(fleet, case.cluster) };
                outcome.and(removal)
            });
        }
        scenarios.finish()
    })
}

fn check(fleet: &TestFleet, source: &Application, case: &Case) -> Result<()> {
    source.interrupt_upgrade().context("in the source")?;
    let source_token = source.valid_token().context("in the source")?;

    (case.copy)(fleet, source, case.cluster)?;
    let copy = Application::connect(fleet, case.cluster)?;
    copy.wait_for(case.copied).context("after the copy")?;
    ensure!(copy.valid_token()? != source_token, "the copy has the source's token");

    copy.deploy_again(case.name)?;
    copy.wait_for(case.copied).context("after deploying again")?;

    let target = if case.resumes_by_kubeconfig {
        format!("--to {}", copy.kubeconfig.display())
    } else {
        case.cluster.to_owned()
    };
    for (flags, expected) in
        [("--yes", case.resumed), ("--yes --share-volumes --replace-lost-volumes", RUNNING)]
    {
        run_cli(fleet, &format!("cluster resume {target} {flags}"))?;
        copy.wait_for(expected).with_context(|| format!("after resuming with {flags}"))?;
    }
    copy.expect_data(case.has_data)
}

fn fork(fleet: &TestFleet, _source: &Application, cluster: &str) -> Result<()> {
    run_cli(fleet, &format!("cluster fork {SOURCE} --name {cluster} --with-volumes --nodes 1 --timeout 3m"))?;

    // The replicas need one machine in each zone, and `report` needs one of the second pool.
    let nodes = Application::connect(fleet, cluster)?.kubectl.ok("get nodes --no-headers --show-labels")?;
    ensure!(nodes.lines().count() == 3, "the fork has these nodes:\n{nodes}");
    Ok(())
}

fn import(fleet: &TestFleet, source: &Application, cluster: &str) -> Result<()> {
    create_target(fleet, cluster)?;
    run_cli(fleet, &format!("cluster import {cluster} --from {} --yes", source.kubeconfig.display()))
}

fn load(fleet: &TestFleet, _source: &Application, cluster: &str) -> Result<()> {
    let export = fleet.data().join("export.yaml");
    run_cli(fleet, &format!("cluster export {SOURCE} --to {}", export.display()))?;

    create_target(fleet, cluster)?;
    let target = fleet.write_kubeconfig(cluster)?;
    run(fleet.bare_command("cluster").args(["load", "--yes", "--from"]).arg(export).arg("--to").arg(target))
}

fn create_target(fleet: &TestFleet, cluster: &str) -> Result<()> {
    run_cli(fleet, &format!("cluster create {cluster}"))?;
    add_machines(fleet, cluster)
}

/// Undoes `helm uninstall`, which leaves the claims of the StatefulSet.
fn restore(fleet: &TestFleet, source: &Application, cluster: &str) -> Result<()> {
    take_scheduled_snapshots(fleet)?;
    let point = revision(fleet)?;

    delete_with_volumes(&source.kubectl, &["products", "uploads"], || {
        run(source.helm()?.args(["uninstall", "shop"]))?;
        source.kubectl.ok("-n shop delete jobs --all").map(drop)
    })?;
    source.wait_for(State::default())?;

    run_cli(fleet, &format!("cluster restore {cluster} --to {point} --with-volumes --yes"))
}

fn undelete(fleet: &TestFleet, source: &Application, cluster: &str) -> Result<()> {
    delete_with_volumes(&source.kubectl, &["data-db-0", "data-db-1", "products"], || {
        source.kubectl.ok("delete namespace shop --timeout=180s").map(drop)
    })?;
    run_cli(fleet, &format!("history undelete namespace shop --cluster {cluster} --yes"))
}
