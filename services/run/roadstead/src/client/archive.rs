//! `roadstead cluster restore-points|restore|fork|undelete|view`.

use anyhow::{Context, Result};
use fleet_model::archive::{CreateFork, Fork, RestoreCluster, RestoreWindow, Restored, Undelete};

use super::output::{Columns, many, note, one, raw};
use super::{Fleet, wait};
use crate::cli::History;

const WINDOWS: Columns<RestoreWindow> = Columns {
    names: &["FROM", "TO", "FIRST-REVISION", "LAST-REVISION"],
    row: |RestoreWindow { first, last }| {
        vec![
            first.time.to_string(),
            last.time.to_string(),
            first.revision.to_string(),
            last.revision.to_string(),
        ]
    },
};

const RESTORED: Columns<Restored> = Columns {
    names: &["AS-OF", "REVISION", "WRITTEN", "DELETED", "PREVIOUS-REVISION"],
    row: |done| {
        let numbers = [done.point.revision, done.written, done.deleted, done.previous_revision];
        [done.point.time.to_string()].into_iter().chain(numbers.iter().map(u64::to_string)).collect()
    },
};

const FORKS: Columns<Fork> = Columns {
    names: &["NAME", "STATE", "ID", "AS-OF", "REVISION"],
    row: |Fork { cluster, point }| {
        vec![
            cluster.name.to_string(),
            cluster.state.as_str().to_owned(),
            cluster.id.to_string(),
            point.time.to_string(),
            point.revision.to_string(),
        ]
    },
};

pub(super) async fn history(fleet: &Fleet, command: History) -> Result<()> {
    let client = &fleet.client;
    match command {
        History::RestorePoints { cluster, of, shown } => {
            let points = client.restore_points(&fleet.org(&of)?, &cluster).await?;
            if points.failing {
                note("new changes currently cannot be backed up; see the log of the cluster's cell");
            }
            if points.incomplete {
                note(
                    "incomplete: a restore could not finish and left a partial state; run the restore again",
                );
            }
            if points.restoring {
                note("restoring: a restore is in progress");
            }
            many(shown.output, &points.windows, &WINDOWS)
        }
        History::Restore { cluster, to, with_rbac, of, shown } => {
            let done =
                client.restore(&fleet.org(&of)?, &cluster, &RestoreCluster { point: to, with_rbac }).await?;
            if done.rbac_withheld > 0 {
                note(&format!(
                    "roles and bindings not restored: {}; use --with-rbac to restore them",
                    done.rbac_withheld
                ));
            }
            one(shown.output, &done, &RESTORED)
        }
        History::Fork { source, name, at, replicas, of, wait, shown } => {
            let org = fleet.org(&of)?;
            let request = CreateFork { source: source.to_string(), name, point: at, replicas };
            let mut fork = client.fork(&org, &request).await?;
            if let Some(id) = fork.cluster.operation.filter(|_| wait.wait) {
                wait::finished(client, &org, id, wait.timeout).await?;
                fork.cluster = client.cluster(&org, fork.cluster.id).await?;
            }
            one(shown.output, &fork, &FORKS)
        }
        History::Undelete { cluster, resource, name, namespace, of, shown } => {
            let request = Undelete { resource, namespace, name };
            one(shown.output, &client.undelete(&fleet.org(&of)?, &cluster, &request).await?, &RESTORED)
        }
        History::View { cluster, at, of } => {
            let org = fleet.org(&of)?;
            let point = client.restore_point(&org, &cluster, at).await?;
            let made = client.kubeconfig(&org, &cluster).await?;
            let mut kubeconfig: serde_json::Value = serde_yaml::from_str(&made.kubeconfig)?;
            let server = kubeconfig
                .pointer_mut("/clusters/0/cluster/server")
                .context("the kubeconfig has no server")?;
            *server = format!("{}/history/{}", server.as_str().unwrap_or_default(), point.revision).into();
            raw(&serde_yaml::to_string(&kubeconfig)?)?;
            note(&format!(
                "this kubeconfig shows {point}; its certificate is yours and also works for the live cluster"
            ));
            Ok(())
        }
    }
}
