import { useQuery } from "@tanstack/react-query";
import { Link, useNavigate } from "@tanstack/react-router";
import { useState } from "react";
import * as calls from "../../api/calls";
import { ApiError, asApiError } from "../../api/http";
import type { JoinToken, Kubeconfig } from "../../api/types";
import { useCollection, useKube } from "../../kube/hooks";
import { nodeStatus, podStatus } from "../../kube/format";
import type { Node, Pod } from "../../kube/types";
import { liveOf } from "../../live";
import { queryClient } from "../../router";
import { usePermissions } from "../../session";
import {
  Age, Button, Card, CopyBlock, CopyButton, Definitions, download, ProblemNote, SelectField, TextField,
} from "../../ui/basics";
import { ConfirmDialog, FormDialog, showToast } from "../../ui/overlays";
import {
  ISOLATION_HINT, ISOLATION_OPTIONS, isolationOf, NETWORK_COMPONENTS, networkChanges, NetworkFields,
  PROTECTION_HINT, PROTECTION_OPTIONS, SLUG, SLUG_HINT,
} from "../NewCluster";
import { useCluster } from "./context";
import { labelChanges, parseLabels } from "./labels";

export function Overview() {
  const { org, cluster } = useCluster();
  const { admin, developer } = usePermissions(org);
  const { isolation = "shared", effective_isolation: effective = "shared" } = cluster;
  const custom = NETWORK_COMPONENTS.filter(({ field }) => cluster[field]).map(({ label }) => label);
  return (
    <div className="columns">
      <Card title="About" actions={developer && <Edit />}>
        <Definitions
          rows={[
            ["Kubernetes", cluster.kubernetes_version],
            ["Replicas", String(cluster.replicas)],
            ["IP families", cluster.dual_stack ? "IPv4 and IPv6" : "IPv4"],
            ["Pod range", cluster.pod_cidr ?? "10.244.0.0/16"],
            ["Service range", cluster.service_cidr ?? "10.96.0.0/16"],
            ["DNS domain", cluster.dns_domain ?? "cluster.local"],
            ["Token algorithm", cluster.token_algorithm ?? "ES256"],
            ["Custom components", custom.join(", ") || "None"],
            ["Isolation", isolation === effective ? isolation : `${effective} (requested: ${isolation})`],
            ["Deletion protection", cluster.deletion_protection ? "On" : "Off"],
            ["Activity", [cluster.activity, cluster.hibernation?.reason].filter(Boolean).join(": ")],
            ["Nodes", <NodeCount key="nodes" />],
            ["Pods", <PodCount key="pods" />],
            ["Created", <span key="age"><Age of={cluster.created_at} /> ago</span>],
            [cluster.endpoint ? "API server" : "TLS server name", <code key="name">{cluster.endpoint ?? cluster.server_name}</code>],
            ["ID", <code key="id">{cluster.id}</code>],
          ]}
        />
      </Card>
      <div>
        {developer ? (
          <>
            <KubeconfigCard />
            <JoinCard />
            {admin && <RepairCard />}
            <DeleteCard />
          </>
        ) : (
          <Card title="Access">
            <p>
              You have read-only access to this cluster. Kubeconfigs, join commands and changes require the developer
              role in {org}. Ask an admin if you need it.
            </p>
          </Card>
        )}
      </div>
    </div>
  );
}

function NodeCount() {
  const { org, cluster } = useCluster();
  const nodes = useCollection<Node>("/api/v1/nodes");
  if (nodes.phase === "loading" || nodes.phase === "failed") return nodes.error ? nodes.error.title : "…";
  const ready = nodes.items.filter((node) => nodeStatus(node).tone === "good").length;
  return (
    <Link to="/o/$org/clusters/$cluster/nodes" params={{ org, cluster: cluster.name }}>
      {nodes.items.length === 0 ? "none yet" : `${ready} of ${nodes.items.length} ready`}
    </Link>
  );
}

function PodCount() {
  const { org, cluster } = useCluster();
  const pods = useCollection<Pod>("/api/v1/pods");
  if (pods.phase === "loading" || pods.phase === "failed") return pods.error ? pods.error.title : "…";
  const running = pods.items.filter((pod) => podStatus(pod).tone === "good").length;
  const bad = pods.items.filter((pod) => podStatus(pod).tone === "bad").length;
  return (
    <Link to="/o/$org/clusters/$cluster/workloads" params={{ org, cluster: cluster.name }}>
      {pods.items.length === 0 ? "none yet" : `${running} running${bad > 0 ? `, ${bad} failing` : ""}`}
    </Link>
  );
}

/** Runs `create` on demand and keeps its result until the user leaves the page. */
function useCreated<T>(create: () => Promise<T>) {
  const [created, setCreated] = useState<T>();
  const [error, setError] = useState<ApiError>();
  const [busy, setBusy] = useState(false);
  const run = async (): Promise<T | undefined> => {
    setBusy(true);
    setError(undefined);
    try {
      const value = await create();
      setCreated(value);
      return value;
    } catch (thrown) {
      setError(asApiError(thrown));
      return undefined;
    } finally {
      setBusy(false);
    }
  };
  return { created, error, busy, run };
}

function KubeconfigCard() {
  const { org, cluster } = useCluster();
  const { created, error, busy, run } = useCreated<Kubeconfig>(() => calls.kubeconfig(org, cluster.id));
  const file = `${cluster.name}.kubeconfig`;
  return (
    <Card title="Connect with kubectl">
      <p>With the CLI, kubectl gets short-lived tokens and stores no secret:</p>
      <CopyBlock label="the CLI call" text={`roadstead cluster kubeconfig ${cluster.name} --org ${org} --merge`} />
      <p>Or create a kubeconfig with your personal client certificate. Protect it like a password.</p>
      {!created && (
        <Button variant="primary" busy={busy} disabled={cluster.state !== "ready"} onClick={() => void run()}>
          Create kubeconfig
        </Button>
      )}
      {created && (
        <>
          <div className="buttons">
            <Button variant="primary" icon="download" onClick={() => download(file, created.kubeconfig, "application/yaml")}>
              Download
            </Button>
            <CopyButton text={created.kubeconfig} label="kubeconfig">
              Copy kubeconfig
            </CopyButton>
          </div>
          <p className="hint">
            Valid until {new Date(created.expires_at).toLocaleString()}, or until you are removed from the organization or your role is reduced.
          </p>
          <p>Then run this in the download directory:</p>
          <CopyBlock label="the command" text={`export KUBECONFIG=$PWD/${file}\nkubectl get nodes`} />
        </>
      )}
      {error && <ProblemNote error={error} />}
    </Card>
  );
}

function JoinCard() {
  const { org, cluster } = useCluster();
  const { created, error, busy, run } = useCreated<JoinToken>(async () => {
    const token = await calls.createJoinToken(org, cluster.id);
    await queryClient.invalidateQueries({ queryKey: joinTokensKey(cluster.id) });
    return token;
  });
  return (
    <Card title="Join a machine">
      <p>Any Linux machine that can reach the gateway can be a node, even behind NAT. Run the join command on it as root.</p>
      {created ? (
        <>
          <CopyBlock secret label="the join command" text={created.install_command ?? created.command} />
          <p className="hint">
            {created.expires_at ? `Valid until ${new Date(created.expires_at).toLocaleString()}.` : "Valid for one day."} The
            machine appears under Nodes once it has joined.
          </p>
        </>
      ) : (
        <Button busy={busy} disabled={cluster.state !== "ready"} onClick={() => void run()}>
          Show join command
        </Button>
      )}
      {error && <ProblemNote error={error} />}
      <JoinTokens />
    </Card>
  );
}

function RepairCard() {
  const { org, cluster } = useCluster();
  const { created, error, busy, run } = useCreated(() => calls.repairAccess(org, cluster.id));
  return (
    <Card title="Repair access">
      <p>If kubeconfigs or joining machines are refused after a change to RBAC, restore the default roles and bindings.</p>
      <Button busy={busy} disabled={cluster.state !== "ready"} onClick={() => void run()}>
        Repair access
      </Button>
      {created && (
        <p className="hint" role="status">
          {created.restored.length === 0 ? "Nothing was missing." : `Restored ${created.restored.join(", ")}.`}
        </p>
      )}
      {error && <ProblemNote error={error} />}
    </Card>
  );
}

const joinTokensKey = (cluster: string) => ["join-tokens", cluster];

/** Lists the valid join tokens, so that a leaked one can be revoked. */
function JoinTokens() {
  const { org, cluster } = useCluster();
  const key = joinTokensKey(cluster.id);
  const tokens = useQuery({
    queryKey: key,
    queryFn: () => calls.joinTokens(org, cluster.id),
    enabled: cluster.state === "ready",
  });
  if (!tokens.data || tokens.data.length === 0) return null;
  return (
    <ul className="plain-list" aria-label="Join tokens">
      {tokens.data.map((token) => (
        <li key={token.id}>
          <span>
            <code>{token.id}</code>
            <span className="quiet-text">
              {token.description && ` ${token.description}`}
              {token.expires_at && `, until ${new Date(token.expires_at).toLocaleString()}`}
            </span>
          </span>
          <ConfirmDialog
            title={`Delete the join token ${token.id}?`}
            trigger={
              <Button variant="quiet" icon="trash" aria-label={`Delete the join token ${token.id}`}>
                Delete
              </Button>
            }
            confirm="Delete"
            onConfirm={async () => {
              await calls.deleteJoinToken(org, cluster.id, token.id);
              await queryClient.invalidateQueries({ queryKey: key });
            }}
          >
            Machines can no longer join with this token. Existing nodes are not affected.
          </ConfirmDialog>
        </li>
      ))}
    </ul>
  );
}

function Edit() {
  const { org, cluster } = useCluster();
  const navigate = useNavigate();
  return (
    <FormDialog
      title={`Edit ${cluster.name}`}
      trigger={<Button variant="quiet">Edit</Button>}
      submit="Save"
      onSubmit={async (form) => {
        const name = String(form.get("name")).trim();
        const labels = labelChanges(cluster.labels ?? {}, parseLabels(String(form.get("labels"))));
        const protect = form.get("deletion_protection") === "yes";
        const changed = await calls.changeCluster(org, cluster.id, {
          ...(name !== cluster.name && { name }),
          ...(Object.keys(labels).length > 0 && { labels }),
          ...(protect !== Boolean(cluster.deletion_protection) && { deletion_protection: protect }),
          ...(isolationOf(form) !== (cluster.isolation ?? "shared") && { isolation: isolationOf(form) }),
          ...networkChanges(form, cluster),
        });
        liveOf(org).put({ type: "cluster", value: changed });
        if (changed.name !== cluster.name) {
          showToast("Cluster renamed", "Existing kubeconfigs keep working.");
          await navigate({ to: "/o/$org/clusters/$cluster", params: { org, cluster: changed.name }, replace: true });
        }
      }}
    >
      <TextField
        label="Name"
        name="name"
        defaultValue={cluster.name}
        required
        autoFocus
        pattern={SLUG}
        maxLength={40}
        title={SLUG_HINT}
        hint="Existing kubeconfigs keep working."
      />
      <TextField
        label="Labels"
        name="labels"
        defaultValue={Object.entries(cluster.labels ?? {})
          .map(([key, value]) => `${key}=${value}`)
          .join(", ")}
        hint="Comma-separated. For example: team=payments, stage=test"
      />
      <NetworkFields current={cluster} />
      <SelectField
        label="Isolation"
        name="isolation"
        defaultValue={cluster.isolation ?? "shared"}
        options={ISOLATION_OPTIONS}
        hint={ISOLATION_HINT}
      />
      <SelectField
        label="Deletion protection"
        name="deletion_protection"
        defaultValue={cluster.deletion_protection ? "yes" : ""}
        options={PROTECTION_OPTIONS}
        hint={PROTECTION_HINT}
      />
    </FormDialog>
  );
}

function DeleteCard() {
  const { org, cluster } = useCluster();
  const kube = useKube();
  return (
    <Card title="Delete">
      <p>
        {cluster.deletion_protection
          ? "This cluster has deletion protection. An admin must turn it off before the cluster can be deleted."
          : "Stops the control plane, and deletes the machines of its node pools and its load balancers."}
      </p>
      <ConfirmDialog
        title={`Delete the cluster ${cluster.name}?`}
        trigger={
          <Button variant="danger" icon="trash" disabled={cluster.state === "deleting" || cluster.deletion_protection}>
            Delete cluster
          </Button>
        }
        confirm="Delete"
        typed={cluster.name}
        onConfirm={async () => {
          // Deletion closes the watches before the page sees the new state. Pause them to avoid failing retries.
          kube.pause();
          const operation = await calls.deleteCluster(org, cluster.id).catch((error: unknown) => {
            kube.resume();
            throw error;
          });
          const live = liveOf(org);
          if (operation) live.put({ type: "operation", value: operation });
          // The event stream may have removed the cluster before this response arrived.
          const current = live.snapshot().shown.clusters.get(cluster.id);
          if (current) live.put({ type: "cluster", value: { ...current, state: "deleting" } });
        }}
      >
        Node pool machines and load balancers are deleted now, with the data on the machines' disks. Machines that you
        joined yourself are not deleted, but no longer receive work. If the fleet has a retention period, you can
        recover the cluster's objects and secrets under “Deleted clusters” until it ends.
      </ConfirmDialog>
    </Card>
  );
}
