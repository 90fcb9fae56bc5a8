/** The fields of Kubernetes objects that the console shows. Fields are optional, as they are on the wire. */

export type Metadata = {
  name: string;
  namespace?: string;
  uid: string;
  resourceVersion: string;
  creationTimestamp?: string;
  deletionTimestamp?: string;
  labels?: Record<string, string>;
  annotations?: Record<string, string>;
  generation?: number;
  finalizers?: string[];
  managedFields?: { manager?: string; operation?: string; time?: string; subresource?: string; fieldsV1?: object }[];
  ownerReferences?: { apiVersion?: string; kind: string; name: string; uid: string; controller?: boolean }[];
};

export type KubeObject = { apiVersion?: string; kind?: string; metadata: Metadata };

/** An object of any kind. The fields of a custom resource can have any type, so convert them with `String` to show them. */
// biome-ignore lint/suspicious/noExplicitAny: The console has no types for the fields of most kinds.
export type AnyObject = KubeObject & { [field: string]: any };

export type Condition = {
  type: string;
  status: string;
  reason?: string;
  message?: string;
  lastTransitionTime?: string;
};

export type Node = KubeObject & {
  spec?: { unschedulable?: boolean; taints?: { key: string; value?: string; effect: string }[]; providerID?: string };
  status?: {
    conditions?: Condition[];
    addresses?: { type: string; address: string }[];
    allocatable?: Record<string, string>;
    nodeInfo?: { kubeletVersion?: string; osImage?: string; containerRuntimeVersion?: string };
  };
};

export type ContainerStatus = {
  name: string;
  ready?: boolean;
  started?: boolean;
  restartCount?: number;
  state?: {
    waiting?: { reason?: string; message?: string };
    running?: { startedAt?: string };
    terminated?: { reason?: string; exitCode?: number; signal?: number; message?: string };
  };
};

export type Container = { name: string; image?: string; restartPolicy?: string };

/** Marks a pod whose status the cluster's nodes contradict (`kube/podNodes.ts`). As a symbol, it is in no YAML or JSON. */
export const NODE_PROBLEM = Symbol("node problem");

type Gate = { name: string };

export type Pod = KubeObject & {
  [NODE_PROBLEM]?: "node-deleted" | "no-nodes";
  spec?: { nodeName?: string; containers?: Container[]; initContainers?: Container[]; schedulingGates?: Gate[] };
  status?: {
    phase?: string;
    reason?: string;
    message?: string;
    podIP?: string;
    conditions?: Condition[];
    containerStatuses?: ContainerStatus[];
    initContainerStatuses?: ContainerStatus[];
  };
};

type Template = { spec?: { containers?: Container[] } };

export type Workload = KubeObject & {
  spec?: {
    replicas?: number;
    completions?: number;
    parallelism?: number;
    suspend?: boolean;
    paused?: boolean;
    updateStrategy?: { type?: string };
    template?: Template;
  };
  status?: {
    replicas?: number;
    readyReplicas?: number;
    updatedReplicas?: number;
    desiredNumberScheduled?: number;
    updatedNumberScheduled?: number;
    numberReady?: number;
    succeeded?: number;
    failed?: number;
    active?: number;
    conditions?: Condition[];
  };
};

export type Service = KubeObject & {
  spec?: {
    type?: string;
    clusterIP?: string;
    externalName?: string;
    ports?: { name?: string; port: number; protocol?: string; nodePort?: number }[];
  };
  status?: { loadBalancer?: { ingress?: { ip?: string; hostname?: string }[] } };
};

export type Event = KubeObject & {
  type?: string;
  reason?: string;
  message?: string;
  note?: string;
  count?: number;
  firstTimestamp?: string | null;
  lastTimestamp?: string | null;
  eventTime?: string | null;
  series?: { count?: number; lastObservedTime?: string } | null;
  involvedObject?: { apiVersion?: string; kind?: string; name?: string; namespace?: string; uid?: string };
  source?: { component?: string };
  reportingComponent?: string;
};
