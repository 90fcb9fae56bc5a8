/** The add-ons of a cluster, and the catalog from which they come. */

import type { ClusterAddon } from "../../api/types";
import type { FieldSpec } from "../../ui/fields";
import { CatalogTable } from "../AddonCatalog";
import { ResourceTable } from "../Resource";

const fields: readonly FieldSpec[] = [
  { name: "name", label: "Name", hint: "A name from the catalog, such as traefik.", required: true, fixed: true },
  { name: "version", label: "Version", hint: "If empty, the catalog's default version is installed." },
];

export default function Addons({ path }: { path: string }) {
  return (
    <>
      <ResourceTable<ClusterAddon>
        title="Installed add-ons"
        noun="add-on"
        path={`${path}/addons`}
        id={(addon) => addon.name}
        columns={[
          ["Name", (addon) => addon.name],
          ["Version", (addon) => addon.version],
          ["Health", (addon) => addon.health],
          ["Message", (addon) => addon.message],
        ]}
        fields={fields}
        editable
        deletion="Its objects are deleted, except for namespaces, volumes and CustomResourceDefinitions."
      />
      <CatalogTable title="Catalog" path="/addons" />
    </>
  );
}
