/** Lists the resource types that the cluster serves. */

import { Link } from "@tanstack/react-router";
import { useCanList, useDiscovery } from "../../kube/hooks";
import { type ApiResource, isCustom, pluralTitle } from "../../kube/resources";
import { Button } from "../../ui/basics";
import { type Column, DataTable } from "../../ui/DataTable";
import { Heading, Loaded } from "../../ui/layout";
import { useLinks } from "../cluster/links";
import { NamespaceSelect, useNamespace } from "../cluster/NamespaceSelect";

function TypeLink({ resource }: { resource: ApiResource }) {
  return <Link {...useLinks().list(resource.id)}>{pluralTitle(resource)}</Link>;
}

const columns: readonly Column<ApiResource>[] = [
  { title: "Type", value: pluralTitle, cell: (resource) => <TypeLink resource={resource} /> },
  { title: "Origin", value: (resource) => (isCustom(resource.id) ? "Custom" : "Built in") },
  { title: "API version", value: (resource) => resource.apiVersion },
  { title: "Scope", value: (resource) => (resource.namespaced ? "Namespace" : "Cluster") },
  { title: "Short names", value: (resource) => resource.shortNames.join(", ") },
];

const idOf = (resource: ApiResource) => resource.id;

export default function Types() {
  const discovery = useDiscovery();
  const canList = useCanList(useNamespace());
  const listable = (discovery.data ?? []).filter((one) => one.verbs.includes("list") && canList(one));
  // Custom resources have no other page, so they come first.
  const rows = listable.sort((a, b) => Number(isCustom(b.id)) - Number(isCustom(a.id)) || a.id.localeCompare(b.id));
  const actions = (
    <>
      <NamespaceSelect />
      <Button icon="restart" busy={discovery.isRefetching} onClick={() => void discovery.refetch()}>
        Refresh
      </Button>
    </>
  );
  return (
    <>
      <Heading title="All resources" actions={actions} />
      <Loaded query={discovery} label="the resource types">
        {() => (
          <DataTable
            label="Resource types"
            rows={rows}
            columns={columns}
            id={idOf}
            keywords={idOf}
            filterParam="q"
            empty={null}
          />
        )}
      </Loaded>
    </>
  );
}
