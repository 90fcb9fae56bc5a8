//! `roadstead history …`. `list` and `diff` use the cluster's Kubernetes API through the manager's proxy.

use anyhow::Result;
use api_machinery::json::items;
use client_rest::{ManagerClient, cluster_path, encode_segment};
use fleet_model::ApiToken;
use fleet_model::backup::{RequestedPoint, RestoreTarget, Undelete};
use fleet_model::history::{MAX_CHANGES_PER_PAGE, ObjectChange};
use serde_json::Value;
use similar::{Algorithm, capture_diff_slices, group_diff_ops};

use super::{FleetSession, TargetCluster};
use crate::args::history::{DiffArgs, HistoryArgs, HistoryCommand};
use crate::exit::CliError;
use crate::output::{TableColumns, print_line, print_list, print_stderr, sanitize};

/// Unchanged lines around each change, as in `diff -u`.
const CONTEXT_LINES: usize = 3;
/// kubectl stores a copy of the applied object here, including a Secret's data.
const LAST_APPLIED: &str = "/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration";
/// The start of an API token's user name, which ends with its ID.
const TOKEN_PREFIX: &str = "token:";

const CHANGE_COLUMNS: TableColumns<ObjectChange> = TableColumns {
    names: &["TIME", "REVISION", "TYPE", "RESOURCE", "NAMESPACE", "NAME", "USER", "MANAGER"],
    optional: &["MANAGER", "NAMESPACE"],
    row: |change| {
        let or_dash = |text: &Option<String>| text.as_deref().unwrap_or("-").to_owned();
        vec![
            format!("{:.0}", change.time),
            change.revision.to_string(),
            change.change_type.as_str().to_owned(),
            change.resource.clone(),
            or_dash(&change.namespace),
            change.name.clone(),
            or_dash(&change.user),
            or_dash(&change.manager),
        ]
    },
};

pub(super) async fn run(fleet: &FleetSession, command: HistoryCommand) -> Result<()> {
    match command {
        HistoryCommand::List(args) => history(fleet, args).await,
        HistoryCommand::Diff(args) => diff(fleet, args).await,
        HistoryCommand::Undo(args) => super::undo::undo(fleet, args).await,
        HistoryCommand::Undelete { target, resource, name, namespace, preview_args, output_args } => {
            let target = fleet.cluster(&target).await?;
            let request = Undelete { resource, namespace, name, ..Undelete::default() };
            super::undo::undelete(&fleet.client, &target, request, &preview_args, output_args.output).await
        }
    }
}

async fn history(fleet: &FleetSession, args: HistoryArgs) -> Result<()> {
    let target = fleet.cluster(&args.target).await?;
    let mut parts = args.object.iter().flat_map(|object| object.splitn(2, '/')).map(str::to_owned);
    let filters = [
        ("resource", parts.next()),
        ("name", parts.next()),
        ("namespace", args.namespace),
        ("type", args.change_type),
        ("since", args.range.since.map(|time| time.to_string())),
        ("until", args.range.until.map(|time| time.to_string())),
        ("system", Some(args.system.to_string())),
    ];

    let mut changes = Vec::<ObjectChange>::new();
    let mut next = None;
    while changes.len() < args.range.limit {
        let limit = (args.range.limit - changes.len()).min(MAX_CHANGES_PER_PAGE);
        let paging = [("limit", Some(limit.to_string())), ("continue", next)];
        let query = [filters.as_slice(), paging.as_slice()].concat();
        let page = fleet.client.object_changes(&target.org, &target.cluster, &query).await?;
        if page.oldest.is_none() {
            print_stderr("the cluster has no backup, so it has no history");
        }

        changes.extend(page.items);
        next = page.next;
        if next.is_none() {
            break;
        }
    }

    if next.is_some() {
        print_stderr("there may be older changes; use --limit or --until to see them");
    }

    let output = args.range.output_args.output;
    let is_by_token =
        |change: &ObjectChange| change.user.as_ref().is_some_and(|user| user.starts_with(TOKEN_PREFIX));
    if output.is_table() && changes.iter().any(is_by_token) {
        // Only admins may list API tokens, so other users see a token's ID alone.
        let tokens = fleet.client.tokens(None).await.unwrap_or_default();
        for change in &mut changes {
            change.user = change.user.as_deref().map(|user| describe_user(user, &tokens));
        }
    }
    print_list(output, &changes, &CHANGE_COLUMNS)
}

/// Puts an API token's description before its user name. The ID stays, because descriptions are not unique.
fn describe_user(user: &str, tokens: &[ApiToken]) -> String {
    let id = user.strip_prefix(TOKEN_PREFIX);
    let token = tokens.iter().find(|token| id == Some(token.id.as_str()) && !token.description.is_empty());
    token.map_or_else(|| user.to_owned(), |token| format!("{} ({user})", token.description))
}

/// Returns a revision at which the object was as at `point`, or `None` for the present.
async fn find_revision(
    client: &ManagerClient,
    target: &TargetCluster,
    args: &DiffArgs,
    point: RequestedPoint,
) -> Result<Option<u64>> {
    let time = match point {
        RequestedPoint::State(RestoreTarget::Latest) => return Ok(None),
        RequestedPoint::State(RestoreTarget::Revision(revision)) => return Ok(Some(revision)),
        // An object keeps its contents while it is being deleted.
        RequestedPoint::Before(revision) => return Ok(Some(revision.saturating_sub(1))),
        RequestedPoint::State(RestoreTarget::Time(time)) => time,
    };
    match client.restore_point(&target.org, &target.cluster, point).await {
        Err(error) if error.status() == Some(403) => {}
        resolved => return Ok(Some(resolved?.revision)),
    }

    // Only the cluster's admins may resolve a time, so others look for the object's first change after it.
    let (resource, name) = args.object.clone();
    let filters = [
        ("resource", Some(resource)),
        ("name", Some(name)),
        ("namespace", Some(args.namespace.clone())),
        ("since", Some(time.to_string())),
        ("system", Some("true".to_owned())),
        ("limit", Some(MAX_CHANGES_PER_PAGE.to_string())),
    ];
    let mut first = None;
    let mut next = None;
    loop {
        let query = [filters.as_slice(), &[("continue", next)]].concat();
        let page = client.object_changes(&target.org, &target.cluster, &query).await?;
        first = page.items.last().map(|change| change.revision).or(first);
        next = page.next;
        if next.is_none() {
            return Ok(first.map(|revision| revision.saturating_sub(1)));
        }
    }
}

async fn diff(fleet: &FleetSession, args: DiffArgs) -> Result<()> {
    let client = &fleet.client;
    let target = fleet.cluster(&args.target).await?;
    let proxy = format!("{}/proxy", cluster_path(&target.org, &target.cluster));
    let (resource, name) = &args.object;

    let mut versions = [Value::Null, Value::Null];
    for (point, version) in [args.from, args.to].into_iter().zip(&mut versions) {
        let base = match find_revision(client, &target, &args, point).await? {
            Some(revision) => format!("{proxy}/history/{revision}"),
            None => proxy.clone(),
        };

        let Some(collection) = find_collection(client, &base, resource, &args.namespace).await? else {
            continue;
        };
        *version = match client.get(&format!("{collection}/{}", encode_segment(name))).await {
            Err(error) if error.is_not_found() => Value::Null,
            result => result?,
        };
    }

    let [mut before, mut after] = versions;
    if before.is_null() && after.is_null() {
        let message = format!(
            "{resource}/{name} exists at neither --from nor --to; check its type, name and namespace"
        );
        return Err(CliError::NotFound(message).into());
    }

    if !args.show_secrets {
        hide_secret(&mut after, &before);
        hide_secret(&mut before, &Value::Null);
    }

    let lines = unified_diff(&to_yaml(before)?, &to_yaml(after)?);
    if lines.is_empty() {
        print_stderr("There are no differences.");
        return Ok(());
    }

    let header =
        [format!("--- {resource}/{name} at {}", args.from), format!("+++ {resource}/{name} at {}", args.to)];
    Ok(header.iter().chain(&lines).try_for_each(|line| print_line(&sanitize(line)))?)
}

/// Returns the URL of a collection of the API at `base`, or `None` if that API does not have the type.
async fn find_collection(
    client: &ManagerClient,
    base: &str,
    resource: &str,
    namespace: &str,
) -> Result<Option<String>> {
    let (type_name, group) = match resource.split_once('.') {
        Some((type_name, group)) => (type_name, Some(group)),
        None => (resource, None),
    };

    let groups: Value = client.get(&format!("{base}/apis")).await?;
    let mut roots: Vec<String> = group.is_none().then(|| format!("{base}/api/v1")).into_iter().collect();
    for listed in
        items(&groups["groups"]).iter().filter(|listed| group.is_none_or(|name| listed["name"] == name))
    {
        let root = |version: &Value| {
            format!("{base}/apis/{}/{}", segment(&listed["name"]), segment(&version["version"]))
        };
        roots.extend(items(&listed["versions"]).iter().map(root));
    }

    for root in roots {
        let list: Value = match client.get(&root).await {
            // An aggregated API that is down must not hide the types after it.
            Err(error) if group.is_none() && error.status() == Some(503) => continue,
            result => result?,
        };

        let is_named = |candidate: &&Value| {
            let mut names = [&candidate["name"], &candidate["singularName"]]
                .into_iter()
                .chain(items(&candidate["shortNames"]));
            names.any(|name| name.as_str().is_some_and(|name| name.eq_ignore_ascii_case(type_name)))
        };
        if let Some(found) = items(&list["resources"]).iter().find(is_named) {
            let scope = match found["namespaced"].as_bool() {
                Some(true) => format!("/namespaces/{}", encode_segment(namespace)),
                _ => String::new(),
            };
            return Ok(Some(format!("{root}{scope}/{}", segment(&found["name"]))));
        }
    }
    Ok(None)
}

/// Encodes a name from discovery. Dots are kept, because the paths of discovery are compared literally.
fn segment(text: &Value) -> String {
    encode_segment(text.as_str().unwrap_or_default()).replace("%2E", ".")
}

/// Replaces the values of a Secret with placeholders, which mark those that differ from `previous`.
fn hide_secret(object: &mut Value, previous: &Value) {
    if object["kind"] != "Secret" || object["apiVersion"] != "v1" {
        return;
    }
    for (key, value) in object.get_mut("data").and_then(Value::as_object_mut).into_iter().flatten() {
        let is_changed = previous["data"].get(key).is_some_and(|old| *old != *value);
        *value = Value::from(if is_changed { "(hidden, changed)" } else { "(hidden)" });
    }
    if let Some(applied) = object.pointer_mut(LAST_APPLIED) {
        *applied = Value::from("(hidden)");
    }
}

/// Returns the YAML of an object without the fields that differ in every comparison, or nothing for null.
fn to_yaml(mut object: Value) -> Result<String> {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else {
        return Ok(String::new());
    };
    metadata.retain(|field, _| !matches!(field.as_str(), "managedFields" | "resourceVersion" | "generation"));
    Ok(base_yaml::to_string(&object)?)
}

/// Returns the lines of all hunks of a unified diff.
fn unified_diff(before: &str, after: &str) -> Vec<String> {
    let before: Vec<&str> = before.lines().collect();
    let after: Vec<&str> = after.lines().collect();
    // Like Git's, this variant limits its search, so that large unrelated texts do not take quadratic time.
    let edits = capture_diff_slices(Algorithm::Myers, &before, &after);

    // An empty range names the line before it.
    let range = |start: usize, end: usize| format!("{},{}", start + usize::from(end > start), end - start);
    let mut lines = Vec::new();
    for hunk in group_diff_ops(edits, CONTEXT_LINES) {
        let (Some(first), Some(last)) = (hunk.first(), hunk.last()) else { continue };
        let old = range(first.old_range().start, last.old_range().end);
        let new = range(first.new_range().start, last.new_range().end);
        lines.push(format!("@@ -{old} +{new} @@"));

        let changes = hunk.iter().flat_map(|edit| edit.iter_changes(&before, &after));
        lines.extend(changes.map(|change| format!("{}{}", change.tag(), change.value())));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_token_is_shown_with_its_description() {
        let token = |id: &str, description: &str| -> ApiToken {
            let created_at = "2026-12-01T00:00:00Z";
            let fields =
                json!({"id": id, "description": description, "role": "admin", "created_at": created_at});
            serde_json::from_value(fields).unwrap()
        };
        let tokens = [token("a1", "deploy from CI"), token("b2", "")];
        for (user, expected) in [
            ("token:a1", "deploy from CI (token:a1)"),
            ("token:b2", "token:b2"),
            ("token:deleted", "token:deleted"),
            ("a1", "a1"),
        ] {
            assert_eq!(describe_user(user, &tokens), expected);
        }
    }

    #[test]
    fn diffs_have_the_unified_format() {
        for (before, after, expected) in [
            ("a b", "a b", ""),
            ("", "a", "@@ -0,0 +1,1 @@|+a"),
            ("a", "", "@@ -1,1 +0,0 @@|-a"),
            ("a b c", "x b y c", "@@ -1,3 +1,4 @@|-a|+x| b|+y| c"),
            ("a 1 2 3 4 5 6 7 b", "1 2 3 4 5 6 7", "@@ -1,4 +1,3 @@|-a| 1| 2| 3|@@ -6,4 +5,3 @@| 5| 6| 7|-b"),
        ] {
            assert_eq!(
                unified_diff(&before.replace(' ', "\n"), &after.replace(' ', "\n")).join("|"),
                expected
            );
        }
    }

    #[test]
    fn large_texts_are_compared() {
        let text =
            |prefix: &str| (0..50_000).map(|line| format!("{prefix}{line}\n")).collect::<Vec<_>>().concat();
        let before = text("a");
        for (after, expected_lines) in [(text("b"), 100_001), (format!("first\n{before}last\n"), 10)] {
            assert_eq!(unified_diff(&before, &after).len(), expected_lines);
        }
    }

    #[test]
    fn secrets_show_only_which_values_changed() {
        let mut secret = json!({
            "apiVersion": "v1", "kind": "Secret", "data": {"a": "same", "b": "new"},
            "metadata": {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": "new"}},
        });
        hide_secret(&mut secret, &json!({"data": {"a": "same", "b": "old"}}));
        assert_eq!(secret["data"], json!({"a": "(hidden)", "b": "(hidden, changed)"}));
        assert!(!secret.to_string().contains("new"), "{secret}");
    }
}
