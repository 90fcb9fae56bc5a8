import { expect, test } from "vitest";
import type { AnyObject } from "../../kube/types";
import { workloadRows } from "../../kube/workloads";
import { conditionFindings, nodeFindings, poolFindings, workloadFindings } from "./findings";

const object = (name: string, owner?: string, rest = {}): AnyObject => ({
  metadata: {
    name,
    uid: name,
    namespace: "web",
    resourceVersion: "1",
    ...(owner && { ownerReferences: [{ uid: owner, name: owner, kind: "Owner", controller: true }] }),
  },
  ...rest,
});
const unschedulable = {
  status: {
    phase: "Pending",
    conditions: [{ type: "PodScheduled", status: "False", reason: "Unschedulable", message: "no nodes available" }],
  },
};

test("3,000 failing pods of one Deployment are one problem", () => {
  const pods = Array.from({ length: 3000 }, (_, index) => object(`shop-${index}`, "shop-1a", unschedulable));
  const rows = workloadRows({
    "deployments.apps": [object("shop")],
    "replicasets.apps": [object("shop-1a", "shop")],
    pods,
  });
  const findings = workloadFindings(rows);
  expect(findings.map(({ subject }) => subject)).toEqual(["Deployment web/shop"]);
  expect(findings[0]?.reason).toContain("3,000 of 3,000 pods have a problem.");
});

test("the pods of an unknown controller are reported once", () => {
  const rows = workloadRows({ pods: [object("db-0", "db", unschedulable), object("db-1", "db", unschedulable)] });
  expect(workloadFindings(rows).map(({ subject }) => subject)).toEqual(["Pod web/db-0"]);
});

test("nodes with the same state are one problem", () => {
  const notReady = { status: { conditions: [{ type: "Ready", status: "False" }] } };
  expect(
    nodeFindings([object("a", undefined, notReady), object("b", undefined, notReady)]).map(({ subject }) => subject),
  ).toEqual(["2 nodes"]);
});

test.each([
  [{ state: "failed", message: "no capacity" }, ["No capacity."]],
  [
    { conditions: [{ type: "ProvisioningFailed", reason: "QuotaExceeded", message: "The quota is used up." }] },
    ["The quota is used up."],
  ],
  [
    { machines: [{ id: "", name: "m", state: "failed", message: "it did not join" }] },
    ["1 machine failed: it did not join."],
  ],
  [{ conditions: [{ type: "RollingUpdate", reason: "Outdated", message: "Replacing." }] }, []],
] as [object, string[]][])("the pool %j", (fields, expected) => {
  expect(
    poolFindings([{ name: "workers", state: "ready", machines: [], ...fields }]).map(({ reason }) => reason),
  ).toEqual(expected);
});

test("a failed load balancer is a problem", () => {
  expect(
    conditionFindings([{ type: "LoadBalancersHealthy", status: "False", message: "web/shop: no subnet" }]),
  ).toHaveLength(1);
});
