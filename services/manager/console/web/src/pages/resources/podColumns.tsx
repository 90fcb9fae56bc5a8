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
    const measured = (
      title: string,
      width: number,
      key: "cpu" | "memory",
      format: (value: number) => string,
    ): Column<AnyObject> => {
      const value = ({ metadata }: AnyObject) => usage?.get(`${metadata.namespace}/${metadata.name}`)?.[key] ?? -1;
      return { title, width, value, cell: (pod) => (value(pod) < 0 ? "–" : format(value(pod))) };
    };
    return [
      { ...stateColumn("pods"), width: 9.5 },
      { title: "Ready", width: 5, value: podReady },
      { title: "Restarts", width: 6, value: podRestarts },
      measured("CPU", 4.2, "cpu", cores),
      measured("Memory", 5.8, "memory", bytes),
      { title: "Node", width: 6.5, value: (pod) => pod.spec?.nodeName ?? "" },
      { title: "IP", width: 7.6, value: (pod) => pod.status?.podIP ?? "" },
      { ...createdColumn, width: 4.4 },
    ];
  }, [enabled, usage]);
}
