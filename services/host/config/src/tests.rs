//! Tests of the configuration files, and of the examples that document them.

use std::fs;

use super::*;

fn example(role: FleetRole) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../run/packaging/examples/{role}.yaml"))
}

/// Returns the error for a file `x.yaml` with this text.
fn error_of(role: FleetRole, text: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.yaml");
    fs::write(&path, text).unwrap();
    let error = match role {
        FleetRole::Manager => ManagerFile::load(&path).map(drop),
        _ => MemberSettings::load(role, &path).map(drop),
    };
    let error = error.expect_err(text);
    assert_eq!(client_cli::exit::code(&error), client_cli::exit::USAGE, "{text}");
    error.to_string().replace(&format!("{}/", dir.path().display()), "")
}

#[test]
fn examples_load() {
    let manager = ManagerFile::load(&example(FleetRole::Manager)).unwrap();
    assert_eq!(manager.url().unwrap(), "https://api.example.com:8443");
    assert_eq!(manager.backup.unwrap().retention.seconds, 7 * 86_400);
    let cell =
        CellFile::load(&example(FleetRole::Cell)).unwrap().to_cell_config(base_ids::CellId::generate());
    assert_eq!((cell.memory_limit_bytes, cell.activity.hibernate_after_seconds), (Some(48 << 30), 900));
    assert_eq!(GatewayFile::load(&example(FleetRole::Gateway)).unwrap().proxy_protocol.from.len(), 1);
    let edge = EdgeFile::load(&example(FleetRole::Edge)).unwrap();
    assert_eq!(edge.node_address().unwrap().to_string(), "edge-1.example.com:7444");
    assert_eq!(edge.certificate(), EdgeFile::default().certificate());
    assert_eq!(ProviderFile::load(&example(FleetRole::Provider)).unwrap().command.len(), 3);
}

/// The examples are the reference, so with their optional settings enabled they must leave no key unset.
#[test]
fn examples_show_every_setting() {
    fn check<T: DeserializeOwned + Serialize + PartialEq + std::fmt::Debug>(role: FleetRole) {
        let text = fs::read_to_string(example(role)).unwrap();
        let enable = |line: &str| match line.trim_start().strip_prefix('#') {
            Some(rest) if rest.starts_with(char::is_lowercase) || rest.starts_with("  ") => {
                line.replacen('#', "", 1)
            }
            _ => line.to_owned(),
        };
        let text = text.lines().map(enable).collect::<Vec<_>>().join("\n");
        let file: T = parse(&text, &example(role)).unwrap();
        let all_keys = base_yaml::to_string(&file).unwrap();
        let unset: Vec<&str> =
            all_keys.lines().filter(|line| line.ends_with(": null") || line.ends_with(": []")).collect();
        assert!(unset.is_empty(), "{role}.yaml does not show {unset:?}");
        assert_eq!(parse::<T>(&to_yaml(&file).unwrap(), Path::new("written")).unwrap(), file);
    }
    check::<ManagerFile>(FleetRole::Manager);
    check::<CellFile>(FleetRole::Cell);
    check::<GatewayFile>(FleetRole::Gateway);
    check::<EdgeFile>(FleetRole::Edge);
    check::<ProviderFile>(FleetRole::Provider);
}

#[test]
fn mistakes_are_explained() {
    use FleetRole::{Cell, Edge, Gateway, Manager};

    for (role, text, expected) in [
        (
            Cell,
            "name: a\nrpc:\n  advertise: a:1\n  lisen: x\n",
            "x.yaml:4: rpc: unknown key `lisen`; did you mean `listen`?",
        ),
        (Cell, "\ndata_dir: /x\n", "x.yaml:2: unknown key `data_dir`; did you mean `dataDir`?"),
        (
            Cell,
            "capacity: {disk: 1Ti}",
            "x.yaml:1: capacity: unknown key `disk`; the keys here are replicas, memory, connections",
        ),
        (Cell, "name: a\nidleAfter: 5\n", "x.yaml:2: idleAfter: \"5\" is not a time such as"),
        (Cell, "idleAfter: 999999999999999999d", "is not a time"),
        (Cell, "capacity: {memory: 48GB}", "\"48GB\" is not a size"),
        (Cell, "capacity: {replicas: 0}", "must be at least 1"),
        (Cell, "capacity: {connections: 0}", "must be at least 64"),
        (Cell, "managers: [fleet.internal]", "expected HOST:PORT"),
        (Cell, "name: a\nname: b\n", "duplicate"),
        (Cell, "[", "x.yaml:"),
        (Gateway, "listen: []", "at least one address"),
        (Gateway, "proxyProtocol: {from: [everyone]}", "is not a CIDR"),
        (Edge, "plainHttp: true\ntls: {certFile: a, keyFile: b}", "only one of tls and plainHttp"),
        (Edge, "nodes: {listen: '0.0.0.0:0'}", "needs a fixed port"),
        (Manager, "clusters: {domain: a.example, linkOrigin: 'http://b.example'}", "only below .localhost"),
        (Manager, "", "set clusters.domain"),
        (Manager, "clusters: {domain: '*.example.com'}", "without `*.`"),
        (Manager, "clusters: {domain: a.example, defaultReplicas: 2}", "1, 3 or 5"),
        (Manager, "database: {url: 'postgres://u:hunter2@db/x'}", "must not contain a password"),
        (Manager, "database: {url: 'postgres://db/x?password=hunter2'}", "must not contain a password"),
        (Manager, "signUp: true", "needs the section mail"),
        (Manager, "signUpRules: {maxPerNetworkPerDay: 0}", "must be at least 1"),
        (Manager, "mail: {from: a@b}", "exactly one of mail.url"),
        (Manager, "mail: {from: a@b, url: 'smtps://u:hunter2@b'}", "set mail.urlFile"),
        (Manager, "api: {url: 'http://a.example'}", "https://HOST"),
        (Manager, "api: {acme: {directoryUrl: x}}", "need api.url"),
        (Manager, "clusters: {domain: a.example}\nshards: {default: {}}", "always exists"),
        (
            Manager,
            "clusters: {domain: a.example}\nshards: {a: {}}\nbackup: {url: 's3://b', credentialsFile: c}",
            "need backup.managerCredentialsFile",
        ),
        (
            Manager,
            "clusters: {domain: a.example}\nbackup: {url: 's3://b', flushInterval: 181s}",
            "backup.flushInterval must be at most 3m",
        ),
        (
            Manager,
            "clusters: {domain: a.example}\nbackup: {url: 's3://b', options: {aws_secret_access_key: hunter2}}",
            "backup.credentialsFile",
        ),
        (
            Manager,
            "clusters: {domain: a.example}\nbackup: {url: 's3://b', options: {aws_regon: hunter2}}",
            "x.yaml: backup.options: unknown key `aws_regon`; did you mean `aws_region`?",
        ),
    ] {
        let actual = error_of(role, text);
        assert!(actual.contains(expected) && !actual.contains("hunter2"), "{text}: {actual}");
    }
}

#[test]
fn relative_paths_start_at_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("manager.yaml");
    fs::write(&path, "dataDir: data\ndatabase: {url: 'sqlite:rows.db'}\nclusters: {domain: a.example}")
        .unwrap();
    let file = ManagerFile::load(&path).unwrap();
    assert_eq!(file.key_file(), dir.path().join("data/fleet.key"));
    assert_eq!(file.database_url().unwrap().to_string(), dir.path().join("rows.db").display().to_string());
}

#[test]
fn an_empty_allow_list_is_written() {
    let entry = |machines_only_for| ProviderEntry {
        name: "local".to_owned(),
        address: "127.0.0.1:1".parse().unwrap(),
        member_id: None,
        machines_only_for,
    };
    let file = CellFile { providers: vec![entry(Some(Vec::new())), entry(None)], ..CellFile::default() };
    assert_eq!(parse::<CellFile>(&to_yaml(&file).unwrap(), Path::new("written")).unwrap(), file);
}

#[tokio::test]
async fn wildcards_are_never_advertised() {
    for (text, expected) in [
        ("managers: [127.0.0.1:1]", ["127.0.0.1:7000", "127.0.0.1:7001", "127.0.0.1:9441"]),
        ("rpc: {advertise: nat.example:17000}", ["nat.example:17000", "nat.example:7001", "127.0.0.1:9441"]),
        (
            "rpc: {listen: '[fd00::7]:1'}\nadmin: {listen: '[::]:2'}",
            ["[fd00::7]:1", "[fd00::7]:7001", "[fd00::7]:2"],
        ),
    ] {
        let report = parse::<CellFile>(text, Path::new("x")).unwrap().member().report().await.unwrap();
        let actual = [report.rpc_address, report.api_address, report.admin_address];
        assert_eq!(actual.map(|address| address.unwrap().to_string()), expected, "{text}");
    }
}

#[test]
fn a_file_from_windows_is_read_like_a_clean_one() {
    let dir = tempfile::tempdir().unwrap();
    let utf16 =
        |text: &str| format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let write = |name: &str, content: Vec<u8>| fs::write(dir.path().join(name), content).unwrap();
    write("url", utf16("sqlite:/rows.db"));
    write("credentials", utf16("aws_access_key_id: id"));
    let text = "database: {urlFile: url}\r\nclusters: {domain: a.example}\r\n\
        backup: {url: 's3://b', credentialsFile: credentials, retention: 1d12h}";
    write("manager.yaml", utf16(text));

    let file = ManagerFile::load(&dir.path().join("manager.yaml")).unwrap();
    assert_eq!(file.database_url().unwrap().to_string(), "/rows.db");
    let backup = file.backup.unwrap();
    assert_eq!(backup.credentials().unwrap()["aws_access_key_id"], "id");
    assert_eq!(backup.retention.seconds, 36 * 3600);
}

#[test]
fn a_repeated_key_stops_only_a_new_member() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("manager.yaml");
    let text = "clusters: {domain: 'a.example'}# 0.1.0 accepts this comment\n\
        backup: {url: 's3://b', retention: +7d, options: {aws_region: a, aws_region: b}}";
    fs::write(&path, text).unwrap();

    assert_eq!(ManagerFile::load(&path).unwrap().backup.unwrap().options["aws_region"], "b");
    let refusal = crate::refuse_repeated_keys(&path).unwrap_err().to_string();
    assert!(refusal.contains("manager.yaml:2:") && refusal.contains("`aws_region`"), "{refusal}");
}
