/** The cluster's cloud volumes and snapshots as the fleet has recorded them, with the handover of a volume. */

import { useQuery } from "@tanstack/react-query";
import * as calls from "../../api/calls";
import { asApiError, request } from "../../api/http";
import type { ClusterVolume } from "../../api/types";
import { bytes } from "../../kube/format";
import { useRights } from "../../rights";
import { Button, Card, ProblemNote, Table } from "../../ui/basics";
import { ConfirmDialog, showToast } from "../../ui/overlays";
import { formatTime } from "../../ui/units";
import { useCluster } from "../cluster/context";

const inWords = (name: string) => name.replaceAll("_", " ");

function kindOf({ kind, reason, source_volume }: ClusterVolume): string {
  return [kind, source_volume && `of ${source_volume}`, reason && `(${inWords(reason)})`].filter(Boolean).join(" ");
}

function setOf({ set, consistency }: ClusterVolume): string {
  return [set, consistency && inWords(consistency)].filter(Boolean).join(": ");
}

/** Shows nothing if there are none, or if the user is not an admin of the whole cluster. */
export function CloudVolumes() {
  const { org, cluster } = useCluster();
  const { can } = useRights();
  const path = `${calls.cluster(org, cluster.id)}/volumes`;
  const volumes = useQuery({
    queryKey: ["resource", path],
    queryFn: ({ signal }) => calls.all<ClusterVolume>(path, signal),
    enabled: can("list_cluster_volumes"),
    staleTime: 0,
    refetchInterval: 10_000,
  });
  if (volumes.error) return <ProblemNote error={asApiError(volumes.error)} />;
  if (!volumes.data?.length) return null;

  const post = async ({ id }: ClusterVolume, action: string, done: string) => {
    await request<void>(`${path}/${encodeURIComponent(id)}/${action}`, { method: "POST" });
    showToast(done);
    await volumes.refetch();
  };
  const restOfSet = (id: string, set: ClusterVolume["set"]) => {
    const others = volumes.data?.filter((other) => set && other.set === set && other.id !== id && !other.retain) ?? [];
    const claims = others.map((other) => other.claim).join(", ");
    return claims && ` The snapshots of ${claims} are in the same set, and are deleted too.`;
  };
  // Other snapshots are deleted with their VolumeSnapshot, or when their fork has the data.
  const deletion = ({ id, reason, claim, created_at, set }: ClusterVolume) =>
    can("delete_volume_snapshot") &&
    (reason === "before_deletion" || reason === "scheduled") && (
      <ConfirmDialog
        title={`Delete the snapshot ${id}?`}
        trigger={
          <Button variant="quiet" icon="trash" aria-label={`Delete the snapshot ${id}`}>
            Delete
          </Button>
        }
        confirm="Delete permanently"
        typed={id}
        onConfirm={async () => {
          await request<void>(`${calls.cluster(org, cluster.id)}/snapshots/${encodeURIComponent(id)}`, {
            method: "DELETE",
          });
          await volumes.refetch();
        }}
      >
        No undo, restore or fork can then bring back the data that {claim || "its volume"} had on{" "}
        {formatTime(created_at)}.{restOfSet(id, set)}
      </ConfirmDialog>
    );
  const actions = (volume: ClusterVolume) => (
    <>
      {can("approve_volume_handover") && (
        <ConfirmDialog
          title={`Approve the handover of ${volume.id}?`}
          trigger={<Button variant="quiet">Approve handover</Button>}
          confirm="Approve"
          onConfirm={() => post(volume, "approve-handover", `Approved the handover of ${volume.id}`)}
        >
          An admin of {org} can then hand it over. It stays in your account, but the fleet no longer bills, lists or
          deletes it. An approval cannot be withdrawn.
        </ConfirmDialog>
      )}
      {can("hand_over_volume") && (
        <ConfirmDialog
          title={`Hand over the volume ${volume.id}?`}
          trigger={<Button variant="quiet">Hand over</Button>}
          confirm="Hand over"
          typed={volume.id}
          onConfirm={() => post(volume, "hand-over", `Handed over ${volume.id}`)}
        >
          Its {bytes(volume.size_bytes)} stay at the provider {volume.provider}, for a cluster outside this fleet. Pods
          of {cluster.name} can no longer use the claim {volume.claim}, and no restore brings the volume back. Stop
          those pods first.
        </ConfirmDialog>
      )}
    </>
  );

  return (
    <Card title="Cloud volumes and snapshots">
      <p className="hint">These are in all namespaces, and include those that no Kubernetes object refers to.</p>
      <Table
        label="Cloud volumes and snapshots"
        head={["ID", "Claim", "Size", "Zone", "Policy", "Created", "State", ""]}
      >
        {volumes.data.map((volume) => (
          <tr key={`${volume.id}/${volume.claim}/${volume.created_at}`}>
            <th scope="row" className="wrap">
              {volume.id}
              <div className="hint">{kindOf(volume)}</div>
              {volume.set && <div className="hint">{setOf(volume)}</div>}
            </th>
            <td className="wrap">{volume.claim}</td>
            <td>{bytes(volume.size_bytes)}</td>
            <td>{volume.zone}</td>
            <td>{volume.retain ? "Retain" : "Delete"}</td>
            <td className="wrap">{formatTime(volume.created_at)}</td>
            <td className="wrap">{inWords(volume.state)}</td>
            <td className="row-actions wrap">
              {volume.state === "ready" && (volume.kind === "volume" ? actions(volume) : deletion(volume))}
            </td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}
