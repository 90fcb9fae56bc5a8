import { gzipSync } from "node:zlib";
import { expect, test } from "vitest";
import { decodeRelease, MAX_RELEASE_BYTES, releasesOf } from "./helm";

const encode = (release: unknown) => btoa(gzipSync(JSON.stringify(release)).toString("base64"));

test("Secrets are grouped by release, newest revision first", () => {
  const secret = (namespace: string, version: string) => ({
    metadata: { name: version, namespace, uid: "", resourceVersion: "", labels: { name: "shop", version } },
  });
  const releases = releasesOf([secret("b", "1"), secret("a", "9"), secret("a", "10")]);
  expect(releases.map(({ id, revisions }) => [id, revisions.map((one) => one.number)])).toEqual([
    ["a/shop", [10, 9]],
    ["b/shop", [1]],
  ]);
});

test("a release is decoded, whatever the types of its fields", async () => {
  const manifest = "---\n# Source: a\napiVersion: v1\nkind: Service\nmetadata: {name: web}\n---\n[broken\n";
  const release = await decodeRelease(
    encode({
      chart: { metadata: { name: "shop", version: 1 } },
      info: { notes: { toString: 1 } },
      config: { a: 1 },
      manifest,
    }),
    "a",
  );
  const objects = [{ apiVersion: "v1", kind: "Service", namespace: "a", name: "web" }];
  expect(release).toMatchObject({
    chart: "shop 1",
    notes: '{"toString":1}',
    values: "a: 1\n",
    objects,
    incomplete: true,
  });
});

test("a release that expands too far is refused", async () => {
  await expect(decodeRelease(encode("x".repeat(MAX_RELEASE_BYTES)), "a")).rejects.toThrow("larger than 16 MiB");
});
