import { expect, test } from "vitest";
import { ApiError } from "../api/http";
import { drain, type DrainProgress, revisionsOf, splitCommand } from "./actions";
import type { KubeRequest } from "./hooks";
import type { AnyObject } from "./types";

const object = (name: string, metadata: object = {}, fields: object = {}): AnyObject => ({
  metadata: { name, namespace: "a", uid: name, resourceVersion: "1", ...metadata },
  ...fields,
});
const ownedBy = (uid: string, kind = "Deployment") => ({
  ownerReferences: [{ kind, name: uid, uid, controller: true }],
});

test.each([
  ["  sleep   60 ", ["sleep", "60"]],
  [`sh -c 'echo "a b"'`, ["sh", "-c", `echo "a b"`]],
  [`run --name="it's" ""`, ["run", "--name=it's", ""]],
])("the command %s is split", (command, expected) => expect(splitCommand(command)).toEqual(expected));

test("an open quote is refused", () => expect(() => splitCommand("sh -c 'echo")).toThrow("not closed"));

test("revisions are the workload's own, without the controllers' additions", () => {
  const template = { metadata: { labels: { app: "web" } }, spec: {} };
  const annotations = { "deployment.kubernetes.io/revision": "2" };
  const revisions = revisionsOf(object("web"), [
    object(
      "set",
      { ...ownedBy("web"), annotations },
      { spec: { template: { ...template, metadata: { labels: { app: "web", "pod-template-hash": "x" } } } } },
    ),
    object("revision", ownedBy("web"), {
      revision: 10,
      data: { spec: { template: { ...template, $patch: "replace" } } },
    }),
    object("foreign", ownedBy("other"), { revision: 11, data: { spec: { template } } }),
    object("damaged", ownedBy("web"), { revision: 12, data: "text" }),
  ]);
  expect(revisions).toEqual([
    { number: 10, template },
    { number: 2, template },
  ]);
});

test.each([
  ["finishes once the budget allows it", false, ["free", "guarded"], [2, 1, 0]],
  ["stops on request", true, ["free"], [2]],
])("a drain %s", async (_, stops, expected, remaining) => {
  let pods = [
    object("free"),
    object("guarded"),
    object("daemon", ownedBy("agent", "DaemonSet")),
    object("static", { annotations: { "kubernetes.io/config.mirror": "x" } }),
  ];
  const [evicted, reports, controller] = [[] as string[], [] as DrainProgress[], new AbortController()];
  const request = async <T>(path: string, { method }: KubeRequest = {}) => {
    const name = path.split("/")[6] ?? "";
    if (method === "POST") {
      if (name === "guarded" && reports.length === 0)
        throw new ApiError(429, "", "", undefined, [], [{ message: "budget web" }]);
      evicted.push(name);
      pods = [...pods.filter((pod) => pod.metadata.name !== name), object(`replacement-of-${name}`)];
    }
    return { items: pods } as T;
  };
  await drain(
    { request },
    "node",
    controller.signal,
    (progress) => reports.push(progress),
    async () => (stops ? controller.abort() : undefined),
  );
  expect(evicted).toEqual(expected);
  expect(reports.map((one) => one.remaining)).toEqual(remaining);
  expect(reports[0]?.blocked).toEqual(["a/guarded: budget web"]);
});
