import { expect, test } from "vitest";
import { objectStatus, serviceAddresses } from "./format";
import { references, selects } from "./related";

const metadata = { name: "web", namespace: "a", uid: "1", resourceVersion: "1" };
const podSpec = {
  volumes: [
    { secret: { secretName: "tls" } },
    { projected: { sources: [{ configMap: { name: "ca" } }] } },
    { persistentVolumeClaim: { claimName: "data" } },
  ],
  containers: [
    { envFrom: [{ configMapRef: { name: "settings" } }], env: [{ valueFrom: { secretKeyRef: { name: "tls" } } }] },
  ],
};

test.each([
  ["pods", { nodeName: "n" }, "Node/n"],
  [
    "cronjobs.batch",
    { jobTemplate: { spec: { template: { spec: podSpec } } } },
    "Secret/tls ConfigMap/ca PersistentVolumeClaim/data ConfigMap/settings",
  ],
  [
    "ingresses.networking.k8s.io",
    { rules: [{ http: { paths: [{ backend: { service: { name: "web" } } }] } }] },
    "Service/web",
  ],
  ["pods.example.com", { nodeName: "n" }, ""],
])("the references of %s", (resource, spec, expected) => {
  expect(
    references(resource, { metadata, spec })
      .map(({ kind, name }) => `${kind}/${name}`)
      .join(" "),
  ).toBe(expected);
});

test.each([
  [{ app: "web" }, true],
  [{ app: "web", tier: "x" }, false],
  [{}, false],
])("the selector %o", (selector, expected) => {
  expect(selects({ metadata, spec: { selector } }, { app: "web" })).toBe(expected);
});

test.each([
  ["ClusterIP", [], ["web.a.svc:80"]],
  ["NodePort", [], ["port 30080 of any node"]],
  ["LoadBalancer", [], []],
  ["LoadBalancer", [{ ip: "fd00::1" }], ["[fd00::1]:80"]],
])("the addresses of a Service of type %s", (type, ingress, expected) => {
  expect(
    serviceAddresses({
      metadata,
      spec: { type, ports: [{ port: 80, nodePort: 30080 }] },
      status: { loadBalancer: { ingress } },
    }),
  ).toEqual(expected);
});

test.each([
  [{ phase: "Pending" }, "Pending"],
  [{ conditions: [null, { type: "Ready", status: "False", message: { toString: 1 } }] }, "Not ready"],
  [{ phase: {}, conditions: "none" }, undefined],
  [null, undefined],
])("the state of a custom resource with the status %j", (status, expected) => {
  expect(objectStatus("widgets.example.com", { metadata, status })?.text).toBe(expected);
});
