"""Runs upstream's test programs against a new fleet, and prints the results with their targets.

`cargo xtask conformance` installs the dependencies and passes its arguments to this script.
The exit code is 0 if every selected suite meets its target.

Not here: obtaining upstream's programs, and the differential tester itself (`tests/apidiff`).
"""

import argparse
import collections
import contextlib
import json
import os
import random
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import yaml

HERE = Path(__file__).resolve().parent
PROGRAMS = {
    "conformance": ["e2e.test", "ginkgo", "kubectl"],
    "e2e": ["e2e.test", "ginkgo", "kubectl"],
    "apidiff": ["etcd", "kube-apiserver", "kube-controller-manager", "kubectl"],
}
# The required share of passed specs, in percent.
TARGETS = {"conformance": 100, "e2e": 99}
# A debug build on a busy machine needs about two minutes to start with nodes.
START_TIMEOUT_SECONDS = 300
# Linux limits one argument to 128 KiB, and a spec's escaped name has up to about 500 bytes.
SPECS_PER_ARGUMENT = 200


def free_port():
    # The gateway binds all loopback addresses, so the port must be free on every address.
    with socket.create_server(("0.0.0.0", 0)) as listener:
        return listener.getsockname()[1]


def succeeds(*command):
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


class Processes(contextlib.ExitStack):
    """The background processes of one suite and their data directory. Leaving the context removes both."""

    def __init__(self, out):
        super().__init__()
        self.out, self._running = out, {}
        # The path is short, because the nodes create Unix sockets in it.
        self.data = Path(tempfile.mkdtemp(prefix="conformance-"))
        self.callback(self._remove_data)

    def _remove_data(self):
        if (self.data / "fleet/logs").exists():
            shutil.copytree(self.data / "fleet/logs", self.out / "logs")
        # A remaining mount could be a hostPath volume, whose files are not ours to delete.
        if str(self.data) in Path("/proc/mounts").read_text():
            print(f"keeping {self.data}, because it still has mounts", file=sys.stderr)
        else:
            shutil.rmtree(self.data, ignore_errors=True)

    def start(self, name, *command):
        with open(self.out / f"{name}.log", "w") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.data, start_new_session=True)
        self._running[name] = process
        self.callback(self._stop, process)
        return process

    @staticmethod
    def _stop(process):
        process.terminate()
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)

    def wait_until(self, description, condition):
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not condition():
            for name, process in self._running.items():
                if process.poll() is not None:
                    sys.exit(f"{name} exited with code {process.returncode}; see {self.out}/{name}.log")
            if time.monotonic() > deadline:
                sys.exit(f"timed out waiting for {description}; see the logs in {self.out}")
            time.sleep(1)


def start_fleet(processes, options, node_count):
    """Starts `roadstead up`, and returns the path of the demo cluster's kubeconfig."""
    data = processes.data / "fleet"
    nodes = [data / f"nodes/node-{number + 1}" for number in range(node_count)]
    is_mirror = "://" in (options.images or "")
    for node in nodes:
        node.mkdir(mode=0o700, parents=True)
        (node / "images").mkdir()
        if is_mirror:
            # containerd uses `_default` for every registry that has no directory of its own.
            (node / "certs.d/_default").mkdir(parents=True)
            (node / "certs.d/_default/hosts.toml").write_text(
                f'[host."{options.images}"]\ncapabilities = ["pull", "resolve"]\n'
            )
    processes.start(
        "roadstead",
        options.binary,
        "up",
        f"--data={data}",
        f"--nodes={node_count}",
        f"--cells={options.replicas}",
        "--no-backup",
        "--idle-after=0",
        "--hibernate-after=0",
        f"--gateway=127.0.0.1:{free_port()}",
        f"--manager=127.0.0.1:{free_port()}",
    )
    processes.wait_until("the fleet", lambda: "ready in" in (processes.out / "roadstead.log").read_text())
    if options.upgrade_to:
        upgrade = [options.binary, "cluster", "upgrade", "demo", f"--to={options.upgrade_to}", "--yes"]
        subprocess.run(upgrade, check=True, env={**os.environ, "ROADSTEAD_DATA": str(data)})
    if options.images and not is_mirror:
        # Nodes import new files while they run. An import at the start could exceed their time to become ready.
        for node in nodes:
            for archive in Path(options.images).resolve().glob("*.tar"):
                (node / "images" / archive.name).symlink_to(archive)
    return data / "demo.kubeconfig"


def start_upstream(processes, apiserver_flags):
    """Starts etcd, kube-apiserver and kube-controller-manager on loopback, and returns the path of a kubeconfig."""
    data, token, port = processes.data, secrets.token_hex(), free_port()
    etcd, key, certificate = f"http://127.0.0.1:{free_port()}", data / "tokens.key", data / "certs/apiserver.crt"
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    (data / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    kubeconfig = data / "upstream.kubeconfig"
    cluster = {
        "server": f"https://127.0.0.1:{port}",
        "tls-server-name": "kubernetes",
        "certificate-authority": str(certificate),
    }
    kubeconfig.write_text(
        json.dumps(
            {
                "current-context": "upstream",
                "contexts": [{"name": "upstream", "context": {"cluster": "upstream", "user": "admin"}}],
                "clusters": [{"name": "upstream", "cluster": cluster}],
                "users": [{"name": "admin", "user": {"token": token}}],
            }
        )
    )
    processes.start(
        "etcd",
        "etcd",
        "--data-dir=etcd",
        f"--listen-client-urls={etcd}",
        f"--advertise-client-urls={etcd}",
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
    )
    # The advertised address is only written to the `kubernetes` Service's endpoints, which refuse loopback.
    processes.start(
        "kube-apiserver",
        "kube-apiserver",
        f"--etcd-servers={etcd}",
        "--cert-dir=certs",
        "--bind-address=127.0.0.1",
        f"--secure-port={port}",
        "--advertise-address=192.0.2.10",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--token-auth-file=tokens.csv",
        "--authorization-mode=Node,RBAC",
        "--allow-privileged",
        "--enable-admission-plugins=NodeRestriction",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        "--service-account-issuer=https://kubernetes.default.svc",
        *apiserver_flags,
    )
    get = ["kubectl", f"--kubeconfig={kubeconfig}", "get", "--raw"]
    processes.wait_until("kube-apiserver", lambda: succeeds(*get, "/readyz"))
    processes.start(
        "kube-controller-manager",
        "kube-controller-manager",
        f"--kubeconfig={kubeconfig}",
        "--leader-elect=false",
        "--secure-port=0",
        f"--service-account-private-key-file={key}",
        f"--root-ca-file={certificate}",
    )
    processes.wait_until(
        "kube-controller-manager", lambda: succeeds(*get, "/api/v1/namespaces/default/serviceaccounts/default")
    )
    return kubeconfig


def run_apidiff(options, out):
    """Returns whether the targets are met, and the lines of the summary."""

    def tool(name, *arguments):
        with open(out / f"{name}.txt", "w") as file:
            process = subprocess.Popen([sys.executable, HERE.parent / f"apidiff/{name}.py", *arguments], stdout=file)
        try:
            return process.wait() == 0
        except (KeyboardInterrupt, SystemExit):
            process.terminate()
            process.wait()
            # The tester has printed its figures so far, and they still belong in the summary.
            if name != "apidiff":
                raise
            return False

    tester_flags = [f"--cases={options.sample}"] if options.sample else []
    apiserver_flags = []
    next_version = yaml.safe_load((HERE.parent / "apidiff/next-version.yaml").read_text())
    if options.upgrade_to == next_version["version"]:
        tester_flags.append("--next-version")
        apiserver_flags += [f"--feature-gates={gate}=true" for gate in next_version["gates"]]
        apiserver_flags += [f"--runtime-config={beta}=true" for beta in next_version["promoted"]]

    differences = out / "differences.jsonl"
    with Processes(out) as processes:
        kubeconfigs = [start_fleet(processes, options, 0), start_upstream(processes, apiserver_flags)]
        if not options.focus:
            tool("surface", *kubeconfigs, "discovery", "openapi", "defaults", "metrics")
        success = tool(
            "apidiff",
            *kubeconfigs,
            f"--seed={options.seed}",
            f"--focus={options.focus}",
            f"--out={differences}",
            *tester_flags,
        )
    tool("causes", differences)
    lines = [line for line in (out / "apidiff.txt").read_text().splitlines() if line.startswith("apidiff, ")]
    return success, lines or ["apidiff: no case was compared"]


def read_report(path):
    """Returns {full name: result} from a Ginkgo report. A suite's setup and teardown are named by their node type."""
    results = (
        [result for suite in json.loads(path.read_text()) for result in suite["SpecReports"] or []]
        if path.exists()
        else []
    )
    return {
        " ".join(filter(None, (r["ContainerHierarchyTexts"] or []) + [r["LeafNodeText"]]))
        if r["LeafNodeType"] == "It"
        else r["LeafNodeType"]: r
        for r in results
    }


def select_specs(suite, options, out):
    """Returns the names of the specs to run."""
    report = out / "all-specs.json"
    subprocess.run(
        ["e2e.test", "--ginkgo.dry-run", f"--ginkgo.json-report={report}"], check=True, stdout=subprocess.DEVNULL
    )
    names = sorted(name for name, result in read_report(report).items() if result["LeafNodeType"] == "It")
    report.unlink()
    if suite == "conformance":
        names = [name for name in names if "[Conformance]" in name]
    else:
        excluded = set()
        for pattern in (p for entry in yaml.safe_load((HERE / "exclusions.yaml").read_text()) for p in entry["specs"]):
            matches = set(filter(re.compile(pattern).search, names))
            if not matches:
                sys.exit(f"exclusions.yaml: no spec matches {pattern}; is e2e.test from Kubernetes 1.36?")
            excluded |= matches
        names = [name for name in names if name not in excluded]
    names = [
        name
        for name in names
        if re.search(options.focus, name) and not (options.skip and re.search(options.skip, name))
    ]
    if options.sample:
        names = sorted(random.Random(options.seed).sample(names, min(options.sample, len(names))))
    if not names:
        sys.exit(f"no spec of the suite {suite} is selected")
    return names


def run_specs(suite, options, out):
    """Returns whether the target is met, and the lines of the summary."""
    names = select_specs(suite, options, out)
    (out / "specs.txt").write_text("\n".join(names) + "\n")
    if options.list:
        return True, names
    # The latency spec is not marked as serial, but it measures time.
    serial = [name for name in names if re.search(r"\[Serial\]|Service endpoints latency", name)]
    batches = {"parallel": [name for name in names if name not in serial], "serial": serial}
    results, problems = {}, []
    with Processes(out) as processes:
        kubeconfig = start_fleet(processes, options, 2)
        for batch, specs in filter(lambda item: item[1], batches.items()):
            print(f"{suite}: running {len(specs)} {batch} specs; see {out}/{batch}.log", file=sys.stderr)
            chunks = (specs[start : start + SPECS_PER_ARGUMENT] for start in range(0, len(specs), SPECS_PER_ARGUMENT))
            focus = [f"--focus=^Kubernetes e2e suite (?:{'|'.join(map(re.escape, chunk))})$" for chunk in chunks]
            procs = 1 if batch == "serial" else min(options.procs, len(specs))
            processes.start(
                batch,
                "ginkgo",
                f"--procs={procs}",
                f"--seed={options.seed}",
                "--timeout=24h",
                "--no-color",
                "--silence-skips",
                "--randomize-all",
                f"--output-dir={out}",
                f"--json-report={batch}.json",
                *focus,
                shutil.which("e2e.test"),
                "--",
                f"--kubeconfig={kubeconfig}",
                "--provider=skeleton",
                "--disable-log-dump",
            ).wait()
            report = read_report(out / f"{batch}.json")
            results |= {name: report.get(name, {"State": "not run"}) for name in specs}
            problems += [
                f"{suite}: {name} failed; see {out}/{batch}.log"
                for name, result in report.items()
                if result["LeafNodeType"] != "It" and result["State"] not in ("passed", "skipped")
            ]
    return summarize(suite, results, problems, out)


def summarize(suite, results, problems, out):
    """Writes the specs that did not pass to `not-passed.txt`. Returns whether the target is met, and the summary."""
    passed, counted = collections.Counter(), collections.Counter()
    with open(out / "not-passed.txt", "w") as file:
        for name, result in results.items():
            message = " ".join(result.get("Failure", {}).get("Message", "").split())
            if result["State"] != "passed":
                file.write(f"{result['State']}: {name}\n    {message[:400]}\n")
            # A spec that skips itself gives a reason. Without one, Ginkgo skipped it after a failure or an interrupt.
            if suite == "e2e" and result["State"] == "skipped" and message:
                continue
            sig = re.search(r"sig-[\w-]+|$", name)[0]
            counted[sig] += 1
            passed[sig] += result["State"] == "passed"
    share = 100 * passed.total() / max(counted.total(), 1)
    lines = [
        (
            f"{suite}: {passed.total()} of {counted.total()} passed, {share:.2f} % (required: {TARGETS[suite]} %); "
            f"{len(results) - counted.total()} more skipped themselves"
        )
    ]
    lines += [f"  {sig}: {passed[sig]} of {counted[sig]}" for sig in sorted(counted)]
    return share >= TARGETS[suite] and not problems, lines + problems


def parse_arguments():
    parser = argparse.ArgumentParser(prog="cargo xtask conformance", description=__doc__.splitlines()[0])
    parser.add_argument(
        "--upstream", required=True, type=Path, metavar="DIR", help="directory with upstream's programs"
    )
    parser.add_argument(
        "--suite", action="append", choices=PROGRAMS, help="suite to run; may be repeated (default: all)"
    )
    parser.add_argument(
        "--focus", default="", metavar="REGEX", help="run only the matching specs, or apidiff's matching seed objects"
    )
    parser.add_argument("--skip", metavar="REGEX", help="leave out the matching specs")
    parser.add_argument(
        "--sample",
        type=int,
        metavar="N",
        help="run N random specs, or N mutations (default: all specs, 40,000 mutations)",
    )
    parser.add_argument(
        "--seed", type=int, default=1, metavar="N", help="seed of the sample and of the order (default: 1)"
    )
    parser.add_argument(
        "--images", metavar="DIR|URL", help="directory of image tar files to import, or URL of a registry mirror"
    )
    parser.add_argument(
        "--replicas", type=int, choices=[1, 3], default=3, help="replicas of the cluster's control plane (default: 3)"
    )
    parser.add_argument("--upgrade-to", metavar="VERSION", help="upgrade the cluster from the default version first")
    parser.add_argument(
        "--procs", type=int, default=8, metavar="N", help="number of specs that run in parallel (default: 8)"
    )
    parser.add_argument("--list", action="store_true", help="print the selected specs instead of running them")
    parser.add_argument(
        "--binary", type=os.path.abspath, metavar="PATH", help="roadstead binary (default: a new release build)"
    )
    parser.add_argument("--target-dir", required=True, type=Path, help=argparse.SUPPRESS)  # Cargo's; xtask passes it.
    return parser.parse_args()


def missing_prerequisites(options, suites):
    """Returns a message for each thing that the suites need and that is missing."""
    programs = sorted({program for suite in suites for program in PROGRAMS[suite]})
    missing = [
        f"{options.upstream / name} is missing or not executable"
        for name in programs
        if not os.access(options.upstream / name, os.X_OK)
    ]
    if options.list:
        return missing
    if options.binary and not os.access(options.binary, os.X_OK):
        missing.append(f"{options.binary} is missing or not executable")
    if "apidiff" in suites and not shutil.which("openssl"):
        missing.append("openssl is not installed")
    if set(suites) & TARGETS.keys() and os.geteuid() != 0:
        missing.append("the suites conformance and e2e start nodes, which need root")
    if options.images and "://" not in options.images and not any(Path(options.images).glob("*.tar")):
        missing.append(f"{options.images} contains no .tar file")
    return missing


def main():
    options = parse_arguments()
    suites = [
        suite
        for suite in PROGRAMS
        if suite in (options.suite or PROGRAMS) and not (options.list and suite == "apidiff")
    ]
    if missing := missing_prerequisites(options, suites):
        sys.exit("\n".join(missing + ['See "Run upstream\'s test suites" in CONTRIBUTING.md.']))
    # The build comes after the checks, because it can take half an hour.
    if not options.binary and not options.list:
        subprocess.run([os.environ.get("CARGO", "cargo"), "build", "--release", "--package", "roadstead"], check=True)
        options.binary = options.target_dir.resolve() / "release/roadstead"
    os.environ["PATH"] = f"{options.upstream.resolve()}:{os.environ['PATH']}"
    # An exception stops the background processes, which the default action would leave running.
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, lambda number, _: sys.exit(128 + number))
    run_dir, successes = options.target_dir.resolve() / "conformance" / time.strftime("%Y%m%d-%H%M%S"), []
    for suite in suites:
        out = run_dir / suite
        out.mkdir(parents=True)
        success, lines = run_apidiff(options, out) if suite == "apidiff" else run_specs(suite, options, out)
        successes.append(success)
        (out / "summary.txt").write_text("\n".join(lines) + "\n")
        print("\n".join(lines), flush=True)
    print(f"The seed was {options.seed}. Details are in {run_dir}.", file=sys.stderr)
    sys.exit(0 if all(successes) else 1)


if __name__ == "__main__":
    main()
