/**
 * Types of the REST API, matching its OpenAPI document (`/openapi.json`). Times are RFC 3339 strings.
 *
 * Not here: Kubernetes objects (`kube/types.ts`).
 */

export type Page<T> = { items: T[]; continue?: string | null };

/** An RFC 9457 problem document. `errors` lists the invalid body fields by JSON pointer (RFC 6901). */
export type Problem = {
  type?: string;
  title: string;
  status: number;
  detail: string;
  errors?: { field: string; detail: string }[];
};

export type Role = "operator" | "admin" | "developer" | "viewer";

export type User = { id: string; email: string; name: string };

export type Session = { id: string; expires_at: string; user: User };

export type Identity = {
  user?: User | null;
  token?: ApiToken | null;
  operator: boolean;
  memberships: { organization: string; role: Role }[];
};

export type Organization = { id: string; name: string; created_at: string };

export type Member = {
  user: User;
  role: Role;
  /** True until the invitation is accepted. An invited member has no permissions. */
  invited?: boolean;
  created_at: string;
  /** The invitation secret. Returned only once. */
  invitation?: string | null;
};

export type ApiToken = {
  id: string;
  description: string;
  role: Role;
  organization?: string | null;
  /** ID of the cluster that the token is limited to. */
  cluster?: string | null;
  created_by?: string | null;
  created_at: string;
  expires_at?: string | null;
};

export type CreatedToken = ApiToken & { secret: string };

export type Cluster = {
  id: string;
  organization: string;
  name: string;
  state: string;
  kubernetes_version: string;
  dual_stack?: boolean;
  replicas: number;
  cells?: string[];
  provider?: string;
  labels?: Record<string, string>;
  activity?: string;
  hibernation?: { reason?: string } | null;
  server_name: string;
  created_at: string;
  operation?: string | null;
};

export type RestorePoint = { revision: number; time: string };

export type RestorePoints = {
  windows: { first: RestorePoint; last: RestorePoint }[];
  failing: boolean;
  restoring: boolean;
  incomplete?: boolean;
};

export type Restored = {
  point: RestorePoint;
  previous_revision: number;
  written: number;
  deleted: number;
  rbac_withheld: number;
};

export type Fork = { cluster: Cluster; point: RestorePoint };

export type Taint = { key: string; value?: string; effect: string };

export type Machine = { id: string; name: string; state: string; address?: string | null; message?: string | null };

export type NodePool = {
  id: string;
  /** Name of its cluster. */
  cluster: string;
  name: string;
  size: number;
  provider?: string | null;
  machine_type?: string | null;
  labels?: Record<string, string>;
  taints?: Taint[];
  state: string;
  machines?: Machine[];
  ready?: number;
  message?: string | null;
  created_at: string;
  operation?: string | null;
};

export type Operation = {
  id: string;
  kind: string;
  organization: string;
  /** ID of the affected cluster, which may have been deleted. */
  cluster?: string | null;
  /** Name of the resource that the operation changes. */
  target: string;
  state: "running" | "succeeded" | "failed" | "cancelled";
  progress: number;
  message: string;
  created_at: string;
  finished_at?: string | null;
};

export type Version = { version: string; default: boolean };

export type MachineType = { name: string; provider: string; cpu_millis: number; memory_bytes: number; default?: boolean };

export type CellInfo = { id: string; name: string; clusters: number; reachable: boolean };

export type Kubeconfig = { kubeconfig: string; expires_at: string };

/** A join token in a list response. The secret is never included. */
export type JoinTokenInfo = { id: string; description: string; expires_at?: string | null };

/** Signed record of a cluster's deletion. */
export type Receipt = {
  cluster: string;
  name: string;
  organization: string;
  deleted_at: string;
  resources: { kind: string; id: string; name?: string; provider?: string; created_at: string; deleted_at: string }[];
  signature: string;
};

export type JoinToken = {
  id?: string;
  token: string;
  command: string;
  expires_at?: string | null;
  description?: string | null;
};
