import { expect, test } from "vitest";
import { descendants, podsByWorkload } from "./owners";
import type { KubeObject, Pod } from "./types";

const owned = (uid: string, owner?: string, controller = true): KubeObject & Pod => ({
  metadata: {
    name: uid,
    uid,
    resourceVersion: "1",
    ...(owner && { ownerReferences: [{ kind: "X", name: owner, uid: owner, controller }] }),
  },
});

test("pods are grouped by their ReplicaSet's owner, or else by their own controller", () => {
  const sets = [owned("set-1", "deployment"), owned("set-2", "deployment"), owned("set-alone")];
  const pods = [
    owned("a", "set-1"),
    owned("b", "set-2"),
    owned("c", "stateful"),
    owned("d"),
    owned("e", "set-alone"),
    owned("f", "deployment", false),
  ];
  const groups = Object.fromEntries(
    [...podsByWorkload(pods, sets)].map(([owner, group]) => [owner, group.map((one) => one.metadata.name).join()]),
  );
  expect(groups).toEqual({ deployment: "a,b", stateful: "c", "": "d,f", "set-alone": "e" });
});

test.each([
  ["a rollout", [owned("a", "set"), owned("set", "root"), owned("b", "set"), owned("c", "other")], "set:1 a:2 b:2"],
  ["a cycle", [owned("a", "root"), owned("root", "a")], "a:1"],
  ["a long chain", [..."abcdef"].map((uid, index) => owned(uid, "abcdef"[index - 1] ?? "root")), "a:1 b:2 c:3 d:4"],
])("the descendants in %s", (_, objects, expected) => {
  const rows = descendants(
    owned("root"),
    objects.map((object) => ({ resource: "pods", object })),
  );
  expect(rows.map(({ object, depth }) => `${object.metadata.name}:${depth}`).join(" ")).toBe(expected);
});
