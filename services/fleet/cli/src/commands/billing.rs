//! `roadstead billing`.

use anyhow::Result;
use base_ids::Slug;
use fleet_client::{cluster_path, encode_segment};
use fleet_model::billing::{
    BillingStatement, ClusterAvailability, CostEstimate, CreateEstimate, EstimateLine, StatementLine,
};
use fleet_model::plan::{BillingPlan, OrganizationQuota, Subscription};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::settings::{SETTING_COLUMNS, to_patch, to_rows};
use super::{FleetSession, connect};
use crate::args::{BillingCommand, ConnectionArgs, EstimateArgs, OutputFormat, PlanCommand, StatementArgs};
use crate::output::{TableColumns, print, print_line, print_list, print_one, print_raw};

const PLANS: &str = "/api/v1/fleet/plans";
const PRICES: &str = "/api/v1/fleet/prices";

const QUOTA_COLUMNS: TableColumns<OrganizationQuota> = TableColumns {
    names: &["NAME", "USED", "LIMIT"],
    row: |quota| vec![quota.name.clone(), or_dash(quota.used), or_dash(quota.limit)],
};

const PLAN_COLUMNS: TableColumns<BillingPlan> = TableColumns {
    names: &["NAME", "SHARD", "LIMITS"],
    row: |plan| {
        let quotas = plan.limits.quotas(Default::default()).into_iter();
        let limits: Vec<String> =
            quotas.filter_map(|quota| Some(format!("{}={}", quota.name, quota.limit?))).collect();
        vec![plan.name.to_string(), or_dash(plan.shard.as_ref()), limits.join(" ")]
    },
};

const SUBSCRIPTION_COLUMNS: TableColumns<Subscription> = TableColumns {
    names: &["PLAN", "SUSPENDED", "REASON"],
    row: |item| {
        vec![item.plan.to_string(), item.suspended.to_string(), or_dash(item.suspension_reason.as_ref())]
    },
};

const ESTIMATE_COLUMNS: TableColumns<EstimateLine> = TableColumns {
    names: &["METER", "MACHINE TYPE", "QUANTITY", "AMOUNT"],
    row: |line| {
        vec![
            line.meter.clone(),
            line.machine_type.clone(),
            line.quantity.to_string(),
            format!("{:.2}", line.amount),
        ]
    },
};

const STATEMENT_COLUMNS: TableColumns<StatementLine> = TableColumns {
    names: &["START", "CLUSTER", "METER", "MACHINE TYPE", "QUANTITY", "AMOUNT"],
    row: |line| {
        vec![
            line.start.to_string(),
            line.cluster.clone(),
            line.meter.clone(),
            line.machine_type.clone(),
            line.quantity.to_string(),
            format!("{:.4}", line.amount),
        ]
    },
};

const AVAILABILITY_COLUMNS: TableColumns<ClusterAvailability> = TableColumns {
    names: &["AVAILABILITY", "UNAVAILABLE", "TOTAL"],
    row: |item| {
        let seconds = |count: u64| format!("{count}s");
        vec![format!("{:.4}%", item.percent), seconds(item.unavailable_seconds), seconds(item.total_seconds)]
    },
};

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn organization_path(organization: &Slug, rest: &str) -> String {
    format!("/api/v1/organizations/{organization}/{rest}")
}

/// Runs a `roadstead billing` command.
pub async fn billing(connection: &ConnectionArgs, command: BillingCommand) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;

    match command {
        BillingCommand::Quotas { org_args, output_args } => {
            let path = organization_path(&fleet.org(&org_args).await?, "quotas");
            let quotas: Vec<OrganizationQuota> = client.all_pages(&path).await?;
            print_list(output_args.output, &quotas, &QUOTA_COLUMNS)
        }
        BillingCommand::Estimate(args) => estimate(&fleet, args).await,
        BillingCommand::Statement(args) => statement(&fleet, args).await,
        BillingCommand::Availability { cluster, month, org_args, output_args } => {
            let query = month.map(|month| format!("?month={}", encode_segment(&month))).unwrap_or_default();
            let path =
                format!("{}/availability{query}", cluster_path(&fleet.org(&org_args).await?, &cluster));
            let availability: ClusterAvailability = client.get(&path).await?;
            print_one(output_args.output, &availability, &AVAILABILITY_COLUMNS)
        }
        BillingCommand::Subscription { plan, no_plan, org_args, output_args } => {
            let path = organization_path(&fleet.org(&org_args).await?, "subscription");
            let subscription: Subscription = if plan.is_some() || no_plan {
                client.patch(&path, &json!({"plan": plan})).await?
            } else {
                client.get(&path).await?
            };
            print_one(output_args.output, &subscription, &SUBSCRIPTION_COLUMNS)
        }
        BillingCommand::Suspend { organization, reason } => {
            let patch = json!({"suspended": true, "suspension_reason": reason});
            let _: Subscription =
                client.patch(&organization_path(&organization, "subscription"), &patch).await?;
            Ok(print_line(&format!("organization {organization} suspended"))?)
        }
        BillingCommand::Resume { organization } => {
            let patch = json!({"suspended": false, "suspension_reason": null});
            let _: Subscription =
                client.patch(&organization_path(&organization, "subscription"), &patch).await?;
            Ok(print_line(&format!("organization {organization} resumed"))?)
        }
        BillingCommand::Prices { changes, output_args } => {
            let patch = to_patch(changes)?;
            let prices: Value = if patch.as_object().is_some_and(Map::is_empty) {
                client.get(PRICES).await?
            } else {
                client.patch(PRICES, &patch).await?
            };
            print(output_args.output, &prices, &to_rows("", &prices), &SETTING_COLUMNS)
        }
        BillingCommand::Plan(command) => plan(&fleet, command).await,
    }
}

async fn plan(fleet: &FleetSession, command: PlanCommand) -> Result<()> {
    let client = &fleet.client;
    match command {
        PlanCommand::List(output_args) => {
            let plans: Vec<BillingPlan> = client.all_pages(PLANS).await?;
            print_list(output_args.output, &plans, &PLAN_COLUMNS)
        }
        PlanCommand::Set { name, changes, shard, no_shard, output_args } => {
            let mut body = json!({"limits": to_patch(changes)?});
            if shard.is_some() || no_shard {
                body["shard"] = json!(shard);
            }
            let patched = client.patch::<BillingPlan>(&format!("{PLANS}/{name}"), &body).await;
            let plan: BillingPlan = match patched {
                Err(error) if error.is_not_found() => {
                    body["name"] = json!(name);
                    client.post(PLANS, Some(&body)).await?
                }
                patched => patched?,
            };
            print_one(output_args.output, &plan, &PLAN_COLUMNS)
        }
        PlanCommand::Delete { name } => {
            client.delete(&format!("{PLANS}/{name}")).await?;
            Ok(print_line(&format!("plan {name} deleted"))?)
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
    let path = organization_path(&fleet.org(&org_args).await?, "estimates");
    let estimate: CostEstimate = fleet.client.post(&path, Some(&request)).await?;
    print(output_args.output, &estimate, &estimate.lines, &ESTIMATE_COLUMNS)?;
    print_total(output_args.output, estimate.total, &format!("{} per month", estimate.currency))
}

async fn statement(fleet: &FleetSession, args: StatementArgs) -> Result<()> {
    let month = args.month.unwrap_or_else(|| Timestamp::now().strftime("%Y-%m").to_string());
    let day = args.day.map(|day| format!("&day={day}")).unwrap_or_default();
    let rest = format!("statements/{}?hourly={}{day}", encode_segment(&month), args.hourly);
    let path = organization_path(&fleet.org(&args.org_args).await?, &rest);
    let statement: BillingStatement = fleet.client.get(&path).await?;
    if args.csv {
        return Ok(print_raw(&statement.to_csv())?);
    }
    print(args.output_args.output, &statement, &statement.lines, &STATEMENT_COLUMNS)?;
    print_total(args.output_args.output, statement.total, &statement.currency)
}

fn print_total(output: OutputFormat, total: f64, unit: &str) -> Result<()> {
    if matches!(output, OutputFormat::Table) {
        print_line(&format!("\nTotal: {total:.2} {unit}"))?;
    }
    Ok(())
}
