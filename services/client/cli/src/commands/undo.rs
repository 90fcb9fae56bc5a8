//! `roadstead history undo` and `roadstead history undelete`.
//!
//! The cluster plans the request that reverses a change, and the user sends it. An admin's undo of a deletion is an
//! undelete instead, which also brings back the object's dependents.

use anyhow::Result;
use client_rest::ManagerClient;
use fleet_model::backup::Undelete;
use fleet_model::history::{ChangeType, ObjectChange, UndoRequest};

use super::confirm::confirm;
use super::{FleetSession, TargetCluster};
use crate::args::history::{ChangeSelector, UndoArgs};
use crate::args::{ConfirmArgs, ConsentArgs, OutputFormat, PreviewArgs};
use crate::exit::CliError;
use crate::output::{print_result, print_stderr, sanitize};

pub(super) async fn undo(fleet: &FleetSession, args: UndoArgs) -> Result<()> {
    let client = &fleet.client;
    let target = fleet.cluster(&args.target).await?;
    let output = args.output_args.output;

    let filters = match args.change {
        ChangeSelector::Revision(revision) => {
            vec![("revision", Some(revision.to_string())), ("system", Some("true".to_owned()))]
        }
        ChangeSelector::Last(resource, name) => {
            vec![("resource", Some(resource)), ("name", Some(name)), ("namespace", Some(args.namespace))]
        }
    };
    let change = last_change(client, &target, &filters).await?;
    if change.change_type != ChangeType::Deleted {
        return send(client, &target, change.revision, &args.confirm, output).await;
    }

    // An undelete brings back the object's last version.
    let ObjectChange { resource, namespace, name, revision, .. } = change;
    let request = Undelete { resource, namespace, name, ..Undelete::default() };
    let last = last_deletion(client, &target, &request).await?;
    if last != revision {
        let message = format!("the object was created and deleted again since; undo revision {last} instead");
        return Err(CliError::Usage(message).into());
    }
    let preview_args = PreviewArgs {
        consent: ConsentArgs::default(),
        allow_inconsistent_volumes: false,
        confirm: args.confirm,
    };
    undelete(client, &target, request, &preview_args, output).await
}

/// Undeletes an object, or creates it again if the user may not undelete.
pub(super) async fn undelete(
    client: &ManagerClient,
    target: &TargetCluster,
    mut request: Undelete,
    args: &PreviewArgs,
    output: OutputFormat,
) -> Result<()> {
    let preview = client.preview_undelete(&target.org, &target.cluster, &request).await;
    if preview.as_ref().is_err_and(|error| error.status() == Some(403)) {
        request.namespace.get_or_insert_with(|| "default".to_owned());
        let revision = last_deletion(client, target, &request).await?;
        return send(client, target, revision, &args.confirm, output).await;
    }
    super::backup::undelete(client, target, request, preview, args, output).await
}

async fn last_deletion(client: &ManagerClient, target: &TargetCluster, object: &Undelete) -> Result<u64> {
    let filters = [
        ("resource", Some(object.resource.clone())),
        ("name", Some(object.name.clone())),
        ("namespace", object.namespace.clone()),
        ("type", Some(ChangeType::Deleted.as_str().to_owned())),
    ];
    Ok(last_change(client, target, &filters).await?.revision)
}

async fn last_change(
    client: &ManagerClient,
    target: &TargetCluster,
    filters: &[(&'static str, Option<String>)],
) -> Result<ObjectChange> {
    let mut next = None;
    loop {
        let paging = [("limit", Some("1".to_owned())), ("continue", next)];
        let page = client.object_changes(&target.org, &target.cluster, &[filters, &paging].concat()).await?;

        match page.items.into_iter().next() {
            Some(change) => return Ok(change),
            None if page.next.is_some() => next = page.next,
            None => {
                let message =
                    "the history has no such change that you may see; check it with `roadstead history list`";
                return Err(CliError::NotFound(message.to_owned()).into());
            }
        }
    }
}

/// Shows the request that reverses a change, and sends it. Only a deletion needs a confirmation, because the others
/// can be undone in turn without a loss.
async fn send(
    client: &ManagerClient,
    target: &TargetCluster,
    revision: u64,
    args: &ConfirmArgs,
    output: OutputFormat,
) -> Result<()> {
    let request = client.plan_undo(&target.org, &target.cluster, revision).await?;
    let effect = sanitize(&describe(&request));
    if request.change_type == ChangeType::Created && !args.dry_run {
        print_stderr(&effect);
        confirm(args, "delete it")?;
    }

    client.undo(&target.org, &target.cluster, &request, args.dry_run).await?;
    let sentence = match (args.dry_run, request.change_type) {
        (true, _) => format!("{effect}\nThis was a dry run, so nothing was changed."),
        (false, ChangeType::Created) => format!("Undid the change with revision {revision}."),
        (false, ChangeType::Updated) if reverted_fields(&request).is_empty() => effect,
        (false, _) => format!("{effect}\nUndid the change with revision {revision}."),
    };

    // The body may have a Secret's values.
    print_result(output, &UndoRequest { body: serde_json::Value::Null, ..request }, &sentence)
}

fn describe(request: &UndoRequest) -> String {
    let object = match &request.namespace {
        Some(namespace) => format!("{} {namespace}/{}", request.plural, request.name),
        None => format!("{} {}", request.plural, request.name),
    };
    match request.change_type {
        ChangeType::Created => format!("This deletes {object}, and the objects that it contains or owns."),
        ChangeType::Deleted => format!("This creates {object} again, as a new object."),
        ChangeType::Updated => match reverted_fields(request).as_slice() {
            [] => format!("There is nothing to undo, because {object} already has the earlier values."),
            fields => format!("This reverts these fields of {object}: {}.", fields.join(", ")),
        },
    }
}

fn reverted_fields(request: &UndoRequest) -> Vec<String> {
    let mut fields = Vec::new();
    collect_fields(&request.body, "", &mut fields);
    fields.retain(|field| field != "metadata.resourceVersion");
    fields
}

/// Collects the paths that a merge patch sets or removes.
fn collect_fields(patch: &serde_json::Value, path: &str, fields: &mut Vec<String>) {
    let Some(members) = patch.as_object() else { return fields.push(path.to_owned()) };
    for (name, value) in members {
        collect_fields(value, format!("{path}.{name}").trim_start_matches('.'), fields);
    }
}
