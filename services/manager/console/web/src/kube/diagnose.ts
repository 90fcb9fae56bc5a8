/** Explains in plain words why a pod does not run. Pure. Start at {@link diagnosePod}. */

import { type ContainerStatus, type Event, NODE_PROBLEM, type Pod } from "./types";

/** `detail` is the message from Kubernetes. `container` names the container at fault. */
export type Diagnosis = {
  summary: string;
  detail?: string | undefined;
  advice: string;
  container?: string | undefined;
};

type Exit = { reason?: string; exitCode?: number; message?: string };
type Status = ContainerStatus & { lastState?: { terminated?: Exit } };
type Rule = readonly [pattern: RegExp, summary: string, advice: string];

const NO_NODES = ["The cluster has no nodes to run this pod", "Add a node pool, or join a machine."] as const;

/** The scheduling gates with which a copy holds a pod back. */
const COPY_GATE = /^roadstead\.dev\/(suspended-by-fork|empty-volume|shared-volume|awaits-webhook)$/;

/** The scheduler lists one reason per group of nodes. Reasons that only apply to otherwise suitable nodes come first. */
const schedulingRules: readonly Rule[] = [
  [/no nodes available|^0\/0 nodes/, ...NO_NODES],
  [
    /bound to non-existent|persistentvolume "[^"]*" not found/,
    "A volume claim of this pod has lost its volume",
    "The claim exists, but its PersistentVolume does not. Restore the volume from a backup, or delete the claim and create it again to get an empty one.",
  ],
  [
    /persistentvolumeclaim "[^"]*" is being deleted/,
    "A volume claim of this pod is being deleted",
    "Wait until it is gone, and then create it again.",
  ],
  [
    /persistentvolumeclaim "[^"]*" not found/i,
    "A volume claim of this pod does not exist",
    "Create the PersistentVolumeClaim, or correct its name.",
  ],
  [
    /unbound .*PersistentVolumeClaim|persistent volumes to bind/i,
    "A volume claim of this pod has no volume yet",
    "Check the claim's events, and that its StorageClass exists.",
  ],
  [
    /volume node affinity|PersistentVolume's node affinity|no available volume zone/,
    "No node can reach this pod's volume",
    "Add a node in the volume's zone.",
  ],
  [/Insufficient cpu/, "No node has enough free CPU", "Lower the pod's CPU request, or add a node with more CPUs."],
  [
    /Insufficient memory/,
    "No node has enough free memory",
    "Lower the pod's memory request, or add a node with more memory.",
  ],
  [
    /Insufficient /,
    "No node has enough of a resource that this pod requests",
    "Lower the request, or add a node that has the resource.",
  ],
  [
    /Too many pods/,
    "The nodes already run as many pods as they can",
    "Add a node, or delete pods that you do not need.",
  ],
  [
    /free ports/,
    "The pod's host port is in use on every suitable node",
    "Remove hostPort and use a Service, or add a node.",
  ],
  [
    /anti-affinity|pod affinity|topology spread/,
    "No node satisfies the pod's rules about other pods",
    "Add a node, or relax the pod's affinity or topology spread constraints.",
  ],
  [
    /node affinity|selector/,
    "No node has the labels that this pod asks for",
    "Correct the pod's nodeSelector or node affinity, or label a node.",
  ],
  [
    /taint/,
    "The nodes have a taint that this pod does not tolerate",
    "Check that the nodes are ready. Otherwise add a toleration, or remove the taint.",
  ],
  [/unschedulable/, "The nodes are cordoned", "Add a node, or uncordon one that is not being removed."],
];

const pullRules: readonly Rule[] = [
  [
    /unauthorized|denied|forbidden|authoriz/i,
    "The registry refused to send the image",
    "Check the image's name. A private image needs imagePullSecrets.",
  ],
  [/not found|manifest unknown/i, "The image does not exist", "Check the image's name and tag."],
  [
    /too ?many ?requests/i,
    "The registry is limiting downloads",
    "Wait, or sign in to the registry with imagePullSecrets.",
  ],
];

const exitAdvice: Record<number, string> = {
  0: "Its command finished, but this pod expects it to keep running. Use a Job for work that ends.",
  126: "Its command is not executable. Check the command and the file's permissions.",
  127: "Its command was not found. Check the command and the image.",
  137: "It was killed. Check its memory limit and its liveness probe.",
  139: "It had a segmentation fault. Read its log, and try another version of the image.",
};

/** Some patterns take quadratic time, and a status can have a megabyte. The scheduler's messages are shorter than this. */
const MAX_MATCHED_LENGTH = 4096;

function match(rules: readonly Rule[], detail: string | undefined, summary: string, advice: string): Diagnosis {
  const rule = rules.find(([pattern]) => pattern.test(detail?.slice(0, MAX_MATCHED_LENGTH) ?? ""));
  return { summary: rule?.[1] ?? summary, detail, advice: rule?.[2] ?? advice };
}

function missingReference(detail: string | undefined): Diagnosis | undefined {
  const [, kind, name] = /(configmap|secret)s? "([^"]+)" not found/i.exec(detail ?? "") ?? [];
  if (!kind) return undefined;
  const title = kind.toLowerCase() === "secret" ? "Secret" : "ConfigMap";
  return {
    summary: `The ${title} ${name} does not exist`,
    detail,
    advice: "Create it in the pod's namespace, or correct the name. The pod then starts by itself.",
  };
}

/** Returns the message of the newest event that has `reason` and contains `text`. */
function latest(events: readonly Event[], reason: string, text = ""): string | undefined {
  const time = (event: Event) => event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? "";
  const found = events.filter((one) => one.reason === reason && one.message?.includes(text));
  return found.sort((a, b) => time(b).localeCompare(time(a)))[0]?.message;
}

function diagnoseExit(name: string, exit: Exit, events: readonly Event[], restarts: boolean): Diagnosis {
  const { reason, exitCode = 0, message: detail } = exit;
  if (reason === "OOMKilled")
    return {
      summary: `Container ${name} ran out of memory`,
      detail,
      advice: "Raise its memory limit, or make it use less.",
    };
  if (reason === "StartError" || reason === "ContainerCannotRun")
    return {
      summary: `Container ${name} cannot start its command`,
      detail,
      advice: "Check that the command exists in the image.",
    };
  const probe =
    [0, 137, 143].includes(exitCode) &&
    (latest(events, "Unhealthy", "Liveness") ?? latest(events, "Unhealthy", "Startup"));
  if (probe)
    return {
      summary: `Container ${name} is restarted because its probe fails`,
      detail: probe,
      advice: "Check the probe's port and path, and give the app enough time to start.",
    };
  const summary = `Container ${name} ${!restarts ? "failed" : exitCode === 0 ? "keeps exiting" : "keeps crashing"} with exit code ${exitCode}`;
  return {
    summary,
    detail,
    advice: exitAdvice[exitCode] ?? "Its log usually says why. Correct its command, environment or configuration.",
  };
}

function diagnoseContainer({ name, ready, state, lastState }: Status, events: readonly Event[]): Diagnosis | undefined {
  const { reason = "", message: detail } = state?.waiting ?? {};
  if (reason === "InvalidImageName")
    return { summary: "The image's name is invalid", detail, advice: "Use the form registry/name:tag, in lowercase." };
  if (reason.includes("Image")) {
    return match(
      pullRules,
      latest(events, "Failed", "pull") ?? detail,
      "The image cannot be pulled",
      "Check the image's name and tag, and that the node can reach the registry.",
    );
  }
  if (reason.endsWith("Error"))
    return (
      missingReference(detail) ?? {
        summary: `Container ${name} cannot be started`,
        detail,
        advice: "Correct the setting that the message names.",
      }
    );
  const previous = lastState?.terminated;
  if (state?.terminated)
    return state.terminated.exitCode ? diagnoseExit(name, state.terminated, events, Boolean(previous)) : undefined;
  if (reason === "CrashLoopBackOff")
    return previous
      ? diagnoseExit(name, previous, events, true)
      : { summary: `Container ${name} keeps crashing`, detail, advice: "Read its log." };
  if (ready || !state?.running) return undefined;
  const probe = latest(events, "Unhealthy", "Readiness") ?? latest(events, "Unhealthy", "Startup");
  if (probe)
    return {
      summary: `Container ${name} runs, but its probe fails`,
      detail: probe,
      advice: "It gets no traffic until the probe succeeds. Check the probe's port and path.",
    };
  return previous?.exitCode ? diagnoseExit(name, previous, events, true) : undefined;
}

/** Returns `undefined` for a pod that is healthy, completed, being deleted or starting normally. `events` add detail. */
export function diagnosePod(pod: Pod, events: readonly Event[] = []): Diagnosis | undefined {
  const {
    phase,
    reason,
    message,
    conditions = [],
    initContainerStatuses = [],
    containerStatuses = [],
  } = pod.status ?? {};
  if (phase === "Succeeded" || pod.metadata.deletionTimestamp) return undefined;
  if (pod[NODE_PROBLEM] === "node-deleted")
    return {
      summary: `The node ${pod.spec?.nodeName} no longer exists`,
      advice: "Kubernetes deletes this pod within a minute. If it has a controller, that creates a replacement.",
    };
  if (reason === "Evicted")
    return {
      summary: "The node evicted this pod",
      detail: message,
      advice: "Set requests that match what the pod uses, or add a node.",
    };
  if (reason === "DeadlineExceeded")
    return { summary: "The pod ran longer than its deadline", detail: message, advice: "Raise activeDeadlineSeconds." };
  const unscheduled = conditions.find((one) => one.type === "PodScheduled" && one.status === "False");
  if (unscheduled?.reason === "SchedulingGated") {
    const isHeldByCopy = pod.spec?.schedulingGates?.some(({ name }) => COPY_GATE.test(name));
    return {
      summary: "A scheduling gate holds this pod back",
      detail: unscheduled.message,
      advice: isHeldByCopy
        ? "A fork, a restore or an import set the gate. An admin lifts it with “Resume held work”, under Workloads."
        : "Wait for the controller that set the gate, or remove it from schedulingGates.",
    };
  }
  if (unscheduled && pod[NODE_PROBLEM] === "no-nodes") return { summary: NO_NODES[0], advice: NO_NODES[1] };
  if (unscheduled)
    return match(
      schedulingRules,
      unscheduled.message,
      "No node can run this pod",
      "Change what the pod asks for, or add a suitable node.",
    );
  const own = events.filter((one) => one.involvedObject?.uid === pod.metadata.uid);
  const statuses = [...initContainerStatuses, ...containerStatuses];
  for (const status of statuses) {
    const diagnosis = diagnoseContainer(status, own);
    if (diagnosis) return { ...diagnosis, container: status.name };
  }
  if (phase === "Failed")
    return { summary: "The pod failed", detail: message ?? reason, advice: "Check its events, and then replace it." };
  if (phase !== "Pending" || statuses.some((one) => one.state?.running ?? one.state?.terminated)) return undefined;
  const mount = latest(own, "FailedMount") ?? latest(own, "FailedAttachVolume");
  if (mount)
    return (
      missingReference(mount) ?? {
        summary: "A volume cannot be mounted",
        detail: mount,
        advice: "Check the volume's claim and its driver.",
      }
    );
  const sandbox = latest(own, "FailedCreatePodSandBox");
  return sandbox
    ? {
        summary: "The node cannot set up the pod",
        detail: sandbox,
        advice: "Check the node's conditions and its network plug-in.",
      }
    : undefined;
}
