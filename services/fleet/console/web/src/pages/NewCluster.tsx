import { useQuery } from "@tanstack/react-query";
import { Link, useNavigate, useParams } from "@tanstack/react-router";
import * as calls from "../api/calls";
import type { Isolation } from "../api/types";
import { liveOf } from "../live";
import { usePermissions } from "../session";
import { Button, Form, SelectField, TextField } from "../ui/basics";
import { useSubmit } from "../ui/submit";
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

/** Returns only the settings that differ from `current`, because a manager of an earlier release refuses them. */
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

function Create({ org }: { org: string }) {
  const navigate = useNavigate();
  const versions = useQuery({ queryKey: ["versions"], queryFn: calls.versions });
  const form = useSubmit(async (data) => {
    const version = String(data.get("kubernetes_version") ?? "");
    const count = Number(data.get("replicas"));
    const [pods, services, domain] = ["pod_cidr", "service_cidr", "dns_domain"].map((name) => String(data.get(name) ?? "").trim());
    const cluster = await calls.createCluster(org, {
      name: String(data.get("name")).trim(),
      ...(version && { kubernetes_version: version }),
      ...(count > 0 && { replicas: count }),
      dual_stack: data.get("dual_stack") === "yes",
      ...networkChanges(data, {}),
      deletion_protection: data.get("deletion_protection") === "yes",
      // A manager of an earlier release refuses these fields.
      ...(pods && { pod_cidr: pods }),
      ...(services && { service_cidr: services }),
      ...(domain && { dns_domain: domain }),
      ...(data.get("token_algorithm") === "RS256" && { token_algorithm: "RS256" as const }),
      ...(isolationOf(data) === "dedicated" && { isolation: isolationOf(data) }),
    });
    liveOf(org).put({ type: "cluster", value: cluster });
    await navigate({ to: "/o/$org/clusters/$cluster", params: { org, cluster: cluster.name } });
  });
  const known = versions.data ?? [];
  return (
    <main id="content" className="narrow">
      <h1>Create a cluster</h1>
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
        <TextField
          label="Name"
          name="name"
          required
          autoFocus
          pattern={SLUG}
          maxLength={40}
          title={SLUG_HINT}
          hint={`${SLUG_HINT} It can be changed later.`}
        />
        <SelectField
          label="Kubernetes version"
          name="kubernetes_version"
          key={known.length}
          defaultValue={known.find((one) => one.default)?.version ?? ""}
          options={
            known.length > 0
              ? known.map((one) => ({
                  value: one.version,
                  text: one.default ? `${one.version} (recommended)` : one.version,
                }))
              : [{ value: "", text: "Recommended version" }]
          }
        />
        <SelectField
          label="Control plane replicas"
          name="replicas"
          defaultValue=""
          options={replicas}
          hint="Three replicas require a fleet with at least three hosts."
        />
        <SelectField
          label="IP families"
          name="dual_stack"
          options={families}
          hint="Applies to pods and Services. This cannot be changed later."
        />
        <SelectField
          label="Token algorithm"
          name="token_algorithm"
          options={tokenAlgorithms}
          hint="Signs service account tokens. Some external services accept only RS256. This cannot be changed later."
        />
        <TextField
          label="Pod range"
          name="pod_cidr"
          placeholder="10.244.0.0/16"
          hint="A /16 has room for 256 nodes, and a /14 for 1,024. This cannot be changed later."
        />
        <TextField label="Service range" name="service_cidr" placeholder="10.96.0.0/16" hint="This cannot be changed later." />
        <TextField label="DNS domain" name="dns_domain" placeholder="cluster.local" hint="This cannot be changed later." />
        <NetworkFields current={{}} />
        <SelectField label="Isolation" name="isolation" options={ISOLATION_OPTIONS} hint={ISOLATION_HINT} />
        <SelectField
          label="Deletion protection"
          name="deletion_protection"
          options={PROTECTION_OPTIONS}
          hint={PROTECTION_HINT}
        />
      </Form>
    </main>
  );
}
