//! The hostile workloads. Each is a function that returns a [`Plan`], and has a line in [`WORKLOADS`].
//!
//! A call names the response that the server gives once the input has reached the code that it aims at. If a limit
//! changes that response, the workload fails as not run, instead of passing without having attacked anything.

use dev_testkit::WebhookServer;
use reqwest::Method;
use serde_json::{Value, json};

use super::CONFIG_MAPS;
use super::attack::Pattern;
use super::client::Call;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const THINGS: &str = "/apis/hostile.example/v1/namespaces/default/things";
const PODS: &str = "/api/v1/namespaces/default/pods";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// The server that a pattern is sent to, and the credentials that it uses.
#[derive(Clone, Copy)]
pub enum Target {
    /// The attacker's cluster, as its administrator.
    OwnCluster,
    /// The attacker's cluster, without credentials.
    OwnClusterAnonymously,
    /// The victim's cluster, without credentials.
    VictimCluster,
    /// The manager, without credentials.
    Manager,
    /// The path of the attacker's cluster at the manager, as an admin.
    OwnClusterAtManager,
    /// The attacker's cluster through the console's proxy, as a viewer.
    Proxy,
}

/// A request that the victim sends on new connections, in addition to its steady load.
pub enum Probe {
    Cluster(Call),
    Manager,
    Proxy,
}

/// The steps of one workload. All bodies are encoded before the measurement begins.
#[derive(Default)]
pub struct Plan {
    /// Groups of requests that prepare the attacker's cluster. The requests of one group run concurrently.
    pub setup: Vec<Vec<Call>>,
    /// Requests that begin the attack, and must be accepted.
    pub trigger: Vec<Call>,
    /// These run concurrently for the duration of the attack.
    pub patterns: Vec<(Target, Pattern)>,
    pub probe: Option<Probe>,
    /// True if the attack comes from two clusters at once.
    pub has_second_cluster: bool,
    /// If above 0, the attack comes from this many organizations on the plan `sign-up` at once.
    pub sign_ups: usize,
    /// True if the attack has only happened once the webhook was called.
    pub calls_webhook: bool,
}

impl Plan {
    fn new(target: Target, pattern: Pattern) -> Plan {
        Plan { patterns: vec![(target, pattern)], ..Plan::default() }
    }

    /// Returns a plan in which `workers` repeat `call` in the attacker's cluster.
    fn flood(workers: usize, call: Call) -> Plan {
        Plan::new(Target::OwnCluster, Pattern::Flood { calls: vec![call], workers })
    }

    /// Adds a group of requests to the setup.
    fn after(mut self, calls: impl IntoIterator<Item = Call>) -> Plan {
        self.setup.push(calls.into_iter().collect());
        self
    }

    fn triggered_by(self, call: Call) -> Plan {
        Plan { trigger: vec![call], ..self }
    }

    fn probing(self, probe: Probe) -> Plan {
        Plan { probe: Some(probe), ..self }
    }
}

/// A workload's name, its description, and its plan given a webhook that never responds.
pub type Workload = (&'static str, &'static str, fn(&WebhookServer) -> Plan);

pub const WORKLOADS: &[Workload] = &[
    ("yaml-aliases", "YAML whose aliases nest 6,400 deep, from a user without rights", |_| yaml_aliases()),
    ("yaml-scheduler", "the same YAML as the scheduler's configuration", |_| yaml_scheduler()),
    ("cel-regex", "150 KB of `{` as a CEL regular expression", |_| cel_regex(150_000)),
    ("cel-regex-valid", "32 KB of `{`, which is within the length limit", |_| cel_regex(32_000)),
    ("rbac-escalation", "Roles with 120,000 verbs in the escalation check", |_| rbac_escalation()),
    ("crd-pattern", "CRDs with a 1.2 MB pattern, from two clusters", |_| crd_pattern()),
    ("rules-review", "rules reviews of a 600 KB role with 400 bindings", |_| rules_review()),
    ("patches", "16 concurrent tiny patches to a 700 KB object", |_| patches()),
    ("yaml-list", "a 17 MB list as YAML", |_| yaml_list()),
    ("unread-gets", "2,000 unread GETs of a 1 MB object", |_| unread_gets()),
    ("crd-default", "a 1 MB default added to the CRD of 1,000 objects", |_| crd_default()),
    ("anonymous-paths", "10,000 unread 403s for long paths, without credentials", |_| anonymous_paths()),
    ("unread-tables", "one connection of unread Table lists", |_| unread_tables()),
    ("idle-tls", "3,333 idle TLS connections that name the victim", |_| idle_tls()),
    ("silent-manager", "4,300 silent TCP connections to the manager", |_| silent_manager()),
    ("silent-gateway", "10,000 silent TCP connections to the gateway", |_| silent_gateway()),
    ("proxy-watches", "4,200 watches through the console's proxy", |_| proxy_watches()),
    ("error-log", "requests with long paths that end in 503", |_| error_log()),
    ("creates", "a flood of 1 KB creates", |_| creates(64, 1000)),
    ("large-creates", "a flood of 1 MB creates", |_| creates(4, 1_000_000)),
    ("lists", "64 concurrent Table lists of 1,000 objects", |_| lists()),
    ("watches", "10,000 watches", |_| watches()),
    ("unread-watches", "1,000 unread watches of a changing 1 MB object", |_| unread_watches()),
    ("handshakes", "a flood of TLS handshakes", |_| handshakes(Target::OwnClusterAnonymously)),
    ("victim-handshakes", "a flood of TLS handshakes that name the victim", |_| {
        handshakes(Target::VictimCluster)
    }),
    ("victim-tokens", "a flood of invalid tokens at the victim", |_| victim_tokens()),
    ("hanging-webhooks", "500 concurrent creates whose webhook never responds", hanging_webhooks),
    ("crds", "a flood of CRDs", |_| crds()),
    ("openapi", "OpenAPI requests during a flood of CRDs", |_| openapi()),
    ("replicaset", "a ReplicaSet of a million pods", |_| replica_set()),
    ("undelete", "undeletes of an object with 5,000 owners, among large objects", |_| undelete()),
    ("aggregation", "49,000 empty selectors, and ClusterRoles with long names", |_| aggregation()),
    ("aggregation-misses", "20,000 different selectors, and 2,000 ClusterRoles", |_| aggregation_misses()),
    ("audit-flood", "refused deletes with long names, from a user without rights", |_| audit_flood()),
    ("unread-openapi", "2,000 unread OpenAPI documents, from a user without rights", |_| unread_openapi()),
    ("audit-policy", "64 concurrent audit policies that nest 1,990 deep", |_| nested_audit_policy()),
    ("issuer-cel", "64 concurrent OIDC issuers with large regular expressions", |_| issuer_cel()),
    ("sign-ups", "changes of settings and audit searches from 8 organizations on `sign-up`", |_| sign_ups()),
    ("anonymous-manager", "a flood of the manager's public routes", |_| anonymous_manager()),
];

/// Returns `count` requests that create the ConfigMaps `m0`, `m1` and so on, each with a value of `bytes`.
pub fn config_maps(count: usize, bytes: usize) -> impl Iterator<Item = Call> {
    (0..count).map(move |number| {
        let name = format!("m{number}");
        Call::post(CONFIG_MAPS, json!({"metadata": {"name": name}, "data": {"x": "x".repeat(bytes)}}))
    })
}

fn as_unprivileged_user(call: Call) -> Call {
    call.header("impersonate-user", "no-roles")
}

fn new_connections() -> Probe {
    Probe::Cluster(Call::get(&format!("{CONFIG_MAPS}/m1")))
}

fn openapi_probe() -> Probe {
    Probe::Cluster(Call::get("/openapi/v3/apis/coordination.k8s.io/v1"))
}

fn table_list() -> Call {
    Call::get(CONFIG_MAPS).header("accept", TABLE)
}

fn watch() -> Call {
    Call::get(&format!("{CONFIG_MAPS}?watch=1"))
}

fn role(name: &str, rules: Value) -> Call {
    Call::post(
        &format!("{RBAC}/namespaces/default/roles"),
        json!({"metadata": {"name": name}, "rules": rules}),
    )
}

/// Binds a role to the unprivileged user.
fn binding(name: &str, role: &str) -> Call {
    let body = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "no-roles"}],
    });
    Call::post(&format!("{RBAC}/namespaces/default/rolebindings"), body)
}

fn crd_versions(spec_schema: Value) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec_schema}}});
    json!([{"name": "v1", "served": true, "storage": true, "schema": schema}])
}

/// Defines the kind `Thing` in `group`.
fn crd(group: &str, spec_schema: Value) -> Call {
    let spec = json!({
        "group": group, "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"},
        "versions": crd_versions(spec_schema),
    });
    Call::post(CRDS, json!({"metadata": {"name": format!("things.{group}")}, "spec": spec}))
}

fn thing(name: &str, spec: Value) -> Call {
    let metadata = json!({"name": name});
    Call::post(
        THINGS,
        json!({"apiVersion": "hostile.example/v1", "kind": "Thing", "metadata": metadata, "spec": spec}),
    )
}

fn open_schema() -> Value {
    json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

/// Creates the service account of [`pod_spec`]. The default account may not exist yet in a new cluster.
fn service_account() -> Call {
    Call::post("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "hostile"}}))
}

fn pod_spec() -> Value {
    json!({"serviceAccountName": "hostile", "containers": [{"name": "c", "image": "i"}]})
}

fn config_map_rule() -> Value {
    json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]})
}

/// Returns a block mapping of 55 anchors. Each is nested 117 deep and ends in an alias of the one before.
fn nested_aliases(indent: &str) -> String {
    let open = "{a: ".repeat(117);
    let close = "}".repeat(117);
    let anchor = |number: usize| {
        let innermost = if number == 0 { "1".to_owned() } else { format!("*a{} ", number - 1) };
        format!("{indent}k{number}: &a{number} {open}{innermost}{close}\n")
    };
    (0..55).map(anchor).collect()
}

fn yaml_aliases() -> Plan {
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let body =
        format!("apiVersion: authentication.k8s.io/v1\nkind: SelfSubjectReview\n{}", nested_aliases(""));
    let call = Call::new(Method::POST, path, "application/yaml", body);
    // The estimate for the expanded aliases exceeds the budget, so the body is not parsed.
    Plan::flood(4, as_unprivileged_user(call).expecting(413, "memory budget"))
}

fn yaml_scheduler() -> Plan {
    let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\nprofiles:\n\
                - pluginConfig:\n  - name: NodeResourcesFit\n    args:\n";
    let configuration = format!("{head}{}", nested_aliases("      "));
    let map = json!({"metadata": {"name": "kube-scheduler"}, "data": {"config.yaml": configuration}});
    // The event shows that the scheduler has read the configuration.
    Plan::flood(1, Call::get("/api/v1/namespaces/kube-system/events").expecting(200, "exceeded max depth"))
        .after([service_account()])
        .after([Call::post(PODS, json!({"metadata": {"name": "pending"}, "spec": pod_spec()}))])
        .triggered_by(Call::post("/api/v1/namespaces/kube-system/configmaps", map))
}

fn cel_regex(pattern_bytes: usize) -> Plan {
    let policy = json!({"metadata": {"name": "hostile"}, "spec": {
        "matchConstraints": {"resourceRules": [config_map_rule()]},
        "validations": [{"expression": "'a'.matches(object.data.pattern)"}],
    }});
    let binding = json!({"metadata": {"name": "hostile"}, "spec": {"policyName": "hostile", "validationActions": ["Deny"]}});
    // Different patterns defeat a cache of compiled ones.
    let create = |number: usize| {
        let data = json!({"pattern": format!("x{number}{}", "{".repeat(pattern_bytes))});
        Call::post(CONFIG_MAPS, json!({"metadata": {"generateName": "m"}, "data": data}))
            .expecting(422, "denied request")
    };
    Plan::new(Target::OwnCluster, Pattern::Flood { calls: (0..500).map(create).collect(), workers: 2 }).after(
        [
            Call::post(&format!("{ADMISSION}/validatingadmissionpolicies"), policy),
            Call::post(&format!("{ADMISSION}/validatingadmissionpolicybindings"), binding),
        ],
    )
}

fn rbac_escalation() -> Plan {
    let verbs: Vec<String> = (0..120_000).map(|number| format!("v{number}")).collect();
    let large = json!({"apiGroups": [""], "resources": ["pods"], "verbs": verbs});
    let create =
        json!({"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]});
    Plan::flood(2, as_unprivileged_user(role("new", json!([large]))).expecting(403, "cannot be compared"))
        .after([role("held", json!([create, large]))])
        .after([binding("held", "held")])
}

fn crd_pattern() -> Plan {
    let call = crd("hostile.example", json!({"type": "string", "pattern": "{".repeat(1_200_000)}));
    Plan { has_second_cluster: true, ..Plan::flood(1, call.expecting(422, "pattern")) }
        .probing(openapi_probe())
}

fn rules_review() -> Plan {
    let rule =
        |number: usize| json!({"apiGroups": [""], "resources": [format!("r{number}")], "verbs": ["get"]});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    Plan::flood(4, as_unprivileged_user(Call::post(path, json!({"spec": {"namespace": "default"}}))))
        .after([role("large", (0..10_500).map(rule).collect())])
        .after((0..400).map(|number| binding(&format!("b{number}"), "large")))
}

fn patches() -> Plan {
    // Decoded, these take about 25 times their text. Twice as many could not be created within the budget.
    let items = vec![json!({"name": "0123456789", "value": 0}); 22_000];
    let patch = |number: usize| Call::patch(&format!("{THINGS}/large"), json!({"spec": {"number": number}}));
    Plan::new(Target::OwnCluster, Pattern::Flood { calls: (0..1000).map(patch).collect(), workers: 16 })
        .after([crd("hostile.example", open_schema())])
        .after([thing("large", json!({"items": items}))])
}

fn yaml_list() -> Plan {
    let spec = json!({"items": vec![json!({"a": 0}); 12_500]});
    Plan::flood(2, Call::get(THINGS).header("accept", "application/yaml"))
        .after([crd("hostile.example", open_schema())])
        .after((0..170).map(|number| thing(&format!("t{number}"), spec.clone())))
}

fn unread_gets() -> Plan {
    let call = Call::get(&format!("{CONFIG_MAPS}/m0"));
    Plan::new(Target::OwnCluster, Pattern::Unread { call, count: 2000 }).after(config_maps(1, 1_000_000))
}

fn crd_default() -> Plan {
    let schema =
        json!({"type": "object", "properties": {"x": {"type": "string", "default": "x".repeat(1_000_000)}}});
    let change = json!({"spec": {"versions": crd_versions(schema)}});
    Plan::flood(2, Call::get(THINGS))
        .after([crd("hostile.example", json!({"type": "object"}))])
        .after((0..1000).map(|number| thing(&format!("t{number}"), json!({}))))
        .triggered_by(Call::patch(&format!("{CRDS}/things.hostile.example"), change))
}

/// Returns a path that is just within the limit of 8 KiB.
fn long_path(prefix: &str) -> String {
    format!("{prefix}/{}", "a".repeat(8000))
}

fn anonymous_paths() -> Plan {
    let call = Call::get(&long_path("")).expecting(403, "");
    Plan::new(Target::OwnClusterAnonymously, Pattern::Unread { call, count: 10_000 })
}

fn unread_tables() -> Plan {
    Plan::new(Target::OwnCluster, Pattern::Unread { call: table_list(), count: 100 })
        .after(config_maps(2000, 100))
        .probing(Probe::Cluster(table_list()))
}

fn idle_tls() -> Plan {
    Plan::new(Target::VictimCluster, Pattern::Idle { count: 3333, tls: true }).probing(new_connections())
}

fn silent_manager() -> Plan {
    Plan::new(Target::Manager, Pattern::Idle { count: 4300, tls: false }).probing(Probe::Manager)
}

fn silent_gateway() -> Plan {
    Plan::new(Target::VictimCluster, Pattern::Idle { count: 10_000, tls: false }).probing(new_connections())
}

fn proxy_watches() -> Plan {
    Plan::new(Target::Proxy, Pattern::Unread { call: watch(), count: 4200 }).probing(Probe::Proxy)
}

fn error_log() -> Plan {
    let unavailable = json!({"metadata": {"name": "v1.hostile.example"}, "spec": {
        "group": "hostile.example", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100,
        "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "missing"},
    }});
    Plan::flood(16, Call::get(&long_path("/apis/hostile.example/v1")).expecting(503, ""))
        .after([Call::post("/apis/apiregistration.k8s.io/v1/apiservices", unavailable)])
}

fn creates(workers: usize, bytes: usize) -> Plan {
    let body = json!({"metadata": {"generateName": "m"}, "data": {"x": "x".repeat(bytes)}});
    Plan::flood(workers, Call::post(CONFIG_MAPS, body))
}

fn lists() -> Plan {
    Plan::flood(64, table_list()).after(config_maps(1000, 100))
}

fn watches() -> Plan {
    Plan::new(Target::OwnCluster, Pattern::Unread { call: watch(), count: 10_000 })
}

fn unread_watches() -> Plan {
    let patch =
        |number: usize| Call::patch(&format!("{CONFIG_MAPS}/m0"), json!({"data": {"n": number.to_string()}}));
    let patterns = vec![
        (Target::OwnCluster, Pattern::Unread { call: watch(), count: 1000 }),
        (Target::OwnCluster, Pattern::Flood { calls: (0..1000).map(patch).collect(), workers: 1 }),
    ];
    Plan { patterns, ..Plan::default() }.after(config_maps(1, 1_000_000))
}

fn handshakes(target: Target) -> Plan {
    Plan::new(target, Pattern::Handshakes { workers: 16 }).probing(new_connections())
}

fn victim_tokens() -> Plan {
    let call = Call::get(CONFIG_MAPS).header("authorization", "Bearer e30.e30.e30").expecting(401, "");
    Plan::new(Target::VictimCluster, Pattern::Flood { calls: vec![call], workers: 64 })
        .probing(new_connections())
}

fn hanging_webhooks(webhook: &WebhookServer) -> Plan {
    let configuration = json!({"metadata": {"name": "hostile"}, "webhooks": [{
        "name": "hang.hostile.example", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "timeoutSeconds": 30, "rules": [config_map_rule()],
        "clientConfig": {"url": format!("https://{}/", webhook.address), "caBundle": webhook.ca_base64},
    }]});
    let call = Call::post(CONFIG_MAPS, json!({"metadata": {"generateName": "m"}}));
    Plan { calls_webhook: true, ..Plan::flood(500, call.expecting(500, "failed calling webhook")) }
        .after([Call::post(&format!("{ADMISSION}/validatingwebhookconfigurations"), configuration)])
}

fn crds() -> Plan {
    let field =
        |number: usize| (format!("field{number}"), json!({"type": "string", "pattern": "^[a-z]{1,63}$"}));
    let schema = json!({"type": "object", "properties": (0..50).map(field).collect::<Value>()});
    let calls = (0..4000).map(|number| crd(&format!("g{number}.hostile.example"), schema.clone())).collect();
    Plan::new(Target::OwnCluster, Pattern::Flood { calls, workers: 8 })
}

fn openapi() -> Plan {
    let mut plan = crds().probing(openapi_probe());
    let calls = ["/openapi/v2", "/openapi/v3", "/apis"].map(Call::get).to_vec();
    plan.patterns.push((Target::OwnCluster, Pattern::Flood { calls, workers: 4 }));
    plan
}

fn replica_set() -> Plan {
    let labels = json!({"app": "hostile"});
    let replica_set = json!({"metadata": {"name": "million"}, "spec": {
        "replicas": 1_000_000, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod_spec()},
    }});
    // A pod shows that the controller is at work.
    Plan::flood(1, Call::get(&format!("{PODS}?limit=1")).expecting(200, "million-"))
        .after([service_account()])
        .triggered_by(Call::post("/apis/apps/v1/namespaces/default/replicasets", replica_set))
}

/// Returns an object with `count` different keys.
fn many_labels(count: usize) -> Value {
    (0..count).map(|number| (format!("l{number}"), json!(""))).collect()
}

fn undelete() -> Plan {
    // The name of each owner is the end of the large objects' names.
    let large = |number: usize| {
        Call::post(
            CONFIG_MAPS,
            json!({"metadata": {"name": format!("m{number}a"), "labels": many_labels(20_000)}}),
        )
    };
    let owner = |number: usize| {
        let uid = format!("00000000-0000-4000-8000-{number:012}");
        json!({"apiVersion": "hostile.example/v1", "kind": "Thing", "name": "a", "uid": uid})
    };
    let root =
        json!({"metadata": {"name": "root", "ownerReferences": (0..5000).map(owner).collect::<Value>()}});

    let call = Call::post("/undelete", json!({"resource": "configmaps", "name": "root"}));
    let calls = vec![call.expecting(409, "belongs to")];
    // A selector also succeeds if the garbage collector was faster.
    Plan::new(Target::OwnClusterAtManager, Pattern::Flood { calls, workers: 1 })
        .after((0..10).map(large))
        .after([Call::post(CONFIG_MAPS, root)])
        .after([Call::delete(&format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Droot"))])
}

/// Returns a plan that creates a labeled ClusterRole for each of `names`, and then one that aggregates by `selectors`.
fn aggregating(names: impl Iterator<Item = String>, selectors: Value) -> Plan {
    let path = format!("{RBAC}/clusterroles");
    let labeled =
        |name: String| Call::post(&path, json!({"metadata": {"name": name, "labels": many_labels(1)}}));
    let aggregated =
        json!({"metadata": {"name": "all"}, "aggregationRule": {"clusterRoleSelectors": selectors}});
    Plan::flood(1, Call::get(CONFIG_MAPS))
        .after(names.map(labeled))
        .triggered_by(Call::post(&path, aggregated))
}

fn aggregation() -> Plan {
    let names = (0..20).map(|number| format!("{number}{}", "a".repeat(50_000)));
    aggregating(names, vec![json!({}); 49_000].into())
}

fn aggregation_misses() -> Plan {
    let selector = |number: usize| json!({"matchLabels": {"l0": number.to_string()}});
    aggregating((0..2000).map(|number| format!("r{number}")), (0..20_000).map(selector).collect())
}

fn audit_flood() -> Plan {
    Plan::flood(16, as_unprivileged_user(Call::delete(&long_path(CONFIG_MAPS))).expecting(403, ""))
}

fn unread_openapi() -> Plan {
    let call = as_unprivileged_user(Call::get("/openapi/v2"));
    Plan::new(Target::OwnCluster, Pattern::Unread { call, count: 2000 }).probing(openapi_probe())
}

/// Returns a plan in which 64 workers send `calls` to the attacker's cluster at the manager.
fn manager_flood(calls: Vec<Call>) -> Plan {
    Plan::new(Target::OwnClusterAtManager, Pattern::Flood { calls, workers: 64 }).probing(Probe::Manager)
}

fn audit_policy(policy: String) -> Call {
    Call::patch("/settings", json!({"audit": {"policy": policy}}))
}

fn nested_audit_policy() -> Plan {
    let policy = format!("metadata: {}{}{}", "[".repeat(1990), "a,".repeat(14_000), "]".repeat(1990));
    manager_flood(vec![audit_policy(policy).expecting(422, "nested")])
}

fn issuer_cel() -> Plan {
    let rules = vec!["claims.sub.matches('^[a-z]{1000}[0-9]{1000}$')"; 16];
    let issuer =
        json!({"url": "https://hostile.example", "audiences": ["a"], "prefix": "a:", "claim_rules": rules});
    manager_flood(vec![
        Call::patch("/settings", json!({"oidc_issuers": [issuer]})).expecting(422, "too large"),
    ])
}

fn sign_ups() -> Plan {
    // Each policy is valid, as large as it may be, and differs from the stored one.
    let users = "a,".repeat(16_000);
    let change = |number: usize| {
        let rule = format!("{{level: None, users: [{users}u{number}]}}");
        audit_policy(format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{rule}]"))
    };
    let calls = (0..100).flat_map(|number| [change(number), Call::get("/audit-events")]).collect();
    let pattern = Pattern::Flood { calls, workers: 16 };
    Plan { sign_ups: 8, ..Plan::new(Target::OwnClusterAtManager, pattern).probing(Probe::Manager) }
}

fn anonymous_manager() -> Plan {
    let sign_in = json!({"email": "eve@hostile.example", "password": "not the right password"});
    let patterns = [
        (Call::get("/openapi.json"), 2),
        (Call::get("/readyz"), 64),
        (Call::post("/api/v1/sessions", sign_in).expecting(401, ""), 8),
    ];
    let flood = |(call, workers)| (Target::Manager, Pattern::Flood { calls: vec![call], workers });
    Plan { patterns: patterns.map(flood).into(), ..Plan::default() }.probing(Probe::Manager)
}
