import type { ReactNode } from "react";
import { useDiscovery } from "../../kube/hooks";
import type { ApiResource } from "../../kube/resources";
import { Button, Empty } from "../../ui/basics";
import { Loaded } from "../../ui/layout";

/** Looks up the resource type `id`, and renders its children once it is known. */
export function WithResource({ id, children }: { id: string; children: (resource: ApiResource) => ReactNode }) {
  const discovery = useDiscovery();
  return (
    <Loaded query={discovery} label="the resource types">
      {(resources) => {
        const resource = resources.find((one) => one.id === id);
        if (resource) return children(resource);
        return (
          <Empty title={`This cluster has no resource type ${id}`}>
            <p>If it is a custom resource, install its definition first.</p>
            <Button onClick={() => void discovery.refetch()}>Look again</Button>
          </Empty>
        );
      }}
    </Loaded>
  );
}
