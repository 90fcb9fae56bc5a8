//! `roadstead cluster import`, `export` and `load`.
//!
//! They run only on the user's machine, and talk to the API servers directly.
//!
//! Not here: which objects are copied, and in which order. That is in `client_transfer`.

use std::collections::HashSet;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use api_machinery::json::text;
use client_transfer::{
    Consent, KubernetesClient, PlanOptions, SourceObjects, TargetFacts, TransferOutcome, TransferResult,
    read_all,
};
use fleet_model::CreateKubeconfig;
use serde_json::{Value, json};

use super::FleetSession;
use super::confirm::confirm;
use super::input::{parse_kubernetes_yaml, read_document, unique_pairs};
use crate::args::transfer::{ExportArgs, ExportFileArgs, ImportArgs, LoadArgs, TransferArgs};
use crate::args::{ClusterSelection, ConsentArgs};
use crate::output::{TableColumns, print, print_raw, print_stderr, sanitize};

/// Long enough for a cluster with a million objects.
const CREDENTIAL_LIFETIME_SECONDS: u32 = 4 * 3600;

const RESULT_COLUMNS: TableColumns<TransferResult> = TableColumns {
    names: &["KIND", "NAMESPACE", "NAME", "OUTCOME", "DETAIL"],
    optional: &[],
    row: |result| {
        let namespace = result.namespace.as_str();
        let outcome = result.outcome.as_str();
        [result.kind.as_str(), namespace, result.name.as_str(), outcome, result.detail.as_str()]
            .map(sanitize)
            .into()
    },
};

pub(super) async fn import(fleet: &FleetSession, args: ImportArgs) -> Result<()> {
    let file = read_yaml(&args.from)?;
    let target = connect(fleet, &args.target).await?;

    let is_export = file.get("items").is_some();
    ensure!(
        is_export || file["contexts"].is_array(),
        "{} is neither a kubeconfig nor a file from `roadstead cluster export`",
        args.from.display()
    );
    let source = match is_export {
        true => export_contents(file, &args.from)?,
        false => read_all(&connect_to(&file, args.from_context.as_deref(), &args.from).await?).await?,
    };
    if !is_export && source.revision.is_none() {
        print_stderr("warning: the source changes too fast, so its objects are not all from the same moment");
    }

    // An export has already decided about kube-system.
    let options =
        PlanOptions { include_kube_system: is_export || args.include_kube_system, ..PlanOptions::default() };
    transfer(source, &target, options, args.transfer).await
}

pub(super) async fn load(args: LoadArgs) -> Result<()> {
    let source = export_contents(read_yaml(&args.from)?, &args.from)?;
    let target = connect_to(&read_yaml(&args.to)?, args.to_context.as_deref(), &args.to).await?;
    let options = PlanOptions { include_kube_system: true, with_volumes: true, ..PlanOptions::default() };
    transfer(source, &target, options, args.transfer).await
}

/// Shows the plan, writes it, and shows the results that differ from it.
async fn transfer(
    source: SourceObjects,
    target: &KubernetesClient,
    options: PlanOptions,
    args: TransferArgs,
) -> Result<()> {
    let output = args.output_args.output;
    let ConsentArgs { run_jobs, replace_lost_volumes } = args.consent;
    let share_volumes = args.sharing.share_volumes;
    let options = PlanOptions {
        storage_classes: unique_pairs(args.storage_class)?.into_iter().collect(),
        consent: Consent { run_jobs, share_volumes, replace_lost_volumes, ..Consent::default() },
        ..options
    };

    let facts = TargetFacts::read(target, &source.objects).await?;
    let plan = client_transfer::plan(source.objects, &facts, &options)?;
    let expected = [source.failures.clone(), plan.results()].concat();
    let findings: Vec<TransferResult> =
        expected.iter().filter(|result| !result.detail.is_empty()).cloned().collect();

    if args.confirm.dry_run {
        print(output, &json!({"items": expected}), &findings, &RESULT_COLUMNS)?;
        print_stderr("This was a dry run, so nothing was copied. The target has not validated the objects.");
        return summarize(&expected);
    }

    if !output.is_table() {
        print_details(&findings);
    } else if !findings.is_empty() {
        print(output, &(), &findings, &RESULT_COLUMNS)?;
    }
    confirm(&args.confirm, "copy the objects")?;

    let report = client_transfer::apply(target, plan, args.timeout).await?;
    let results = [source.failures, report.results].concat();
    let shown: HashSet<&TransferResult> = findings.iter().collect();
    let news: Vec<TransferResult> = results
        .iter()
        .filter(|result| !result.detail.is_empty() && !shown.contains(result))
        .cloned()
        .collect();
    if output.is_table() && !news.is_empty() {
        print_stderr("These results differ from the plan:");
    }
    if !output.is_table() || !news.is_empty() {
        print(output, &json!({"items": results, "problems": report.problems}), &news, &RESULT_COLUMNS)?;
    }

    let outcome = summarize(&results);
    if !report.problems.is_empty() {
        bail!("the target does not work: {}", sanitize(&report.problems.join("; ")));
    }
    print_stderr("The target accepts writes and serves discovery.");

    outcome?;
    ensure!(
        results.iter().all(|result| result.outcome != TransferOutcome::Waiting),
        "the copy is incomplete; repeat the command once the servers of the waiting objects run"
    );
    Ok(())
}

pub(super) async fn export(fleet: &FleetSession, args: ExportArgs) -> Result<()> {
    let source = read_all(&connect(fleet, &args.target).await?).await?;
    print_details(&source.failures);
    ensure!(source.failures.is_empty(), "nothing was exported, because some resources cannot be read");

    let revision = source.revision.context(
        "the cluster changes too fast to be read at one revision; try again, or export a fork of it",
    )?;
    write_export(source.objects, revision, &args.file)
}

/// Writes the export of a cluster whose API objects at `revision` are `objects`, and prints what it leaves out.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_export(objects: Vec<Value>, revision: u64, args: &ExportFileArgs) -> Result<()> {
    let (list, results) = client_transfer::export(objects, revision, args.include_kube_system);
    print_details(&results);

    let yaml = api_wire::yaml::from_json(&list);
    match &args.to {
        Some(file) => {
            // The file is replaced by a rename, which must not happen to a device such as /dev/stdout.
            let is_special = std::fs::symlink_metadata(file).is_ok_and(|metadata| !metadata.is_file());
            ensure!(!is_special, "{} is not a regular file", file.display());
            base_files::write_private(file, yaml.as_bytes())?;
        }
        None => print_raw(&yaml)?,
    }

    print_stderr(&format!("Exported revision {revision}. The export contains the cluster's Secrets."));
    print_stderr(
        "The cluster's access entries, its Pod Security default, its other settings and its node pools are not \
         objects, and stay behind. Set them up in the target.",
    );
    summarize(&results)
}

/// Prints the results that need attention to standard error.
fn print_details(results: &[TransferResult]) {
    for TransferResult { kind, namespace, name, outcome, detail } in results {
        if !detail.is_empty() {
            let separator = if namespace.is_empty() { "" } else { "/" };
            print_stderr(&sanitize(&format!(
                "{} {kind} {namespace}{separator}{name}: {detail}",
                outcome.as_str()
            )));
        }
    }
}

/// Prints the number of objects with each outcome, and fails if any has failed.
fn summarize(results: &[TransferResult]) -> Result<()> {
    use TransferOutcome::{Copied, Exists, Failed, Generated, Skipped, Waiting};
    let [copied, existing, generated, skipped, waiting, failed] =
        [Copied, Exists, Generated, Skipped, Waiting, Failed]
            .map(|outcome| results.iter().filter(|result| result.outcome == outcome).count());
    print_stderr(&format!(
        "{copied} copied, {existing} already there, {generated} generated by every cluster, {skipped} skipped, \
         {waiting} waiting, {failed} failed"
    ));

    ensure!(failed == 0, "the copy is incomplete; correct the failures, and repeat the command");
    Ok(())
}

pub(super) fn read_yaml(path: &Path) -> Result<Value> {
    parse_kubernetes_yaml(&read_document(path)?).with_context(|| format!("cannot use {}", path.display()))
}

fn export_contents(mut file: Value, path: &Path) -> Result<SourceObjects> {
    let path = path.display();
    // An export has its `kind` after the objects.
    ensure!(
        file.get("items").is_none() || file["kind"] == "List",
        "{path} is cut off: it lacks the `kind: List` at the end of an export"
    );
    let is_object = |item: &Value| item["kind"].is_string() && item["metadata"]["name"].is_string();
    let objects = match file.get_mut("items").map(Value::take) {
        Some(Value::Array(objects)) if objects.iter().all(is_object) => objects,
        _ => bail!("{path} is not a file from `roadstead cluster export`"),
    };

    let mut keys = HashSet::new();
    for object in &objects {
        let [namespace, name] = ["namespace", "name"].map(|field| text(&object["metadata"][field]));
        let kind = text(&object["kind"]);
        let is_new = keys.insert([text(&object["apiVersion"]), kind, namespace, name]);
        ensure!(is_new, "{path} has the {kind} {name} twice");
    }
    Ok(SourceObjects { objects, ..SourceObjects::default() })
}

/// Connects to any cluster. `path` is the file that contains `kubeconfig`.
pub(super) async fn connect_to(
    kubeconfig: &Value,
    context: Option<&str>,
    path: &Path,
) -> Result<KubernetesClient> {
    let client =
        KubernetesClient::connect(kubeconfig, context, path.parent().unwrap_or(Path::new("."))).await;
    client.with_context(|| format!("cannot use {}", path.display()))
}

/// Connects to a cluster of the fleet with the caller's own permissions.
async fn connect(fleet: &FleetSession, selection: &ClusterSelection) -> Result<KubernetesClient> {
    let target = fleet.cluster(selection).await?;
    let request = CreateKubeconfig { expires_in_seconds: Some(CREDENTIAL_LIFETIME_SECONDS) };
    let created = fleet.client.create_kubeconfig(&target.org, &target.cluster, &request).await?;
    let kubeconfig = api_wire::yaml::read(created.kubeconfig.as_bytes())?.value;
    KubernetesClient::connect(&kubeconfig, None, Path::new(".")).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export_of(names: &[&str]) -> String {
        let secret = |name| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "a", "name": name}});
        let (mut list, _) = client_transfer::export(Vec::new(), 7, false);
        list["items"] = names.iter().map(secret).collect();
        api_wire::yaml::from_json(&list)
    }

    fn count_objects(text: &str) -> Result<usize> {
        Ok(export_contents(parse_kubernetes_yaml(text)?, Path::new("export.yaml"))?.objects.len())
    }

    #[test]
    fn an_export_is_read_whole_or_not_at_all() {
        let export = export_of(&["one", "two", "three"]);
        assert_eq!(count_objects(&export).unwrap(), 3);
        for length in 0..export.len() {
            assert_eq!(count_objects(&export[..length]).unwrap_or(3), 3, "{}", &export[..length]);
        }

        for text in [export.repeat(2), format!("{export}---\n{export}"), export_of(&["one", "one"])] {
            assert!(count_objects(&text).is_err(), "{text}");
        }
    }
}
