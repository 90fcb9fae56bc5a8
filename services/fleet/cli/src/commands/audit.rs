//! `roadstead org audit`, and the `roadstead cluster` commands for audit logs and control plane logs.

use std::path::Path;

use anyhow::{Context, Result};
use fleet_client::{cluster_path, encode_segment};
use fleet_model::audit::ControlPlaneLogEntry;
use fleet_model::audit_policy::DEFAULT_AUDIT_POLICY;
use serde_json::{Value, json};

use super::FleetSession;
use crate::args::audit::{AuditRangeArgs, AuditSinkArgs, AuditTargetArgs, ClusterAuditCommand, OrgAuditArgs};
use crate::output::{TableColumns, print_line, print_list, print_one, print_stderr, sanitize};

/// The largest page that the manager returns.
const MAX_PAGE_SIZE: usize = 500;

/// Returns one cell for each JSON pointer.
fn cells(object: &Value, pointers: &[&str]) -> Vec<String> {
    let cell = |pointer: &&str| match object.pointer(pointer) {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    };
    pointers.iter().map(cell).collect()
}

const MANAGEMENT_COLUMNS: TableColumns<Value> = TableColumns {
    names: &["TIME", "ACTOR", "ADDRESS", "ACTION", "CLUSTER", "STATUS", "DETAILS"],
    row: |event| {
        let details = if event["refusal"].is_string() { "/refusal" } else { "/diff" };
        cells(event, &["/time", "/actor/name", "/actor/address", "/action", "/cluster", "/status", details])
    },
};

const KUBERNETES_COLUMNS: TableColumns<Value> = TableColumns {
    names: &["TIME", "USER", "ORIGIN", "ADDRESS", "VERB", "RESOURCE", "NAMESPACE", "NAME", "CODE"],
    row: |event| {
        let origin = "/annotations/audit.roadstead.dev~1origin";
        let mut row = cells(event, &["/stageTimestamp", "/user/username", origin, "/sourceIPs/0", "/verb"]);
        let parts =
            ["resource", "subresource"].into_iter().filter_map(|part| event["objectRef"][part].as_str());
        let resource = parts.collect::<Vec<_>>().join("/");
        row.push(if resource.is_empty() { cells(event, &["/requestURI"]).concat() } else { resource });
        row.extend(cells(event, &["/objectRef/namespace", "/objectRef/name", "/responseStatus/code"]));
        row
    },
};

/// Returns the gaps that a page of either log reports.
fn gaps(page: &Value) -> Vec<String> {
    let mut gaps: Vec<String> =
        page["gaps"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    for event in page["items"].as_array().into_iter().flatten() {
        if let (Some(count), Some(time)) = (event["omitted"].as_u64(), event["time"].as_str()) {
            gaps.push(format!("{time}: {count} more refused requests were only counted"));
        }
    }
    gaps
}

const SINK_COLUMNS: TableColumns<Value> = TableColumns {
    names: &["KIND", "URL", "DELIVERED", "ERROR"],
    row: |sink| {
        let kind = sink["kind"].as_str().unwrap_or(if sink["url"].is_null() { "-" } else { "webhook" });
        let mut row = vec![kind.to_owned()];
        row.extend(cells(sink, &["/url", "/status/delivered_at", "/status/error"]));
        row
    },
};

const LOG_COLUMNS: TableColumns<ControlPlaneLogEntry> = TableColumns {
    names: &["TIME", "COMPONENT", "COUNT", "MESSAGE"],
    row: |entry| {
        vec![
            format!("{:.0}", entry.time),
            entry.component.clone(),
            entry.count.to_string(),
            entry.message.clone(),
        ]
    },
};

pub(super) async fn organization(fleet: &FleetSession, args: OrgAuditArgs) -> Result<()> {
    let owner = if args.all {
        "fleet".to_owned()
    } else {
        format!("organizations/{}", fleet.org(&args.org_args).await?)
    };
    let filters = vec![("actor", args.actor), ("action", args.action), ("cluster", args.cluster)];
    search(fleet, &format!("/api/v1/{owner}/audit-events"), filters, args.range, &MANAGEMENT_COLUMNS).await
}

pub(super) async fn cluster(fleet: &FleetSession, command: ClusterAuditCommand) -> Result<()> {
    match command {
        ClusterAuditCommand::Audit(args) => {
            let path = path_of(fleet, &args.target, "audit-events").await?;
            let filters = vec![
                ("user", args.user),
                ("verb", args.verb),
                ("resource", args.resource),
                ("namespace", args.namespace),
                ("name", args.name),
            ];
            search(fleet, &path, filters, args.range, &KUBERNETES_COLUMNS).await
        }
        ClusterAuditCommand::AuditPolicy { target, file, reset } => {
            let path = path_of(fleet, &target, "settings").await?;
            let policy = file.as_deref().map(read).transpose()?;
            let settings: Value = if policy.is_some() || reset {
                fleet.client.patch(&path, &json!({"audit": {"policy": policy}})).await?
            } else {
                fleet.client.get(&path).await?
            };
            let policy = settings["audit"]["policy"].as_str().unwrap_or(DEFAULT_AUDIT_POLICY);
            Ok(policy.lines().try_for_each(|line| print_line(&sanitize(line)))?)
        }
        ClusterAuditCommand::AuditSink(args) => sink(fleet, args).await,
        ClusterAuditCommand::Logs { target, component, since, output_args } => {
            let filters = [("component", component), ("since", since.map(|since| since.to_string()))];
            let path = with_query(&path_of(fleet, &target, "logs").await?, &filters);
            let entries: Vec<ControlPlaneLogEntry> = fleet.client.all_pages(&path).await?;
            print_list(output_args.output, &entries, &LOG_COLUMNS)
        }
    }
}

async fn sink(fleet: &FleetSession, args: AuditSinkArgs) -> Result<()> {
    let path = path_of(fleet, &args.target, "audit-sink").await?;
    let secret = args.secret_file.as_deref().map(read).transpose()?;
    let fields = [
        ("kind", args.kind),
        ("url", args.url),
        ("ca_pem", args.sink_ca_file.as_deref().map(read).transpose()?),
        ("region", args.region),
        ("access_key_id", args.access_key_id),
        ("secret", secret.map(|secret| secret.trim().to_owned())),
    ];
    let patch: std::collections::BTreeMap<_, _> =
        fields.into_iter().filter(|(_, value)| value.is_some() || args.remove).collect();
    let mut sink: Value = if patch.is_empty() {
        fleet.client.get(&path).await?
    } else {
        fleet.client.patch(&path, &patch).await?
    };
    let status: Value = fleet.client.get(&format!("{path}/status")).await?;
    sink.as_object_mut()
        .context("the manager's response is not an object")?
        .insert("status".to_owned(), status);
    print_one(args.output_args.output, &sink, &SINK_COLUMNS)
}

/// Prints up to the limit of matching events, and warns of gaps in the log.
async fn search(
    fleet: &FleetSession,
    path: &str,
    mut filters: Vec<(&str, Option<String>)>,
    range: AuditRangeArgs,
    columns: &TableColumns<Value>,
) -> Result<()> {
    filters.extend(
        [("since", range.since), ("until", range.until)]
            .map(|(name, time)| (name, time.map(|time| time.to_string()))),
    );
    let mut events = Vec::new();
    let mut next = None;
    while events.len() < range.limit {
        let paging = [
            ("limit", Some((range.limit - events.len()).min(MAX_PAGE_SIZE).to_string())),
            ("continue", next),
        ];
        let page: Value =
            fleet.client.get(&with_query(path, &[filters.as_slice(), paging.as_slice()].concat())).await?;
        events.extend(page["items"].as_array().into_iter().flatten().cloned());
        for gap in gaps(&page) {
            print_stderr(&format!("warning: the log has a gap: {}", sanitize(&gap)));
        }
        next = page["continue"].as_str().map(str::to_owned);
        if next.is_none() {
            break;
        }
    }
    print_list(range.output_args.output, &events, columns)
}

async fn path_of(fleet: &FleetSession, target: &AuditTargetArgs, resource: &str) -> Result<String> {
    Ok(format!("{}/{resource}", cluster_path(&fleet.org(&target.org_args).await?, &target.cluster)))
}

pub(super) fn with_query(path: &str, parameters: &[(&str, Option<String>)]) -> String {
    let pairs: Vec<String> = parameters
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", encode_segment(value.as_deref()?))))
        .collect();
    if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) }
}

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file).with_context(|| format!("failed to read {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_refusals_and_gaps_are_shown() {
        let derived =
            json!({"user": {"username": "eve"}, "annotations": {"audit.roadstead.dev/origin": "ann@x"}});
        assert_eq!((KUBERNETES_COLUMNS.row)(&derived)[1..3], ["eve", "ann@x"]);

        let refused = json!({"time": "noon", "refusal": "protected", "omitted": 3});
        assert_eq!((MANAGEMENT_COLUMNS.row)(&refused)[6], "protected");
        let page = json!({"gaps": ["lost"], "items": [derived, refused]});
        assert_eq!(gaps(&page), ["lost", "noon: 3 more refused requests were only counted"]);
    }

    #[test]
    fn a_sink_without_a_kind_is_shown_as_a_webhook() {
        for (sink, kind) in [
            (json!({}), "-"),
            (json!({"url": "https://example.com"}), "webhook"),
            (json!({"url": "https://example.com", "kind": "s3"}), "s3"),
        ] {
            assert_eq!((SINK_COLUMNS.row)(&sink)[0], kind);
        }
    }
}
