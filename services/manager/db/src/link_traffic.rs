//! Queries for the bytes that edges have sent through links.
//!
//! An edge reports counts that only grow while its process runs. One transaction raises the stored count and adds the
//! difference to the traffic. A report that is repeated, late or sent to two managers therefore adds nothing. After a
//! restore of the database, an edge that is still running reports the lost bytes again with its next count.
//!
//! Not here: the time for which links exist (`metering`), and choosing a row's start (`billing::link_usage`).

use base_brake::DeletionPermit;
use base_clock::Timestamp;
use base_ids::{ClusterId, FleetMemberId, OrgId};

use super::{CountRow, DbError, DbTransaction, FromDbRow, ManagerDb, from_row, sql};

/// 8 PiB, the largest exact integer of most JSON parsers. It also keeps a wrong count from overflowing a column.
const MAX_SENT_BYTES: u64 = 1 << 53;

/// The bytes that one run of an edge has sent to the visitors of a cluster's links since it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SentBytes {
    pub cluster: ClusterId,
    pub organization: OrgId,
    pub sent_bytes: u64,
}

/// A row of `link_traffic`. All of its bytes are in the hour of `start`, and have the price of that time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkTraffic {
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub start: Timestamp,
    pub sent_bytes: u64,
}

from_row!(LinkTraffic { cluster: "cluster_id", cluster_name, start: "start_ms", sent_bytes });

struct ClusterNameRow(String);

from_row!(ClusterNameRow("cluster_name"));

/// Returns the name that a cluster has on its organization's bill, also after it was purged.
async fn billed_name(tx: &mut DbTransaction, count: &SentBytes) -> Result<Option<String>, DbError> {
    let select = sql("SELECT cluster_name FROM usage_intervals
         WHERE cluster_id = $1 AND resource = 'control_plane' AND organization_id = $2
         ORDER BY start_ms DESC LIMIT 1");
    let row: Option<ClusterNameRow> = tx.one(select.bind(count.cluster).bind(count.organization)).await?;
    Ok(row.map(|row| row.0))
}

impl ManagerDb {
    /// Adds the bytes of each count that are not recorded yet to the row that starts at the count's time. It skips a
    /// cluster that the organization has never had. Sort `counts` by cluster, so that two reports cannot deadlock.
    pub async fn record_link_traffic(
        &self,
        edge: FleetMemberId,
        run_id: &str,
        counts: &[(SentBytes, Timestamp)],
        now: Timestamp,
    ) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        for (count, start) in counts {
            let Some(cluster_name) = billed_name(&mut tx, count).await? else { continue };
            let keyed =
                |text: &'static str| sql(text).bind(count.cluster).bind(edge.to_string()).bind(run_id);

            // This locks the counter, also at its first report.
            let touch =
                "INSERT INTO link_traffic_counters (cluster_id, edge_id, run_id, sent_bytes, reported_ms)
                 VALUES ($1, $2, $3, 0, $4)
                 ON CONFLICT (cluster_id, edge_id, run_id) DO UPDATE SET reported_ms = excluded.reported_ms
                 RETURNING sent_bytes AS n";
            let recorded: Vec<CountRow> = tx.all(keyed(touch).bind(now)).await?;
            let recorded = recorded.first().ok_or(sqlx::Error::RowNotFound)?.0;
            let reported = count.sent_bytes.min(MAX_SENT_BYTES).cast_signed();
            if reported <= recorded {
                continue;
            }

            let raise = "UPDATE link_traffic_counters SET sent_bytes = $4
                 WHERE cluster_id = $1 AND edge_id = $2 AND run_id = $3";
            tx.run(keyed(raise).bind(reported)).await?;
            let add = sql(
                "INSERT INTO link_traffic (cluster_id, start_ms, organization_id, cluster_name, sent_bytes)
                 VALUES ($1, $2, $3, $4, $5)
                 ON CONFLICT (cluster_id, start_ms) DO UPDATE
                     SET sent_bytes = link_traffic.sent_bytes + excluded.sent_bytes",
            );
            let add = add.bind(count.cluster).bind(*start).bind(count.organization).bind(cluster_name);
            tx.run(add.bind(reported - recorded)).await?;
        }
        tx.commit().await
    }

    /// Passes each row that starts in the period to `visit`, oldest first, without holding all of them in memory.
    pub async fn visit_link_traffic(
        &self,
        organization: OrgId,
        (start, end): (Timestamp, Timestamp),
        mut visit: impl FnMut(LinkTraffic) + Send,
    ) -> Result<(), DbError> {
        let select = sql("SELECT * FROM link_traffic
             WHERE organization_id = $1 AND start_ms >= $2 AND start_ms < $3 ORDER BY start_ms");
        let select = select.bind(organization).bind(start).bind(end);
        let mut tx = self.snapshot().await?;
        tx.for_each(select, |row| LinkTraffic::read(row).map(&mut visit)).await?;
        tx.commit().await
    }

    /// Deletes the traffic from before `time`. A counter of that age stays as long as its run could report again.
    pub async fn delete_link_traffic_before(
        &self,
        time: Timestamp,
        _: &DeletionPermit<'_>,
    ) -> Result<(), DbError> {
        self.run(sql("DELETE FROM link_traffic WHERE start_ms < $1").bind(time)).await?;
        let delete = sql("DELETE FROM link_traffic_counters WHERE reported_ms < $1
             AND (NOT EXISTS (SELECT 1 FROM clusters c WHERE c.id = link_traffic_counters.cluster_id)
                 OR EXISTS (SELECT 1 FROM link_traffic_counters later
                     WHERE later.cluster_id = link_traffic_counters.cluster_id
                         AND later.edge_id = link_traffic_counters.edge_id AND later.reported_ms >= $1))");
        self.run(delete.bind(time)).await.map(drop)
    }
}
