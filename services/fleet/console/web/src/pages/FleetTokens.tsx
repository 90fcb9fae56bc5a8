import { useState } from "react";
import * as calls from "../api/calls";
import type { EnrollmentToken, FleetRole } from "../api/types";
import { Badge, Button, Card, CopyBlock, Empty, Note, SelectField, Table, TextField } from "../ui/basics";
import { useNow } from "../ui/clock";
import { ConfirmDialog, FormDialog } from "../ui/overlays";
import { useShardOptions } from "./FleetShards";
import { joinCommand } from "./joinCommand";
import { Polled, refreshFleet } from "./Polled";

/** Managers need no token. */
const ROLES: readonly { value: FleetRole | "dedicated"; text: string }[] = [
  { value: "cell", text: "Cell" },
  { value: "dedicated", text: "Dedicated cell" },
  { value: "gateway", text: "Gateway" },
  { value: "provider", text: "Cloud provider" },
];

const HOUR = 3600;
const LIFETIMES = [
  { value: String(HOUR), text: "1 hour" },
  { value: String(24 * HOUR), text: "1 day" },
  { value: String(7 * 24 * HOUR), text: "7 days" },
];

/** Manages the tokens with which cells, gateways and cloud providers join the fleet. */
export function FleetTokens() {
  const [created, setCreated] = useState<EnrollmentToken>();
  const now = useNow();
  const shards = useShardOptions();
  const create = (
    <FormDialog
      title="Create an enrollment token"
      trigger={<Button icon="plus">Create token</Button>}
      submit="Create"
      onSubmit={async (form) => {
        const host = String(form.get("host")).trim();
        const shard = String(form.get("shard") ?? "default");
        const role = String(form.get("role")) as FleetRole | "dedicated";
        setCreated(
          await calls.createEnrollmentToken({
            ...(role === "dedicated" ? { role: "cell" as const, dedicated: true } : { role }),
            zone: String(form.get("zone")).trim(),
            ...(host && { host }),
            ...(shard !== "default" && { shard }),
            expires_in_seconds: Number(form.get("expires_in_seconds")),
          }),
        );
        await refreshFleet();
      }}
    >
      <SelectField label="Role" name="role" options={ROLES} autoFocus />
      <TextField label="Zone" name="zone" required maxLength={63} hint="The failure domain that the machine is in." />
      <TextField label="Host" name="host" maxLength={253} hint="Optional. By default, the member states its host when it joins." />
      {shards.length > 1 && <SelectField label="Shard" name="shard" options={shards} hint="Only for a cell. It cannot be changed later." />}
      <SelectField label="Expiration" name="expires_in_seconds" options={LIFETIMES} />
    </FormDialog>
  );
  return (
    <Card title="Enrollment tokens" actions={create}>
      {created && (
        <Note tone="good">
          <strong>Run this as root on the new {created.role}. It works once and will not be shown again.</strong>
          <CopyBlock secret label="the join command" text={joinCommand(created)} />
        </Note>
      )}
      <Polled label="enrollment tokens" load={calls.enrollmentTokens}>
        {(tokens) =>
          tokens.length === 0 ? (
            <Empty title="No enrollment tokens" />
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
                    <td>{new Date(expires_at).toLocaleString()}</td>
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
    </Card>
  );
}
