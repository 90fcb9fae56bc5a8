import { useQuery } from "@tanstack/react-query";
import { Fragment } from "react";
import * as calls from "../../api/calls";
import type { Machine, MachineType, NodePool } from "../../api/types";
import { bytes } from "../../kube/format";
import { liveOf, poolsOf, useLive } from "../../live";
import { usePermissions } from "../../session";
import { Age, Badge, Button, Card, Empty, Note, SelectField, Table, TextField } from "../../ui/basics";
import { Heading } from "../../ui/layout";
import { ConfirmDialog, FormDialog } from "../../ui/overlays";
import { toneOf } from "../../ui/tone";
import { SLUG, SLUG_HINT } from "../NewCluster";
import { DrainEffects } from "../resources/Drain";
import { NodeList } from "../resources/NodeList";
import { useCluster } from "./context";
import { parseLabels } from "./labels";
import { isAutoscaled, type MachineAction, machineEffects, readiness } from "./pools";

const MAX_POOL = 1000;

export function Nodes() {
  const { org, cluster } = useCluster();
  const { developer } = usePermissions(org);
  const pools = poolsOf(useLive(org), cluster);
  return (
    <>
      <Heading title="Nodes" />
      <Card title="Node pools" actions={developer && <CreatePool />}>
        {pools.length === 0 ? (
          <Empty title="No node pools">
            <p>
              A node pool is a group of cloud machines that are created, joined and replaced automatically. To add your
              own machine, use the join command on the Overview page.
            </p>
          </Empty>
        ) : (
          <Table label="Node pools" head={["Name", "State", "Machines", "Type", "Age", ...(developer ? [""] : [])]}>
            {pools.map((pool) => (
              <PoolRows key={pool.id} pool={pool} developer={developer} />
            ))}
          </Table>
        )}
      </Card>
      <NodeList />
    </>
  );
}

function PoolRows({ pool, developer }: { pool: NodePool; developer: boolean }) {
  const machines = pool.machines ?? [];
  return (
    <Fragment>
      <tr>
        <th scope="row">{pool.name}</th>
        <td>
          <Badge tone={toneOf(pool.state)} detail={pool.message ?? undefined}>
            {pool.state}
          </Badge>
          {pool.message && <div className="hint">{pool.message}</div>}
        </td>
        <td>{readiness(pool)}</td>
        <td>
          {pool.machine_type || "default"}
          {pool.provider && <span className="quiet-text"> on {pool.provider}</span>}
        </td>
        <td>
          <Age of={pool.created_at} />
        </td>
        {developer && (
          <td className="row-actions">
            {!isAutoscaled(pool) && <ResizePool pool={pool} />}
            <DeletePool pool={pool} />
          </td>
        )}
      </tr>
      {machines.map((machine) => (
        <tr key={machine.name} className="sub-row">
          <td>{machine.name}</td>
          <td>
            <Badge tone={toneOf(machine.state)} detail={machine.message ?? undefined}>
              {machine.state}
            </Badge>
            {machine.message && <div className="hint">{machine.message}</div>}
          </td>
          <td colSpan={3}>{machine.address ?? ""}</td>
          {developer && (
            <td className="row-actions">
              {MACHINE_ACTIONS.map((entry) => (
                <MachineButton key={entry.action} pool={pool} machine={machine} {...entry} />
              ))}
            </td>
          )}
        </tr>
      ))}
    </Fragment>
  );
}

const MACHINE_ACTIONS = [
  { action: "reboot", label: "Reboot" },
  { action: "replace", label: "Replace" },
  { action: "remove", label: "Remove" },
] as const;

function MachineButton({ pool, machine, action, label }: { pool: NodePool; machine: Machine; action: MachineAction; label: string }) {
  const { org, cluster } = useCluster();
  const isRunning = machine.state === "joined" || machine.state === "running";
  const disabled = pool.state === "deleting" || machine.state === "deleting" || (action === "reboot" && !isRunning);
  const timeout = pool.config?.drain_timeout_seconds;
  return (
    <ConfirmDialog
      title={`${label} the machine ${machine.name}?`}
      trigger={
        <Button variant="quiet" disabled={disabled} aria-label={`${label} ${machine.name}`}>
          {label}
        </Button>
      }
      confirm={label}
      onConfirm={async () => {
        const operation = await calls.actOnMachine(org, cluster.id, pool.id, machine.name, action);
        liveOf(org).put({ type: "operation", value: operation });
      }}
    >
      <div className="stack">
        <p>{machineEffects(pool, machine.name, action)}</p>
        <DrainEffects node={machine.name} stopsAllPods />
        {typeof timeout === "number" && <p>Disruption budgets hold for at most {timeout} s.</p>}
        {action !== "reboot" && <Note tone="busy">The machine's disk and its local volumes are deleted. Cloud volumes are kept.</Note>}
      </div>
    </ConfirmDialog>
  );
}

function CreatePool() {
  const { org, cluster } = useCluster();
  const types = useQuery({ queryKey: ["machine-types"], queryFn: calls.machineTypes });
  const known = types.data ?? [];
  return (
    <FormDialog
      title="Create a node pool"
      trigger={<Button icon="plus">Create node pool</Button>}
      submit="Create"
      onSubmit={async (form) => {
        const type = String(form.get("machine_type"));
        const labels = parseLabels(String(form.get("labels")));
        const pool = await calls.createNodePool(org, cluster.id, {
          name: String(form.get("name")).trim(),
          size: Number(form.get("size")),
          ...(type && { machine_type: type }),
          ...(Object.keys(labels).length > 0 && { labels }),
        });
        liveOf(org).put({ type: "nodepool", value: pool });
      }}
    >
      <TextField label="Name" name="name" required autoFocus pattern={SLUG} maxLength={40} title={SLUG_HINT} defaultValue="workers" />
      <TextField label="Machines" name="size" type="number" min={0} max={MAX_POOL} required defaultValue={2} />
      <SelectField
        label="Machine type"
        name="machine_type"
        key={known.length}
        defaultValue={known.find((one) => one.default)?.name ?? ""}
        options={
          known.length > 0
            ? known.map((one) => ({ value: one.name, text: typeText(one) }))
            : [{ value: "", text: "Default" }]
        }
      />
      <TextField label="Node labels" name="labels" hint="Optional. For example: tier=front, disk=ssd" />
    </FormDialog>
  );
}

function typeText(type: MachineType): string {
  return `${type.name} (${type.cpu_millis / 1000} CPU, ${bytes(type.memory_bytes)})`;
}

function ResizePool({ pool }: { pool: NodePool }) {
  const { org, cluster } = useCluster();
  return (
    <FormDialog
      title={`Resize ${pool.name}`}
      trigger={
        <Button variant="quiet" icon="resize" disabled={pool.state === "deleting"} aria-label={`Resize ${pool.name}`}>
          Resize
        </Button>
      }
      submit="Resize"
      onSubmit={async (form) => {
        const size = Number(form.get("size"));
        const changed = await calls.resizeNodePool(org, cluster.id, pool.id, size);
        liveOf(org).put({ type: "nodepool", value: changed });
      }}
    >
      <TextField
        label="Machines"
        name="size"
        type="number"
        min={0}
        max={MAX_POOL}
        required
        autoFocus
        defaultValue={pool.size}
        hint="When scaling down, the machines whose loss disrupts the least are drained and then deleted."
      />
    </FormDialog>
  );
}

function DeletePool({ pool }: { pool: NodePool }) {
  const { org, cluster } = useCluster();
  return (
    <ConfirmDialog
      title={`Delete the node pool ${pool.name}?`}
      trigger={
        <Button variant="quiet" icon="trash" disabled={pool.state === "deleting"} aria-label={`Delete ${pool.name}`}>
          Delete
        </Button>
      }
      confirm="Delete"
      onConfirm={async () => {
        const operation = await calls.deleteNodePool(org, cluster.id, pool.id);
        if (operation) liveOf(org).put({ type: "operation", value: operation });
      }}
    >
      The pool's machines are drained and deleted. Pods that do not fit on other nodes stay pending.
    </ConfirmDialog>
  );
}
