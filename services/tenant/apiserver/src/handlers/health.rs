//! Serves `/livez`, `/readyz` and `/healthz`, their individual checks, and `/metrics/slis`.
//!
//! The checks have upstream's names, because clients select and exclude them by name. Several names share one
//! `HealthCondition`: upstream's start-up hooks fill caches and create default objects, which here are one
//! replica of the store and one log entry.
//!
//! Upstream: `apiserver/pkg/server/healthz`, `component-base/metrics/prometheus/slis`.

use std::collections::BTreeSet;
use std::time::Duration;

use http::HeaderValue;
use http::header::X_CONTENT_TYPE_OPTIONS;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use store_mvcc::StoreKey;

use self::HealthCondition::{Bootstrapped, NotStopping, Quorum, ReplicaOpen, Responding};
use crate::control_plane::ControlPlane;
use crate::request::context::ApiRequest;
use crate::transport::body::{Response, plain_response};

/// A slower store is not ready. Without quorum, requests fail within 2 s (`docs/architecture.md`).
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum length of the client's text in a response. Anonymous clients can call these endpoints.
const MAX_REPEATED_BYTES: usize = 256;

const ROOTS: [&str; 3] = ["healthz", "livez", "readyz"];

/// The condition under which a check passes.
#[derive(Clone, Copy)]
enum HealthCondition {
    /// The server runs the request. Log lines are written by the task that logs them.
    Responding,
    /// The disk is not stalled, and a linearizable read succeeds within `STORE_TIMEOUT`.
    Quorum,
    /// This cell's replica is open. Admission, flow control, CRDs and APIServices read it instead of informers.
    ReplicaOpen,
    /// The replica has applied the log entry with the default objects. Deleting some of them later does not fail
    /// the check, as upstream.
    Bootstrapped,
    NotStopping,
}

struct HealthCheck {
    name: &'static str,
    condition: HealthCondition,
    is_readiness_only: bool,
}

const fn check(name: &'static str, condition: HealthCondition) -> HealthCheck {
    HealthCheck { name, condition, is_readiness_only: false }
}

const fn readiness_check(name: &'static str, condition: HealthCondition) -> HealthCheck {
    HealthCheck { name, condition, is_readiness_only: true }
}

/// Upstream's checks, without those for peer API servers and their identity Leases, which do not exist here.
const CHECKS: &[HealthCheck] = &[
    check("ping", Responding),
    check("log", Responding),
    check("etcd", Quorum),
    readiness_check("etcd-readiness", Quorum),
    readiness_check("informer-sync", ReplicaOpen),
    check("poststarthook/start-apiserver-admission-initializer", ReplicaOpen),
    check("poststarthook/generic-apiserver-start-informers", ReplicaOpen),
    check("poststarthook/priority-and-fairness-config-consumer", ReplicaOpen),
    check("poststarthook/priority-and-fairness-filter", ReplicaOpen),
    check("poststarthook/storage-object-count-tracker-hook", ReplicaOpen),
    check("poststarthook/start-apiextensions-informers", ReplicaOpen),
    check("poststarthook/start-apiextensions-controllers", ReplicaOpen),
    check("poststarthook/crd-informer-synced", ReplicaOpen),
    check("poststarthook/start-system-namespaces-controller", Bootstrapped),
    check("poststarthook/start-cluster-authentication-info-controller", Bootstrapped),
    check("poststarthook/storage-readiness", ReplicaOpen),
    check("poststarthook/start-legacy-token-tracking-controller", ReplicaOpen),
    check("poststarthook/start-service-ip-repair-controllers", Bootstrapped),
    check("poststarthook/rbac/bootstrap-roles", Bootstrapped),
    check("poststarthook/scheduling/bootstrap-system-priority-classes", Bootstrapped),
    check("poststarthook/priority-and-fairness-config-producer", Bootstrapped),
    check("poststarthook/bootstrap-controller", Bootstrapped),
    check("poststarthook/start-kubernetes-service-cidr-controller", Bootstrapped),
    check("poststarthook/start-kube-aggregator-informers", ReplicaOpen),
    check("poststarthook/apiservice-status-local-available-controller", Bootstrapped),
    check("poststarthook/apiservice-status-remote-available-controller", ReplicaOpen),
    check("poststarthook/apiservice-registration-controller", ReplicaOpen),
    check("poststarthook/apiservice-wait-for-first-sync", ReplicaOpen),
    check("poststarthook/apiservice-discovery-controller", ReplicaOpen),
    check("poststarthook/kube-apiserver-autoregistration", Bootstrapped),
    check("autoregister-completion", Bootstrapped),
    check("poststarthook/apiservice-openapi-controller", ReplicaOpen),
    check("poststarthook/apiservice-openapiv3-controller", ReplicaOpen),
    readiness_check("shutdown", NotStopping),
];

/// Returns the checks of `ROOTS[root]`, each with its index in `CHECKS`.
fn checks_of(root: usize) -> impl Iterator<Item = (usize, &'static HealthCheck)> {
    CHECKS.iter().enumerate().filter(move |(_, check)| !check.is_readiness_only || ROOTS[root] == "readyz")
}

/// Evaluates the conditions for one request, with at most one read of the store's quorum.
struct HealthProbe<'a> {
    plane: &'a ControlPlane,
    quorum: Option<Result<(), String>>,
}

impl HealthProbe<'_> {
    async fn evaluate(&mut self, condition: HealthCondition) -> Result<(), String> {
        let plane = self.plane;
        let group = plane.registry().group();
        let (passed, reason) = match condition {
            Responding => return Ok(()),
            // A read needs no disk, so it would succeed.
            Quorum if group.is_disk_stalled() => (false, "the disk is stalled"),
            Quorum => {
                if let Some(result) = &self.quorum {
                    return result.clone();
                }
                let result = match tokio::time::timeout(STORE_TIMEOUT, group.read_index()).await {
                    Ok(Ok(_)) => Ok(()),
                    Ok(Err(cause)) => Err(cause.to_string()),
                    Err(_) => Err(format!("no response within {} s", STORE_TIMEOUT.as_secs())),
                };
                self.quorum = Some(result.clone());
                return result;
            }
            ReplicaOpen => (!group.space().is_closed(), "the replica is closed"),
            // Admission forbids deleting this namespace.
            Bootstrapped => (
                group.space().get(&StoreKey::new("namespaces", "kube-system")).is_some(),
                "the default objects do not exist yet",
            ),
            NotStopping => (!plane.tasks.stopping().is_cancelled(), "process is shutting down"),
        };
        if passed { Ok(()) } else { Err(reason.to_owned()) }
    }
}

/// The numbers of failures and successes, by root and check. A root takes no memory until it is requested.
#[derive(Debug, Default)]
pub struct HealthCounts(Mutex<[Vec<[u64; 2]>; ROOTS.len()]>);

impl HealthCounts {
    /// Counts one result. Returns the check's new numbers of failures and successes.
    fn record(&self, root: usize, index: usize, passed: bool) -> [u64; 2] {
        let mut roots = self.0.lock();
        roots[root].resize(CHECKS.len(), [0; 2]);
        roots[root][index][usize::from(passed)] += 1;
        roots[root][index]
    }
}

pub struct HealthEndpoint {
    /// An index into `ROOTS`.
    root: usize,
    /// The single requested check, such as `etcd` in `/readyz/etcd`.
    selected: Option<&'static HealthCheck>,
}

impl HealthEndpoint {
    pub fn from_path(path: &str) -> Option<HealthEndpoint> {
        let path = path.strip_prefix('/')?;
        let (root, name) = path.split_once('/').map_or((path, None), |(root, name)| (root, Some(name)));
        let root = ROOTS.iter().position(|candidate| *candidate == root)?;
        let selected = match name {
            Some(name) => Some(checks_of(root).find(|(_, check)| check.name == name)?.1),
            None => None,
        };
        Some(HealthEndpoint { root, selected })
    }
}

/// Returns the check paths for the index at `/`.
pub fn paths() -> impl Iterator<Item = String> {
    (0..ROOTS.len())
        .flat_map(|root| checks_of(root).map(move |(_, check)| format!("/{}/{}", ROOTS[root], check.name)))
}

pub async fn handle(request: &ApiRequest, endpoint: &HealthEndpoint) -> Response {
    let mut probe = HealthProbe { plane: &request.plane, quorum: None };
    if let Some(check) = endpoint.selected {
        // A user who may read an individual check may also see why it failed.
        return match probe.evaluate(check.condition).await {
            Ok(()) => plain_response(200, "text/plain; charset=utf-8", "ok"),
            Err(reason) => text_response(500, format!("internal server error: {reason}\n")),
        };
    }

    let mut excluded: BTreeSet<&str> = request.query.all("exclude").collect();
    let mut lines = String::new();
    let mut first_failure = None;
    let checks: Vec<(usize, &HealthCheck)> = checks_of(endpoint.root).collect();
    for (index, &HealthCheck { name, condition, .. }) in checks {
        if excluded.remove(name) {
            lines += &format!("[+]{name} excluded: ok\n");
            continue;
        }

        let result = probe.evaluate(condition).await;
        request.plane.metrics.health.record(endpoint.root, index, result.is_ok());
        match result {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(reason) => {
                // As upstream, the response names the check, but only the log has the reason.
                lines += &format!("[-]{name} failed: reason withheld\n");
                first_failure.get_or_insert((name, reason));
            }
        }
    }

    if let Some((name, reason)) = &first_failure {
        tracing::info!(cluster = %request.plane.tenant, check = *name, reason = reason.as_str(), "health check failed");
    }

    let unknown: Vec<String> = excluded.iter().map(|excluded_name| format!("{excluded_name:?}")).collect();
    if !unknown.is_empty() {
        let unknown = unknown.join(",");
        let unknown = api_machinery::truncate_text(&unknown, MAX_REPEATED_BYTES);
        lines += &format!("warn: some health checks cannot be excluded: no matches for {unknown}\n");
    }

    let name = ROOTS[endpoint.root];
    match (first_failure.is_none(), request.query.get("verbose")) {
        (true, None) => text_response(200, "ok".to_owned()),
        (true, Some(_)) => text_response(200, format!("{lines}{name} check passed\n")),
        (false, _) => text_response(500, format!("{lines}{name} check failed\n")),
    }
}

fn text_response(code: u16, body: String) -> Response {
    let mut response = plain_response(code, "text/plain; charset=utf-8", body);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Runs all checks and registers their results for `/metrics/slis`. Upstream reports the results of its
/// kubelet's probes, but nothing probes this server regularly.
pub async fn expose(plane: &ControlPlane, registry: &mut Registry) {
    let mut probe = HealthProbe { plane, quorum: None };
    let mut passed = Vec::new();
    for check in CHECKS {
        passed.push(probe.evaluate(check.condition).await.is_ok());
    }
    let results: Family<[(&'static str, &'static str); 2], Gauge> = Family::default();
    let totals: Family<[(&'static str, &'static str); 3], Counter> = Family::default();
    for (root, root_name) in ROOTS.into_iter().enumerate() {
        for (index, check) in checks_of(root) {
            let name = ("name", check.name);
            let kind = ("type", root_name);
            results.get_or_create(&[name, kind]).set(i64::from(passed[index]));
            let counts = plane.metrics.health.record(root, index, passed[index]);
            for (status, count) in
                ["error", "success"].into_iter().zip(counts).filter(|(_, count)| *count > 0)
            {
                totals.get_or_create(&[name, ("status", status), kind]).inc_by(count);
            }
        }
    }
    registry.register("kubernetes_healthcheck", "1 if the health check passes", results);
    registry.register("kubernetes_healthchecks", "Results of health checks", totals);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_have_paths_of_their_own() {
        for (path, expected) in [
            ("/readyz", Some(None)),
            ("/readyz/", None),
            ("/readyz/etcd", Some(Some("etcd"))),
            ("/livez/poststarthook/rbac/bootstrap-roles", Some(Some("poststarthook/rbac/bootstrap-roles"))),
            ("/livez/poststarthook", None),
            ("/livez/shutdown", None),
            ("/readyzetcd", None),
            ("/ready", None),
        ] {
            let actual =
                HealthEndpoint::from_path(path).map(|endpoint| endpoint.selected.map(|check| check.name));
            assert_eq!(actual, expected, "{path}");
        }
    }
}
