/** The starting points of "Create from YAML". */

import type { ApiResource } from "../../kube/resources";

const indent = (text: string) => text.replace(/^/gm, "  ");
const server = "containers:\n- name: app\n  image: nginx:stable\n  ports:\n  - containerPort: 80";
const replicated = `  selector:\n    matchLabels:\n      app: example\n  template:\n    metadata:\n      labels:\n        app: example\n    spec:\n${indent(indent(indent(server)))}`;
const job =
  "spec:\n  template:\n    spec:\n      restartPolicy: Never\n      containers:\n      - name: task\n        image: busybox:stable\n        command: [echo, hello]";

/** The text after `metadata`, by resource type. */
export const templates = new Map([
  ["deployments.apps", `spec:\n  replicas: 1\n${replicated}`],
  ["statefulsets.apps", `spec:\n  replicas: 1\n  serviceName: example\n${replicated}`],
  ["daemonsets.apps", `spec:\n${replicated}`],
  ["jobs.batch", job],
  ["cronjobs.batch", `spec:\n  schedule: "0 * * * *"\n  jobTemplate:\n${indent(indent(job))}`],
  ["pods", `spec:\n${indent(server)}`],
  ["services", "spec:\n  selector:\n    app: example\n  ports:\n  - port: 80\n    targetPort: 80"],
  [
    "ingresses.networking.k8s.io",
    "spec:\n  rules:\n  - host: example.com\n    http:\n      paths:\n      - path: /\n        pathType: Prefix\n        backend:\n          service:\n            name: example\n            port:\n              number: 80",
  ],
  ["configmaps", "data:\n  key: value"],
  ["secrets", "stringData:\n  key: value"],
  ["persistentvolumeclaims", "spec:\n  accessModes: [ReadWriteOnce]\n  resources:\n    requests:\n      storage: 1Gi"],
  ["namespaces", ""],
]);

/** Returns an example of a type. Without a template, it has only the fields that every object has. */
export function template({ id, apiVersion, kind }: ApiResource): string {
  return `${`apiVersion: ${apiVersion}\nkind: ${kind}\nmetadata:\n  name: example\n${templates.get(id) ?? ""}`.trimEnd()}\n`;
}
