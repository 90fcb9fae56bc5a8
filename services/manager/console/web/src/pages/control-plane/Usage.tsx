/** Shows the same information as `roadstead cluster usage`. */

import * as calls from "../../api/calls";
import type { ClusterUsage } from "../../api/types";
import { bytes } from "../../kube/format";
import { useRights } from "../../rights";
import { Button, Card, Definitions, Note, Table } from "../../ui/basics";
import { EditDialog } from "../../ui/EditDialog";
import type { FieldSpec } from "../../ui/fields";
import { Heading, Meter, Stat } from "../../ui/layout";
import { Chart } from "../../ui/lazy";
import { capitalized, compact, formatDuration } from "../../ui/units";
import { useCluster } from "../cluster/context";
import { useIncidents } from "../Incidents";
import { Polled, refreshFleet } from "../Polled";
import { everyMinute, type Minute, percentile } from "./series";

const count = (value: number) => value.toLocaleString();
const latency = (ms: number) => (ms < 1000 ? `${compact(ms)} ms` : `${compact(ms / 1000)} s`);

export default function Usage() {
  const { org, cluster, ownNamespaces } = useCluster();
  const { can } = useRights();
  return (
    <Polled label="the usage" id={cluster.id} load={() => calls.usage(org, cluster.id)}>
      {(usage) => (
        <>
          <Heading
            title="Usage"
            actions={can("update_storage") && <SetMemoryBudget currentBytes={usage.memory.budget_bytes} />}
          />
          {usage.missing_replicas > 0 && (
            <Note tone="bad">
              Replicas that did not respond: {usage.missing_replicas}. Their load is missing below.
            </Note>
          )}
          <Totals usage={usage} />
          {usage.memory.budget_bytes != null && <ApiCharts usage={usage} />}
          <Clients usage={usage} title={ownNamespaces.length > 0 ? "Your API clients" : "API clients"} />
          <Limits usage={usage} />
        </>
      )}
    </Polled>
  );
}

function Totals({ usage: { storage, memory, cpu_seconds } }: { usage: ClusterUsage }) {
  const stat = (label: string, used: number, limit: number | null | undefined, format: (value: number) => string) => (
    <Stat label={label} value={format(used)}>
      {limit == null ? "The limit is unknown while hibernated." : `of ${format(limit)}`}
      {limit != null && <Meter label={`${label} in use`} used={used} limit={limit} />}
    </Stat>
  );
  return (
    <div className="stats">
      {stat("Objects", storage.used_keys, storage.quota_keys, count)}
      {stat("Storage", storage.used_bytes, storage.quota_bytes, bytes)}
      {stat("Memory", memory.used_bytes, memory.budget_bytes, bytes)}
      <Stat label="Busy time" value={`${cpu_seconds.toFixed(1)} s`}>
        The time spent on its work, including waits for a CPU.
      </Stat>
    </div>
  );
}

function ApiCharts({ usage }: { usage: ClusterUsage }) {
  const { org, cluster } = useCluster();
  const incidents = useIncidents(`${calls.cluster(org, cluster.id)}/incidents`).data?.items ?? [];
  // The replicas go on counting while only the managers are down.
  const outages = incidents.filter(({ cause }) => cause !== "ManagersDown");
  const minutes = everyMinute(usage, Date.now(), outages);
  const times = minutes.map(({ time }) => time);
  const perMinute = (label: string, value: (load: Minute) => number) => ({
    label,
    values: minutes.map(({ load, isGap }) => (load ? value(load) : isGap ? null : 0)),
  });
  const slowest = (label: string, share: number) => ({
    label,
    values: minutes.map(({ load }) => percentile(load?.latency_buckets ?? [], share)),
  });
  const stored = (label: string, key: "used_bytes" | "used_keys") => ({
    label,
    values: minutes.map((minute) => minute.stored?.[key] ?? null),
  });
  const quota = { label: "Quota", dashed: true, values: times.map(() => usage.storage.quota_bytes ?? null) };
  const errors = [
    perMinute("Client (4xx)", (load) => load.client_errors),
    perMinute("Server (5xx)", (load) => load.server_errors),
    perMinute("Throttled", (load) => load.rejected_requests),
  ];
  return (
    <>
      <div className="grid">
        <Chart
          title="Requests per minute"
          times={times}
          format={compact}
          series={[perMinute("Requests", (load) => load.requests)]}
        />
        <Chart
          title="Latency"
          times={times}
          format={latency}
          series={[slowest("Median", 0.5), slowest("99th percentile", 0.99)]}
        />
        <Chart title="Errors per minute" times={times} format={compact} series={errors} />
      </div>
      <div className="grid">
        <Chart title="Stored objects" times={times} format={compact} series={[stored("Objects", "used_keys")]} />
        <Chart
          title="Storage against quota"
          times={times}
          format={bytes}
          series={[stored("Used", "used_bytes"), quota]}
        />
      </div>
    </>
  );
}

const budgetField: FieldSpec = {
  name: "quota_memory_mib",
  label: "Budget",
  type: "number",
  unit: "MiB",
  min: 16,
  empty: "The default",
  hint: "For each replica. Lowering a budget deletes nothing.",
};

function SetMemoryBudget({ currentBytes }: { currentBytes: number | null | undefined }) {
  const { org, cluster } = useCluster();
  return (
    <EditDialog
      title={`Set the memory budget of ${cluster.name}`}
      trigger={<Button>Set memory budget</Button>}
      submit="Set budget"
      fields={[budgetField]}
      object={{ quota_memory_mib: currentBytes && Math.floor(currentBytes / 2 ** 20) }}
      onSave={async (_, { quota_memory_mib: mib }) => {
        await calls.setMemoryBudget(org, cluster.id, mib ?? 0);
        await refreshFleet();
      }}
    />
  );
}

/** Anyone who can reach the cluster chooses these strings. Render them only as text. */
function Clients({ usage: { clients, window_seconds }, title }: { usage: ClusterUsage; title: string }) {
  if (clients.length === 0) {
    return (
      <Card title={title}>
        <p>No recent requests.</p>
      </Card>
    );
  }
  return (
    <Card
      title={title}
      description={`The heaviest of the last ${window_seconds < 90 ? "minute" : formatDuration(60 * Math.round(window_seconds / 60))}.`}
    >
      <Table label="Clients" head={["User", "Requests", "Rejected", "Time", "Sent", "Watches"]}>
        {clients.map((client) => (
          <tr key={JSON.stringify([client.user, client.user_agent])}>
            <td className="wrap">
              {client.user}
              <div className="hint">{client.user_agent}</div>
            </td>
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
  const row = ([name, value]: [string, number]) => {
    const text = name.endsWith("_bytes")
      ? bytes(value)
      : name.endsWith("_seconds")
        ? formatDuration(value)
        : count(value);
    return [
      capitalized(
        name
          .replace(/_(bytes|seconds)$/, "")
          .replace(/^max_/, "")
          .replaceAll("_", " "),
      ),
      text,
    ] as const;
  };
  return (
    <Card title="Fixed limits" description="These are the same for every cluster.">
      <Definitions inline rows={Object.entries(limits).map(row)} />
    </Card>
  );
}
