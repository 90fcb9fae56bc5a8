/** The catalog of add-ons, with the state of those that the cluster has. */

import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { AddonCatalogEntry, AddonHealth, ClusterAddon } from "../../api/types";
import { useRights } from "../../rights";
import { Badge, Button, Card, Empty } from "../../ui/basics";
import { plainOptions } from "../../ui/controls";
import { EditDialog } from "../../ui/EditDialog";
import { Loaded } from "../../ui/layout";
import { ConfirmDialog } from "../../ui/overlays";
import type { Tone } from "../../ui/tone";
import { capitalized } from "../../ui/units";
import { useCluster } from "../cluster/context";
import { refreshResources, useResources } from "../Resource";

const TONES: Record<AddonHealth, Tone> = {
  healthy: "good",
  applying: "busy",
  degraded: "bad",
  failed: "bad",
  unknown: "idle",
};

export default function Addons({ path }: { path: string }) {
  const catalog = useResources<AddonCatalogEntry>("/addons");
  const installed = useResources<ClusterAddon>(`${path}/addons`, 5000);
  const cards = (entries: AddonCatalogEntry[], addons: ClusterAddon[]) => {
    // A cluster keeps an add-on that has left the catalog.
    const names = [...new Set([...addons, ...entries].map(({ name }) => name))];
    if (names.length === 0) return <Empty title="The operator offers no add-ons" />;
    return names.map((name) => (
      <Addon
        key={name}
        path={`${path}/addons`}
        name={name}
        entry={entries.find((one) => one.name === name)}
        addon={addons.find((one) => one.name === name)}
      />
    ));
  };
  return (
    <div className="settings">
      <Loaded query={catalog} label="the catalog">
        {(entries) => (
          <Loaded query={installed} label="the add-ons">
            {(addons) => cards(entries, addons)}
          </Loaded>
        )}
      </Loaded>
    </div>
  );
}

function Addon({
  path,
  name,
  entry,
  addon,
}: {
  path: string;
  name: string;
  entry: AddonCatalogEntry | undefined;
  addon: ClusterAddon | undefined;
}) {
  const { org, cluster } = useCluster();
  const send = async (url: string, method: "POST" | "PATCH" | "DELETE", body?: object) => {
    await request(url, { method, body });
    await refreshResources();
  };
  const versions = plainOptions(entry?.manifests.map(({ version }) => version) ?? []);
  const verb = addon ? "Change version" : "Install";
  const actions = useRights().can("create_addon") && (
    <>
      {entry && versions.some(({ value }) => value !== addon?.version) && (
        <EditDialog
          title={addon ? `Change the version of ${name}` : `Install ${name}`}
          trigger={<Button aria-label={`${verb}: ${name}`}>{verb}</Button>}
          submit={addon ? "Save" : "Install"}
          fields={[{ name: "version", label: "Version", type: "choice", options: versions, required: true }]}
          object={{ version: addon?.version ?? entry.default_version }}
          onSave={(_, { version }) =>
            addon ? send(`${path}/${name}`, "PATCH", { version }) : send(path, "POST", { name, version })
          }
        />
      )}
      {addon && (
        <ConfirmDialog
          title={`Uninstall ${name}?`}
          trigger={<Button aria-label={`Uninstall: ${name}`}>Uninstall</Button>}
          confirm="Uninstall"
          review={() => calls.dryRun(org, cluster.id, "delete_addon", { name })}
          onConfirm={() => send(`${path}/${name}`, "DELETE")}
        />
      )}
    </>
  );
  return (
    <Card title={name} description={entry?.description} actions={actions}>
      {addon && (
        <div>
          <Badge tone={TONES[addon.health]}>{capitalized(addon.health)}</Badge> Version {addon.version}
          {addon.message && <div className="hint">{addon.message}</div>}
        </div>
      )}
    </Card>
  );
}
