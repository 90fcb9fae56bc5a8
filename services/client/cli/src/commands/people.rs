//! The `roadstead org`, `member` and `token` commands.

use anyhow::Result;
use base_ids::{Slug, UserId};
use client_rest::ManagerClient;
use fleet_model::identity::{MemberRemoval, RemainingAccess};
use fleet_model::{CreateMember, CreateToken, EmailAddress};
use jiff::Timestamp;

use super::{connect, whole_seconds};
use crate::args::{ConnectionArgs, MemberCommand, OrgCommand, TokenCommand};
use crate::exit::CliError;
use crate::output::{
    TableColumns, age, print_line, print_list, print_one, print_result, print_stderr, sanitize,
};

const ORGANIZATION_COLUMNS: TableColumns<fleet_model::Organization> = TableColumns {
    names: &["NAME", "AGE"],
    optional: &[],
    row: |org| vec![org.name.to_string(), age(org.created_at)],
};

pub(super) const MEMBER_COLUMNS: TableColumns<fleet_model::Member> = TableColumns {
    names: &["EMAIL", "NAME", "ROLE", "STATE", "SECOND FACTOR", "AGE"],
    optional: &["AGE", "NAME"],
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
    names: &["ID", "OWNER", "ROLE", "ORGANIZATION", "CLUSTER", "EXPIRES", "DESCRIPTION"],
    optional: &["ORGANIZATION", "CLUSTER"],
    row: |token| {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        vec![
            token.id.clone(),
            or_dash(token.principal.clone().or_else(|| token.created_by.as_ref().map(ToString::to_string))),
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
        Some(expires_at) if expires_at <= Timestamp::now() => format!("{expires_at:.0} (expired)"),
        Some(expires_at) => format!("{expires_at:.0}"),
    }
}

pub async fn org(connection: &ConnectionArgs, command: OrgCommand) -> Result<()> {
    let client = connect(connection)?.client;
    match command {
        OrgCommand::CloudAccount(command) => super::cloud::account(&connect(connection)?, command).await,
        OrgCommand::RetainedVolume(command) => {
            super::retained_volumes::run(&connect(connection)?, command).await
        }
        OrgCommand::Webhook(command) => super::webhooks::run(&connect(connection)?, command).await,
        OrgCommand::Sso(command) => super::sso::identity_provider(&connect(connection)?, command).await,
        OrgCommand::Security(command) => super::sso::security_policy(&connect(connection)?, command).await,
        OrgCommand::Grant(command) => super::access::grants(&connect(connection)?, command).await,
        OrgCommand::List { output_args } => {
            print_list(output_args.output, &client.organizations().await?, &ORGANIZATION_COLUMNS)
        }
        OrgCommand::Get { name, output_args } => {
            print_one(output_args.output, &client.organization(&name).await?, &ORGANIZATION_COLUMNS)
        }
        OrgCommand::Audit(args) => super::audit::organization(&connect(connection)?, args).await,
    }
}

pub async fn member(connection: &ConnectionArgs, command: MemberCommand) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;

    match command {
        MemberCommand::Create { email, role, org_args, output_args } => {
            let created =
                client.create_member(&fleet.org(&org_args).await?, &CreateMember { email, role }).await?;
            print_result(output_args.output, &created, &describe_invitation(&created))
        }
        MemberCommand::List { org_args, output_args } => print_list(
            output_args.output,
            &client.members(&fleet.org(&org_args).await?).await?,
            &MEMBER_COLUMNS,
        ),
        MemberCommand::Update { email, role, org_args, output_args } => {
            let org = fleet.org(&org_args).await?;
            let user = find_member_id(client, &org, &email).await?;
            let member = client.update_member(&org, user, role).await?;
            print_result(
                output_args.output,
                &member,
                &format!("{email} has the role {} in {org}.", role.as_str()),
            )
        }
        MemberCommand::Delete { email, org_args, yes_arg } => {
            let org = fleet.org(&org_args).await?;
            let user = find_member_id(client, &org, &email).await?;
            let removal = match client.preview_member_removal(&org, user).await {
                // A failed search must not keep anyone from ending a person's access.
                Err(error) if error.status().is_some_and(|status| status >= 500) => {
                    let gaps = vec![format!("It is unknown what stays: {error}")];
                    MemberRemoval { gaps, ..MemberRemoval::default() }
                }
                removal => removal?,
            };
            let remaining = describe_remaining(&removal);
            if !yes_arg.yes {
                removal.ended.iter().chain(&remaining).for_each(|line| print_stderr(&sanitize(line)));
            }
            yes_arg.confirm(&format!("remove {email} from {org}"))?;

            client.delete_member(&org, user).await?;
            print_line(&format!("Removed {email} from {org}."))?;
            Ok(remaining.iter().try_for_each(|line| print_line(&sanitize(line)))?)
        }
    }
}

/// Returns the lines that say what outlives a member.
fn describe_remaining(removal: &MemberRemoval) -> Vec<String> {
    let mut lines = Vec::new();
    if !removal.remaining.is_empty() {
        lines.push("According to the audit logs, they have created or changed these, which stay:".to_owned());
    }
    for RemainingAccess { kind, name, cluster, changed_at } in &removal.remaining {
        let place = cluster.as_ref().map(|cluster| format!(" in cluster {cluster}")).unwrap_or_default();
        lines.push(format!("  {kind} {name}{place} ({changed_at:.0})"));
    }
    lines.extend(removal.gaps.iter().cloned());
    lines
}

/// The command with which a new user accepts an invitation.
pub(super) const ACCEPT_INVITATION: &str = "roadstead login URL --invitation-file FILE --name NAME";

fn describe_invitation(member: &fleet_model::Member) -> String {
    let delivery = describe_delivery(member.invitation.as_deref(), member.invitation_folder.as_deref());
    let role = member.role.as_str();
    format!("Invited {} as {role}. The invitation works once, for a week.\n{delivery}", member.user.email)
}

/// Says where an invitation is, so that the inviter can pass it on if the fleet does not.
pub(super) fn describe_delivery(code: Option<&str>, folder: Option<&str>) -> String {
    match (code, folder) {
        (Some(code), _) => format!("Send this code to them, for `{ACCEPT_INVITATION}`:\n{code}"),
        (None, Some(folder)) => {
            format!(
                "This fleet writes its email to a folder on the manager's machine. Its operator finds the invitation \
                 there:\n{folder}"
            )
        }
        (None, None) => "The invitation was sent by email.".to_owned(),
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
        TokenCommand::Create { description, role, org, cluster, expires_in, output } => {
            let expires_in_seconds = expires_in.map(whole_seconds);
            let cluster = cluster.map(|cluster| cluster.to_string());
            let request = CreateToken { description, role, organization: org, cluster, expires_in_seconds };
            let created = client.create_token(&request).await?;
            // Print only the secret, so that the output can be redirected to a token file.
            print_result(output, &created, &created.secret)
        }
        TokenCommand::Get { id, output_args } => {
            print_one(output_args.output, &client.token(&id).await?, &TOKEN_COLUMNS)
        }
        TokenCommand::List { org, output_args } => {
            print_list(output_args.output, &client.tokens(org.as_ref()).await?, &TOKEN_COLUMNS)
        }
        TokenCommand::Delete { id, yes_arg } => {
            yes_arg.confirm(&format!("delete token {id}"))?;
            client.delete_token(&id).await?;
            Ok(print_line(&format!("Deleted token {id}."))?)
        }
    }
}
