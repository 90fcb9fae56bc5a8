//! The soak test's workloads, their random edits and their expected final state.

use anyhow::{Result, ensure};
use rand::prelude::*;
use serde_json::{Value, json};

use super::nodes::NODES;
use super::{APPS, BATCH, CORE, SoakClient, is_deleting, name, number};
use crate::faults::WAIT;

/// The pod quota of the workload `greedy`, which always requests more.
pub const QUOTA: usize = 2;
const HISTORY_LIMIT: usize = 1;
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
/// All workloads, as (API path, resource, name). The name is also the `app` label of their pods.
const WORKLOADS: [(&str, &str, &str); 10] = [
    (APPS, "deployments", "rolling"),
    (APPS, "deployments", "recreate"),
    (APPS, "statefulsets", "ordered"),
    (APPS, "statefulsets", "parallel"),
    (APPS, "daemonsets", "replacing"),
    (APPS, "daemonsets", "surging"),
    (BATCH, "jobs", "plain"),
    (BATCH, "jobs", "indexed"),
    (CORE, "replicationcontrollers", "legacy"),
    (APPS, "replicasets", "greedy"),
];

pub async fn prepare(api: &SoakClient) -> Result<()> {
    let metadata = json!({"name": "soak", "labels": {"app": "soak"}});
    let quota = json!({"hard": {"pods": QUOTA.to_string()}, "scopes": ["NotBestEffort"]});
    let service = json!({"selector": {"app": "rolling"}, "ports": [{"port": 80}]});
    for (resource, spec) in [("resourcequotas", quota), ("services", service)] {
        let object = json!({"metadata": metadata, "spec": spec});
        WAIT.until_ok(resource, async || api.create(&format!("{CORE}/{resource}"), &object).await).await?;
    }
    Ok(())
}

pub async fn edit(api: &SoakClient, random: &mut StdRng) -> Result<()> {
    let (base, resource, app) = WORKLOADS[random.random_range(0..WORKLOADS.len())];
    let kind = random.random_range(0..10);
    let size = random.random_range(0..6usize);
    let path = format!("{base}/{resource}/{app}");

    let spec = match (resource, kind) {
        ("jobs", _) => json!({"parallelism": 1 + size / 2, "suspend": kind == 2}),
        ("replicasets", _) => json!({"replicas": QUOTA + 1 + size}),
        ("daemonsets", _) | ("deployments" | "statefulsets", ..7) => {
            json!({"template": {"spec": {"containers": [{"name": "c", "image": format!("v{size}")}]}}})
        }
        _ => json!({"replicas": size}),
    };

    WAIT.until_ok("an edit succeeds", async || {
        api.create(&format!("{base}/{resource}"), &manifest(resource, app)).await?;
        match kind {
            0 => {
                api.delete(&path, json!({"propagationPolicy": (["Background", "Foreground"][size % 2])}))
                    .await
            }
            // Do not delete pods of Jobs, whose backoff would outlast the test.
            1 | 2 if resource != "jobs" => match pods_of(api, app).await?.iter().cycle().nth(size) {
                Some(pod) => api.delete(&format!("{CORE}/pods/{}", name(pod)), json!({})).await,
                None => Ok(()),
            },
            _ => api.patch(&path, &json!({"spec": spec})).await,
        }
    })
    .await
}

pub async fn check_converged(api: &SoakClient) -> Result<()> {
    for (base, resource, app) in WORKLOADS {
        let workloads = api.list(&format!("{base}/{resource}?fieldSelector=metadata.name%3D{app}")).await?;
        let pods = pods_of(api, app).await?;
        let Some(workload) = workloads.first() else {
            ensure!(pods.is_empty(), "pods of {app} are left");
            continue;
        };

        let spec = &workload["spec"];
        let status = &workload["status"];
        let (expected, reported, phase) = match resource {
            "jobs" if spec["suspend"] == true => (number(&status["succeeded"]), "succeeded", "Succeeded"),
            "jobs" => (number(&spec["completions"]), "succeeded", "Succeeded"),
            "daemonsets" => (NODES, "numberAvailable", "Running"),
            "replicasets" => (QUOTA, "availableReplicas", "Running"),
            _ => (number(&spec["replicas"]), "availableReplicas", "Running"),
        };

        let image = |spec: &Value| spec["containers"][0]["image"].clone();
        let is_converged = |pod: &Value| {
            !is_deleting(pod)
                && pod["status"]["phase"] == phase
                && image(&pod["spec"]) == image(&spec["template"]["spec"])
        };
        let is_complete =
            pods.len() == expected && number(&status[reported]) == expected && pods.iter().all(is_converged);
        ensure!(
            is_complete && status["failed"].is_null() && !is_deleting(workload),
            "{app} has {} pods: {spec} {status}",
            pods.len()
        );

        for history in ["replicasets", "controllerrevisions"] {
            let retained = api.list(&format!("{APPS}/{history}?labelSelector=app%3D{app}")).await?.len();
            ensure!(retained <= 1 + HISTORY_LIMIT, "{app} has {retained} {history}");
        }
    }

    let slices = api.list(&format!("{SLICES}?labelSelector=app")).await?;
    let endpoints = slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
    let mut targets: Vec<&str> =
        endpoints.filter_map(|endpoint| endpoint["targetRef"]["name"].as_str()).collect();
    targets.sort_unstable();
    ensure!(pods_of(api, "rolling").await?.iter().map(name).eq(targets), "the Service has other endpoints");
    Ok(())
}

/// Deletes the test's objects. Succeeds once all their dependents have been deleted as well.
pub async fn clear(api: &SoakClient) -> Result<()> {
    for (base, resource, app) in WORKLOADS.into_iter().chain([(CORE, "services", "soak")]) {
        api.delete(&format!("{base}/{resource}/{app}"), json!({"propagationPolicy": "Background"})).await?;
    }
    let created = [(CORE, "pods"), (CORE, "endpoints"), (APPS, "replicasets"), (APPS, "controllerrevisions")];
    for path in created.iter().map(|(base, resource)| format!("{base}/{resource}")).chain([SLICES.to_owned()])
    {
        let remaining = api.list(&format!("{path}?labelSelector=app")).await?;
        ensure!(remaining.is_empty(), "left in {path}: {}", remaining[0]);
    }
    let quota = api.client().get(&format!("{CORE}/resourcequotas/soak")).await?;
    ensure!(quota["status"]["used"]["pods"] == "0", "{quota}");
    Ok(())
}

async fn pods_of(api: &SoakClient, app: &str) -> Result<Vec<Value>> {
    api.list(&format!("{CORE}/pods?labelSelector=app%3D{app}")).await
}

fn manifest(resource: &str, app: &str) -> Value {
    let labels = json!({"app": app});
    let mut spec = match app {
        "recreate" => json!({"replicas": 3, "strategy": {"type": "Recreate"}}),
        "parallel" => json!({"replicas": 3, "podManagementPolicy": "Parallel",
            "updateStrategy": {"rollingUpdate": {"maxUnavailable": 2}}}),
        "replacing" => json!({}),
        "surging" => json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 2, "maxUnavailable": 0}}}),
        "plain" => json!({"completions": 6}),
        "indexed" => json!({"completions": 6, "completionMode": "Indexed"}),
        _ => json!({"replicas": 3}),
    };

    let mut pod =
        json!({"automountServiceAccountToken": false, "containers": [{"name": "c", "image": "v0"}]});
    match resource {
        "jobs" => pod["restartPolicy"] = json!("Never"),
        "replicationcontrollers" => {}
        "replicasets" => {
            spec["selector"] = json!({"matchLabels": labels});
            pod["containers"][0]["resources"] = json!({"requests": {"cpu": "1m"}});
        }
        _ => {
            spec["selector"] = json!({"matchLabels": labels});
            spec["revisionHistoryLimit"] = json!(HISTORY_LIMIT);
        }
    }

    spec["template"] = json!({"metadata": {"labels": labels}, "spec": pod});
    json!({"metadata": {"name": app}, "spec": spec})
}
