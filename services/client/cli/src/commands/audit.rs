//! `roadstead audit …`, `roadstead org audit`, `roadstead fleet audit` and `roadstead cluster logs`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use client_rest::AuditLog;
use fleet_model::audit::ControlPlaneLogEntry;
use fleet_model::audit_policy::DEFAULT_AUDIT_POLICY;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::input::{parse_kubernetes_yaml, read_ca, read_document, read_secret_file};
use super::{FleetSession, nothing_to_change};
use crate::args::audit::{
    AuditCommand, AuditPolicyCommand, AuditRangeArgs, AuditSinkCommand, LogsArgs, ManagementAuditArgs,
    OrgAuditArgs,
};
use crate::output::{TableColumns, print_list, print_one, print_result, print_stderr, print_text, sanitize};

/// The fields of a sink that `audit sink update` sets, in the order of its options.
const SINK_FIELDS: [&str; 6] = ["kind", "url", "ca_pem", "region", "access_key_id", "secret"];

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

/// Returns a time without its fraction of a second, which only `-o json` has.
fn time_cell(time: &Value) -> String {
    let text = time.as_str().unwrap_or("-");
    text.parse::<Timestamp>().map_or_else(|_| text.to_owned(), |time| format!("{time:.0}"))
}

/// Says how a request ended. It is short enough that no terminal cuts it.
fn result_cell(status: &Value) -> String {
    match status.as_u64() {
        None => "-".to_owned(),
        Some(..=399) => "ok".to_owned(),
        Some(code @ (401 | 403)) => format!("denied {code}"),
        Some(code) => format!("failed {code}"),
    }
}

/// Says whom or what a management event is about, and what has changed.
fn details_cell(event: &Value) -> String {
    if let Some(refusal) = event["refusal"].as_str() {
        return event["target"]
            .as_str()
            .map_or_else(|| refusal.to_owned(), |target| format!("{target}: {refusal}"));
    }
    let target = event["target"].as_str().map(str::to_owned);
    let role = event["previous"]["role"].as_str().map(|role| format!("(was {role})"));
    let diff = event["diff"].is_object().then(|| event["diff"].to_string());
    let parts: Vec<String> = [target, role, diff].into_iter().flatten().collect();
    if parts.is_empty() { "-".to_owned() } else { parts.join(" ") }
}

const MANAGEMENT_COLUMNS: TableColumns<Value> = TableColumns {
    names: &["TIME", "ACTOR", "ADDRESS", "ACTION", "CLUSTER", "RESULT", "DETAILS"],
    optional: &["ADDRESS", "DETAILS"],
    row: |event| {
        let mut row = vec![time_cell(&event["time"])];
        row.extend(cells(event, &["/actor/name", "/actor/address", "/action", "/cluster"]));
        row.push(result_cell(&event["status"]));
        row.push(details_cell(event));
        row
    },
};

const KUBERNETES_COLUMNS: TableColumns<Value> = TableColumns {
    names: &["TIME", "USER", "ORIGIN", "ADDRESS", "VERB", "RESOURCE", "NAMESPACE", "NAME", "RESULT"],
    optional: &["ADDRESS", "ORIGIN", "NAMESPACE"],
    row: |event| {
        let origin = "/annotations/audit.roadstead.dev~1origin";
        let mut row = vec![time_cell(&event["stageTimestamp"])];
        row.extend(cells(event, &["/user/username", origin, "/sourceIPs/0", "/verb"]));

        let parts =
            ["resource", "subresource"].into_iter().filter_map(|part| event["objectRef"][part].as_str());
        let resource = parts.collect::<Vec<_>>().join("/");
        row.push(if resource.is_empty() { cells(event, &["/requestURI"]).concat() } else { resource });

        row.extend(cells(event, &["/objectRef/namespace", "/objectRef/name"]));
        row.push(result_cell(&event["responseStatus"]["code"]));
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
    optional: &[],
    row: |sink| {
        let kind = sink["kind"].as_str().unwrap_or(if sink["url"].is_null() { "-" } else { "webhook" });
        let mut row = vec![kind.to_owned()];
        row.extend(cells(sink, &["/url", "/status/delivered_at", "/status/error"]));
        row
    },
};

const LOG_COLUMNS: TableColumns<ControlPlaneLogEntry> = TableColumns {
    names: &["TIME", "COMPONENT", "COUNT", "MESSAGE"],
    optional: &["COUNT"],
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
    management(fleet, AuditLog::Organization(&fleet.org(&args.org_args).await?), args.filter).await
}

/// Searches the log of the fleet or of an organization.
pub(super) async fn management(
    fleet: &FleetSession,
    log: AuditLog<'_>,
    args: ManagementAuditArgs,
) -> Result<()> {
    let filters = vec![("actor", args.actor), ("action", args.action), ("cluster", args.cluster)];
    search(fleet, log, filters, args.range, &MANAGEMENT_COLUMNS).await
}

pub(super) async fn cluster(fleet: &FleetSession, command: AuditCommand) -> Result<()> {
    match command {
        AuditCommand::List(args) => {
            let target = fleet.cluster(&args.target).await?;
            let filters = vec![
                ("user", args.user),
                ("verb", args.verb),
                ("resource", args.resource),
                ("namespace", args.namespace),
                ("name", args.name),
            ];
            let log = AuditLog::Cluster(&target.org, &target.cluster);
            search(fleet, log, filters, args.range, &KUBERNETES_COLUMNS).await
        }
        AuditCommand::Policy(AuditPolicyCommand::Get(target)) => {
            let target = fleet.cluster(&target).await?;
            let settings = fleet.client.settings(&target.org, &target.cluster).await?;
            print_text(settings["audit"]["policy"].as_str().unwrap_or(DEFAULT_AUDIT_POLICY))
        }
        AuditCommand::Policy(AuditPolicyCommand::Update { target, file, reset }) => {
            let policy = file.as_deref().map(read_policy).transpose()?;
            let target = fleet.cluster(&target).await?;
            let patch = json!({"audit": {"policy": policy}});
            fleet.client.update_settings(&target.org, &target.cluster, &patch).await?;
            print_text(&format!(
                "Cluster {target} has the {} audit policy.",
                if reset { "default" } else { "new" }
            ))
        }
        AuditCommand::Sink(command) => sink(fleet, command).await,
    }
}

pub(super) async fn logs(fleet: &FleetSession, args: LogsArgs) -> Result<()> {
    let filters = [("component", args.component), ("since", args.since.map(|since| since.to_string()))];
    let target = fleet.cluster(&args.target).await?;
    let entries = fleet.client.control_plane_logs(&target.org, &target.cluster, &filters).await?;
    print_list(args.output_args.output, &entries, &LOG_COLUMNS)
}

async fn sink(fleet: &FleetSession, command: AuditSinkCommand) -> Result<()> {
    let client = &fleet.client;
    match command {
        AuditSinkCommand::Get { target, output_args } => {
            let target = fleet.cluster(&target).await?;
            let mut sink = client.audit_sink(&target.org, &target.cluster).await?;
            sink.insert("status".to_owned(), client.audit_sink_status(&target.org, &target.cluster).await?);
            print_one(output_args.output, &Value::Object(sink), &SINK_COLUMNS)
        }
        AuditSinkCommand::Update(args) => {
            let ca_pem = args.sink_ca_file.as_deref().map(read_ca).transpose()?;
            let secret = args.secret_file.as_deref().map(read_secret_file).transpose()?;
            let values = [args.kind, args.url, ca_pem, args.region, args.access_key_id, secret];
            let patch: BTreeMap<_, _> =
                SINK_FIELDS.into_iter().zip(values).filter(|(_, value)| value.is_some()).collect();
            if patch.is_empty() {
                return Err(nothing_to_change());
            }

            let target = fleet.cluster(&args.target).await?;
            let sink = client.update_audit_sink(&target.org, &target.cluster, &json!(patch)).await?;
            let url = sink["url"].as_str().unwrap_or("its sink");
            print_result(
                args.output_args.output,
                &sink,
                &format!("Cluster {target} sends its audit log to {url}."),
            )
        }
        AuditSinkCommand::Delete { target, yes_arg } => {
            let target = fleet.cluster(&target).await?;
            yes_arg.confirm(&format!("delete the audit sink of cluster {target}"))?;
            let patch = BTreeMap::from(SINK_FIELDS.map(|field| (field, Value::Null)));
            client.update_audit_sink(&target.org, &target.cluster, &json!(patch)).await?;
            print_text(&format!("Cluster {target} no longer sends its audit log to a sink."))
        }
    }
}

/// Prints up to the limit of matching events, and warns of gaps in the log.
async fn search(
    fleet: &FleetSession,
    log: AuditLog<'_>,
    mut filters: Vec<(&'static str, Option<String>)>,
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
        let page = fleet.client.audit_events(log, &[filters.as_slice(), paging.as_slice()].concat()).await?;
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

fn read_policy(file: &Path) -> Result<String> {
    let text = read_document(file)?;
    parse_kubernetes_yaml(&text).with_context(|| format!("cannot use {}", file.display()))?;
    Ok(text)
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
    fn a_shell_and_a_refusal_are_recognizable() {
        for (object, code, expected) in [
            (json!({"resource": "pods", "subresource": "exec"}), 101, ["pods/exec", "ok"]),
            (json!({"resource": "secrets"}), 403, ["secrets", "denied 403"]),
            (json!({"resource": "pods"}), 404, ["pods", "failed 404"]),
        ] {
            let row =
                (KUBERNETES_COLUMNS.row)(&json!({"objectRef": object, "responseStatus": {"code": code}}));
            assert_eq!([row[5].as_str(), row[8].as_str()], expected);
        }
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

    #[test]
    fn a_refusal_follows_its_target() {
        assert_eq!(details_cell(&json!({"refusal": "no rights"})), "no rights");
        let event = json!({"refusal": "no rights", "target": "web"});
        assert_eq!(details_cell(&event), "web: no rights");
    }
}
