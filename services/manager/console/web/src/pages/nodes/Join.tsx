/** Joins a machine that the user provides, and lists the join tokens, so that a leaked one can be revoked. */

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import * as calls from "../../api/calls";
import type { JoinToken, JoinTokenInfo } from "../../api/types";
import { Button, Card, CopyBlock, Form, Table } from "../../ui/basics";
import { useSubmit } from "../../ui/submit";
import { formatTime } from "../../ui/units";
import { statusQuery, useCluster } from "../cluster/context";
import { refreshResources, ResourceTable } from "../Resource";

export default function Join({ path }: { path: string }) {
  const { org, cluster } = useCluster();
  const [created, setCreated] = useState<JoinToken>();
  const form = useSubmit(async () => {
    setCreated(await calls.createJoinToken(org, cluster.id));
    await refreshResources();
  });
  const button = (
    <Button variant="primary" type="submit" busy={form.busy}>
      Show join command
    </Button>
  );
  return (
    <div className="settings">
      <Card title="Join a machine">
        <Form form={form} buttons={!created && button}>
          <p>
            Any Linux machine that can reach the gateway can be a node, even behind NAT. Run the join command on it as
            root.
          </p>
          {created && (
            <div>
              <CopyBlock secret label="the join command" text={created.install_command ?? created.command} />
              <p className="hint">
                {created.expires_at && `It is valid until ${formatTime(created.expires_at)}. `}The machine appears under
                Nodes once it has joined.
              </p>
            </div>
          )}
        </Form>
      </Card>
      <RejectedJoins path={path} />
      <ResourceTable<JoinTokenInfo>
        title="Join tokens"
        noun="join token"
        empty="Each join command has one."
        path={`${path}/join-tokens`}
        id={(token) => token.id}
        columns={[
          ["ID", (token) => <code>{token.id}</code>],
          ["Description", (token) => token.description],
          ["Expires", (token) => (token.expires_at ? formatTime(token.expires_at) : "Never")],
        ]}
        deletion="Machines can no longer join with this token. Existing nodes are not affected."
      />
    </div>
  );
}

function RejectedJoins({ path }: { path: string }) {
  const joins = useQuery(statusQuery(path)).data?.rejected_joins ?? [];
  if (joins.length === 0) return null;

  return (
    <Card
      title="Refused machines"
      description="In the last 24 hours, these machines tried to join with a token that is revoked, expired or mistyped. Run a new join command on them."
    >
      <Table label="Refused machines" head={["Address", "Token", "Last attempt"]}>
        {joins.map(({ address, token_id, time }) => (
          <tr key={`${address} ${token_id} ${time}`}>
            <th scope="row">{address}</th>
            <td>
              <code>{token_id}</code>
            </td>
            <td>{formatTime(time)}</td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}
