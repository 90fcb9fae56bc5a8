//! Rules as rows of text: what a server of upstream's answers to the same requests.
//!
//! `recorded/*.txt` hold sections. `== v1/pods` and a valid object open one; each row after it makes a fresh
//! object of that, sends one request and lists the answer:
//!
//! ```text
//! update spec.hostNetwork = true       also `create`, `status` or the name of another subresource
//! and metadata.labels[a] = "b"         more changes in the same request
//!   ! spec: Forbidden: pod updates…    a cause of the refusal
//!   ? …                                a warning
//!   metadata.generation = 2            what reads otherwise than it was sent; `-` for what is gone
//! then status status.phase = "Failed"  the next request for the same object
//! ```
//!
//! An empty answer says that the object is taken as it is. What the first row of a section answers is not
//! repeated by others but updates: it is the defaults. Names, UIDs and what is drawn at random are shown
//! as `NAME`, `UID` and `SOME`, and of structs that were refused only that they were.

use std::fmt::Write as _;

use api_machinery::{Document, Status};
use serde_json::{Value, json};

use crate::support::{Cluster, cluster, doc};

/// Chosen by the server when nobody asks for a certain one.
const DRAWN: [&str; 5] = ["TransitionTime", "clusterIP", "clusterIPs[0]", "nodePort", "healthCheckNodePort"];

/// Told apart by nobody: the server's own, and what the URL says.
const SERVERS: [&str; 7] = [
    "apiVersion",
    "kind",
    "metadata.namespace",
    "metadata.uid",
    "metadata.resourceVersion",
    "metadata.creationTimestamp",
    "metadata.managedFields",
];

#[tokio::test]
async fn answers_are_upstreams() {
    let mut failures = String::new();
    for (file, text) in [
        ("config", include_str!("recorded/config.txt")),
        ("jobs", include_str!("recorded/jobs.txt")),
        ("nodes", include_str!("recorded/nodes.txt")),
        ("pods", include_str!("recorded/pods.txt")),
        ("services", include_str!("recorded/services.txt")),
        ("storage", include_str!("recorded/storage.txt")),
        ("workloads", include_str!("recorded/workloads.txt")),
    ] {
        let got = answered(text).await;
        if got != text {
            let patch = lines_that_differ(text, &got);
            write!(failures, "recorded/{file}.txt\n{patch}\n").unwrap();
        }
    }
    assert!(failures.is_empty(), "- upstream, + ours\n{failures}");
}

/// The same file with our answers.
async fn answered(text: &str) -> String {
    let cluster = cluster().await;
    let mut out = String::new();
    let (mut of, mut sample) = (String::new(), json!({}));
    let (mut now, mut usual) = (None, None);
    let mut lines = text.lines().peekable();
    let mut count = 0;
    while let Some(line) = lines.next() {
        if line.starts_with("  ") {
            continue;
        }
        writeln!(out, "{line}").unwrap();
        if let Some(kind) = line.strip_prefix("== ") {
            of = kind.to_owned();
            let mut object = String::new();
            while let Some(line) = lines.next_if(|line| !line.is_empty()) {
                writeln!(out, "{line}").unwrap();
                object.push_str(line);
            }
            usual = None;
            sample = serde_json::from_str(&object).unwrap_or_else(|why| panic!("{why}: {object}"));
            continue;
        }
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (again, row) = line.strip_prefix("then ").map_or((false, line), |row| (true, row));
        let (verb, first) = row.split_once(' ').unwrap_or((row, ""));
        let mut changes = Vec::from_iter(change(first));
        while let Some(line) = lines.next_if(|line| line.starts_with("and ")) {
            writeln!(out, "{line}").unwrap();
            changes.extend(change(&line["and ".len()..]));
        }
        if !again {
            count += 1;
            let mut fresh = sample.clone();
            set(&mut fresh, "metadata.name", json!(format!("sample-{count}")));
            now = Some(if verb == "create" { fresh } else { made(&cluster, &of, fresh).await });
        }
        let mut sent = now.clone().expect("a previous object to continue with");
        for (path, value) in changes {
            set(&mut sent, path, value);
        }
        cluster.ctx.warnings.take();
        let answer = ask(&cluster, &of, verb, sent.clone()).await;
        let name = sent["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let mut said: Vec<String> = match &answer {
            Ok(object) => {
                let mut found = Vec::new();
                differences("", Some(&sent), Some(&object.clone().into_value()), &mut found);
                found
            }
            Err(status) => refusal(status),
        };
        said.extend(cluster.ctx.warnings.take().into_iter().map(|warning| format!("? {warning}")));
        let uid = answer.as_ref().map_or_else(
            |_| sent["metadata"]["uid"].as_str().unwrap_or("no uid").to_owned(),
            |object| object.uid().to_owned(),
        );
        said.iter_mut().for_each(|line| *line = line.replace(&name, "NAME").replace(&uid, "UID"));
        match &usual {
            None => usual = Some(if verb == "create" { said.clone() } else { Vec::new() }),
            Some(_) if verb == "update" => {}
            Some(usual) => said.retain(|line| !usual.contains(line)),
        }
        for line in said {
            writeln!(out, "  {line}").unwrap();
        }
        if let Ok(object) = answer {
            now = Some(object.into_value());
        }
    }
    out
}

async fn made(cluster: &Cluster, of: &str, sample: Value) -> Value {
    let made = cluster.create(of, sample.clone()).await;
    made.unwrap_or_else(|status| panic!("{of} {sample}: {status}")).into_value()
}

async fn ask(cluster: &Cluster, of: &str, verb: &str, object: Value) -> Result<Document, Status> {
    match verb {
        "create" => cluster.create(of, object).await,
        "update" => cluster.update(of, doc(object)).await,
        part => cluster.sub(of, part, doc(object)).await,
    }
}

fn refusal(status: &Status) -> Vec<String> {
    let causes = status.details.iter().flat_map(|details| &details.causes);
    let mut causes: Vec<String> =
        causes.map(|cause| format!("! {}: {}", cause.field, without_structs(&cause.message))).collect();
    if causes.is_empty() {
        return vec![format!("! {} {}", status.code, status.message)];
    }
    causes.sort();
    causes.dedup();
    causes
}

/// `Invalid value: {"name":"x"}: why` as `Invalid value: {}: why`: upstream shows fields of its own there, and in
/// the lines that may follow the first.
fn without_structs(message: &str) -> String {
    let message = message.lines().next().unwrap_or_default();
    let Some(start) = message.find(" value: ").map(|at| at + " value: ".len()) else {
        return message.to_owned();
    };
    let (before, shown) = message.split_at(start);
    let mut values = serde_json::Deserializer::from_str(shown).into_iter::<Value>();
    match values.next() {
        Some(Ok(Value::Object(_))) => format!("{before}{{}}{}", &shown[values.byte_offset()..]),
        Some(Ok(Value::Array(_))) => format!("{before}[]{}", &shown[values.byte_offset()..]),
        _ => message.to_owned(),
    }
}

/// `PATH = JSON`
fn change(text: &str) -> Option<(&str, Value)> {
    let (path, value) = text.split_once(" = ")?;
    let value = serde_json::from_str(value).unwrap_or_else(|why| panic!("{why}: {text}"));
    Some((path, value))
}

/// `spec.ports[0].port`, `metadata.labels[a.b/c]`
fn set(object: &mut Value, path: &str, value: Value) {
    let mut at = object;
    let mut rest = path;
    while !rest.is_empty() {
        let (step, left) = match rest.strip_prefix('[') {
            Some(inner) => inner.split_once(']').expect("a closed bracket"),
            None => rest.split_at(rest.find(['.', '[']).unwrap_or(rest.len())),
        };
        rest = left.strip_prefix('.').unwrap_or(left);
        at = match (step.parse::<usize>(), at) {
            (Ok(index), Value::Array(items)) => {
                if index == items.len() {
                    items.push(Value::Null);
                }
                &mut items[index]
            }
            (_, at) => &mut at[step],
        };
    }
    *at = value;
}

/// What reads otherwise than it was sent.
fn differences(path: &str, sent: Option<&Value>, got: Option<&Value>, found: &mut Vec<String>) {
    if SERVERS.contains(&path) {
        return;
    }
    match (sent, got) {
        (sent, got) if sent == got => {}
        (sent, got) if says_nothing(sent) && says_nothing(got) => {}
        (Some(Value::Object(sent)), Some(Value::Object(got))) => {
            let mut names: Vec<&String> = sent.keys().chain(got.keys()).collect();
            names.sort();
            names.dedup();
            for name in names {
                let inner = match (path, name.contains(['.', '/'])) {
                    ("", _) => name.clone(),
                    (_, true) => format!("{path}[{name}]"),
                    _ => format!("{path}.{name}"),
                };
                differences(&inner, sent.get(name), got.get(name), found);
            }
        }
        (Some(Value::Array(sent)), Some(Value::Array(got))) if sent.len() == got.len() => {
            for (at, (sent, got)) in sent.iter().zip(got).enumerate() {
                differences(&format!("{path}[{at}]"), Some(sent), Some(got), found);
            }
        }
        (None | Some(Value::Null), Some(Value::Object(got))) if !got.is_empty() => {
            differences(path, Some(&json!({})), Some(&Value::Object(got.clone())), found);
        }
        (None | Some(Value::Null), Some(Value::Array(got))) if path.ends_with("clusterIPs") => {
            found.push(format!("{path} = SOME {}", got.len()));
        }
        (None | Some(Value::Null), Some(Value::Array(got))) if got.first().is_some_and(Value::is_object) => {
            for (at, got) in got.iter().enumerate() {
                differences(&format!("{path}[{at}]"), None, Some(got), found);
            }
        }
        (None | Some(Value::Null), Some(_)) if DRAWN.iter().any(|name| path.ends_with(name)) => {
            found.push(format!("{path} = SOME"));
        }
        (_, Some(got)) => found.push(format!("{path} = {got}")),
        (Some(_), None) => found.push(format!("{path} -")),
        (None, None) => {}
    }
}

/// Upstream writes null where a list that it always writes is empty.
fn says_nothing(value: Option<&Value>) -> bool {
    value.is_none_or(|value| value.is_null() || value.as_array().is_some_and(Vec::is_empty))
}

/// Rows whose answers differ, each with the request it answers.
fn lines_that_differ(wanted: &str, got: &str) -> String {
    let mut out = String::new();
    let rows = |text: &str| -> Vec<(String, Vec<String>)> {
        let mut rows: Vec<(String, Vec<String>)> = Vec::new();
        for line in text.lines() {
            match (line.starts_with("  "), rows.last_mut()) {
                (true, Some((_, answer))) => answer.push(line.trim().to_owned()),
                _ => rows.push((line.to_owned(), Vec::new())),
            }
        }
        rows
    };
    for ((request, wanted), (_, got)) in rows(wanted).into_iter().zip(rows(got)) {
        if wanted == got {
            continue;
        }
        writeln!(out, "{request}").unwrap();
        for line in wanted.iter().filter(|line| !got.contains(line)) {
            writeln!(out, "  - {line}").unwrap();
        }
        for line in got.iter().filter(|line| !wanted.contains(line)) {
            writeln!(out, "  + {line}").unwrap();
        }
    }
    out
}
