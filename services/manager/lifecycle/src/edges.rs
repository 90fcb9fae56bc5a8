//! Tells clusters about their links and the edges, and tells the operator about the edges' problems.
//!
//! An edge stays in the assignments until it is removed from the fleet. Nodes therefore find it again after a restart,
//! also while the managers or their cells are down.
//!
//! Not here: the link table that edges follow (`manager-edges`).

use std::fmt;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::link_directives::{ClusterLinks, EdgeAddress, LinkDirective};
use manager_core::time::saturating_add;
use manager_db::{DbError, EdgeRow, LinkRow};

use crate::LifecycleState;

/// ACME clients renew a certificate of 90 days 30 days before its end, and one of 45 days 15 days before.
const CERTIFICATE_WARNING_PERIOD: Duration = Duration::from_secs(10 * 24 * 3600);

/// A reason for the operator to look at an edge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EdgeProblem {
    NotFollowing,
    /// The edge's reason why browsers refuse its certificate, such as a name that does not match.
    CertificateInvalid(String),
    CertificateExpiring(Timestamp),
}

impl fmt::Display for EdgeProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EdgeProblem::NotFollowing => {
                f.write_str("it does not follow the link table, so it misses new links and revocations")
            }
            EdgeProblem::CertificateInvalid(reason) => {
                write!(f, "its certificate for links is invalid: {reason}")
            }
            EdgeProblem::CertificateExpiring(at) => write!(f, "its certificate for links expires at {at}"),
        }
    }
}

/// Returns the problems of all edges that have ever started.
pub async fn problems(state: &LifecycleState) -> Result<Vec<(EdgeRow, EdgeProblem)>, DbError> {
    let now = state.now();
    let mut problems = Vec::new();
    for edge in state.db.edges().await? {
        if !edge.is_following(now) {
            problems.push((edge.clone(), EdgeProblem::NotFollowing));
        }

        let expiry = edge.report.certificate_expires_at;
        if !edge.report.certificate_problem.is_empty() {
            let reason = edge.report.certificate_problem.clone();
            problems.push((edge, EdgeProblem::CertificateInvalid(reason)));
        } else if let Some(at) = expiry.filter(|at| *at < saturating_add(now, CERTIFICATE_WARNING_PERIOD)) {
            problems.push((edge, EdgeProblem::CertificateExpiring(at)));
        }
    }
    Ok(problems)
}

/// Returns true if any edge follows the link table.
pub async fn has_serving_edge(state: &LifecycleState) -> Result<bool, DbError> {
    let now = state.now();
    Ok(state.db.edges().await?.iter().any(|edge| edge.is_following(now)))
}

/// Returns the links for a cluster's assignment. Call it after reading the cluster's row, whose generation rises with
/// every change of the result.
pub(crate) async fn cluster_links(state: &LifecycleState, id: ClusterId) -> Result<ClusterLinks, DbError> {
    let links = state.db.cluster_links(id).await?;
    if links.is_empty() {
        return Ok(ClusterLinks::default());
    }
    // The settings in memory can be older than the generation.
    let Some(origin) = state.db.fleet_settings().await?.clusters.link_origin else {
        return Ok(ClusterLinks::default());
    };

    let to_directive = |link: LinkRow| LinkDirective {
        id: link.id.to_string(),
        name: link.name.to_string(),
        url: origin.url(&link.label),
        namespace: link.target.namespace,
        service: link.target.service,
        port: link.target.port,
    };
    let to_address =
        |edge: EdgeRow| EdgeAddress { address: edge.report.node_address, key_hash: edge.report.key_hash };
    let edges = state.db.edges().await?;
    Ok(ClusterLinks {
        links: links.into_iter().map(to_directive).collect(),
        edges: edges.into_iter().map(to_address).collect(),
    })
}
