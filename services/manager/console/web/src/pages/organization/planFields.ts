/** The limits of a plan and its prices. Organizations read them, and the operator edits them. */

import type { MachineType, MachineTypePrice, PriceList } from "../../api/types";
import type { FieldSpec } from "../../ui/fields";
import { formatPrice } from "../../ui/units";
import { machineTypeOptions } from "../commonFields";

/** The name of each limit in the API, its label and its unit. */
export const LIMITS: readonly (readonly [string, string, string?])[] = [
  ["clusters", "Clusters"],
  ["replicas", "Control plane replicas"],
  ["machines", "Machines"],
  ["vcpus", "Virtual CPUs"],
  ["load_balancers", "Load balancers"],
  ["max_links", "Links"],
  ["volume_gib", "Volumes and snapshots", "GiB"],
  ["memory_mib", "Control plane memory", "MiB"],
  ["storage_mib", "Storage for objects", "MiB"],
  ["backup_mib", "Backups", "MiB"],
  ["dedicated_cells", "Dedicated cells"],
  ["deleted_clusters", "Deleted clusters that are not purged"],
  ["members", "Members"],
  ["service_accounts", "Service accounts"],
  ["api_tokens", "API tokens"],
  ["requests_per_minute", "Management requests", "per minute"],
  ["changes_per_hour", "Management changes", "per hour"],
];

/** Says what applies while a plan leaves a limit unset. */
export function unsetLimit(name: string, plan?: string): string {
  if (plan === "sign-up") return "The built-in limit";
  return name === "dedicated_cells" ? "The fleet's limit" : "No limit";
}

/** Returns the day from which prices apply, if it has not begun in UTC. */
export const scheduledStart = ({ start_date }: Pick<PriceList, "start_date">, now: Date) =>
  start_date && start_date > now.toISOString() ? start_date : undefined;

export function priceFields(currency: string, types: readonly MachineType[]): FieldSpec[] {
  const price = (name: string, label: string, per = "hour"): FieldSpec => ({
    name,
    label,
    type: "number",
    decimal: true,
    unit: `${currency} per ${per}`,
    empty: "Free",
  });
  const summary = ({ name, machine_hour: usual, spot_machine_hour: spot }: MachineTypePrice) =>
    `${name}: ${formatPrice(usual, currency)} per hour${spot == null ? "" : `, or ${formatPrice(spot, currency)} as a spot machine`}`;
  return [
    price("control_plane_active_hour", "Active control plane"),
    price("control_plane_idle_hour", "Idle control plane"),
    price("control_plane_hibernated_hour", "Hibernated control plane"),
    { ...price("replicated_active_hour", "Active, with 3 or 5 replicas"), empty: "As with one replica" },
    { ...price("replicated_idle_hour", "Idle, with 3 or 5 replicas"), empty: "As with one replica" },
    { ...price("replicated_hibernated_hour", "Hibernated, with 3 or 5 replicas"), empty: "As with one replica" },
    {
      ...price("dedicated_cell_hour", "Dedicated cell"),
      hint: "In addition, for each replica of a dedicated cluster.",
    },
    price("machine_hour", "Machine"),
    {
      name: "machine_types",
      label: "Machine types with their own price",
      type: "rows",
      item: "machine type",
      fields: [
        {
          name: "name",
          label: "Machine type",
          type: "search",
          options: machineTypeOptions(types),
          other: "Use this name",
          required: true,
        },
        { ...price("machine_hour", "On demand"), empty: undefined, required: true },
        { ...price("spot_machine_hour", "Spot"), empty: "The same" },
      ],
      summary,
    },
    price("load_balancer_hour", "Load balancer"),
    price("volume_gib_hour", "Volumes", "GiB-hour"),
    price("snapshot_gib_hour", "Volume snapshots", "GiB-hour"),
    price("backup_gib_hour", "Backups", "GiB-hour"),
    price("link_hour", "Link"),
    price("link_sent_gib", "Data sent through links", "GiB"),
  ];
}
