/** The catalog of add-ons, and the operator's entries in it. */

import type { AddonCatalogEntry } from "../api/types";
import type { FieldSpec } from "../ui/fields";
import { ResourceTable } from "./Resource";

const fields: readonly FieldSpec[] = [
  { name: "name", label: "Name", hint: "It replaces a built-in entry with the same name.", required: true, fixed: true },
  { name: "description", label: "Description" },
  { name: "default_version", label: "Default version", required: true },
  { name: "manifests", label: "Manifests", hint: "A JSON list of objects with version, url and sha256.", type: "json", required: true },
  { name: "ca_pem", label: "CA certificates", hint: "Only for a server with a private CA.", type: "multiline" },
];

export function CatalogTable({ title, path, editable = false }: { title: string; path: string; editable?: boolean }) {
  return (
    <ResourceTable<AddonCatalogEntry>
      title={title}
      noun="catalog entry"
      path={path}
      id={(entry) => entry.name}
      columns={[
        ["Name", (entry) => entry.name],
        ["Default version", (entry) => entry.default_version],
        ["Versions", (entry) => [...new Set(entry.manifests.map((manifest) => manifest.version))].join(", ")],
        ["Description", (entry) => entry.description],
      ]}
      fields={editable ? fields : undefined}
      editable={editable}
      deletion={editable ? "Clusters that have the add-on keep it." : undefined}
    />
  );
}

export default function AddonCatalog({ path }: { path: string }) {
  return (
    <>
      <CatalogTable title="Operator's entries" path={`${path}/addons`} editable />
      <CatalogTable title="Whole catalog" path="/addons" />
    </>
  );
}
