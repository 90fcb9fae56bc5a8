//! The `roadstead org`, `member` and `token` commands.

use anyhow::Result;
use base_ids::{Slug, UserId};
use fleet_client::ManagerClient;
use fleet_model::{CreateMember, CreateToken, EmailAddress};
use jiff::Timestamp;

use super::connect;
use crate::args::{ConnectionArgs, MemberCommand, OrgCommand, OutputFormat, TokenCommand};
use crate::exit::CliError;
use crate::output::{TableColumns, age, print_line, print_list, print_one};

const ORGANIZATION_COLUMNS: TableColumns<fleet_model::Organization> =
    TableColumns { names: &["NAME", "AGE"], row: |org| vec![org.name.to_string(), age(org.created_at)] };

const MEMBER_COLUMNS: TableColumns<fleet_model::Member> = TableColumns {
    names: &["EMAIL", "NAME", "ROLE", "STATE", "SECOND FACTOR", "AGE"],
    row: |member| {
        vec![
            member.user.email.to_string(),
            member.user.name.clone(),
            member.role.as_str().to_owned(),
            if member.invited { "invited" } else { "active" }.to_owned(),
            if member.second_factor { "yes" } else { "no" }.to_owned(),
            age(member.created_at),
        ]
    },
};

const TOKEN_COLUMNS: TableColumns<fleet_model::ApiToken> = TableColumns {
    names: &["ID", "ROLE", "ORGANIZATION", "CLUSTER", "EXPIRES", "DESCRIPTION"],
    row: |token| {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        vec![
            token.id.clone(),
            token.role.as_str().to_owned(),
            or_dash(token.organization.as_ref().map(ToString::to_string)),
            or_dash(token.cluster.as_ref().map(ToString::to_string)),
            format_expiry(token.expires_at),
            token.description.clone(),
        ]
    },
};

fn format_expiry(expires_at: Option<Timestamp>) -> String {
    match expires_at {
        None => "never".to_owned(),
        Some(expires_at) if expires_at <= Timestamp::now() => format!("{expires_at} (expired)"),
        Some(expires_at) => expires_at.to_string(),
    }
}

const CREATED_TOKEN_COLUMNS: TableColumns<fleet_model::CreatedToken> =
    TableColumns { names: &["SECRET"], row: |created| vec![created.secret.clone()] };

pub async fn org(connection: &ConnectionArgs, command: OrgCommand) -> Result<()> {
    let client = connect(connection)?.client;
    match command {
        OrgCommand::CloudAccount(command) => super::cloud::account(&connect(connection)?, command).await,
        OrgCommand::RetainedVolume(command) => {
            super::retained_volumes::run(&connect(connection)?, command).await
        }
        OrgCommand::Webhook(command) => super::webhooks::run(&connect(connection)?, command).await,
        OrgCommand::Sso(args) => super::sso::identity_provider(&connect(connection)?, args).await,
        OrgCommand::Security(args) => super::sso::security_policy(&connect(connection)?, args).await,
        OrgCommand::Grant(command) => super::access::grants(&connect(connection)?, command).await,
        OrgCommand::Create { name, output_args } => {
            print_one(output_args.output, &client.create_organization(&name).await?, &ORGANIZATION_COLUMNS)
        }
        OrgCommand::List { output_args } => {
            print_list(output_args.output, &client.organizations().await?, &ORGANIZATION_COLUMNS)
        }
        OrgCommand::Get { name, output_args } => {
            print_one(output_args.output, &client.organization(&name).await?, &ORGANIZATION_COLUMNS)
        }
        OrgCommand::Audit(args) => super::audit::organization(&connect(connection)?, args).await,
        OrgCommand::Shard { name, output_args } => {
            super::shards::show(&client, &name, output_args.output).await
        }
        OrgCommand::Move { name, shard, wait } => {
            super::shards::move_organization(&client, &name, shard, &wait).await
        }
        OrgCommand::Release { name } => {
            client.release_organization(&name).await?;
            Ok(print_line(&format!(
                "the deleted clusters of organization {name} are released from quarantine"
            ))?)
        }
        OrgCommand::Delete { name } => {
            client.delete_organization(&name).await?;
            Ok(print_line(&format!("organization {name} deleted"))?)
        }
    }
}

pub async fn member(connection: &ConnectionArgs, command: MemberCommand) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;

    match command {
        MemberCommand::Create { email, role, org_args, output_args } => {
            let created =
                client.create_member(&fleet.org(&org_args).await?, &CreateMember { email, role }).await?;
            print_one(output_args.output, &created, &MEMBER_COLUMNS)?;
            if created.invitation.is_none() && output_args.output == OutputFormat::Table {
                print_line("\nThe invitation was sent by email. It can be used once and expires in a week.")?;
            }
            if let Some(invitation) = created.invitation.filter(|_| output_args.output == OutputFormat::Table)
            {
                print_line(&format!(
                    "\nSend this invitation to the user. It can be used once and expires in a week:\n{invitation}"
                ))?;
            }
            Ok(())
        }
        MemberCommand::List { org_args, output_args } => print_list(
            output_args.output,
            &client.members(&fleet.org(&org_args).await?).await?,
            &MEMBER_COLUMNS,
        ),
        MemberCommand::Update { email, role, org_args, output_args } => {
            let org = fleet.org(&org_args).await?;
            let user = find_member_id(client, &org, &email).await?;
            print_one(output_args.output, &client.update_member(&org, user, role).await?, &MEMBER_COLUMNS)
        }
        MemberCommand::Delete { email, org_args } => {
            let org = fleet.org(&org_args).await?;
            let user = find_member_id(client, &org, &email).await?;
            client.delete_member(&org, user).await?;
            Ok(print_line(&format!("{email} was removed from {org}"))?)
        }
    }
}

async fn find_member_id(client: &ManagerClient, org: &Slug, email: &EmailAddress) -> Result<UserId> {
    let members = client.members(org).await?;
    match members.into_iter().find(|member| member.user.email == *email) {
        Some(member) => Ok(member.user.id),
        None => Err(CliError::NotFound(format!("{email} is not a member of {org}")).into()),
    }
}

pub async fn token(connection: &ConnectionArgs, command: TokenCommand) -> Result<()> {
    let client = connect(connection)?.client;
    match command {
        TokenCommand::Create { description, role, org, cluster, expires_in_seconds, output } => {
            let cluster = cluster.map(|cluster| cluster.to_string());
            let request = CreateToken { description, role, organization: org, cluster, expires_in_seconds };
            let created = client.create_token(&request).await?;
            if output == OutputFormat::Table {
                // Print only the secret, so that the output can be redirected to a token file.
                return Ok(print_line(&created.secret)?);
            }
            print_one(output, &created, &CREATED_TOKEN_COLUMNS)
        }
        TokenCommand::Get { id, output_args } => {
            print_one(output_args.output, &client.token(&id).await?, &TOKEN_COLUMNS)
        }
        TokenCommand::List { org, output_args } => {
            print_list(output_args.output, &client.tokens(org.as_ref()).await?, &TOKEN_COLUMNS)
        }
        TokenCommand::Delete { id } => {
            client.delete_token(&id).await?;
            Ok(print_line(&format!("token {id} deleted"))?)
        }
    }
}
