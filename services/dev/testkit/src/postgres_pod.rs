//! Runs the machine's PostgreSQL in a pod, on a cloud volume. No image is pulled.
//!
//! Not here: a server for the manager's database (`postgres`).

use std::time::Duration;

use anyhow::{Context, Result};
use base_poll::Wait;

use crate::{Kubectl, TestFleet, host_image};

/// Time for a machine to start and import the image, and for the server to recover.
const START_TIMEOUT: Duration = Duration::from_secs(240);

/// The pod `db-0` in the namespace `shop`, with the claim `data-db-0`.
pub const MANIFEST: &str = r#"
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
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      containers:
      - name: db
        image: roadstead.local/postgres:1
        env: [{name: PGDATA, value: /data/postgres}, {name: PGHOST, value: 127.0.0.1}]
        command:
        - /bin/sh
        - -ec
        - |
          [ -d $PGDATA ] || { busybox rm -rf /data/new; initdb --no-locale -D /data/new; busybox mv /data/new $PGDATA; }
          busybox chmod 700 $PGDATA
          exec postgres -c unix_socket_directories= -c max_wal_size=64MB -c min_wal_size=32MB
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: cloud, accessModes: [ReadWriteOnce], resources: {requests: {storage: 512Mi}}}
"#;

/// Copies the programs in `$1` and their libraries.
const FILL_IMAGE: &str = r#"
home=${1%/bin}
programs="$1/postgres $1/initdb $1/psql $home/lib/plpgsql.so $home/lib/dict_snowball.so"
libraries=$(ldd $programs | grep -o '[[:space:]]/[^ ]*' | sort -u)
mkdir -p root/bin root/etc
cp /bin/busybox root/bin
ln -s busybox root/bin/sh
echo postgres:x:999:999::/data:/bin/sh > root/etc/passwd
tar -chf - $programs $libraries "/usr/share/postgresql/${home##*/}" /usr/share/zoneinfo/UTC | tar -xf - -C root
"#;

/// Builds the image of [`MANIFEST`], and gives it to the machines of `cluster`.
pub fn load_image(fleet: &TestFleet, cluster: &str) -> Result<()> {
    host_image::load(fleet, cluster, "roadstead.local/postgres:1", &crate::postgres::programs()?, FILL_IMAGE)
}

/// Returns a kubectl for one of the clusters of the organization `demo`.
pub fn kubectl_for(fleet: &TestFleet, cluster: &str) -> Result<Kubectl> {
    let path = fleet.data().join(format!("{cluster}.test.kubeconfig"));
    std::fs::write(&path, fleet.cli(&format!("cluster kubeconfig {cluster} --org demo"))?)?;
    Ok(Kubectl::new(&path))
}

/// Runs one statement, and returns its result without headers.
pub fn query(kubectl: &Kubectl, statement: &str) -> Result<String> {
    let output = kubectl.ok_with(&["-n", "shop", "exec", "db-0", "--", "psql", "-Atc", statement], "")?;
    Ok(output.trim().to_owned())
}

/// Repeats a [`query`] until the server responds.
pub fn first_query(kubectl: &Kubectl, statement: &str) -> Result<String> {
    let wait = Wait::up_to(START_TIMEOUT).every_ms(100);
    let describe = || {
        ["describe pods,pvc", "logs db-0"]
            .map(|args| kubectl.ok(&format!("-n shop {args}")).unwrap_or_default())
            .concat()
    };
    wait.blocking_until_ok("PostgreSQL responds", || query(kubectl, statement)).with_context(describe)
}
