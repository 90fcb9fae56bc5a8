/** The columns of the list of pods. They add each pod's node, address and present usage to what kubectl shows. */

import { useMemo } from "react";
import { bytes, podReady, podRestarts } from "../../kube/format";
import { useCan } from "../../kube/hooks";
import { cores, usePodUsage } from "../../kube/metrics";
import type { AnyObject } from "../../kube/types";
import type { Column } from "../../ui/DataTable";
import { createdColumn, stateColumn } from "./columns";

/** Returns the columns after the name, with the status first, or `undefined` unless `enabled` is set. */
export function usePodColumns(enabled: boolean, namespace: string | undefined): Column<AnyObject>[] | undefined {
  const mayMeasure = useCan(namespace)("list", "metrics.k8s.io", "pods");
  const usage = usePodUsage(namespace, enabled && mayMeasure).data;
  return useMemo((): Column<AnyObject>[] | undefined => {
    if (!enabled) return undefined;
    const measured = (title: string, key: "cpu" | "memory", format: (value: number) => string): Column<AnyObject> => {
      const value = ({ metadata }: AnyObject) => usage?.get(`${metadata.namespace}/${metadata.name}`)?.[key] ?? -1;
      return { title, value, cell: (pod) => (value(pod) < 0 ? "–" : format(value(pod))) };
    };
    return [
      stateColumn("pods"),
      { title: "Ready", value: podReady },
      { title: "Restarts", value: podRestarts },
      measured("CPU", "cpu", cores),
      measured("Memory", "memory", bytes),
      { title: "Node", value: (pod) => pod.spec?.nodeName ?? "" },
      { title: "IP", value: (pod) => pod.status?.podIP ?? "" },
      createdColumn,
    ];
  }, [enabled, usage]);
}
