/** The wizard that creates a cluster with its first node pool, and the fields that other forms share with it. */

import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { Link, useNavigate, useParams } from "@tanstack/react-router";
import { useState } from "react";
import * as calls from "../api/calls";
import { ApiError, asApiError, request, sleep } from "../api/http";
import type { Cluster, CostEstimate, CreateNodePool, Isolation } from "../api/types";
import { bytes } from "../kube/format";
import { liveOf } from "../live";
import { usePermissions } from "../session";
import { Button, Card, CopyBlock, Definitions, Form, SelectField, TextField } from "../ui/basics";
import { Loaded, Segmented } from "../ui/layout";
import { showErrorToast } from "../ui/overlays";
import { useSubmit } from "../ui/submit";
import { parseLabels } from "./cluster/labels";
import "./clusters.css";
import { cliEquivalent, type ClusterDraft, terraformEquivalent } from "./equivalents";
import { NotAllowed } from "./Failed";

/** Pattern for resource names. Must match the server's validation. */
export const SLUG = "[a-z]([a-z0-9\\-]{0,38}[a-z0-9])?";
export const SLUG_HINT = "Up to 40 lowercase letters, digits and hyphens, starting with a letter.";

const replicas = [
  { value: "", text: "Default: 3 if the fleet allows it" },
  { value: "1", text: "1: for testing" },
  { value: "3", text: "3: tolerates one machine failure" },
  { value: "5", text: "5: tolerates two machine failures" },
];

const families = [
  { value: "", text: "IPv4" },
  { value: "yes", text: "IPv4 and IPv6" },
];

const tokenAlgorithms = [
  { value: "", text: "ES256" },
  { value: "RS256", text: "RS256" },
];

export const PROTECTION_OPTIONS = [
  { value: "", text: "Off" },
  { value: "yes", text: "On" },
];
export const PROTECTION_HINT = "A protected cluster cannot be deleted. Only an admin can turn the protection off.";

export const ISOLATION_OPTIONS = [
  { value: "shared", text: "Shared" },
  { value: "dedicated", text: "Dedicated" },
];
export const ISOLATION_HINT = "With dedicated isolation, each replica has a process of its own. A change causes no downtime.";
export const isolationOf = (form: FormData): Isolation => (form.get("isolation") === "dedicated" ? "dedicated" : "shared");

export const NETWORK_COMPONENTS = [
  {
    field: "custom_pod_network",
    label: "Pod network",
    hint: "With a custom one, nodes are not ready until you install a CNI plug-in. Recreate all pods after a change.",
  },
  { field: "custom_service_proxy", label: "Service proxy", hint: "With a custom one, Services need kube-proxy or a replacement." },
  { field: "custom_dns", label: "DNS server", hint: "With a custom one, pods need your own server at 10.96.0.10." },
] as const;
type NetworkSettings = Partial<Record<(typeof NETWORK_COMPONENTS)[number]["field"], boolean>>;

const implementations = [
  { value: "", text: "Built-in" },
  { value: "yes", text: "Custom" },
];

export function NetworkFields({ current }: { current: NetworkSettings }) {
  return (
    <>
      {NETWORK_COMPONENTS.map(({ field, label, hint }) => (
        <SelectField
          key={field}
          label={label}
          name={field}
          defaultValue={current[field] ? "yes" : ""}
          options={implementations}
          hint={hint}
        />
      ))}
    </>
  );
}

/** Returns only the settings that differ from `current`. */
export function networkChanges(form: FormData, current: NetworkSettings): NetworkSettings {
  const changes: NetworkSettings = {};
  for (const { field } of NETWORK_COMPONENTS) {
    const custom = form.get(field) === "yes";
    if (custom !== Boolean(current[field])) changes[field] = custom;
  }
  return changes;
}

export function NewCluster() {
  const { org } = useParams({ from: "/app/o/$org/clusters/new" });
  return usePermissions(org).developer ? <Create org={org} /> : <NotAllowed requiredRole="developer" />;
}

const MAX_POOL_SIZE = 1000;
/** A cluster that takes longer to start waits for something, such as a dedicated cell. */
const READY_TIMEOUT_MS = 30_000;

const nodeChoices = [
  { value: "", text: "Add them later, or join my own machines" },
  { value: "yes", text: "Create a node pool" },
];

/** Leaves out every default, so that the equivalents are short. */
function draftOf(form: FormData): ClusterDraft {
  const text = (name: string) => String(form.get(name) ?? "").trim();
  const texts = ["kubernetes_version", "token_algorithm", "pod_cidr", "service_cidr", "dns_domain"].filter(text).map((name) => [name, text(name)]);
  const switches = ["dual_stack", "deletion_protection"].filter(text).map((name) => [name, true]);
  const labels = parseLabels(text("labels"));
  return {
    cluster: {
      name: text("name"),
      ...(text("replicas") && { replicas: Number(text("replicas")) }),
      ...Object.fromEntries([...texts, ...switches]),
      ...networkChanges(form, {}),
      ...(isolationOf(form) === "dedicated" && { isolation: "dedicated" }),
      ...(Object.keys(labels).length > 0 && { labels }),
    },
    pool: text("with_pool")
      ? { name: text("pool_name") || "workers", size: Number(form.get("size") ?? 2), ...(text("machine_type") && { machine_type: text("machine_type") }) }
      : undefined,
  };
}

async function createFirstPool(org: string, created: Cluster, pool: CreateNodePool): Promise<void> {
  const deadline = Date.now() + READY_TIMEOUT_MS;
  for (let cluster = created; cluster.state === "creating" && Date.now() < deadline; ) {
    await sleep(500);
    cluster = await request<Cluster>(calls.cluster(org, created.id));
  }
  liveOf(org).put({ type: "nodepool", value: await calls.createNodePool(org, created.id, pool) });
}

function Create({ org }: { org: string }) {
  const navigate = useNavigate();
  const versions = useQuery({ queryKey: ["versions"], queryFn: calls.versions }).data ?? [];
  const [draft, setDraft] = useState(() => draftOf(new FormData()));
  const form = useSubmit(async (data) => {
    const { cluster: desired, pool } = draftOf(data);
    const cluster = await calls.createCluster(org, desired);
    liveOf(org).put({ type: "cluster", value: cluster });
    // The cluster exists now. Staying on the form after a failure would invite the user to create it again.
    if (pool) {
      await createFirstPool(org, cluster, pool).catch((thrown: unknown) => {
        const { status, detail } = asApiError(thrown);
        showErrorToast(new ApiError(status, "The cluster was created without its node pool", `Add one under Nodes. The reason: ${detail}`));
      });
    }
    await navigate({ to: "/o/$org/clusters/$cluster", params: { org, cluster: cluster.name } });
  });
  const recommended = versions.find((one) => one.default)?.version;
  return (
    <main id="content">
      <h1>Create a cluster</h1>
      <div className="columns wizard">
        <div onChange={(event) => setDraft(draftOf(new FormData(event.currentTarget.querySelector("form") ?? undefined)))}>
          <Form
            form={form}
            className="card"
            buttons={
              <div className="form-buttons">
                <Button variant="primary" type="submit" busy={form.busy}>
                  Create
                </Button>
                <Link to="/o/$org/clusters" params={{ org }} className="button">
                  Cancel
                </Link>
              </div>
            }
          >
            <h2>1. Cluster</h2>
            <TextField label="Name" name="name" required autoFocus pattern={SLUG} maxLength={40} title={SLUG_HINT} hint={`${SLUG_HINT} It can be changed later.`} />
            <SelectField
              label="Kubernetes version"
              name="kubernetes_version"
              options={[{ value: "", text: recommended ? `Recommended: ${recommended}` : "Recommended" }, ...versions.map(({ version }) => ({ value: version, text: version }))]}
            />
            <SelectField label="Control plane replicas" name="replicas" options={replicas} hint="Three replicas require a fleet with at least three hosts." />
            <TextField label="Labels" name="labels" hint="Optional. For example: team=payments, stage=test" />
            <h2>2. First node pool</h2>
            <SelectField label="Nodes" name="with_pool" options={nodeChoices} hint="Apps need at least one node. A pool's machines are created and replaced for you." />
            {draft.pool && <PoolFields />}
            <details>
              <summary>3. Advanced</summary>
              <div className="stack">
                <AdvancedFields />
              </div>
            </details>
          </Form>
        </div>
        <div className="wizard-summary">
          <Price org={org} pool={draft.pool} />
          <Equivalents org={org} draft={draft} />
        </div>
      </div>
    </main>
  );
}

function PoolFields() {
  const types = useQuery({ queryKey: ["machine-types"], queryFn: calls.machineTypes }).data ?? [];
  const options = types.map(({ name, cpu_millis, memory_bytes }) => ({ value: name, text: `${name} (${cpu_millis / 1000} CPU, ${bytes(memory_bytes)})` }));
  const usual = types.find((one) => one.default)?.name;
  return (
    <>
      <TextField label="Pool name" name="pool_name" required pattern={SLUG} maxLength={40} title={SLUG_HINT} defaultValue="workers" />
      <TextField label="Machines" name="size" type="number" min={0} max={MAX_POOL_SIZE} required defaultValue={2} />
      <SelectField label="Machine type" name="machine_type" options={[{ value: "", text: usual ? `Default: ${usual}` : "Default" }, ...options]} />
    </>
  );
}

function AdvancedFields() {
  return (
    <>
      <SelectField label="IP families" name="dual_stack" options={families} hint="Applies to pods and Services. This cannot be changed later." />
      <SelectField
        label="Token algorithm"
        name="token_algorithm"
        options={tokenAlgorithms}
        hint="Signs service account tokens. Some external services accept only RS256. This cannot be changed later."
      />
      <TextField label="Pod range" name="pod_cidr" placeholder="10.244.0.0/16" hint="A /16 has room for 256 nodes, and a /14 for 1,024. This cannot be changed later." />
      <TextField label="Service range" name="service_cidr" placeholder="10.96.0.0/16" hint="This cannot be changed later." />
      <TextField label="DNS domain" name="dns_domain" placeholder="cluster.local" hint="This cannot be changed later." />
      <NetworkFields current={{}} />
      <SelectField label="Isolation" name="isolation" options={ISOLATION_OPTIONS} hint={ISOLATION_HINT} />
      <SelectField label="Deletion protection" name="deletion_protection" options={PROTECTION_OPTIONS} hint={PROTECTION_HINT} />
    </>
  );
}

function Price({ org, pool }: { org: string; pool: CreateNodePool | undefined }) {
  const size = Math.min(MAX_POOL_SIZE, Math.max(0, Math.floor(pool?.size ?? 0)));
  const body = { node_pools: [{ size, machine_type: pool?.machine_type ?? "" }] };
  const query = useQuery({
    queryKey: ["estimate", org, body],
    queryFn: () => request<CostEstimate>(`${calls.org(org)}/estimates`, { method: "POST", body }),
    placeholderData: keepPreviousData,
    refetchOnWindowFocus: false,
  });
  return (
    <Card title="Price">
      <Loaded query={query} label="the price">
        {({ currency, lines, total }) => {
          const money = (amount: number) => `${amount.toFixed(2)} ${currency}`;
          return (
            <>
              <div className="stat-value" role="status">
                {money(total)} a month
              </div>
              <Definitions rows={lines.map(({ meter, amount }) => [meter === "machine_seconds" ? "Node pool" : "Control plane", money(amount)])} />
              <p className="hint">For 730 active hours at the current prices, without load balancers, volumes and backups.</p>
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}

function Equivalents({ org, draft }: { org: string; draft: ClusterDraft }) {
  const [tool, setTool] = useState("CLI");
  const named = { ...draft, cluster: { ...draft.cluster, name: draft.cluster.name || "my-cluster" } };
  return (
    <Card title="The same as code" actions={<Segmented label="Tool" options={["CLI", "Terraform"]} value={tool} onChange={setTool} />}>
      {tool === "CLI" ? <CopyBlock label="the CLI commands" text={cliEquivalent(org, named)} /> : <CopyBlock label="the Terraform configuration" text={terraformEquivalent(org, named)} />}
    </Card>
  );
}
