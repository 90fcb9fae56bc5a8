/** The fleet's shards, and the moves of organizations between them. */

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import * as calls from "../../api/calls";
import { organizationsQuery } from "../../router";
import { Button, Note, Table } from "../../ui/basics";
import { plainOptions } from "../../ui/controls";
import { EditDialog } from "../../ui/EditDialog";
import { Heading } from "../../ui/layout";
import { Polled, refreshFleet } from "../Polled";

/** Returns the shards as the options of a select field, starting with `default`. It is empty until they are loaded. */
export function useShardOptions() {
  const shards = useQuery({ queryKey: ["fleet", "shard names"], queryFn: calls.shards }).data ?? [];
  const options = shards.map(({ name }) => ({ value: name, text: name }));
  return options.sort((a, b) => Number(b.value === "default") - Number(a.value === "default"));
}

export default function Shards() {
  const [moved, setMoved] = useState<string>();
  const shards = useShardOptions();
  const organizations = plainOptions((useQuery(organizationsQuery).data ?? []).map(({ name }) => name));
  const move = (
    <EditDialog
      title="Move an organization"
      trigger={<Button variant="primary">Move organization</Button>}
      submit="Move"
      fields={[
        {
          name: "organization",
          label: "Organization",
          type: "search",
          options: organizations,
          required: true,
          hint: "Its clusters keep serving while they move.",
        },
        { name: "shard", label: "Shard", type: "choice", options: shards, required: true },
      ]}
      object={{ organization: "", shard: "default" }}
      onSave={async (_, { organization, shard }) => {
        await calls.moveOrganization(organization, shard);
        setMoved(organization);
        await refreshFleet();
      }}
    />
  );
  return (
    <>
      <Heading title="Shards" actions={shards.length > 1 && move} />
      <p className="intro">
        A shard has its own cells and backups, so a tenant who breaks out of a cell reaches only that shard. To add one,
        name it in the managers' configuration, and enroll cells in it.
      </p>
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
    </>
  );
}

function MoveProgress({ organization }: { organization: string }) {
  return (
    <Polled label="the move" id={organization} load={() => calls.organizationShard(organization)}>
      {({ shard, remaining, clusters }) => {
        const stuck = clusters.find((cluster) => cluster.problem);
        return (
          <Note tone={stuck ? "bad" : "good"}>
            {remaining === 0
              ? `${organization} is in the shard ${shard}.`
              : `${organization} is moving to ${shard}. Clusters left: ${remaining}.`}
            {stuck && ` ${stuck.name}: ${stuck.problem}`}
          </Note>
        );
      }}
    </Polled>
  );
}
