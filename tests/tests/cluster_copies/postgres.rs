//! Forks and restores a busy PostgreSQL whose log is on a second volume. With a checkpoint every second, it cannot
//! recover from snapshots that are not from one moment.

use anyhow::{Context, Result, anyhow, ensure};
use dev_testkit::postgres_pod::{self, first_query, query};
use dev_testkit::{Kubectl, TestFleet};
use jiff::Timestamp;

use super::{
    TIMEOUT, WAIT, print_diagnostics, purge, run_cli, stored_ids, take_scheduled_snapshots, with_fleet,
};

const ROUNDS_VARIABLE: &str = "ROADSTEAD_COPY_ROUNDS";

const DATABASE: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      containers:
      - name: db
        image: roadstead.local/postgres:1
        env: [{name: PGDATA, value: /data/postgres}, {name: PGHOST, value: 127.0.0.1}]
        command:
        - /bin/sh
        - -ec
        - |
          [ -d $PGDATA ] || initdb --no-locale --waldir=/wal/postgres
          busybox chmod 700 $PGDATA
          exec postgres -c unix_socket_directories= -c log_checkpoints=off -c max_wal_size=64MB -c min_wal_size=32MB
        volumeMounts: [{name: data, mountPath: /data}, {name: wal, mountPath: /wal}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: cloud, accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}
  - metadata: {name: wal}
    spec: {storageClassName: cloud, accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}
"#;

const CREATE_TABLE: &str = "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY, begun_at timestamptz DEFAULT clock_timestamp())";
const LAST_ROW: &str = "SELECT coalesce(max(id), 0) FROM orders";

/// Commits rows with consecutive numbers. A sequence would skip some after a recovery.
const WRITER: &str = "DO $$ DECLARE last_id bigint; BEGIN SELECT coalesce(max(id), 0) INTO last_id FROM orders; LOOP \
    last_id := last_id + 1; INSERT INTO orders (id) VALUES (last_id); COMMIT; PERFORM pg_sleep(0.002); END LOOP; END $$";
const CHECKPOINTER: &str = "while psql -c CHECKPOINT; do busybox sleep 1; done";

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn forks_and_restores_have_every_committed_row() -> Result<()> {
    with_fleet(|fleet| run_rounds(fleet, 2))
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn forks_and_restores_have_every_committed_row_long() -> Result<()> {
    with_fleet(|fleet| run_rounds(fleet, 20))
}

/// The odd rounds fork the cluster, and the even ones restore it.
fn run_rounds(fleet: &TestFleet, default_rounds: u32) -> Result<()> {
    let rounds = std::env::var(ROUNDS_VARIABLE).map_or(Ok(default_rounds), |rounds| rounds.parse())?;
    let source = fleet.kubectl();
    postgres_pod::load_image(fleet, "demo")?;
    run_cli(fleet, "nodepool create workers --cluster demo --size 1")?;
    source.wait_for_output("get csidrivers", "disk.roadstead.dev", TIMEOUT)?;
    source.ok_with(&["apply", "-f", "-"], DATABASE)?;
    first_query(&source, CREATE_TABLE)?;

    let mut results = Vec::new();
    for round in 1..=rounds {
        let (kind, outcome) = if round % 2 == 1 {
            // A restore replaces the pod, which ends the load.
            start_load(&source)?;
            ("fork", check_fork(fleet, &source, &format!("fork-{round}")))
        } else {
            ("restore", check_restore(fleet, &source))
        };
        let pause_ms = outcome.with_context(|| format!("round {round} of {rounds}, a {kind}"))?;
        eprintln!("round {round} of {rounds}: the {kind} is whole; the source paused for {pause_ms} ms");
        results.push((kind, pause_ms));
    }

    for kind in ["fork", "restore"] {
        let pauses: Vec<u64> =
            results.iter().filter(|result| result.0 == kind).map(|result| result.1).collect();
        let longest = pauses.iter().copied().max().unwrap_or_default();
        eprintln!("{} {kind}s: the source's longest pause was {longest} ms, of {pauses:?}", pauses.len());
    }
    Ok(())
}

/// Returns the source's longest pause in milliseconds.
fn check_fork(fleet: &TestFleet, source: &Kubectl, name: &str) -> Result<u64> {
    let fork = || {
        let command = format!("cluster fork demo --name {name} --with-volumes --nodes 1 --timeout 3m");
        let snapshot = observe_snapshot(fleet, source, || run_cli(fleet, &command))?;
        snapshot.check_copy(&Kubectl::new(&fleet.write_kubeconfig(name)?))?;
        anyhow::Ok(snapshot.pause_ms)
    };

    let pause_ms = fork().inspect_err(|_| print_diagnostics(fleet, name))?;
    purge(fleet, name)?;
    Ok(pause_ms)
}

/// Returns the source's longest pause in milliseconds. Each restore makes new volumes, so the next one gets a new
/// scheduled set without waiting for an interval.
fn check_restore(fleet: &TestFleet, source: &Kubectl) -> Result<u64> {
    let snapshot = observe_snapshot(fleet, source, || take_scheduled_snapshots(fleet))?;

    let running_pod = || {
        source
            .ok("-n shop get pods --field-selector=status.phase=Running -o jsonpath={.items[*].metadata.uid}")
    };
    let replaced = running_pod()?;
    run_cli(fleet, "cluster restore demo --to latest --with-volumes --yes")?;
    WAIT.blocking_until("a new pod runs", running_pod, |uid| !uid.is_empty() && *uid != replaced)?;

    snapshot.check_copy(source)?;
    Ok(snapshot.pause_ms)
}

/// Starts the writer and the checkpoints. They are not part of the pod's spec, because a copy that ran the writer
/// would add the rows that it has lost.
fn start_load(kubectl: &Kubectl) -> Result<()> {
    let background = r#"busybox setsid "$0" -c "$1" > /dev/null 2>&1 &"#;
    for (program, script) in [("psql", WRITER), ("/bin/sh", CHECKPOINTER)] {
        kubectl
            .ok_with(&["-n", "shop", "exec", "db-0", "--", "sh", "-c", background, program, script], "")?;
    }
    Ok(())
}

fn number(kubectl: &Kubectl, statement: &str) -> Result<u64> {
    let result = query(kubectl, statement)?;
    result.parse().with_context(|| format!("{statement} returns {result:?}"))
}

/// Waits for new rows and a new checkpoint, and returns the number of the last row.
fn wait_for_progress(kubectl: &Kubectl) -> Result<u64> {
    let checkpoint = || query(kubectl, "SELECT checkpoint_lsn FROM pg_control_checkpoint()");
    let first_checkpoint = checkpoint()?;
    let first_row = number(kubectl, LAST_ROW)?;

    WAIT.blocking_until("a checkpoint is made", checkpoint, |position| *position != first_checkpoint)?;
    WAIT.blocking_until("rows are written", || number(kubectl, LAST_ROW), |row| *row > first_row + 10)
}

/// A set of snapshots, as the source's rows show it.
#[derive(Debug)]
struct ObservedSnapshot {
    /// The last row that was committed before the set began.
    committed_row: u64,
    /// A row that was committed after the set was ready.
    later_row: u64,
    /// The longest time between two rows from `committed_row` on. It includes delays from other work on this machine.
    pause_ms: u64,
}

impl ObservedSnapshot {
    /// Waits until the server of a copy responds, and checks its rows.
    fn check_copy(&self, copy: &Kubectl) -> Result<()> {
        // The first statement reads the index, and the second one the table.
        let last_row: u64 = first_query(copy, LAST_ROW)?.parse()?;
        let count = number(copy, "SELECT count(begun_at) FROM orders")?;

        ensure!(count == last_row, "the copy has {count} rows, and its last one is {last_row}");
        ensure!((self.committed_row..self.later_row).contains(&count), "the copy has {count} rows; {self:?}");
        Ok(())
    }
}

/// Calls `take`, which must return once a new set of snapshots is ready.
fn observe_snapshot(
    fleet: &TestFleet,
    source: &Kubectl,
    take: impl FnOnce() -> Result<()> + Send,
) -> Result<ObservedSnapshot> {
    wait_for_progress(source)?;

    // The provider creates a snapshot's directory before it freezes or reads a volume.
    let existing = stored_ids(fleet)?;
    let mut before_snapshot = Timestamp::now();
    let poll = || {
        let now = Timestamp::now();
        let has_begun = !stored_ids(fleet)?.is_subset(&existing);
        if !has_begun {
            before_snapshot = now;
        }
        anyhow::Ok(has_begun)
    };
    std::thread::scope(|scope| {
        let request = scope.spawn(take);
        let begun = WAIT.every_ms(10).blocking_until("a snapshot begins", poll, |has_begun| *has_begun);
        request.join().unwrap_or_else(|_| Err(anyhow!("the request has panicked"))).and(begun)
    })?;

    // A row is committed before the next one begins.
    let committed_row =
        number(source, &format!("SELECT max(id) - 1 FROM orders WHERE begun_at < '{before_snapshot}'"))?;
    let later_row = wait_for_progress(source)?;
    let gaps = format!(
        "SELECT begun_at - lag(begun_at) OVER (ORDER BY id) AS gap FROM orders WHERE id >= {committed_row}"
    );
    let pause_ms =
        number(source, &format!("SELECT round(1000 * extract(epoch FROM max(gap))) FROM ({gaps}) AS gaps"))?;
    Ok(ObservedSnapshot { committed_row, later_row, pause_ms })
}
