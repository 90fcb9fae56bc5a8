//! Deploys the application, requests it through its load balancers, and checks that it is whole.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::cluster::{PODS, TestCluster, is_ready, name_of};
use super::observations::{Observation, ObservationChecker, ObservedEvent, PodRole, now};

/// Each load balancer gets a request after this pause, so an outage of a tenth of a second is noticed.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);

/// The times that the application tolerates.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimeLimits {
    /// A request or a lookup that takes longer has failed.
    pub(super) request: Duration,
    /// The time for which the database may be down, beyond its own shutdown.
    pub(super) downtime: Duration,
}

/// The running application. Dropping it stops the clients outside the cluster.
pub(super) struct Application {
    pub(super) checker: ObservationChecker,
    observations: File,
    /// The start of a line that is still being written.
    unparsed: String,
    is_stopping: Arc<AtomicBool>,
    balancer_clients: Vec<JoinHandle<()>>,
}

impl Application {
    /// Starts the servers, and the clients once the servers respond.
    pub(super) fn deploy(cluster: &TestCluster, limits: TimeLimits) -> Result<Application> {
        let path = cluster.shared_dir().join("observations.jsonl");
        std::fs::write(&path, "")?;
        std::fs::write(cluster.shared_dir().join("pod.py"), include_str!("pod.py"))?;
        let mut application = Application {
            checker: ObservationChecker::new(limits.downtime),
            observations: File::open(&path)?,
            unparsed: String::new(),
            is_stopping: Arc::default(),
            balancer_clients: Vec::new(),
        };

        let kubectl = cluster.fleet.kubectl();
        let apply = |manifest: &str| kubectl.ok_with(&["apply", "--validate=false", "-f", "-"], manifest);
        apply(include_str!("application.yaml"))?;
        apply(&workload(cluster, PodRole::Database, limits).to_string())?;
        cluster.eventually(|| check_pods(cluster, &[("web", 2), ("database", 1)]))?;

        for service in ["web", "web-local"] {
            let address = cluster.eventually(|| {
                let object = cluster.get(&format!("/api/v1/namespaces/default/services/{service}"))?;
                let ip =
                    object["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().context("no address")?;
                let address = SocketAddr::new(ip.parse()?, 80);
                (0..20).try_for_each(|_| request_web(address, limits.request)).map(|()| address)
            })?;
            let output = File::options().append(true).open(&path)?;
            let is_stopping = application.is_stopping.clone();
            let client = move || keep_requesting(service, address, limits.request, &output, &is_stopping);
            application.balancer_clients.push(std::thread::spawn(client));
        }

        for role in [PodRole::Daemon, PodRole::Client] {
            apply(&workload(cluster, role, limits).to_string())?;
        }
        Ok(application)
    }

    /// Passes the new observations to the checker.
    pub(super) fn read_observations(&mut self) -> Result<()> {
        self.observations.read_to_string(&mut self.unparsed)?;
        let end = self.unparsed.rfind('\n').map_or(0, |position| position + 1);
        for line in self.unparsed.drain(..end).as_str().lines() {
            self.checker
                .apply(serde_json::from_str(line).with_context(|| format!("failed to parse {line}"))?);
        }
        Ok(())
    }

    /// Waits until all pods are Ready on `workers` and `burst` machines, and every client has succeeded once more.
    /// Returns the ID of each pod's container.
    pub(super) fn settle(
        &mut self,
        cluster: &TestCluster,
        workers: u32,
        burst: u32,
    ) -> Result<BTreeMap<String, String>> {
        let expected =
            [("web", 2), ("database", 1), ("client", 1), ("daemon", workers + burst), ("load", burst)];
        let pods = cluster.eventually(|| {
            cluster.check_machines(workers, burst)?;
            check_pods(cluster, &expected)
        })?;

        // A client that hangs or has crashed reports no failures either.
        let settled_at = now();
        let names: BTreeSet<String> = pods.iter().map(name_of).collect();
        let is_client = |name: &&str| name.starts_with("client-") || name.starts_with("daemon-");
        let clients: Vec<&str> = names.iter().map(String::as_str).filter(is_client).collect();
        cluster.eventually(|| {
            self.read_observations()?;
            match self.checker.find_idle(settled_at, &clients) {
                Some(idle) => bail!("{idle} makes no progress"),
                None => Ok(()),
            }
        })?;
        ensure!(
            !self.balancer_clients.iter().any(JoinHandle::is_finished),
            "a load balancer's client has ended"
        );
        self.checker.check_vanished(settled_at, &names);

        // A node's tunnel may still be reconnecting.
        for client in clients {
            let log = cluster.eventually(|| cluster.log_of(client))?;
            let gap = log.lines().zip(0_u64..).find(|(line, number)| *line != number.to_string());
            ensure!(!log.is_empty() && gap.is_none(), "the log of {client} has a gap: {gap:?}");
        }

        let container_of = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].to_string();
        Ok(pods.iter().map(|pod| (name_of(pod), container_of(pod))).collect())
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.balancer_clients.drain(..).for_each(|client| drop(client.join()));
    }
}

/// Checks that all pods are Ready, and that each label `app` has the `expected` number of them. Returns the pods.
fn check_pods(cluster: &TestCluster, expected: &[(&str, u32)]) -> Result<Vec<Value>> {
    let pods = cluster.list(PODS)?;
    for pod in &pods {
        ensure!(is_ready(pod), "{} is not Ready: {}", name_of(pod), pod["status"]);
    }
    for (app, count) in expected {
        let actual = pods.iter().filter(|pod| pod["metadata"]["labels"]["app"] == *app).count();
        ensure!(actual == *count as usize, "{app} has {actual} pods instead of {count}");
    }
    Ok(pods)
}

/// Returns the StatefulSet, DaemonSet or Deployment that runs `pod.py` in `role`. No image can be pulled, and busybox
/// has no client for the API, so its pods run the host's Python.
fn workload(cluster: &TestCluster, role: PodRole, limits: TimeLimits) -> Value {
    let start = r#"/bin/ln -s usr/lib usr/lib64 / && exec /usr/bin/python3 /test/pod.py "$0""#;
    let mut container = json!({
        "name": "main", "image": "roadstead.local/demo:1", "command": ["/bin/sh", "-c", start, role],
        "env": [
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            {"name": "TIMEOUT_SECONDS", "value": limits.request.as_secs().to_string()},
        ],
    });
    let mut mounts = vec![
        json!({"name": "usr", "mountPath": "/usr", "readOnly": true}),
        json!({"name": "test", "mountPath": "/test"}),
    ];
    let mut pod = json!({"volumes": [
        {"name": "usr", "hostPath": {"path": "/usr"}},
        {"name": "test", "hostPath": {"path": cluster.shared_dir()}},
    ]});
    let mut spec = json!({"selector": {"matchLabels": {"app": role}}});

    let kind = match role {
        PodRole::Database => {
            mounts.push(json!({"name": "data", "mountPath": "/data"}));
            spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {
                "storageClassName": "cloud", "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "128Mi"}},
            }}]);
            "StatefulSet"
        }
        PodRole::Daemon => {
            let hook = json!(["/usr/bin/python3", "/test/pod.py", PodRole::Hook]);
            container["lifecycle"] = json!({"preStop": {"exec": {"command": hook}}});
            pod["tolerations"] = json!([{"operator": "Exists"}]);
            "DaemonSet"
        }
        PodRole::Client | PodRole::Hook => "Deployment",
    };

    container["volumeMounts"] = json!(mounts);
    pod["containers"] = json!([container]);
    spec["template"] = json!({"metadata": {"labels": {"app": role}}, "spec": pod});
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": role}, "spec": spec})
}

/// Requests the load balancer of `service` until `is_stopping` is set, and appends each result to `output`.
fn keep_requesting(
    service: &str,
    address: SocketAddr,
    timeout: Duration,
    mut output: &File,
    is_stopping: &AtomicBool,
) {
    while !is_stopping.load(Ordering::Relaxed) {
        let probe = format!("load balancer {service}");
        let started = Instant::now();
        let outcome = request_web(address, timeout);
        let seconds = started.elapsed().as_secs_f64();
        let event = match outcome {
            Ok(()) => ObservedEvent::Passed { probe, count: 1, slowest: seconds },
            Err(error) => ObservedEvent::Failed { probe, error: format!("{error:#} after {seconds:.1} s") },
        };

        let observation = Observation {
            time: now(),
            pod: "the test".to_owned(),
            node: "the host".to_owned(),
            role: PodRole::Client,
            event,
        };
        // A single write keeps the line apart from those of the pods.
        output.write_all(format!("{}\n", json!(observation)).as_bytes()).expect("failed to record a request");
        std::thread::sleep(REQUEST_INTERVAL);
    }
}

fn request_web(address: SocketAddr, timeout: Duration) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: web\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.contains("web-"), "the response is {response:?}");
    Ok(())
}
