import { expect, test } from "vitest";
import { diagnosePod } from "./diagnose";
import type { Pod } from "./types";

const metadata = { name: "p", uid: "u", resourceVersion: "1" };
const pending = (message: string, reason = "Unschedulable") => ({
  phase: "Pending",
  conditions: [{ type: "PodScheduled", status: "False", reason, message }],
});
const container = (status: object, phase = "Running") => ({ phase, containerStatuses: [{ name: "app", ...status }] });
const waiting = (reason: string, message = "") => container({ state: { waiting: { reason, message } } }, "Pending");
const looping = (terminated: object) =>
  container({ state: { waiting: { reason: "CrashLoopBackOff" } }, lastState: { terminated } });

test.each<[string | undefined, Pod["status"] & object, [string, string]?]>([
  [
    undefined,
    container({ ready: true, state: { running: {} }, lastState: { terminated: { exitCode: 1 } } }),
    ["Unhealthy", "Readiness probe failed"],
  ],
  [undefined, waiting("ContainerCreating")],
  [undefined, { phase: "Succeeded" }],
  ["The cluster has no nodes to run this pod", pending("no nodes available to schedule pods")],
  [
    "No node has enough free memory",
    pending("0/2 nodes are available: 1 node(s) had untolerated taint(s), 1 Insufficient memory."),
  ],
  [
    "The nodes have a taint that this pod does not tolerate",
    pending("0/1 nodes are available: 1 node(s) had untolerated taint(s)."),
  ],
  [
    "No node has the labels that this pod asks for",
    pending("0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector."),
  ],
  [
    "A volume claim of this pod has no volume yet",
    pending("0/1 nodes are available: pod has unbound immediate PersistentVolumeClaims."),
  ],
  [
    "A volume claim of this pod has lost its volume",
    pending(
      '0/1 nodes are available: persistentvolumeclaim "data" bound to non-existent persistentvolume "v". not found',
    ),
  ],
  [
    "A volume claim of this pod does not exist",
    pending('0/1 nodes are available: persistentvolumeclaim "data" not found.'),
  ],
  [
    "A volume claim of this pod is being deleted",
    pending('0/1 nodes are available: persistentvolumeclaim "data" is being deleted. not found'),
  ],
  ["No node can run this pod", pending(`${"unbound ".repeat(1000)}PersistentVolumeClaim`)],
  ["A scheduling gate holds this pod back", pending("", "SchedulingGated")],
  ["The image does not exist", waiting("ImagePullBackOff"), ["Failed", 'Failed to pull image "a": not found']],
  ["The Secret db does not exist", waiting("CreateContainerConfigError", 'secret "db" not found')],
  ["The ConfigMap web does not exist", waiting("ContainerCreating"), ["FailedMount", 'configmap "web" not found']],
  ["Container app keeps crashing with exit code 3", looping({ exitCode: 3 })],
  ["Container app ran out of memory", looping({ exitCode: 137, reason: "OOMKilled" })],
  [
    "Container app is restarted because its probe fails",
    looping({ exitCode: 137 }),
    ["Unhealthy", "Liveness probe failed"],
  ],
  [
    "Container app runs, but its probe fails",
    container({ state: { running: {} } }),
    ["Unhealthy", "Readiness probe failed"],
  ],
])("%s", (expected, status, event) => {
  const events = event ? [{ metadata, reason: event[0], message: event[1], involvedObject: { uid: "u" } }] : [];
  expect(diagnosePod({ metadata, status }, events)?.summary).toBe(expected);
});

test.each([
  ["roadstead.dev/suspended-by-fork", "Resume held work"],
  ["example.com/quota", "Wait for the controller"],
])("the advice for the gate %s", (name, expected) => {
  const pod = { metadata, spec: { schedulingGates: [{ name }] }, status: pending("", "SchedulingGated") };
  expect(diagnosePod(pod)?.advice).toContain(expected);
});
