/** Reads the Secrets in which Helm stores releases. It imports the YAML library, so load it on demand. */

import { stringify } from "yaml";
import { recordsOf, textOf } from "./format";
import type { Reference } from "./related";
import type { KubeObject } from "./types";
import { fromYaml } from "./yaml";

export type ReleaseRevision = { number: number; status: string; secret: string; created: string | undefined };

/** `id` is `NAMESPACE/NAME`. `revisions` are sorted newest first. */
export type Release = {
  id: string;
  name: string;
  namespace: string;
  latest: ReleaseRevision;
  revisions: ReleaseRevision[];
};

/** Groups Secrets with the label `owner=helm` by release. It needs only their metadata. */
export function releasesOf(secrets: readonly KubeObject[]): Release[] {
  const releases = new Map<string, Release>();
  const version = ({ metadata }: KubeObject) => Number(metadata.labels?.version) || 0;
  for (const secret of secrets.toSorted((a, b) => version(b) - version(a))) {
    const { labels: { name, status = "unknown" } = {}, namespace = "", creationTimestamp } = secret.metadata;
    if (!name) continue;
    const id = `${namespace}/${name}`;
    const revision = { number: version(secret), status, secret: secret.metadata.name, created: creationTimestamp };
    if (!releases.get(id)?.revisions.push(revision))
      releases.set(id, { id, name, namespace, latest: revision, revisions: [revision] });
  }
  return [...releases.values()].sort((a, b) => a.id.localeCompare(b.id));
}

/** A Secret of 1 MiB could expand to a gigabyte. */
export const MAX_RELEASE_BYTES = 16 << 20;
/** Parsing YAML blocks the page, so the objects of a very large manifest are listed only in part. */
const MAX_PARSED_CHARACTERS = 2 << 20;

/** `values` is YAML. `incomplete` is true if some objects of the manifest could not be listed. */
export type ReleaseContents = {
  chart: string;
  appVersion: string;
  description: string;
  notes: string;
  values: string;
  objects: Reference[];
  incomplete: boolean;
};

/** Decodes `data.release` of a Secret in `namespace`. Throws if it is damaged or too large. */
export async function decodeRelease(data: string, namespace: string): Promise<ReleaseContents> {
  const bytes = Uint8Array.from(atob(atob(data)), (character) => character.charCodeAt(0));
  const stream = new Blob([bytes]).stream();
  const reader = (
    bytes[0] === 0x1f && bytes[1] === 0x8b ? stream.pipeThrough(new DecompressionStream("gzip")) : stream
  ).getReader();
  const decoder = new TextDecoder();
  let [json, size] = ["", 0];
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    size += chunk.value.length;
    if (size > MAX_RELEASE_BYTES) {
      await reader.cancel();
      throw new Error("The release is larger than 16 MiB. Use the helm command to read it.");
    }
    json += decoder.decode(chunk.value, { stream: true });
  }
  const { chart, info, config, manifest } = JSON.parse(json) ?? {};
  const objects = new Map<string, Reference>();
  let [parsed, incomplete] = [0, false];
  for (const document of textOf(manifest).split(/^---.*$/m)) {
    parsed += document.length + 1;
    incomplete ||= parsed > MAX_PARSED_CHARACTERS;
    if (parsed > MAX_PARSED_CHARACTERS) break;
    try {
      for (const { apiVersion, kind, metadata } of recordsOf(fromYaml(document))) {
        const object = {
          apiVersion: textOf(apiVersion),
          kind: textOf(kind),
          namespace: textOf(metadata?.namespace) || namespace,
          name: textOf(metadata?.name),
        };
        objects.set(JSON.stringify(object), object);
      }
    } catch {
      incomplete = true;
    }
  }
  return {
    chart: `${textOf(chart?.metadata?.name)} ${textOf(chart?.metadata?.version)}`,
    appVersion: textOf(chart?.metadata?.appVersion),
    description: textOf(info?.description),
    notes: textOf(info?.notes),
    values: stringify(config ?? {}, { lineWidth: 0 }),
    objects: [...objects.values()],
    incomplete,
  };
}
