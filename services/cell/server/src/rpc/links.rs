//! Tells the manager which nodes the edges may trust, and why a link does not serve.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use api_helpers::links::{
    LinkTargets, LinkTunnels, NAMESPACE, ResolvedLink, TARGETS_CONFIG_MAP, TUNNELS_CONFIG_MAP, TargetProblem,
    read_config_map,
};
use api_machinery::Gvr;
use fleet_model::link::LinkProblem;
use fleet_model::link_directives::{LinkStatusQuery, NodeTrustReport, RevokedNode};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tenant_auth::{RotatedKey, revoked_nodes};
use tenant_client::{NodeDialer, SharedApi};
use tonic::Status;

use crate::cluster::hosted::HostedCluster;
use crate::cluster::signing_keys;
use crate::rpc::service::CellService;

/// Time for the controllers of an idle cluster to start and to publish a new link.
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for all connections to a link's pods. A refusal takes one round trip, but a NetworkPolicy drops the attempt.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A Service's pods are usually alike, so a few of them stand for all.
const MAX_PROBED_PODS: usize = 3;

const SIMULATED_LABEL: &str = "roadstead.dev/simulated";

const CONFIG_MAPS: Gvr = Gvr::core("configmaps");
const NODES: Gvr = Gvr::core("nodes");

/// Returns a number that changes whenever the [`NodeTrustReport`] does, or 0 for a cluster without links.
pub(crate) fn node_trust_digest(hosted: &HostedCluster) -> u64 {
    if hosted.links.borrow().links.is_empty() {
        return 0;
    }

    let space = hosted.group().space();
    let changes =
        [signing_keys::state_revision(space, RotatedKey::Ca), space.last_change(revoked_nodes::COLLECTION)];
    let mut hasher = DefaultHasher::new();
    changes.map(|change| change.map(|revision| revision.0)).hash(&mut hasher);
    hasher.finish().max(1)
}

/// Handles a `NodeTrustQuery`. It interprets none of the tenant's objects, so it also works in quarantine.
pub(crate) async fn node_trust(service: &CellService, id: &str) -> Result<NodeTrustReport, Status> {
    let hosted = service.hosted(id).await?;
    let _awake = hosted.keep_awake();
    hosted.group().read_index().await.map_err(|error| Status::unavailable(error.to_string()))?;

    let read = async {
        // The API server's copy of the keys follows the store with a delay.
        let space = hosted.group().space();
        let pki = signing_keys::load(space).map_err(|error| Status::internal(error.to_string()))?;
        let revoked = revoked_nodes::required_groups(space).into_iter();
        Ok::<_, Status>(NodeTrustReport {
            client_ca_pem: pki.ca_pem().to_owned(),
            revoked_nodes: revoked
                .map(|(name, required_group)| RevokedNode { name, required_group })
                .collect(),
        })
    };
    hosted.frontend.run("reading the trusted nodes", read).await
}

/// Handles a [`LinkStatusQuery`].
pub(crate) async fn status(
    service: &CellService,
    id: &str,
    query: LinkStatusQuery,
) -> Result<Option<LinkProblem>, Status> {
    let hosted = service.served(id).await?;
    let _awake = hosted.keep_awake();
    hosted.group().read_index().await.map_err(|error| Status::unavailable(error.to_string()))?;

    let api = hosted.manager_client();
    let check = async {
        let published = wait_until_published(&hosted, &api, &query.link_id);
        let Ok(Some((link, carriers))) = tokio::time::timeout(PUBLICATION_TIMEOUT, published).await else {
            return Some(LinkProblem::Unknown);
        };

        let mut are_simulated = true;
        for name in &carriers {
            let node = api.get(&NODES, None, name).await;
            are_simulated &= node.is_ok_and(|node| node.header.labels.contains_key(SIMULATED_LABEL));
        }
        if let Some(problem) = problem_of(&link, !carriers.is_empty(), are_simulated) {
            return Some(problem);
        }
        is_port_closed(&*hosted.dialer, &link, &carriers).await.then_some(LinkProblem::NoPort)
    };
    Ok(hosted.frontend.run("checking a link", check).await)
}

/// Returns what the nodes know about a link, and the carriers, once that is about the link's present target. Returns
/// `None` if the store's changes cannot be followed.
async fn wait_until_published(
    hosted: &HostedCluster,
    api: &SharedApi,
    link_id: &str,
) -> Option<(ResolvedLink, Vec<String>)> {
    let space = hosted.group().space();
    let mut changes = space.watch("configmaps", space.revision()).ok()?;
    loop {
        if let Some(published) = read_published(hosted, api, link_id).await {
            return Some(published);
        }
        changes.next().await.ok()?;
    }
}

async fn read_published(
    hosted: &HostedCluster,
    api: &SharedApi,
    link_id: &str,
) -> Option<(ResolvedLink, Vec<String>)> {
    let settings = hosted.links.borrow().clone();
    let target = settings.links.iter().find(|link| link.id == link_id)?.target();

    let targets = api.get(&CONFIG_MAPS, Some(NAMESPACE), TARGETS_CONFIG_MAP).await.ok()?;
    let tunnels = api.get(&CONFIG_MAPS, Some(NAMESPACE), TUNNELS_CONFIG_MAP).await.ok()?;
    let mut links = read_config_map::<LinkTargets>(&targets)?.links.into_iter();
    let link = links.find(|link| link.id == link_id && link.target == target)?;
    Some((link, read_config_map::<LinkTunnels>(&tunnels)?.carriers))
}

/// Returns the problem to solve first. A cluster without nodes has no ready pods either.
fn problem_of(link: &ResolvedLink, has_carriers: bool, are_simulated: bool) -> Option<LinkProblem> {
    match link.problem {
        Some(TargetProblem::NoService) => Some(LinkProblem::NoService),
        Some(TargetProblem::NoPort) => Some(LinkProblem::NoPort),
        Some(TargetProblem::NoSelector) => Some(LinkProblem::NoSelector),
        _ if !has_carriers => Some(LinkProblem::NoNode),
        Some(TargetProblem::NoReadyPod) => Some(LinkProblem::NoReadyPod),
        None if are_simulated => Some(LinkProblem::Simulated),
        None => link.pods.iter().all(|pod| pod.blocked).then_some(LinkProblem::BlockedByPolicy),
    }
}

/// Returns true if the link's pods refuse connections to their port. A timeout or a missing tunnel proves nothing.
async fn is_port_closed(dialer: &dyn NodeDialer, link: &ResolvedLink, carriers: &[String]) -> bool {
    let namespace = link.target.split('/').next();
    let addresses: Vec<SocketAddr> =
        link.pods.iter().filter(|pod| !pod.blocked).map(|pod| pod.address).take(MAX_PROBED_PODS).collect();

    let probe = async {
        for address in &addresses {
            if !is_refused(dialer, *address, carriers, namespace).await {
                return false;
            }
        }
        !addresses.is_empty()
    };
    tokio::time::timeout(PROBE_TIMEOUT, probe).await.unwrap_or(false)
}

/// The first carrier that reaches the pod decides. A NetworkPolicy may admit only the pod's own node.
async fn is_refused(
    dialer: &dyn NodeDialer,
    address: SocketAddr,
    carriers: &[String],
    owner: Option<&str>,
) -> bool {
    let mut attempts: FuturesUnordered<_> =
        carriers.iter().map(|node| dialer.dial(node, address, owner)).collect();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(_) => return false,
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
            Err(_) => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use api_helpers::links::LinkPod;
    use tenant_client::NodeStream;

    use super::*;

    const OPEN: u16 = 1;
    const CLOSED: u16 = 2;
    const SILENT: u16 = 3;

    /// Only the node `a` has a tunnel. The port decides the result.
    struct FakeDialer;

    #[async_trait::async_trait]
    impl NodeDialer for FakeDialer {
        async fn dial(
            &self,
            node: &str,
            address: SocketAddr,
            _owner: Option<&str>,
        ) -> io::Result<Box<dyn NodeStream>> {
            if node != "a" {
                return Err(io::ErrorKind::NotConnected.into());
            }
            if address.port() == CLOSED {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            if address.port() == SILENT {
                std::future::pending::<()>().await;
            }
            Ok(Box::new(tokio::io::duplex(1).0))
        }

        fn connected(&self) -> Vec<String> {
            vec!["a".to_owned()]
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_refusals_show_that_a_port_is_closed() {
        for (ports, carriers, expected) in [
            (vec![CLOSED, CLOSED], vec!["b", "a"], true),
            (vec![CLOSED, OPEN], vec!["a"], false),
            (vec![CLOSED, SILENT], vec!["a"], false),
            (vec![CLOSED], vec!["b"], false),
            (vec![], vec!["a"], false),
        ] {
            let to_pod =
                |port: &u16| LinkPod { address: SocketAddr::from(([10, 244, 0, 2], *port)), blocked: false };
            let link = ResolvedLink { pods: ports.iter().map(to_pod).collect(), ..ResolvedLink::default() };
            let carriers: Vec<String> = carriers.into_iter().map(str::to_owned).collect();
            assert_eq!(
                is_port_closed(&FakeDialer, &link, &carriers).await,
                expected,
                "{ports:?} {carriers:?}"
            );
        }
    }

    #[test]
    fn the_first_problem_to_solve_is_reported() {
        // Columns: the target's problem, whether each pod is blocked, whether there are carriers, and simulated ones.
        for (problem, blocked, has_carriers, are_simulated, expected) in [
            (None, vec![false], true, false, None),
            (None, vec![true, false], true, false, None),
            (None, vec![true, true], true, false, Some(LinkProblem::BlockedByPolicy)),
            (None, vec![false], true, true, Some(LinkProblem::Simulated)),
            (None, vec![false], false, true, Some(LinkProblem::NoNode)),
            (Some(TargetProblem::NoReadyPod), vec![], true, true, Some(LinkProblem::NoReadyPod)),
            (Some(TargetProblem::NoReadyPod), vec![], false, true, Some(LinkProblem::NoNode)),
            (Some(TargetProblem::NoService), vec![], false, true, Some(LinkProblem::NoService)),
        ] {
            let address = "10.244.0.2:80".parse().unwrap();
            let pods = blocked.into_iter().map(|blocked| LinkPod { address, blocked }).collect();
            let link = ResolvedLink { problem, pods, ..ResolvedLink::default() };
            assert_eq!(problem_of(&link, has_carriers, are_simulated), expected, "{link:?}");
        }
    }
}
