//! `roadstead history undo` and `roadstead history undelete`.
//!
//! The cluster plans the request that reverses a change, and the user sends it. An admin's undo of a deletion is an
//! undelete instead, which also brings back the object's dependents.

use anyhow::Result;
use api_copy::SUSPENDED_LABEL;
use api_copy::resume::resume_work;
use api_machinery::Document;
use client_rest::ManagerClient;
use fleet_model::backup::Undelete;
use fleet_model::history::{ChangeType, ObjectChange, UndoRequest};

use super::confirm::confirm;
use super::{FleetSession, TargetCluster};
use crate::args::history::{ChangeSelector, UndoArgs};
use crate::args::{OutputFormat, PreviewArgs};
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
        return send(client, &target, change.revision, &args.preview_args, output).await;
    }

    // An undelete brings back the object's last version.
    let ObjectChange { resource, namespace, name, revision, .. } = change;
    let request = Undelete { resource, namespace, name, ..Undelete::default() };
    let last = last_deletion(client, &target, &request).await?;
    if last != revision {
        let message = format!("the object was created and deleted again since; undo revision {last} instead");
        return Err(CliError::Usage(message).into());
    }
    undelete(client, &target, request, &args.preview_args, output).await
}

/// Undeletes an object, or creates it again if the user may not undelete. `request` gets its flags from `args`.
pub(super) async fn undelete(
    client: &ManagerClient,
    target: &TargetCluster,
    request: Undelete,
    args: &PreviewArgs,
    output: OutputFormat,
) -> Result<()> {
    let mut request = Undelete {
        replace_lost_volumes: args.consent.replace_lost_volumes,
        run_jobs: args.consent.run_jobs,
        allow_inconsistent_volumes: args.allow_inconsistent_volumes,
        ..request
    };

    let preview = client.preview_undelete(&target.org, &target.cluster, &request).await;
    if preview.as_ref().is_err_and(|error| error.status() == Some(403)) {
        request.namespace.get_or_insert_with(|| "default".to_owned());
        let revision = last_deletion(client, target, &request).await?;
        return send(client, target, revision, args, output).await;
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
    preview_args: &PreviewArgs,
    output: OutputFormat,
) -> Result<()> {
    let mut request = client.plan_undo(&target.org, &target.cluster, revision).await?;
    if preview_args.consent.run_jobs {
        let_work_run(&mut request);
    }

    let args = &preview_args.confirm;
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

/// The cluster plans the creation of a Job or a one-off pod in its suspended form.
fn let_work_run(request: &mut UndoRequest) {
    if request.change_type == ChangeType::Deleted {
        let mut object = Document::from_value(request.body.take()).unwrap_or_default();
        resume_work(&mut object);
        request.body = object.into_value();
    }
}

fn describe(request: &UndoRequest) -> String {
    let object = match &request.namespace {
        Some(namespace) => format!("{} {namespace}/{}", request.plural, request.name),
        None => format!("{} {}", request.plural, request.name),
    };
    match request.change_type {
        ChangeType::Created => format!("This deletes {object}, and the objects that it contains or owns."),
        ChangeType::Deleted if request.body["metadata"]["labels"][SUSPENDED_LABEL].is_string() => format!(
            "This creates {object} again, suspended, so that its work is not done twice. See --run-jobs, and later \
             `roadstead cluster resume`."
        ),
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_job_that_is_created_again_runs_only_with_consent() {
        let metadata = json!({"labels": {SUSPENDED_LABEL: "true"}});
        let mut request = UndoRequest {
            change_type: ChangeType::Deleted,
            group: "batch".to_owned(),
            version: "v1".to_owned(),
            plural: "jobs".to_owned(),
            namespace: Some("shop".to_owned()),
            name: "migrate".to_owned(),
            body: json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": {"suspend": true}}),
        };
        assert!(describe(&request).contains("--run-jobs"));

        let_work_run(&mut request);
        assert_eq!(request.body["spec"]["suspend"], false);
        assert_eq!(describe(&request), "This creates jobs shop/migrate again, as a new object.");
    }
}
