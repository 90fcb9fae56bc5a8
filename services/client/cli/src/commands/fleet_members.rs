//! `roadstead fleet token|members|remove|choose-disk|rotate-ca`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_clock::{Timestamp, rfc3339};
use base_ids::{FleetMemberId, Slug};
use client_rest::ManagerClient;
use fleet_model::enrollment::{CreateEnrollmentToken, EnrollmentTokenInfo, FleetCa, RotationPhase};
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::stops::Stop;

use super::confirm::{confirm, counted};
use super::connect;
use crate::args::{ConfirmArgs, ConnectionArgs, EnrollmentTokenCommand, FleetMemberCommand, RotateCaArgs};
use crate::output::{
    TableColumns, print_document, print_line, print_list, print_stderr, print_stop_preview, sanitize,
};

/// The zone of a gateway, edge or cloud provider whose token names none.
const DEFAULT_ZONE: &str = "default";

/// Interval between checks of a rotation's progress.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of members that a line of progress names.
const MAX_NAMED_MEMBERS: usize = 10;

const MEMBER_COLUMNS: TableColumns<FleetMember> = TableColumns {
    names: &[
        "ROLE",
        "NAME",
        "ZONE",
        "HOST",
        "ADDRESS",
        "VERSION",
        "ONLINE",
        "CERTIFICATE EXPIRES",
        "DEDICATED",
    ],
    optional: &["DEDICATED", "CERTIFICATE EXPIRES", "HOST", "ADDRESS"],
    row: |member| {
        vec![
            member.role.to_string(),
            member.name.to_string(),
            member.zone.clone(),
            member.host.clone(),
            if member.address.is_empty() { "-".to_owned() } else { member.address.clone() },
            member.build.version.clone(),
            if member.online { "yes" } else { "no" }.to_owned(),
            rfc3339(member.certificate_expires_at),
            if member.dedicated { "yes" } else { "no" }.to_owned(),
        ]
    },
};

const TOKEN_COLUMNS: TableColumns<EnrollmentTokenInfo> = TableColumns {
    names: &["ID", "ROLE", "ZONE", "STATE", "EXPIRES", "DEDICATED", "SHARD"],
    optional: &["SHARD", "DEDICATED", "EXPIRES"],
    row: |token| {
        let state = match (token.used, token.expires_at <= Timestamp::now()) {
            (true, _) => "used",
            (false, true) => "expired",
            (false, false) => "unused",
        };
        vec![
            token.id.clone(),
            token.role.to_string(),
            token.zone.clone(),
            state.to_owned(),
            rfc3339(token.expires_at),
            if token.dedicated { "yes" } else { "no" }.to_owned(),
            if token.role == FleetRole::Cell { token.shard.to_string() } else { "-".to_owned() },
        ]
    },
};

pub(super) async fn run(connection: &ConnectionArgs, verb: FleetMemberCommand) -> Result<()> {
    let client = connect(connection)?.client;
    match verb {
        FleetMemberCommand::Token(verb) => token(&client, verb).await,
        FleetMemberCommand::Members { output_args } => {
            print_list(output_args.output, &client.fleet_members().await?, &MEMBER_COLUMNS)
        }
        FleetMemberCommand::Remove { role, name, confirm_args } => {
            if !review_removal(&client, role, &name, &confirm_args).await? {
                return Ok(());
            }
            remove(&client, role, &name).await
        }
        FleetMemberCommand::ChooseDisk { role, name, disk, yes_arg } => {
            let id = member_id(&client, role, &name).await?;
            print_stop_preview(Stop::DiskCopy);
            yes_arg.confirm(&format!("give up the other disks of {role} {name}"))?;
            client.choose_member_disk(id, &disk).await?;
            Ok(print_line(&format!("Chose disk {disk} for {role} {name}. Its other disks are refused."))?)
        }
        FleetMemberCommand::RotateCa(args) => rotate_ca(client, &args).await,
    }
}

async fn token(client: &ManagerClient, verb: EnrollmentTokenCommand) -> Result<()> {
    match verb {
        EnrollmentTokenCommand::Create { role, zone, host, dedicated, shard, expires_in, output_args } => {
            let request = CreateEnrollmentToken {
                role,
                zone: zone.unwrap_or_else(|| DEFAULT_ZONE.to_owned()),
                host,
                dedicated,
                shard,
                expires_in_seconds: Some(expires_in.as_secs().try_into().unwrap_or(u32::MAX)),
            };
            let token = client.create_enrollment_token(&request).await?;

            if !output_args.output.is_table() {
                return print_document(output_args.output, &token);
            }

            let expires_at = rfc3339(token.expires_at);
            print_stderr(&format!("run this on the new {role}; it works once, until {expires_at}:"));
            Ok(print_line(&sanitize(&token.join_command()))?)
        }
        EnrollmentTokenCommand::List { output_args } => {
            print_list(output_args.output, &client.enrollment_tokens().await?, &TOKEN_COLUMNS)
        }
        EnrollmentTokenCommand::Delete { id, yes_arg } => {
            yes_arg.confirm(&format!("delete enrollment token {id}"))?;
            client.delete_enrollment_token(&id).await?;
            Ok(print_line(&format!("Deleted token {id}."))?)
        }
    }
}

pub(super) async fn remove(client: &ManagerClient, role: FleetRole, name: &Slug) -> Result<()> {
    client.remove_fleet_member(member_id(client, role, name).await?).await?;
    Ok(print_line(&format!("Removed {role} {name}."))?)
}

/// Says what a removal does, and asks. The manager itself refuses to remove a cell with replicas,
/// or a manager that is online. Returns false for a dry run.
async fn review_removal(
    client: &ManagerClient,
    role: FleetRole,
    name: &Slug,
    args: &ConfirmArgs,
) -> Result<bool> {
    let mut online = client.fleet_members().await?;
    online.retain(|member| member.role == role && member.online);
    let is_serving = matches!(role, FleetRole::Gateway | FleetRole::Edge | FleetRole::Provider)
        && online.iter().any(|member| member.name == *name);
    if is_serving {
        print_stderr(&format!(
            "The {role} {name} is online. It stops for good, which leaves {} online.",
            counted(online.len() - 1, &role.to_string())
        ));
    } else if args.dry_run {
        print_stderr(&format!("This would remove {role} {name} for good. Nothing was changed."));
    }
    confirm(args, &format!("remove {role} {name}"))
}

async fn member_id(client: &ManagerClient, role: FleetRole, name: &Slug) -> Result<FleetMemberId> {
    let members = client.fleet_members().await?;
    let mut id =
        members.iter().find(|member| member.role == role && member.name == *name).map(|member| member.id);
    if id.is_none() && role == FleetRole::Cell {
        // A cell that has never enrolled is not in the list of members.
        let cell = client.cells().await?.into_iter().find(|cell| cell.name == *name);
        id = cell.map(|cell| FleetMemberId::from_uuid(*cell.id.as_uuid()));
    }
    id.with_context(|| format!("the fleet has no {role} named {name}; `roadstead fleet members` lists them"))
}

async fn rotate_ca(mut client: ManagerClient, args: &RotateCaArgs) -> Result<()> {
    let save = |ca: &FleetCa| match &args.save_ca {
        Some(path) => std::fs::write(path, &ca.ca_bundle_pem)
            .with_context(|| format!("failed to write {}", path.display())),
        None => Ok(()),
    };

    let mut ca = client.fleet_ca().await?;
    // This also shows that the file is writable before anything changes.
    save(&ca)?;
    if args.status {
        return Ok(print_line(&describe(&ca))?);
    }

    ca = client.rotate_fleet_ca(&ca.ca_hash).await?;
    save(&ca)?;
    // The bundle has both CAs now, so the session keeps working if this command does not see the end.
    update_session(&client, &ca).await;

    let started = Instant::now();
    let mut last_line = String::new();
    while args.wait.wait && ca.phase != RotationPhase::Idle {
        let line = describe(&ca);
        ensure!(
            started.elapsed() < args.wait.timeout,
            "{line}; the rotation continues when these members return or are removed"
        );
        if line != last_line {
            print_stderr(&line);
            last_line = line;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        ca = match client.fleet_ca().await {
            Ok(ca) => ca,
            // The manager's own certificate may come from the new CA by now.
            Err(error) => {
                client = client.with_ca(&ca.ca_bundle_pem)?;
                client.fleet_ca().await.map_err(|_| error)?
            }
        };
    }

    save(&ca)?;
    update_session(&client, &ca).await;
    Ok(print_line(&describe(&ca))?)
}

/// Only warns about a failure, because the rotation continues regardless.
async fn update_session(client: &ManagerClient, ca: &FleetCa) {
    if let Err(error) = super::login::update_stored_ca(client, &ca.ca_bundle_pem).await {
        print_stderr(&format!(
            "warning: failed to update the stored session ({error:#}); run `roadstead login URL --ca-file FILE` \
             with the new CA"
        ));
    }
}

fn describe(ca: &FleetCa) -> String {
    let mut line = match ca.phase {
        RotationPhase::Idle => format!("the fleet CA is {}, and no rotation is in progress", ca.ca_hash),
        RotationPhase::Trusting => "step 1 of 2: members are adding the new CA".to_owned(),
        RotationPhase::Reissuing => {
            "step 2 of 2: members are getting certificates from the new CA".to_owned()
        }
    };
    if ca.phase != RotationPhase::Idle && !ca.waiting_for.is_empty() {
        let (named, others) = ca.waiting_for.split_at(ca.waiting_for.len().min(MAX_NAMED_MEMBERS));
        line += &format!("; waiting for {}", named.join(", "));
        if !others.is_empty() {
            line += &format!(" and {} more", others.len());
        }
    }
    sanitize(&line)
}
