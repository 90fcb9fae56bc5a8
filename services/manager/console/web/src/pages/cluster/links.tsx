/** Links between the pages of one cluster. They keep the selected namespace and the revision that is being viewed. */

import { Link, linkOptions } from "@tanstack/react-router";
import type { ReactNode } from "react";
import { useCanList, useDiscovery } from "../../kube/hooks";
import { findKind } from "../../kube/resources";
import { useSearchParam } from "../../ui/search";
import { useCluster } from "./context";

type Search = Record<string, string | undefined>;

/** Stands for the namespace in the URL of an object that has none. */
export const NO_NAMESPACE = "-";

/** Returns functions that build the options for `<Link {...options}>` and `navigate(options)`. `resource` is an `ApiResource.id`. */
export function useLinks() {
  const { org, cluster } = useCluster();
  const [at] = useSearchParam("at");
  const [namespace] = useSearchParam("namespace");
  const kept: Search = { at: at || undefined, namespace: namespace || undefined };
  const params = { org, cluster: cluster.name };
  return {
    tab: (tab: string, search?: Search) =>
      linkOptions({ to: "/o/$org/clusters/$cluster/$tab", params: { ...params, tab }, search: { ...kept, ...search } }),
    pool: (pool: string) =>
      linkOptions({ to: "/o/$org/clusters/$cluster/pools/$pool", params: { ...params, pool }, search: kept }),
    list: (resource: string, search?: Search) =>
      linkOptions({
        to: "/o/$org/clusters/$cluster/resources/$resource",
        params: { ...params, resource },
        search: { ...kept, ...search },
      }),
    object: (resource: string, of: { namespace?: string | undefined; name: string }, search?: Search) =>
      linkOptions({
        to: "/o/$org/clusters/$cluster/resources/$resource/$namespace/$name",
        params: { ...params, resource, namespace: of.namespace || NO_NAMESPACE, name: of.name },
        search: { ...kept, ...search },
      }),
  };
}

type Reference = {
  apiVersion?: string | undefined;
  kind?: string | undefined;
  namespace?: string | undefined;
  name?: string | undefined;
};

/** Links to the object that a reference names. It is plain text if the cluster does not serve the kind, or the user may not read it. */
export function ObjectLink({ of, children }: { of: Reference; children?: ReactNode }) {
  const links = useLinks();
  const resource = findKind(useDiscovery().data ?? [], of);
  const canList = useCanList(of.namespace);
  if (!resource || !of.name || !canList(resource)) return children ?? of.name;
  return (
    <Link {...links.object(resource.id, { namespace: resource.namespaced ? of.namespace : undefined, name: of.name })}>
      {children ?? of.name}
    </Link>
  );
}
