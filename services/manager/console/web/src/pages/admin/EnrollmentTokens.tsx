/** The tokens with which cells, gateways, edges and cloud providers join the fleet. */

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import * as calls from "../../api/calls";
import type { EnrollmentToken, FleetRole } from "../../api/types";
import { Badge, Button, Empty, SecretNote, Table } from "../../ui/basics";
import { useNow } from "../../ui/clock";
import { plainOptions } from "../../ui/controls";
import { EditDialog } from "../../ui/EditDialog";
import type { FieldSpec } from "../../ui/fields";
import { Heading } from "../../ui/layout";
import { ConfirmDialog } from "../../ui/overlays";
import { DAY, formatTime, HOUR } from "../../ui/units";
import { Polled, refreshFleet } from "../Polled";
import { joinCommand } from "./joinCommand";
import { useShardOptions } from "./Shards";

/** Managers need no token. */
const ROLES: readonly { value: FleetRole | "dedicated"; text: string }[] = [
  { value: "cell", text: "Cell" },
  { value: "dedicated", text: "Dedicated cell" },
  { value: "gateway", text: "Gateway" },
  { value: "edge", text: "Edge" },
  { value: "provider", text: "Cloud provider" },
];

type Draft = { role: FleetRole | "dedicated"; zone: string; host?: string; shard?: string; expires_in_seconds: number };

export default function EnrollmentTokens() {
  const [created, setCreated] = useState<EnrollmentToken>();
  const now = useNow();
  const shards = useShardOptions();
  const zones = plainOptions(
    (useQuery({ queryKey: ["fleet", "zones"], queryFn: calls.fleetStatus }).data?.members ?? [])
      .map(({ zone }) => zone)
      .filter(Boolean),
  );
  const isCell = ({ role }: Draft) => role === "cell" || role === "dedicated";
  const fields: FieldSpec[] = [
    { name: "role", label: "Role", type: "choice", options: ROLES, required: true },
    {
      name: "zone",
      label: "Zone",
      type: "search",
      options: zones,
      other: "A new zone",
      required: true,
      hint: "The failure domain that the machine is in.",
    },
    {
      name: "host",
      label: "Host",
      rules: { maxLength: 253 },
      hint: "Optional. By default, the member states its host when it joins.",
    },
    {
      name: "shard",
      label: "Shard",
      type: "choice",
      options: shards,
      default: "default",
      hint: "It cannot be changed later.",
      when: (draft) => shards.length > 1 && isCell(draft),
    },
    {
      name: "expires_in_seconds",
      label: "Expires after",
      type: "duration",
      presets: [HOUR, DAY, 7 * DAY],
      required: true,
    },
  ];
  const save = async (_: object, draft: Draft) => {
    const { role, shard, ...rest } = draft;
    const kind = role === "dedicated" ? { role: "cell" as const, dedicated: true } : { role };
    setCreated(await calls.createEnrollmentToken({ ...rest, ...kind, ...(shard && isCell(draft) && { shard }) }));
    await refreshFleet();
  };
  const trigger = (
    <Button variant="primary" icon="plus">
      Create token
    </Button>
  );
  const create = (
    <EditDialog<Draft>
      title="Create an enrollment token"
      trigger={trigger}
      submit="Create"
      fields={fields}
      object={{ role: "cell", zone: "", expires_in_seconds: HOUR }}
      onSave={save}
    />
  );
  return (
    <>
      <Heading title="Enrollment tokens" actions={create} />
      {created && (
        <SecretNote
          title={`Run this as root on the new ${created.role}. It works once.`}
          label="the join command"
          text={joinCommand(created)}
        />
      )}
      <Polled label="enrollment tokens" load={calls.enrollmentTokens}>
        {(tokens) =>
          tokens.length === 0 ? (
            <Empty title="No enrollment tokens">Every member but a manager needs one to join the fleet.</Empty>
          ) : (
            <Table label="Enrollment tokens" head={["ID", "Role", "Zone", "State", "Expires", ""]}>
              {tokens.map(({ id, role, dedicated, zone, shard, used, expires_at }) => {
                const state = used ? "used" : Date.parse(expires_at) <= now ? "expired" : "unused";
                return (
                  <tr key={id}>
                    <th scope="row">
                      <code>{id}</code>
                    </th>
                    <td>{dedicated ? "dedicated cell" : role}</td>
                    <td>{shard && shard !== "default" ? `${zone}, shard ${shard}` : zone}</td>
                    <td>
                      <Badge tone={state === "unused" ? "good" : "idle"}>{state}</Badge>
                    </td>
                    <td>{formatTime(expires_at)}</td>
                    <td className="row-actions">
                      <ConfirmDialog
                        title={`Delete the token for a ${role} in zone ${zone}?`}
                        trigger={
                          <Button variant="quiet" icon="trash" aria-label={`Delete the token ${id}`}>
                            Delete
                          </Button>
                        }
                        confirm="Delete"
                        onConfirm={async () => {
                          await calls.deleteEnrollmentToken(id);
                          if (created?.id === id) setCreated(undefined);
                          await refreshFleet();
                        }}
                      >
                        Its join command stops working. A member that has joined with it stays in the fleet.
                      </ConfirmDialog>
                    </td>
                  </tr>
                );
              })}
            </Table>
          )
        }
      </Polled>
    </>
  );
}
