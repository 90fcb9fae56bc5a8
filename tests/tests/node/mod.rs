//! Runs the README's session on a real node, with containerd in its own network namespace.
//!
//! Requires root and Debian's packages (`cargo xtask packages`). No images are pulled.

mod network;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, Kubectl, Scenarios, TestFleet, is_root};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit from the API server's restart until a stream works through the node's new tunnel.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Heartbeats are sent every 10 seconds. The rest is a margin for a busy machine.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(25);
/// The kubelet checks the node status every 10 seconds. The rest is a margin for a busy machine.
const STATUS_TIMEOUT: Duration = Duration::from_secs(35);

#[test]
#[ignore = "needs root; run `cargo xtask test`"]
fn a_real_pod_serves_logs_and_exec() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    let kubectl = fleet.kubectl();
    fleet.with_diagnostics(a_deployment_rolls_out(&kubectl).and_then(|()| logs_and_exec(&kubectl)))
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn kubectl_runs_a_real_deployment_on_a_real_node() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let mut fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    let outcome = run_scenarios(&mut fleet);
    fleet.with_diagnostics(outcome)
}

fn run_scenarios(fleet: &mut TestFleet) -> Result<()> {
    let kubectl = &fleet.kubectl();
    let scenarios = Scenarios::from_env();
    scenarios.run_required("nodes", || nodes_are_ready(kubectl))?;
    scenarios.run_required("deployment", || a_deployment_rolls_out(kubectl))?;

    std::thread::scope(|scope| {
        // These two mostly wait for the node's timers, so they run beside the others.
        scope.spawn(|| scenarios.run("failures", || failures_are_reported(kubectl)));
        scope.spawn(|| scenarios.run("metrics", || metrics_and_autoscaling(kubectl)));
        scenarios.run("service", || a_pod_reaches_the_service_by_name(kubectl));
        scenarios.run("logs_and_exec", || logs_and_exec(kubectl));
        scenarios.run("api_from_a_pod", || pods_reach_the_api(kubectl));
        scenarios.run("configuration", || configuration_arrives(kubectl));
        scenarios.run("local_path", || a_claim_keeps_data_on_the_node(kubectl));
        scenarios.run("rollback_and_scale", || rollback_and_scale(kubectl));
    });

    scenarios.run("api_server_restart", || node_survives_api_server_restart(fleet, kubectl));
    scenarios.run("agent_restart", || pods_outlive_the_agent(fleet, kubectl));
    scenarios.run("fleet_restart", || pods_survive_a_restart(fleet));
    scenarios.run("new_demo_cluster", || each_demo_cluster_keeps_its_node(fleet));
    scenarios.finish()
}

fn nodes_are_ready(kubectl: &Kubectl) -> Result<()> {
    let nodes = kubectl.wait_for_output("get nodes", " Ready ", WAIT_TIMEOUT)?;
    ensure!(nodes.contains("v1.36.0"), "{nodes}");
    kubectl.ok("-n kube-node-lease get lease -o name")?;
    Ok(())
}

/// Leaves the Deployment and the Service `web`.
fn a_deployment_rolls_out(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("create deployment web --image=roadstead.local/demo:1 --replicas=3")?;
    kubectl.ok("rollout status deployment/web --timeout=90s")?;
    let pods = kubectl.ok("get pods -l app=web -o wide")?;
    ensure!(pods.matches("Running").count() == 3, "{pods}");
    ensure!(pods.matches("1/1").count() == 3, "{pods}");
    kubectl.ok("expose deployment web --port=80 --target-port=8080")?;
    Ok(())
}

fn a_pod_reaches_the_service_by_name(kubectl: &Kubectl) -> Result<()> {
    // Add a condition without a timestamp, as upstream's e2e suite does. Nodes must still be able to read
    // Services.
    let condition = r#"{"status":{"conditions":[{"type":"Odd","status":"True","reason":"E2E"}]}}"#;
    kubectl.ok(&format!("patch service web --subresource=status --type=merge -p {condition}"))?;
    kubectl.wait_for_output(
        "get endpointslices -l kubernetes.io/service-name=web",
        "10.244.",
        WAIT_TIMEOUT,
    )?;
    // The node's proxy and DNS server learn of the Service later than the API server.
    kubectl.wait_for_output("exec deploy/web -- timeout 5 wget -qO- http://web", "web-", WAIT_TIMEOUT)?;
    let mut args: Vec<&str> =
        "run probe --rm -i --restart=Never --image=roadstead.local/demo:1 -- sh -c".split(' ').collect();
    // Output from before kubectl has attached is lost, so the pod waits for a line of input.
    args.push("read line; wget -qO- http://web");
    let response = kubectl.ok_with(&args, "start\n")?;
    ensure!(response.contains("web-"), "the Service did not respond with a pod's name: {response}");
    Ok(())
}

fn logs_and_exec(kubectl: &Kubectl) -> Result<()> {
    let pod = kubectl.ok("get pods -l app=web -o jsonpath={.items[0].metadata.name}")?;
    kubectl.ok("logs deploy/web")?;
    ensure!(kubectl.ok(&format!("exec {pod} -- hostname"))?.trim() == pod);
    let echoed = kubectl.ok_with(&["exec", "-i", &pod, "--", "cat"], "through and back")?;
    ensure!(echoed == "through and back", "{echoed}");
    let failed = kubectl.run_with(&["exec", &pod, "--", "sh", "-c", "exit 3"], "")?;
    ensure!(!failed.success && failed.stderr.contains("exit code 3"), "{failed:?}");
    kubectl
        .ok("run talker --image=roadstead.local/demo:1 --restart=Never --command -- sh -c echo${IFS}hello")?;
    kubectl.wait_for_output("get pod talker", "Completed", WAIT_TIMEOUT)?;
    ensure!(kubectl.ok("logs talker")?.trim() == "hello");
    kubectl.ok("delete pod talker")?;
    Ok(())
}

/// A pod calls the `kubernetes` Service with its own token and CA. The request passes the cluster IP and the
/// node's tunnel with end-to-end TLS. busybox does not support ECDSA, so the pod uses the host's curl.
fn pods_reach_the_api(kubectl: &Kubectl) -> Result<()> {
    let manifest = r#"
apiVersion: v1
kind: Pod
metadata: {name: asking}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: roadstead.local/demo:1
    command:
    - sh
    - -ec
    - |
      echo "$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT"
      nslookup kubernetes.default.svc.cluster.local
      cd /var/run/secrets/kubernetes.io/serviceaccount
      cat namespace
      chroot /machine curl -sS --cacert /dev/stdin -H "Authorization: Bearer $(cat token)" \
        https://10.96.0.1/api/v1/namespaces/default/secrets < ca.crt
    volumeMounts: [{name: machine, mountPath: /machine, readOnly: true}]
  volumes: [{name: machine, hostPath: {path: /}}]
"#;

    kubectl.ok_with(&["apply", "-f", "-"], manifest)?;
    let ended =
        kubectl.wait_for_output("get pod asking -o jsonpath={.status.phase}", "Succeeded", WAIT_TIMEOUT);
    let log = kubectl.ok("logs asking")?;
    ended.with_context(|| log.clone())?;

    for expected in
        ["10.96.0.1:443", "Address: 10.96.0.1", "default", "system:serviceaccount:default:default"]
    {
        ensure!(log.contains(expected), "{expected:?} is not in {log}");
    }

    kubectl.ok("delete pod asking")?;
    Ok(())
}

/// Metrics and autoscaling work without any add-on. The test scales by memory, because CPU usage in a pod's
/// first seconds is ignored.
fn metrics_and_autoscaling(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("create deployment elastic --image=roadstead.local/demo:1")?;
    kubectl.ok("rollout status deployment/elastic --timeout=90s")?;
    kubectl.wait_for_output("top pods -l app=elastic --containers", "Mi", WAIT_TIMEOUT)?;
    kubectl.wait_for_output("top nodes", "Mi", WAIT_TIMEOUT)?;
    kubectl.wait_for_output("get podmetrics", "Ki", WAIT_TIMEOUT)?;
    let manifest = "
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: elastic}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: elastic}
  maxReplicas: 2
  metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Ki}}}]
";
    kubectl.ok_with(&["apply", "-f", "-"], manifest)?;
    kubectl.wait_for_output("get deployment elastic", "2/2", WAIT_TIMEOUT)?;
    kubectl.wait_for_output(
        "get events",
        "New size: 2; reason: memory resource above target",
        WAIT_TIMEOUT,
    )?;
    kubectl.ok("delete hpa/elastic deployment/elastic")?;
    Ok(())
}

/// Uses a claim without a storage class, which gets the default one. Its volume is deleted only after the
/// node reports that the data is deleted.
/// Runs a pod that appends a line to a file in the claim `diary`, and checks the number of lines.
fn append_to_diary(kubectl: &Kubectl, expected_lines: usize) -> Result<()> {
    let manifest = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: diary}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: roadstead.local/demo:1
    command: [sh, -ec, 'echo entry >> /data/diary; wc -l < /data/diary']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: diary}}]
";

    kubectl.ok_with(&["apply", "-f", "-"], manifest)?;
    kubectl.wait_for_output("get pod writer", "Completed", WAIT_TIMEOUT)?;
    // After a restart, the pod can finish before the node's tunnel is open.
    let log = kubectl.wait_for_output("logs writer", &format!("{expected_lines}\n"), WAIT_TIMEOUT)?;
    ensure!(log.trim() == expected_lines.to_string(), "{log}");
    kubectl.ok("delete pod writer")?;
    Ok(())
}

fn a_claim_keeps_data_on_the_node(kubectl: &Kubectl) -> Result<()> {
    append_to_diary(kubectl, 1)?;
    append_to_diary(kubectl, 2)?;

    kubectl.wait_for_output("get pv", "local-path", WAIT_TIMEOUT)?;
    kubectl.ok("delete pvc diary")?;
    kubectl.wait_for_output("get pv -o json", r#""items": []"#, WAIT_TIMEOUT)?;
    Ok(())
}

fn configuration_arrives(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("create configmap settings --from-literal=color=blue")?;
    let manifest = r#"
apiVersion: v1
kind: Pod
metadata: {name: configured, labels: {who: me}}
spec:
  restartPolicy: Never
  initContainers:
  - {name: first, image: "roadstead.local/demo:1", command: [sh, -c, "echo made-by-init > /scratch/file"], volumeMounts: [{name: scratch, mountPath: /scratch}]}
  containers:
  - name: main
    image: roadstead.local/demo:1
    command: [sh, -c, "cat /etc/settings/color /scratch/file /etc/me/labels; echo; echo $COLOR $MY_IP"]
    env:
    - {name: COLOR, valueFrom: {configMapKeyRef: {name: settings, key: color}}}
    - {name: MY_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    volumeMounts:
    - {name: settings, mountPath: /etc/settings}
    - {name: scratch, mountPath: /scratch}
    - {name: me, mountPath: /etc/me}
  volumes:
  - {name: settings, configMap: {name: settings}}
  - {name: scratch, emptyDir: {}}
  - {name: me, downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}
"#;

    kubectl.ok_with(&["apply", "-f", "-"], manifest)?;
    kubectl.wait_for_output("get pod configured", "Completed", WAIT_TIMEOUT)?;
    let log = kubectl.ok("logs configured")?;
    for expected in ["blue", "made-by-init", "who=\"me\"", "blue 10.244."] {
        ensure!(log.contains(expected), "{expected:?} is not in {log}");
    }

    kubectl.ok("delete pod/configured configmap/settings")?;
    Ok(())
}

fn failures_are_reported(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("run crashing --image=roadstead.local/demo:1 --command -- false")?;
    kubectl.wait_for_output("get pod crashing", "CrashLoopBackOff", WAIT_TIMEOUT)?;
    kubectl.ok("run absent --image=roadstead.local/none:1 --image-pull-policy=Never")?;
    kubectl.wait_for_output("get pod absent", "ErrImageNeverPull", WAIT_TIMEOUT)?;
    kubectl.ok("delete pod crashing absent --grace-period=1")?;

    let manifest = r#"
apiVersion: v1
kind: Pod
metadata: {name: probed}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: roadstead.local/demo:1
    command: [sh, -c, "touch /tmp/alive; sleep 5; rm /tmp/alive; sleep 600"]
    livenessProbe: {exec: {command: [cat, /tmp/alive]}, periodSeconds: 1, failureThreshold: 1}
"#;

    kubectl.ok_with(&["apply", "-f", "-"], manifest)?;
    kubectl.wait_for_output(
        "get pod probed -o jsonpath={.status.containerStatuses[0].restartCount}",
        "1",
        WAIT_TIMEOUT,
    )?;
    kubectl.wait_for_output("describe pod probed", "Liveness probe failed", WAIT_TIMEOUT)?;
    kubectl.ok("delete pod probed")?;

    let manifest = r#"
apiVersion: v1
kind: Pod
metadata: {name: early}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: roadstead.local/demo:1
    volumeMounts: [{name: words, mountPath: /words}, {name: file, mountPath: /file}]
  volumes:
  - {name: words, configMap: {name: later}}
  - {name: file, hostPath: {path: /etc/passwd, type: Directory}}
---
apiVersion: v1
kind: Pod
metadata: {name: hooked}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: roadstead.local/demo:1
    lifecycle: {postStart: {exec: {command: [sh, -c, "echo a secret; exit 1"]}}}
"#;

    kubectl.ok_with(&["apply", "-f", "-"], manifest)?;

    // Each volume gets its own event, with upstream's wording.
    let events = "get events --field-selector involvedObject.name=early,reason=FailedMount -o jsonpath={.items[*].message}";
    kubectl.wait_for_output(
        events,
        "MountVolume.SetUp failed for volume \"words\" : configmap \"later\" not found",
        WAIT_TIMEOUT,
    )?;
    let type_check = "MountVolume.SetUp failed for volume \"file\" : hostPath type check failed: /etc/passwd is not a directory";
    kubectl.wait_for_output(events, type_check, WAIT_TIMEOUT)?;

    let reason = "get pod hooked -o jsonpath={.status.containerStatuses[0].state.waiting}";
    kubectl.wait_for_output(reason, "PostStartHookError", WAIT_TIMEOUT)?;
    let events = "get events --field-selector involvedObject.name=hooked -o jsonpath={.items[*].message}";
    let events = kubectl.wait_for_output(events, "PostStartHook failed", WAIT_TIMEOUT)?;
    ensure!(!events.contains("a secret"), "{events}");

    kubectl.ok("delete pod early hooked")?;
    Ok(())
}

fn rollback_and_scale(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("set image deployment/web demo=roadstead.local/demo:2")?;
    kubectl.ok("rollout status deployment/web --timeout=90s")?;
    let images = "get pods -l app=web -o jsonpath={.items[*].spec.containers[0].image}";
    kubectl.wait_for_output(images, "demo:2", WAIT_TIMEOUT)?;
    kubectl.ok("rollout undo deployment/web")?;
    kubectl.ok("rollout status deployment/web --timeout=90s")?;
    kubectl.ok("scale deployment web --replicas=1")?;
    let has_one_pod = || Ok(kubectl.ok("get pods -l app=web -o name")?.lines().count() == 1);
    wait_until(WAIT_TIMEOUT, "the extra pods are deleted", has_one_pod)?;
    ensure!(kubectl.ok(images)?.contains("demo:1"));
    Ok(())
}

/// After the cell is killed and restarts, the node's watches, tunnel, Lease and status updates must resume by
/// themselves.
///
/// The test changes the status twice. A kubelet that blocks while reporting the first change would never
/// report the second, which in production comes five minutes later.
fn node_survives_api_server_restart(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let renewed = "-n kube-node-lease get lease node-1 -o jsonpath={.spec.renewTime}";
    let pod = kubectl.ok("get pods -l app=web -o jsonpath={.items[0].metadata.name}")?;

    for round in 1..=2 {
        let cells = fleet.children("cell")?;
        ensure!(!cells.is_empty(), "no cell is running");
        for cell in cells {
            kill(Pid::from_raw(cell), Signal::SIGKILL)?;
        }
        let killed = Instant::now();

        kubectl.wait_for_output("get --raw /readyz", "ok", WAIT_TIMEOUT)?;
        let before = kubectl.ok(renewed)?;
        // This needs a new tunnel.
        wait_until(RECONNECT_TIMEOUT, "the tunnel is not back", || {
            Ok(kubectl.run(&format!("exec {pod} -- hostname"))?.stdout.trim() == pod)
        })?;
        println!("round {round}: tunnel back {:.1} s after the kill", killed.elapsed().as_secs_f64());
        wait_until(HEARTBEAT_TIMEOUT, "no heartbeat", || Ok(kubectl.ok(renewed)? != before))?;

        let image = format!("roadstead.local/round:{round}");
        tag_image(fleet, "roadstead.local/demo:1", &image)?;
        kubectl.wait_for_output(
            "get node node-1 -o jsonpath={.status.images[*].names}",
            &image,
            STATUS_TIMEOUT,
        )?;
    }

    ensure!(kubectl.ok("get nodes")?.contains(" Ready "));
    Ok(())
}

fn wait_until(timeout: Duration, description: &str, condition: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::up_to(timeout).blocking_until(description, condition, |is_done| *is_done).map(drop)
}

/// Adds a tag to an image on node-1.
fn tag_image(fleet: &TestFleet, from: &str, to: &str) -> Result<()> {
    let node = fleet.children("node")?.first().copied().context("no node is running")?;
    let configuration = std::fs::read_to_string(fleet.data().join("nodes/node-1/containerd.toml"))?;
    let socket =
        configuration.lines().find_map(|line| line.trim().strip_prefix("address = \"")?.strip_suffix('"'));
    let tagged = std::process::Command::new("nsenter")
        .args(["--target", &node.to_string(), "--mount", "--", "ctr", "--address"])
        .arg(socket.context("containerd has no address")?)
        .args(["--namespace", "k8s.io", "images", "tag", from, to])
        .output()?;
    ensure!(tagged.status.success(), "{}", String::from_utf8_lossy(&tagged.stderr));
    Ok(())
}

fn pods_outlive_the_agent(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let agent = || -> Result<i32> {
        Ok(std::fs::read_to_string(fleet.data().join("nodes/node-1/agent.pid"))?.trim().parse()?)
    };
    // The time at which the container's first process started.
    let started = "exec deploy/web -- awk {print$22} /proc/1/stat";
    let before = kubectl.wait_for_output(started, "\n", WAIT_TIMEOUT)?;

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let old = agent()?;
        kill(Pid::from_raw(old), signal)?;
        wait_until(WAIT_TIMEOUT, "no new agent", || Ok(agent()? != old))?;
        let after = kubectl.wait_for_output(started, "\n", WAIT_TIMEOUT)?;
        ensure!(after == before, "{signal} has restarted the container");
    }
    Ok(())
}

fn pods_survive_a_restart(fleet: &mut TestFleet) -> Result<()> {
    let kubectl = fleet.kubectl();
    kubectl.ok(
        "run once --restart=Never --image=roadstead.local/demo:1 --command -- sh -c echo${IFS}ran;sleep${IFS}600",
    )?;
    kubectl.wait_for_output("get pod once", "Running", WAIT_TIMEOUT)?;
    kubectl.wait_for_output("logs once", "ran", WAIT_TIMEOUT)?;

    let web = "get pods -l app=web -o jsonpath={.items[0].metadata.name}";
    let web = kubectl.ok(web)?.trim().to_owned();
    let restarts = |kubectl: &Kubectl| -> Result<i64> {
        let query = format!("get pod {web} -o jsonpath={{.status.containerStatuses[0].restartCount}}");
        Ok(kubectl.ok(&query)?.trim().parse()?)
    };
    let before = restarts(&kubectl)?;

    let agent = *fleet.children("node")?.first().context("the fleet runs no node")?;
    let identified =
        std::process::Command::new("ip").args(["netns", "identify", &agent.to_string()]).output()?;
    let node_namespace = String::from_utf8_lossy(&identified.stdout).trim().to_owned();
    ensure!(!node_namespace.is_empty(), "the node's network namespace has no name");

    let processes = std::process::Command::new("ip").args(["netns", "pids", &node_namespace]).output()?;
    fleet.stop()?;
    for pid in String::from_utf8(processes.stdout)?.lines() {
        let command = dev_testkit::command_line_of(pid.parse()?).concat();
        ensure!(command.is_empty(), "a process is left behind after Ctrl-C: {command}");
    }
    let namespaces = std::process::Command::new("ip").args(["netns", "list"]).output()?;
    let namespaces = String::from_utf8_lossy(&namespaces.stdout).into_owned();
    fleet.restart()?;

    let kubectl = fleet.kubectl();
    kubectl.wait_for_output("get nodes", " Ready ", WAIT_TIMEOUT)?;
    kubectl.ok("rollout status deployment/web --timeout=120s")?;
    ensure!(!namespaces.contains(&node_namespace), "namespaces left behind after Ctrl-C: {namespaces}");

    // A pod with `restartPolicy: Never` is not run again. A pod with `Always` keeps its restart count and
    // last state.
    kubectl.wait_for_output("get pod once -o jsonpath={.status.phase}", "Failed", WAIT_TIMEOUT)?;
    let log = kubectl.wait_for_output("logs once", "ran", WAIT_TIMEOUT)?;
    ensure!(log.trim() == "ran", "a pod with restartPolicy Never ran twice");

    // The rollout status above may still have been that of before the restart.
    wait_until(WAIT_TIMEOUT, "the container has not restarted", || Ok(restarts(&kubectl)? > before))?;
    ensure!(restarts(&kubectl)? == before + 1, "the restart count was reset");
    let last = format!("get pod {web} -o jsonpath={{.status.containerStatuses[0].lastState.terminated}}");
    ensure!(kubectl.ok(&last)?.contains("exitCode"), "the last state was lost");
    kubectl.ok(&format!("logs {web} --previous"))?;
    kubectl.wait_for_output(
        &format!("exec {web} -- timeout 5 wget -qO- http://web"),
        "web-",
        WAIT_TIMEOUT,
    )?;

    kubectl.ok("delete pod once --wait=false")?;
    kubectl.ok("delete deployment/web service/web")?;
    Ok(())
}

/// `up` creates a new demo cluster after the old one was deleted, and finds the old one's volumes if it returns.
fn each_demo_cluster_keeps_its_node(fleet: &mut TestFleet) -> Result<()> {
    append_to_diary(&fleet.kubectl(), 1)?;

    fleet.roadstead(&["cluster", "delete", "demo", "--yes"])?;
    fleet.stop()?;
    fleet.restart()?;
    fleet.kubectl().wait_for_output("get nodes", " Ready ", WAIT_TIMEOUT)?;

    fleet.roadstead(&["cluster", "update", "demo", "--name", "second"])?;
    fleet.roadstead(&["cluster", "recover", "demo"])?;
    fleet.stop()?;
    fleet.restart()?;
    append_to_diary(&fleet.kubectl(), 2)
}
