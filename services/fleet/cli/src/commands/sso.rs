//! `roadstead org sso`, `roadstead org security` and `roadstead service-account`.

use anyhow::Result;
use fleet_model::CreatedToken;
use fleet_model::sso::ServiceAccount;
use serde_json::{Value, json};

use super::settings::{SETTING_COLUMNS, to_patch, to_rows};
use super::{FleetSession, connect, read_ca, read_connection_file};
use crate::args::sso::{
    IdentityProviderArgs, SecurityPolicyArgs, ServiceAccountCommand, ServiceAccountTarget, TrustRuleArgs,
};
use crate::args::{ConnectionArgs, OrgArgs};
use crate::output::{TableColumns, print, print_line, print_list, print_one, print_stderr, sanitize};

const ACCOUNT_COLUMNS: TableColumns<ServiceAccount> = TableColumns {
    names: &["NAME", "ROLE", "TRUSTED ISSUERS"],
    row: |account| {
        let issuers: Vec<String> = account.trust.iter().map(|rule| sanitize(&rule.issuer)).collect();
        let issuers = if issuers.is_empty() { "-".to_owned() } else { issuers.join(",") };
        vec![account.name.to_string(), account.role.as_str().to_owned(), issuers]
    },
};

const SECRET_COLUMNS: TableColumns<CreatedToken> =
    TableColumns { names: &["SECRET"], row: |created| vec![created.secret.clone()] };

/// Applies the changes, if there are any, and prints the identity provider.
pub(super) async fn identity_provider(fleet: &FleetSession, args: IdentityProviderArgs) -> Result<()> {
    let org = fleet.org(&args.org_args).await?;
    let path = format!("/api/v1/organizations/{org}/identity-provider");
    let mut patch = to_patch(args.changes)?;
    if let Some(members) = patch.as_object_mut() {
        if let Some(file) = &args.secret_file {
            members.insert(
                "secret".to_owned(),
                read_connection_file(file, "client secret", true)?.trim().into(),
            );
        }
        if let Some(file) = &args.issuer_ca_file {
            members.insert("ca_pem".to_owned(), read_ca(file)?.into());
        }
    }
    let provider: Value = if patch.as_object().is_some_and(serde_json::Map::is_empty) {
        fleet.client.get(&path).await?
    } else {
        fleet.client.patch(&path, &patch).await?
    };
    print_stderr(&format!("redirect URI: {}/api/v1/sso/{org}/callback", fleet.client.server()));
    print(args.output_args.output, &provider, &to_rows("", &provider), &SETTING_COLUMNS)
}

/// Applies the changes, if there are any, and prints the security policy.
pub(super) async fn security_policy(fleet: &FleetSession, args: SecurityPolicyArgs) -> Result<()> {
    let path = format!("/api/v1/organizations/{}/security-policy", fleet.org(&args.org_args).await?);
    let mut patch = Value::Null;
    if let Some(method) = args.require_sign_in {
        patch["required_sign_in"] = json!((method != "none").then(|| method.replace('-', "_")));
    }
    if let Some(is_required) = args.require_grant_approval {
        patch["require_grant_approval"] = is_required.into();
    }

    let policy: Value = if patch.is_null() {
        fleet.client.get(&path).await?
    } else {
        fleet.client.patch(&path, &patch).await?
    };
    print(args.output_args.output, &policy, &to_rows("", &policy), &SETTING_COLUMNS)
}

pub async fn service_account(connection: &ConnectionArgs, command: ServiceAccountCommand) -> Result<()> {
    let fleet = connect(connection)?;
    match command {
        ServiceAccountCommand::Create { target, role, rule, output_args } => {
            let body = json!({"name": target.name, "role": role, "trust": to_rules(rule)?});
            let created: ServiceAccount =
                fleet.client.post(&collection(&fleet, &target.org_args).await?, Some(&body)).await?;
            print_one(output_args.output, &created, &ACCOUNT_COLUMNS)
        }
        ServiceAccountCommand::List { org_args, output_args } => {
            let accounts: Vec<ServiceAccount> =
                fleet.client.all_pages(&collection(&fleet, &org_args).await?).await?;
            print_list(output_args.output, &accounts, &ACCOUNT_COLUMNS)
        }
        ServiceAccountCommand::Get { target, output_args } => {
            let account: ServiceAccount = fleet.client.get(&path_of(&fleet, &target).await?).await?;
            print_one(output_args.output, &account, &ACCOUNT_COLUMNS)
        }
        ServiceAccountCommand::Update { target, role, clear_trust, rule, output_args } => {
            let path = path_of(&fleet, &target).await?;
            let added = to_rules(rule)?;
            let mut patch = role.map_or_else(|| json!({}), |role| json!({"role": role}));
            if clear_trust {
                patch["trust"] = added.into();
            } else if !added.is_empty() {
                let current: ServiceAccount = fleet.client.get(&path).await?;
                patch["trust"] = current.trust.iter().map(|rule| json!(rule)).chain(added).collect();
            }

            let updated: ServiceAccount = fleet.client.patch(&path, &patch).await?;
            print_one(output_args.output, &updated, &ACCOUNT_COLUMNS)
        }
        ServiceAccountCommand::Token { target, expires_in, output_args } => {
            let path = format!("{}/tokens", path_of(&fleet, &target).await?);
            let description = format!("Service account {}", target.name);
            let body = json!({"description": description, "expires_in_seconds": expires_in.map(|time| time.as_secs())});
            let created: CreatedToken = fleet.client.post(&path, Some(&body)).await?;
            print_one(output_args.output, &created, &SECRET_COLUMNS)
        }
        ServiceAccountCommand::Delete { target } => {
            fleet.client.delete(&path_of(&fleet, &target).await?).await?;
            Ok(print_line(&format!("service account {} deleted", target.name))?)
        }
    }
}

async fn collection(fleet: &FleetSession, org_args: &OrgArgs) -> Result<String> {
    Ok(format!("/api/v1/organizations/{}/service-accounts", fleet.org(org_args).await?))
}

async fn path_of(fleet: &FleetSession, target: &ServiceAccountTarget) -> Result<String> {
    Ok(format!("{}/{}", collection(fleet, &target.org_args).await?, target.name))
}

/// Returns the rule that the options give, if any.
fn to_rules(args: TrustRuleArgs) -> Result<Vec<Value>> {
    let Some(issuer) = args.issuer else { return Ok(Vec::new()) };
    let ca_pem = args.issuer_ca_file.as_deref().map(read_ca).transpose()?;
    let claims: Value = args.claims.into_iter().collect();
    Ok(vec![json!({"issuer": issuer, "audience": args.audience, "claims": claims, "ca_pem": ca_pem})])
}
