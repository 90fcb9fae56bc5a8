//! An enrolled edge that only keeps the link table.

use std::collections::BTreeMap;

use base_ids::{ClusterId, FleetMemberId};
use fleet_model::fleet::FleetRole;
use fleet_pki::MANAGER_ROLE;
use fleet_rpc::links_client::LinksClient;
use fleet_rpc::{
    ClusterLinkRoutes, ConfirmLinksRequest, LinkSite, LinkUpdate, ReportEdgeRequest, WatchLinksRequest,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Harness;
use super::cloud::WAIT;
use super::members::Machine;

/// The result of all updates that an edge has received.
#[derive(Debug, Clone, Default)]
pub(super) struct EdgeTable {
    pub(super) site: LinkSite,
    pub(super) clusters: BTreeMap<String, ClusterLinkRoutes>,
    /// The edge has confirmed the whole table of its present stream.
    pub(super) is_following: bool,
    /// The reason why the last stream has ended.
    pub(super) last_error: Option<Code>,
}

pub(super) struct FakeEdge {
    pub(super) id: FleetMemberId,
    pub(super) client: LinksClient<Channel>,
    /// The report that the edge has sent at its start.
    pub(super) report: ReportEdgeRequest,
    table: watch::Sender<EdgeTable>,
    follower: Option<JoinHandle<()>>,
}

impl FakeEdge {
    /// Enrolls an edge, which reports to the manager of `harness` and follows it.
    pub(super) async fn start(harness: &Harness, name: &str) -> FakeEdge {
        let (_machine, member) = Box::pin(Machine::running(harness, FleetRole::Edge, name)).await;
        let address = harness.manager.rpc_address.to_string();
        let channel = member.link().identity.channel(&address, MANAGER_ROLE, |endpoint| endpoint).unwrap();
        let mut client = LinksClient::new(channel);
        let report = ReportEdgeRequest {
            node_address: format!("{name}.invalid:7444"),
            key_hash: format!("sha256:{name}"),
            run_id: FleetMemberId::generate().to_string(),
            ..ReportEdgeRequest::default()
        };
        client.report_edge(report.clone()).await.unwrap();

        let mut edge =
            FakeEdge { id: member.id(), client, report, table: watch::Sender::default(), follower: None };
        edge.resume().await;
        edge
    }

    /// Opens a new stream, and waits until the edge has confirmed the whole table.
    pub(super) async fn resume(&mut self) {
        self.table.send_modify(|table| table.is_following = false);
        let mut client = self.client.clone();
        let table = self.table.clone();
        self.follower = Some(tokio::spawn(async move {
            loop {
                let code = follow(&mut client, &table).await.err().map_or(Code::Ok, |status| status.code());
                table.send_modify(|table| {
                    table.is_following = false;
                    table.last_error = Some(code);
                });
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        }));
        self.wait_until("the edge follows the table", |table| table.is_following).await;
    }

    /// Closes the stream, as if the edge had crashed. It keeps its table.
    pub(super) async fn stop(&mut self) {
        let follower = self.follower.take().unwrap();
        follower.abort();
        assert!(follower.await.unwrap_err().is_cancelled());
    }

    pub(super) fn table(&self) -> EdgeTable {
        self.table.borrow().clone()
    }

    /// Returns the edge's entry of a cluster, which is empty if it has none.
    pub(super) fn entry(&self, cluster: ClusterId) -> ClusterLinkRoutes {
        self.table().clusters.remove(&cluster.to_string()).unwrap_or_default()
    }

    pub(super) async fn wait_until(&self, goal: &str, condition: impl Fn(&EdgeTable) -> bool) {
        WAIT.until(goal, async || Ok(self.table()), condition).await.unwrap();
    }

    pub(super) async fn wait_for_entry(
        &self,
        cluster: ClusterId,
        goal: &str,
        condition: impl Fn(&ClusterLinkRoutes) -> bool,
    ) {
        WAIT.until(goal, async || Ok(self.entry(cluster)), condition).await.unwrap();
    }
}

impl Drop for FakeEdge {
    fn drop(&mut self) {
        if let Some(follower) = &self.follower {
            follower.abort();
        }
    }
}

/// Applies and confirms the updates of one stream.
async fn follow(client: &mut LinksClient<Channel>, table: &watch::Sender<EdgeTable>) -> Result<(), Status> {
    let mut updates = client.watch_links(WatchLinksRequest {}).await?.into_inner();
    let mut named = Vec::new();
    while let Some(update) = updates.message().await? {
        let LinkUpdate { site, clusters, removed_clusters, complete, confirm } = update;
        named.extend(clusters.iter().map(|entry| entry.cluster_id.clone()));
        table.send_modify(|table| {
            if let Some(site) = site {
                table.site = site;
            }
            table.clusters.extend(clusters.into_iter().map(|entry| (entry.cluster_id.clone(), entry)));
            table
                .clusters
                .retain(|id, _| !removed_clusters.contains(id) && (!complete || named.contains(id)));
        });

        if !confirm.is_empty() {
            client.confirm_links(ConfirmLinksRequest { confirm }).await?;
        }
        table.send_modify(|table| table.is_following |= complete);
    }
    Ok(())
}
