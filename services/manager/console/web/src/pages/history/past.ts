/** Reads changes, and objects as they were. */

import { useInfiniteQuery } from "@tanstack/react-query";
import { useEffect } from "react";
import { ApiError, request } from "../../api/http";
import type { RestorePoint } from "../../api/types";
import { discoveryQuery, type KubeCluster, useKube } from "../../kube/hooks";
import { type ApiResource, resourcePath, segment } from "../../kube/resources";
import type { AnyObject } from "../../kube/types";
import { queryClient } from "../../router";
import { useCluster } from "../cluster/context";
import type { ChangePage, ObjectId } from "./changes";
import { follow } from "./follow";

/** Each change is a row in the document. Older changes need a filter. */
export const MAX_PAGES = 20;

/** Loads the changes that the parameters of `/history/changes` select, one page at a time. */
export function useChanges(filter: Record<string, string | undefined>, version?: string) {
  const kube = useKube();
  return useInfiniteQuery({
    queryKey: ["changes", kube.proxy, filter, version],
    queryFn: ({ pageParam, signal }) =>
      kube
        .at()
        .request<ChangePage>("/history/changes", { query: { ...filter, continue: pageParam }, signal })
        .catch(explain),
    initialPageParam: "",
    getNextPageParam: (page: ChangePage) => page.continue,
    // Keep the list while a new version of the same object loads.
    placeholderData: (previous) => (version === undefined ? undefined : previous),
    gcTime: 0,
    refetchOnWindowFocus: false,
  });
}

/** Calls `reload` when the cluster has changed, for as long as `enabled` is true. */
export function useFollowing(reload: () => Promise<unknown>, enabled: boolean): void {
  const kube = useKube();
  const [namespace] = useCluster().ownNamespaces;
  useEffect(() => {
    if (!enabled) return;
    const controller = new AbortController();
    // Every list has the revision of the whole cluster.
    const path = namespace ? `/api/v1/namespaces/${segment(namespace)}/configmaps` : "/api/v1/namespaces";
    const revision = async () => {
      const list = await kube
        .at()
        .request(path, { query: { limit: "1" } })
        .catch(() => undefined);
      return list?.metadata.resourceVersion;
    };
    void follow({ revision, reload, isHidden: () => document.hidden }, controller.signal);
    return () => controller.abort();
  }, [kube, namespace, reload, enabled]);
}

export const refreshChanges = () => queryClient.invalidateQueries({ queryKey: ["changes"] });

function explain(thrown: unknown): never {
  if (!(thrown instanceof ApiError)) throw thrown;
  if (thrown.status === 403)
    throw new ApiError(
      403,
      "Not allowed",
      `You see the history of what is shared with you, since it was shared. More needs admin access to the cluster. ${thrown.detail}`,
    );
  if (thrown.status === 410)
    throw new ApiError(
      410,
      "Not in the backup",
      `History is kept for as long as the cluster's backup. Choose a later moment. ${thrown.detail}`,
    );
  throw thrown;
}

/** Finds a type in the present, or else at the revision of `kube`, because its definition may have been deleted. */
export async function findResource(kube: KubeCluster, id: string): Promise<ApiResource | undefined> {
  const find = async (source: KubeCluster) =>
    (await queryClient.ensureQueryData(discoveryQuery(source))).find((one) => one.id === id);
  return (await find(kube.at())) ?? (await find(kube));
}

/** Returns an object at the revision of `kube`, or `undefined` if it did not exist. */
export async function readObject(
  kube: KubeCluster,
  { resource: id, namespace, name }: ObjectId,
): Promise<AnyObject | undefined> {
  const resource = await findResource(kube, id).catch(explain);
  if (!resource) return undefined;
  const query = { fieldSelector: `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}` };
  const list = await kube
    .request<{ items?: AnyObject[] }>(resourcePath(resource, namespace ?? undefined), { query })
    .catch((thrown: unknown) => {
      // The type did not exist yet.
      return thrown instanceof ApiError && thrown.status === 404 ? { items: [] } : explain(thrown);
    });
  const object = list.items?.[0];
  return object && { ...object, apiVersion: resource.apiVersion, kind: resource.kind };
}

/** Returns the revision at a time from a `datetime-local` input. `cluster` is the cluster's REST path. */
export async function revisionAt(cluster: string, localTime: string): Promise<number> {
  return (
    await request<RestorePoint>(`${cluster}/restore-points/${encodeURIComponent(new Date(localTime).toISOString())}`)
  ).revision;
}
