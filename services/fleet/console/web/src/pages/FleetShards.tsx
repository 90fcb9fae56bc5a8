import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import * as calls from "../api/calls";
import { Button, Card, Note, SelectField, Table, TextField } from "../ui/basics";
import { FormDialog } from "../ui/overlays";
import { Polled, refreshFleet } from "./Polled";

/** Returns the shards as the options of a select field, starting with `default`. It is empty until they are loaded. */
export function useShardOptions() {
  const shards = useQuery({ queryKey: ["fleet", "shard names"], queryFn: calls.shards }).data ?? [];
  const options = shards.map(({ name }) => ({ value: name, text: name }));
  return options.sort((a, b) => Number(b.value === "default") - Number(a.value === "default"));
}

/** Lists the shards, and moves organizations between them. A fleet with one shard shows nothing. */
export function FleetShards() {
  const [moved, setMoved] = useState<string>();
  const shards = useShardOptions();
  if (shards.length < 2) return null;
  const move = (
    <FormDialog
      title="Move an organization"
      trigger={<Button>Move organization</Button>}
      submit="Move"
      onSubmit={async (form) => {
        const organization = String(form.get("organization")).trim();
        await calls.moveOrganization(organization, String(form.get("shard")));
        setMoved(organization);
        await refreshFleet();
      }}
    >
      <TextField label="Organization" name="organization" required autoFocus hint="Its clusters keep serving while they move." />
      <SelectField label="Shard" name="shard" options={shards} />
    </FormDialog>
  );
  return (
    <Card title="Shards" actions={move}>
      {moved && <MoveProgress organization={moved} />}
      <Polled label="shards" load={calls.shards}>
        {(current) => (
          <Table label="Shards" head={["Name", "Cells", "Organizations", "Clusters", "Arriving clusters"]}>
            {current.map((shard) => (
              <tr key={shard.name}>
                <th scope="row">{shard.configured ? shard.name : `${shard.name} (not configured)`}</th>
                <td>{shard.cells}</td>
                <td>{shard.organizations}</td>
                <td>{shard.clusters}</td>
                <td>{shard.arriving_clusters}</td>
              </tr>
            ))}
          </Table>
        )}
      </Polled>
    </Card>
  );
}

function MoveProgress({ organization }: { organization: string }) {
  return (
    <Polled label="the move" id={organization} load={() => calls.organizationShard(organization)}>
      {({ shard, remaining, clusters }) => {
        const stuck = clusters.find((cluster) => cluster.problem);
        return (
          <Note tone={stuck ? "bad" : "good"}>
            {remaining === 0 ? `${organization} is in the shard ${shard}.` : `${organization} is moving to ${shard}. Clusters left: ${remaining}.`}
            {stuck && ` ${stuck.name}: ${stuck.problem}`}
          </Note>
        );
      }}
    </Polled>
  );
}
