//! Queries for the prober: the gateways to probe through, and the reports that managers exchange.

use std::net::SocketAddr;

use base_clock::Timestamp;
use base_ids::{FleetMemberId, Slug};

use super::{DbError, ManagerDb, from_row, sql};

/// A gateway that advertises the address of its clients' port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayRow {
    pub id: FleetMemberId,
    pub name: Slug,
    pub address: SocketAddr,
    pub started_at: Timestamp,
}

from_row!(GatewayRow { id, name, address: "resolved_address", started_at: "started_ms" });

struct ReportRow(FleetMemberId, String);

from_row!(ReportRow("manager_id", "report"));

impl ManagerDb {
    /// Returns the gateways that advertise an address, by name.
    pub async fn advertised_gateways(&self) -> Result<Vec<GatewayRow>, DbError> {
        self.all(sql("SELECT id, name, resolved_address, started_ms FROM fleet_members
             WHERE role = 'gateway' AND resolved_address <> '' ORDER BY name"))
            .await
    }

    /// Stores a manager's report in place of its previous one.
    pub async fn store_probe_report(&self, manager: FleetMemberId, report: String) -> Result<(), DbError> {
        let upsert = sql("INSERT INTO probe_reports (manager_id, report) VALUES ($1, $2)
             ON CONFLICT (manager_id) DO UPDATE SET report = excluded.report");
        self.run(upsert.bind(manager.to_string()).bind(report)).await?;
        Ok(())
    }

    /// Returns the reports of `manager` and of the other managers that are members of the fleet.
    pub async fn probe_reports(
        &self,
        manager: FleetMemberId,
    ) -> Result<Vec<(FleetMemberId, String)>, DbError> {
        let select = sql("SELECT manager_id, report FROM probe_reports
             WHERE manager_id = $1 OR manager_id IN (SELECT id FROM fleet_members WHERE role = 'manager')");
        let rows: Vec<ReportRow> = self.all(select.bind(manager.to_string())).await?;
        Ok(rows.into_iter().map(|row| (row.0, row.1)).collect())
    }
}
