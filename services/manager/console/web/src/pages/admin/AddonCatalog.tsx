/** The catalog of add-ons, and the operator's entries in it. */

import type { AddonCatalogEntry, AddonManifest } from "../../api/types";
import type { FieldSpec } from "../../ui/fields";
import { caField, nameField } from "../commonFields";
import { ResourceTable } from "../Resource";

const fields: readonly FieldSpec[] = [
  { ...nameField, hint: "It replaces a built-in entry with the same name." },
  { name: "description", label: "Description" },
  {
    name: "manifests",
    label: "Manifests",
    type: "rows",
    item: "manifest",
    required: true,
    fields: [
      { name: "version", label: "Version", required: true },
      { name: "url", label: "URL", required: true },
      { name: "sha256", label: "SHA-256 digest", required: true },
    ],
    summary: ({ version, url }: AddonManifest) => `${version}: ${url}`,
  },
  { name: "default_version", label: "Default version", required: true, hint: "One of the versions above." },
  caField(),
];

function CatalogTable({ title, path, editable = false }: { title: string; path: string; editable?: boolean }) {
  return (
    <ResourceTable<AddonCatalogEntry>
      title={title}
      noun="catalog entry"
      empty="Add your own add-ons, or replace a built-in one."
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
      <CatalogTable title="Your entries" path={`${path}/addons`} editable />
      <CatalogTable title="Whole catalog" path="/addons" />
    </>
  );
}
