import { expect, test } from "vitest";
import { type Policy, whoCan } from "./rbac";

const metadata = (name: string, namespace?: string) => ({
  name,
  uid: name,
  resourceVersion: "1",
  ...(namespace && { namespace }),
});
const policy: Policy = {
  roles: [
    { metadata: metadata("view"), rules: [{ verbs: ["get"], apiGroups: [""], resources: ["pods"] }] },
    { metadata: metadata("edit"), rules: [{ verbs: ["*"], apiGroups: [""], resources: ["pods"] }] },
    {
      metadata: metadata("shell", "shop"),
      rules: [{ verbs: ["create"], apiGroups: ["*"], resources: ["*/exec"], resourceNames: ["web"] }],
    },
  ],
  bindings: [
    {
      metadata: metadata("shell", "shop"),
      roleRef: { kind: "Role", name: "shell" },
      subjects: [{ kind: "ServiceAccount", name: "ci" }],
    },
    {
      metadata: metadata("auditor"),
      roleRef: { kind: "ClusterRole", name: "view" },
      subjects: [{ kind: "User", name: "auditor" }],
    },
  ],
  entries: [
    { name: "developers", principal: "role:developer", policy: "edit", namespaces: ["shop"] },
    { name: "vera", principal: "Vera@example.com", policy: "admin", namespaces: [] },
  ],
  members: [{ email: "vera@example.com", role: "viewer" }],
};

test.each([
  ["get", "pods", "", ["Vera@example.com", "auditor"]],
  ["delete", "pods", "", []],
  ["delete", "pods", "shop", ["role:developer"]],
  ["create", "pods/exec", "shop", ["shop/ci web"]],
  ["create", "pods/exec", "other", []],
])("who can %s %s in the namespace '%s'", (verb, resource, namespace, expected) => {
  const grants = whoCan({ verb, group: "", resource, namespace }, policy);
  expect(grants.map((grant) => [grant.subject, ...grant.names].join(" "))).toEqual([
    "Organization admins",
    ...expected,
  ]);
});
