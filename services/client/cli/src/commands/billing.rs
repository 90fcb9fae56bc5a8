//! `roadstead billing`, `roadstead fleet plan` and `roadstead fleet prices`.

use anyhow::Result;
use client_rest::ManagerClient;
use fleet_model::billing::{
    BillingStatement, ClusterAvailability, CreateEstimate, EstimateLine, StatementLine,
};
use fleet_model::plan::{BillingPlan, OrganizationQuota, Subscription};
use jiff::Timestamp;
use serde_json::json;

use super::settings::{SETTING_COLUMNS, to_change, to_patch, to_rows};
use super::{FleetSession, connect};
use crate::args::{BillingCommand, ConnectionArgs, EstimateArgs, PlanCommand, PricesCommand, StatementArgs};
use crate::output::{
    TableColumns, format_duration, print, print_document, print_fields, print_line, print_list, print_one,
    print_raw, print_result,
};

const QUOTA_COLUMNS: TableColumns<OrganizationQuota> = TableColumns {
    names: &["NAME", "USED", "LIMIT"],
    optional: &[],
    row: |quota| vec![quota.name.clone(), or_dash(quota.used), or_dash(quota.limit)],
};

const PLAN_COLUMNS: TableColumns<BillingPlan> = TableColumns {
    names: &["NAME", "SHARD", "LIMITS"],
    optional: &[],
    row: |plan| {
        let quotas = plan.limits.quotas(Default::default()).into_iter();
        let limits: Vec<String> =
            quotas.filter_map(|quota| Some(format!("{}={}", quota.name, quota.limit?))).collect();
        vec![plan.name.to_string(), or_dash(plan.shard.as_ref()), limits.join(" ")]
    },
};

const SUBSCRIPTION_COLUMNS: TableColumns<Subscription> = TableColumns {
    names: &["PLAN", "SUSPENDED", "REASON"],
    optional: &[],
    row: |item| {
        vec![item.plan.to_string(), item.suspended.to_string(), or_dash(item.suspension_reason.as_ref())]
    },
};

const ESTIMATE_COLUMNS: TableColumns<EstimateLine> = TableColumns {
    names: &["ITEM", "USAGE", "UNIT PRICE", "AMOUNT"],
    optional: &[],
    row: |line| item_cells(&line.description, line.usage, &line.unit, line.unit_price, line.amount),
};

const STATEMENT_COLUMNS: TableColumns<Vec<String>> = TableColumns {
    names: &["CLUSTER AND ITEM", "USAGE", "UNIT PRICE", "AMOUNT"],
    optional: &[],
    row: Clone::clone,
};

const HOURLY_COLUMNS: TableColumns<StatementLine> = TableColumns {
    names: &["HOUR", "CLUSTER", "ITEM", "USAGE", "UNIT PRICE", "AMOUNT"],
    optional: &["UNIT PRICE"],
    row: |line| {
        let mut row = vec![format!("{:.0}", line.start), line.cluster.clone()];
        row.extend(item_cells(&line.description, line.usage, &line.unit, line.unit_price, line.amount));
        row
    },
};

const AVAILABILITY_COLUMNS: TableColumns<ClusterAvailability> = TableColumns {
    names: &["AVAILABILITY", "UNAVAILABLE", "TOTAL"],
    optional: &[],
    row: |item| {
        let percent = format!("{:.4}%", item.percent);
        vec![percent, format_duration(item.unavailable_seconds), format_duration(item.total_seconds)]
    },
};

fn item_cells(description: &str, usage: f64, unit: &str, unit_price: f64, amount: f64) -> Vec<String> {
    // A price has all its decimals, and at least two.
    let price = match unit_price.to_string() {
        _ if unit_price == 0.0 => "free".to_owned(),
        exact if exact.split_once('.').is_some_and(|(_, decimals)| decimals.len() > 2) => exact,
        _ => format!("{unit_price:.2}"),
    };
    vec![description.to_owned(), format!("{} {unit}", two_decimals(usage)), price, two_decimals(amount)]
}

/// Rounds for people, but never shows something as nothing.
fn two_decimals(number: f64) -> String {
    if number > 0.0 && number < 0.005 { "<0.01".to_owned() } else { format!("{number:.2}") }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Runs a `roadstead billing` command.
pub async fn billing(connection: &ConnectionArgs, command: BillingCommand) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;

    match command {
        BillingCommand::Quotas { org_args, output_args } => {
            let quotas = client.quotas(&fleet.org(&org_args).await?).await?;
            print_list(output_args.output, &quotas, &QUOTA_COLUMNS)
        }
        BillingCommand::Estimate(args) => estimate(&fleet, args).await,
        BillingCommand::Statement(args) => statement(&fleet, args).await,
        BillingCommand::Availability { target, month, output_args } => {
            let target = fleet.cluster(&target).await?;
            let availability = client.availability(&target.org, &target.cluster, month).await?;
            print_one(output_args.output, &availability, &AVAILABILITY_COLUMNS)
        }
        BillingCommand::Subscription { org_args, output_args } => {
            let subscription = client.subscription(&fleet.org(&org_args).await?).await?;
            print_one(output_args.output, &subscription, &SUBSCRIPTION_COLUMNS)
        }
        BillingCommand::Prices(output_args) => {
            let prices = client.prices().await?;
            print(output_args.output, &prices, &to_rows("", &prices), &SETTING_COLUMNS)
        }
    }
}

pub(super) async fn update_prices(client: &ManagerClient, command: PricesCommand) -> Result<()> {
    let PricesCommand::Update { changes, output_args } = command;
    let prices = client.update_prices(&to_change(changes)?).await?;
    print_result(output_args.output, &prices, "The new prices apply from the start of the current month.")
}

pub(super) async fn plan(client: &ManagerClient, command: PlanCommand) -> Result<()> {
    match command {
        PlanCommand::List(output_args) => {
            print_list(output_args.output, &client.plans().await?, &PLAN_COLUMNS)
        }
        PlanCommand::Set { name, changes, shard, no_shard, output_args } => {
            let mut body = json!({"limits": to_patch(changes)?});
            if shard.is_some() || no_shard {
                body["shard"] = json!(shard);
            }
            let plan = client.set_plan(&name, body).await?;
            print_result(output_args.output, &plan, &format!("Saved plan {name}."))
        }
        PlanCommand::Delete { name } => {
            client.delete_plan(&name).await?;
            Ok(print_line(&format!("Deleted plan {name}."))?)
        }
    }
}

async fn estimate(fleet: &FleetSession, args: EstimateArgs) -> Result<()> {
    let EstimateArgs {
        mut machines,
        load_balancers,
        volume_gib,
        snapshot_gib,
        spot,
        backup_gib,
        org_args,
        output_args,
    } = args;
    for pool in &mut machines {
        pool.config = spot.then(|| json!({"capacity_type": "spot"}));
    }
    let request =
        CreateEstimate { node_pools: machines, load_balancers, volume_gib, snapshot_gib, backup_gib };
    let estimate = fleet.client.estimate(&fleet.org(&org_args).await?, &request).await?;
    if output_args.output.is_table() {
        print_line(&format!("Total: {} {} per month\n", two_decimals(estimate.total), estimate.currency))?;
    }
    print(output_args.output, &estimate, &estimate.lines, &ESTIMATE_COLUMNS)
}

async fn statement(fleet: &FleetSession, args: StatementArgs) -> Result<()> {
    let month = args.month.unwrap_or_else(|| Timestamp::now().strftime("%Y-%m").to_string());
    let org = fleet.org(&args.org_args).await?;
    let statement = fleet.client.statement(&org, &month, args.day, args.hourly).await?;
    if args.csv {
        return Ok(print_raw(&statement.to_csv())?);
    }

    let output = args.output_args.output;
    if !output.is_table() {
        return print_document(output, &statement);
    }

    let currency = &statement.currency;
    let period = args.day.map_or_else(|| month.clone(), |day| format!("{month}-{day:02}"));
    let mut fields = vec![("Total", format!("{} {currency} for {period}", two_decimals(statement.total)))];
    if let Some(forecast) = statement.forecast {
        fields.push(("Forecast", format!("{} {currency} by the end of the month", two_decimals(forecast))));
    }
    print_fields(&fields)?;
    if statement.lines.is_empty() {
        return Ok(());
    }

    print_line("")?;
    if args.hourly {
        print_list(output, &statement.lines, &HOURLY_COLUMNS)
    } else {
        print_list(output, &statement_rows(&statement), &STATEMENT_COLUMNS)
    }
}

/// Returns each cluster's subtotal, followed by its items. The most expensive cluster is first.
fn statement_rows(statement: &BillingStatement) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for cost in &statement.clusters {
        rows.push(vec![cost.cluster.clone(), String::new(), String::new(), two_decimals(cost.total)]);
        for line in statement.lines.iter().filter(|line| line.cluster_id == cost.cluster_id) {
            let item = format!("  {}", line.description);
            rows.push(item_cells(&item, line.usage, &line.unit, line.unit_price, line.amount));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use base_ids::ClusterId;

    use super::*;

    #[test]
    fn a_statement_lists_hours_and_prices_under_each_cluster() {
        let time = "2026-01-01T00:00:00Z";
        let [cheap, costly] = [ClusterId::generate(), ClusterId::generate()];
        let line = |id: ClusterId, description: &str, usage: f64, unit_price: f64| {
            json!({
                "start": time, "cluster": "shop", "cluster_id": id, "meter": "", "machine_type": "", "quantity": 0,
                "description": description, "usage": usage, "unit": "hours", "unit_price": unit_price,
                "amount": usage * unit_price,
            })
        };
        // A deleted cluster may have had the same name.
        let statement = json!({
            "organization": "acme", "start": time, "end": time, "currency": "USD", "total": 5.0,
            "lines": [line(cheap, "Control plane, idle", 0.001, 0.0), line(costly, "Machines", 100.0, 0.05)],
            "clusters": [
                {"cluster": "shop", "cluster_id": costly, "total": 5.0},
                {"cluster": "shop", "cluster_id": cheap, "total": 0.0},
            ],
        });

        let rows = statement_rows(&serde_json::from_value(statement).unwrap());
        assert_eq!(
            rows.iter().map(|row| row.join("|")).collect::<Vec<_>>(),
            [
                "shop|||5.00",
                "  Machines|100.00 hours|0.05|5.00",
                "shop|||0.00",
                "  Control plane, idle|<0.01 hours|free|0.00"
            ]
        );
    }
}
