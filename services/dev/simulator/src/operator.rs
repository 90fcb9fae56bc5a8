//! What cell and manager do around the store: found, open, rebuild, move and delete replicas, by a [`Placement`].
//!
//! A rebuild would also mend what the store has broken by itself, so needing one is a failure unless the nemesis has
//! damaged the disk.

use std::rc::Rc;
use std::sync::Arc;

use anyhow::Result;
use base_ids::CellId;
use store_log::LogError;
use store_mvcc::Command;
use store_raft::{Group, HostError, Roster};

use crate::cell::Cell;
use crate::world::{Placement, cell_id};
use crate::{clients, journal, random};

/// Keeps this cell's replica of a cluster as it is wanted, as long as the process lives.
pub async fn keep_replica(cell: Rc<Cell>, cluster: usize) {
    while cell.is_alive() {
        if let Err(error) = reconcile(&cell, cluster).await {
            tracing::debug!(cluster, "failed to reconcile: {error:#}");
        }
        tokio::time::sleep(random::millis(50..250)).await;
    }
}

async fn reconcile(cell: &Rc<Cell>, cluster: usize) -> Result<()> {
    let (id, placement) = (cell.world.clusters[cluster].id, &cell.world.clusters[cluster].placement);
    let wanted = placement.borrow().clone();
    let leaves = wanted.leaving.contains(&cell.number);
    if !leaves && !wanted.staying.contains(&cell.number) {
        return Ok(());
    }
    cell.host.set_roster(id, Roster { staying: ids(&wanted.staying), leaving: ids(&wanted.leaving) });
    if leaves && !wanted.changing {
        cell.groups.borrow_mut().remove(&cluster);
        placement.borrow_mut().holders.remove(&cell.number);
        match cell.host.delete(id).await {
            Ok(()) | Err(HostError::Unknown(_)) => {
                placement.borrow_mut().leaving.retain(|one| *one != cell.number)
            }
            Err(error) => return Err(error.into()),
        }
        return Ok(());
    }
    let group = replica(cell, cluster, &wanted).await?;
    placement.borrow_mut().holders.insert(cell.number);
    let before = cell.groups.borrow_mut().insert(cluster, group.clone());
    if before.is_none_or(|before| !Arc::ptr_eq(before.space(), group.space())) {
        tokio::task::spawn_local(clients::note_events(cell.clone(), cluster, group.clone()));
        tokio::task::spawn_local(clients::observe(cell.clone(), cluster, group.clone()));
    }
    // As the manager does, it reads the group's version only while its plan is the current one.
    let is_current = || cell.is_alive() && placement.borrow().generation == wanted.generation;
    if wanted.changing && group.leads_in().is_some() && is_current() {
        group.set_voters(group.membership().version, &ids(&wanted.staying)).await?;
        if is_current() {
            group.remove_learners(group.membership().version, &ids(&wanted.staying)).await?;
        }
        if is_current() {
            tracing::info!(cluster, "moved");
            journal::count("moved");
            placement.borrow_mut().changing = false;
        }
    }
    Ok(())
}

/// The replica that is here, or a new one.
async fn replica(cell: &Cell, cluster: usize, wanted: &Placement) -> Result<Group> {
    let (id, host, held) =
        (cell.world.clusters[cluster].id, &cell.host, wanted.holders.contains(&cell.number));
    if wanted.generation == 0 && !held {
        return Ok(match wanted.staying[..] {
            [_] => host.create(id, Command::default()).await?,
            [first, ..] if first == cell.number => {
                host.found(id, &ids(&wanted.staying), Command::default()).await?
            }
            _ => host.join(id, &ids(&wanted.staying)).await?,
        });
    }
    let ousted = host.ousted().into_iter().find(|(tenant, _)| *tenant == id);
    let why = match (ousted, host.open_group(id).await) {
        (Some((_, why)), _) if wanted.leaving.contains(&cell.number) => anyhow::bail!(why),
        (Some((_, why)), _) => why,
        (None, Ok(group)) => return Ok(group),
        (None, Err(error)) if passes(&error) || host.failure().borrow().is_some() => return Err(error.into()),
        (None, Err(error)) => format!("{error:?}"),
    };
    assert!(
        !held || !cell.is_alive() || cell.world.may_be_damaged(cell.number),
        "violated: synced data stays readable: cell {} lost its replica of cluster {cluster}: {why}",
        cell.number
    );
    tracing::debug!(cluster, why, "joining");
    cell.groups.borrow_mut().remove(&cluster);
    let mut peers = ids(&[&wanted.staying[..], &wanted.leaving].concat());
    peers.retain(|peer| *peer != cell_id(cell.number));
    let group = host.join_as_learner(id, &peers).await?;
    tracing::info!(cluster, why, "joined");
    journal::count(if held { "rebuilt" } else { "joined" });
    Ok(group)
}

/// Whether trying again can help.
fn passes(error: &HostError) -> bool {
    matches!(error, HostError::Io { .. } | HostError::Key { .. } | HostError::Log(LogError::Io { .. }))
}

fn ids(cells: &[usize]) -> Vec<CellId> {
    cells.iter().copied().map(cell_id).collect()
}
