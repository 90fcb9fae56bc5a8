/** Shows the same information as `roadstead cluster usage`. */

import * as calls from "../../api/calls";
import type { ClusterUsage } from "../../api/types";
import { bytes } from "../../kube/format";
import { useIdentity } from "../../session";
import { Button, Card, Note, Table, TextField } from "../../ui/basics";
import { FormDialog } from "../../ui/overlays";
import { Polled, refreshFleet } from "../Polled";
import { useCluster } from "./context";

const count = (value: number) => value.toLocaleString();

export function Usage() {
  const { org, cluster, ownNamespaces } = useCluster();
  return (
    <Polled label="the usage" id={cluster.id} load={() => calls.usage(org, cluster.id)}>
      {(usage) => (
        <>
          {usage.missing_replicas > 0 && (
            <Note tone="bad">Replicas that did not respond: {usage.missing_replicas}. Their load is missing below.</Note>
          )}
          <Resources usage={usage} />
          <Clients usage={usage} title={ownNamespaces.length > 0 ? "Your clients" : "Clients"} />
          <Limits usage={usage} />
        </>
      )}
    </Polled>
  );
}

function Resources({ usage: { memory, storage, cpu_seconds } }: { usage: ClusterUsage }) {
  const { operator } = useIdentity();
  const rows = [
    ["Memory", memory.used_bytes, memory.budget_bytes, bytes],
    ["Storage", storage.used_bytes, storage.quota_bytes, bytes],
    ["Stored keys", storage.used_keys, storage.quota_keys, count],
  ] as const;
  return (
    <Card title="Usage" actions={operator && <SetMemoryBudget currentBytes={memory.budget_bytes} />}>
      <Table label="Usage" head={["Resource", "Used", "Limit"]}>
        {rows.map(([name, used, limit, format]) => (
          <tr key={name}>
            <th scope="row">{name}</th>
            <td>{format(used)}</td>
            <td>{limit == null ? "Unknown while hibernated" : format(limit)}</td>
          </tr>
        ))}
        <tr>
          <th scope="row">CPU time</th>
          <td>{cpu_seconds.toFixed(1)} s</td>
          <td>A fair share</td>
        </tr>
      </Table>
    </Card>
  );
}

function SetMemoryBudget({ currentBytes }: { currentBytes: number | null | undefined }) {
  const { org, cluster } = useCluster();
  return (
    <FormDialog
      title={`Set the memory budget of ${cluster.name}`}
      trigger={<Button>Set memory budget</Button>}
      submit="Set budget"
      onSubmit={async (form) => {
        await calls.setMemoryBudget(org, cluster.id, Number(form.get("quota_memory_mib")));
        await refreshFleet();
      }}
    >
      <TextField
        label="Budget in MiB"
        name="quota_memory_mib"
        type="number"
        min={0}
        required
        autoFocus
        defaultValue={currentBytes == null ? "" : Math.floor(currentBytes / 2 ** 20)}
        hint="At least 16, for each replica. 0 returns the cluster to the default. Lowering a budget deletes nothing."
      />
    </FormDialog>
  );
}

/** Anyone who can reach the cluster chooses these strings. Render them only as text. */
export function Clients({ usage: { clients, window_seconds }, title, max }: { usage: ClusterUsage; title: string; max?: number }) {
  if (clients.length === 0) {
    return (
      <Card title={title}>
        <p>No recent requests.</p>
      </Card>
    );
  }
  return (
    <Card title={title}>
      <p>The heaviest clients of the last {Math.max(1, Math.round(window_seconds / 60))} min.</p>
      <Table label="Clients" head={["User", "User agent", "Requests", "Rejected", "Time", "Sent", "Watches"]}>
        {clients.slice(0, max).map((client) => (
          <tr key={JSON.stringify([client.user, client.user_agent])}>
            <td className="long" title={client.user}>{client.user}</td>
            <td className="long" title={client.user_agent}>{client.user_agent || "–"}</td>
            <td>{count(client.requests)}</td>
            <td>{count(client.rejected_requests)}</td>
            <td>{count(client.duration_ms)} ms</td>
            <td>{bytes(client.response_bytes)}</td>
            <td>{count(client.open_watches)}</td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}

function Limits({ usage: { limits } }: { usage: ClusterUsage }) {
  return (
    <Card title="Fixed limits">
      <Table label="Fixed limits" head={["Limit", "Value"]}>
        {Object.entries(limits).map(([name, value]) => (
          <tr key={name}>
            <th scope="row">
              <code>{name}</code>
            </th>
            <td>{name.endsWith("_bytes") ? bytes(value) : count(value)}</td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}
