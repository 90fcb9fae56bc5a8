//! `roadstead cluster access …` and `roadstead org grant …`.

use anyhow::Result;
use base_ids::Slug;
use fleet_client::{cluster_path, encode_segment};
use fleet_model::access::{AccessEntry, CreateOperatorGrant, OperatorGrant};
use jiff::Timestamp;
use serde_json::json;

use super::FleetSession;
use crate::args::{AccessCommand, GrantCommand};
use crate::output::{TableColumns, age, print_line, print_list, print_one};

const ENTRY_COLUMNS: TableColumns<AccessEntry> = TableColumns {
    names: &["NAME", "PRINCIPAL", "POLICY", "NAMESPACES"],
    row: |entry| {
        let namespaces =
            if entry.namespaces.is_empty() { "*".to_owned() } else { entry.namespaces.join(",") };
        vec![entry.name.to_string(), entry.principal.clone(), entry.policy.as_str().to_owned(), namespaces]
    },
};

const GRANT_COLUMNS: TableColumns<OperatorGrant> = TableColumns {
    names: &["ID", "CLUSTER", "OPERATOR", "STATE", "AGE", "REASON"],
    row: |grant| {
        let state = match &grant.revoked_by {
            Some(user) => format!("revoked by {user}"),
            None if grant.has_ended(Timestamp::now()) => "expired".to_owned(),
            None if grant.pending => format!("needs approval, ends {:.0}", grant.expires_at),
            None => format!("active until {:.0}", grant.expires_at),
        };
        vec![
            grant.id.clone(),
            grant.cluster.clone().unwrap_or_else(|| "(all)".to_owned()),
            grant.operator.clone(),
            state,
            age(grant.created_at),
            grant.reason.clone(),
        ]
    },
};

pub(super) async fn entries(fleet: &FleetSession, command: AccessCommand) -> Result<()> {
    let client = &fleet.client;
    let (AccessCommand::List { cluster, org_args, .. }
    | AccessCommand::Create { cluster, org_args, .. }
    | AccessCommand::Update { cluster, org_args, .. }
    | AccessCommand::Delete { cluster, org_args, .. }) = &command;
    let path = format!("{}/access-entries", cluster_path(&fleet.org(org_args).await?, cluster));

    match command {
        AccessCommand::List { output_args, .. } => {
            print_list(output_args.output, &client.all_pages::<AccessEntry>(&path).await?, &ENTRY_COLUMNS)
        }
        AccessCommand::Create { name, principal, policy, namespaces, output_args, .. } => {
            let body =
                json!({"name": name, "principal": principal, "policy": policy, "namespaces": namespaces});
            let created: AccessEntry = client.post(&path, Some(&body)).await?;
            print_one(output_args.output, &created, &ENTRY_COLUMNS)
        }
        AccessCommand::Update { name, policy, namespaces, all_namespaces, output_args, .. } => {
            let mut patch = policy.map_or_else(|| json!({}), |policy| json!({"policy": policy}));
            if all_namespaces || !namespaces.is_empty() {
                patch["namespaces"] = json!(namespaces);
            }
            let updated: AccessEntry = client.patch(&format!("{path}/{name}"), &patch).await?;
            print_one(output_args.output, &updated, &ENTRY_COLUMNS)
        }
        AccessCommand::Delete { name, .. } => {
            client.delete(&format!("{path}/{name}")).await?;
            Ok(print_line(&format!("access entry {name} deleted"))?)
        }
    }
}

pub(super) async fn grants(fleet: &FleetSession, command: GrantCommand) -> Result<()> {
    let client = &fleet.client;
    let path = |org: Slug| format!("/api/v1/organizations/{org}/operator-grants");
    let action = if matches!(command, GrantCommand::Approve { .. }) { "approve" } else { "revoke" };
    match command {
        GrantCommand::List { org_args, output_args } => {
            let all: Vec<OperatorGrant> = client.all_pages(&path(fleet.org(&org_args).await?)).await?;
            print_list(output_args.output, &all, &GRANT_COLUMNS)
        }
        GrantCommand::Create { cluster, reason, expires_in, org_args, output_args } => {
            let expires_in_seconds = expires_in.map(|time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX));
            let cluster = cluster.as_ref().map(ToString::to_string);
            let request = CreateOperatorGrant { cluster, reason, expires_in_seconds };
            let grant: OperatorGrant =
                client.post(&path(fleet.org(&org_args).await?), Some(&request)).await?;
            print_one(output_args.output, &grant, &GRANT_COLUMNS)
        }
        GrantCommand::Approve { id, org_args, output_args }
        | GrantCommand::Revoke { id, org_args, output_args } => {
            let url = format!("{}/{}/{action}", path(fleet.org(&org_args).await?), encode_segment(&id));
            let grant: OperatorGrant = client.post(&url, None::<&()>).await?;
            print_one(output_args.output, &grant, &GRANT_COLUMNS)
        }
    }
}
