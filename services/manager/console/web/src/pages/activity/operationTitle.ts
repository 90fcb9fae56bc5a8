import type { Operation, OperationKind } from "../../api/types";

const TITLES: Record<OperationKind, string> = {
  "cluster.create": "Creating the cluster",
  "cluster.delete": "Deleting the cluster",
  "cluster.resize": "Changing the number of replicas",
  "cluster.move": "Moving a replica",
  "cluster.quarantine": "Quarantining the cluster",
  "cluster.rotate": "Rotating credentials",
  "cluster.upgrade": "Upgrading",
  "cluster.rehearse": "Rehearsing an upgrade",
  "cluster.rollback": "Rolling back the upgrade",
  "cluster.restore": "Restoring",
  "cluster.fork": "Creating the fork",
  "volumes.copy": "Copying the volumes to",
  "nodepool.create": "Creating the node pool",
  "nodepool.resize": "Resizing the node pool",
  "nodepool.update": "Updating the node pool",
  "nodepool.delete": "Deleting the node pool",
  "machine.remove": "Removing",
  "machine.replace": "Replacing",
  "machine.reboot": "Rebooting",
  unknown: "Changing",
};

/** Says what an operation does, on a page that already names its cluster. */
export const operationTitle = ({ kind, target }: Operation) =>
  `${TITLES[kind] ?? kind}${kind.startsWith("cluster.") ? "" : ` ${target}`}`;
