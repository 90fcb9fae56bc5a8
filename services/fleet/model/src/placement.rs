//! Chooses the cells that host a new cluster.
//!
//! [`place`] takes the last observed state of the fleet. It reads no clock and does no I/O, so a placement
//! can be reproduced from a bug report.
//!
//! Not here: moving a running cluster (`replication`).

use base_ids::CellId;

/// A cell as last observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CandidateCell {
    pub id: CellId,
    pub reachable: bool,
    /// Number of replicas that the cell hosts.
    pub clusters: u32,
    /// Maximum number of replicas for the cell.
    pub capacity: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("the fleet has no cells; start one")]
    NoCells,
    /// Retrying does not help until cells are added.
    #[error("{replicas} replicas need {replicas} cells, and the fleet has {cells}")]
    TooFewCells { replicas: u8, cells: usize },
    /// A later retry may succeed.
    #[error(
        "{replicas} of the {cells} cells must be able to take a replica, but {unreachable} are \
         unreachable and {full} are full or draining"
    )]
    NoRoom { replicas: u8, cells: usize, unreachable: usize, full: usize },
}

/// Chooses `replicas` distinct reachable cells with spare capacity. Cells with the fewest clusters come
/// first, and ties go to the lower ID.
///
/// # Errors
/// Returns a [`PlacementError`] if there are not enough such cells.
pub fn place(cells: &[CandidateCell], replicas: u8) -> Result<Vec<CellId>, PlacementError> {
    if cells.is_empty() {
        return Err(PlacementError::NoCells);
    }
    let needed = usize::from(replicas);
    if cells.len() < needed {
        return Err(PlacementError::TooFewCells { replicas, cells: cells.len() });
    }
    let has_room = |cell: &&CandidateCell| cell.clusters < cell.capacity;
    let mut eligible: Vec<&CandidateCell> =
        cells.iter().filter(|cell| cell.reachable).filter(has_room).collect();
    if eligible.len() < needed {
        return Err(PlacementError::NoRoom {
            replicas,
            cells: cells.len(),
            unreachable: cells.iter().filter(|cell| !cell.reachable).count(),
            full: cells.iter().filter(|cell| cell.reachable && !has_room(cell)).count(),
        });
    }
    eligible.sort_by_key(|cell| (cell.clusters, cell.id));
    Ok(eligible.into_iter().take(needed).map(|cell| cell.id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(n: u128, reachable: bool, clusters: u32) -> CandidateCell {
        CandidateCell { id: id(n), reachable, clusters, capacity: 10 }
    }
    fn id(n: u128) -> CellId {
        let text = format!("00000000-0000-0000-0000-{n:012}");
        text.parse().unwrap()
    }

    #[test]
    fn chooses_least_loaded_reachable_cells() {
        let three = || vec![cell(1, true, 5), cell(2, true, 3), cell(3, true, 4)];
        let two_up = || vec![cell(1, true, 5), cell(2, false, 3), cell(3, true, 4)];
        for (cells, replicas, expected) in [
            (vec![], 1, Err(PlacementError::NoCells)),
            (vec![cell(1, true, 5), cell(2, true, 3)], 1, Ok(vec![id(2)])),
            (vec![cell(2, true, 3), cell(1, true, 3)], 1, Ok(vec![id(1)])),
            (vec![cell(1, false, 0), cell(2, true, 9)], 1, Ok(vec![id(2)])),
            (
                vec![cell(1, false, 0), cell(2, true, 10)],
                1,
                Err(PlacementError::NoRoom { replicas: 1, cells: 2, unreachable: 1, full: 1 }),
            ),
            (three(), 3, Ok(vec![id(2), id(3), id(1)])),
            (three(), 1, Ok(vec![id(2)])),
            (three()[..2].to_vec(), 3, Err(PlacementError::TooFewCells { replicas: 3, cells: 2 })),
            (two_up(), 3, Err(PlacementError::NoRoom { replicas: 3, cells: 3, unreachable: 1, full: 0 })),
            (two_up(), 1, Ok(vec![id(3)])),
        ] {
            assert_eq!(place(&cells, replicas), expected, "{cells:?}");
        }
    }

    #[test]
    fn errors_have_descriptive_messages() {
        for (error, message) in [
            (
                PlacementError::TooFewCells { replicas: 3, cells: 2 },
                "3 replicas need 3 cells, and the fleet has 2",
            ),
            (
                PlacementError::NoRoom { replicas: 3, cells: 3, unreachable: 1, full: 0 },
                "3 of the 3 cells must be able to take a replica, but 1 are unreachable and 0 are full or draining",
            ),
        ] {
            assert_eq!(error.to_string(), message);
        }
    }
}
