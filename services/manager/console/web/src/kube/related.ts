/** Finds the objects that an object refers to. Pure. Not here: owner references (`owners.ts`). */

import { recordsOf } from "./format";
import type { AnyObject } from "./types";

export type Reference = { apiVersion: string; kind: string; namespace: string | undefined; name: string };

/** Returns a pod itself, or the pod template of a workload. `resource` is the ID of the object's type. */
export function podTemplate(
  resource: string,
  object: AnyObject,
  // biome-ignore lint/suspicious/noExplicitAny: A template is part of an `AnyObject`.
): { metadata?: { labels?: Record<string, string> }; spec?: Record<string, any> } | undefined {
  if (resource === "pods") return object;
  if (resource === "cronjobs.batch") return object.spec?.jobTemplate?.spec?.template;
  const workloads = [
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "replicasets.apps",
    "replicationcontrollers",
    "jobs.batch",
  ];
  return workloads.includes(resource) ? object.spec?.template : undefined;
}

/** Returns whether a Service selects pods with these labels. A Service without a selector selects none. */
export function selects(service: AnyObject, labels: Record<string, string> | undefined): boolean {
  const selector = Object.entries(service.spec?.selector ?? {});
  return selector.length > 0 && selector.every(([key, value]) => labels?.[key] === value);
}

/** Returns each object that `object` names, once. They may not exist. */
export function references(resource: string, object: AnyObject): Reference[] {
  const found = new Map<string, Reference>();
  const add = (kind: string, name: unknown, apiVersion = "v1", namespace = object.metadata.namespace) => {
    if (typeof name === "string" && name)
      found.set(`${kind}/${namespace}/${name}`, { apiVersion, kind, namespace, name });
  };
  const pod = podTemplate(resource, object)?.spec;
  if (pod) {
    add("Node", pod.nodeName);
    add("ServiceAccount", pod.serviceAccountName);
    for (const secret of recordsOf(pod.imagePullSecrets)) add("Secret", secret.name);
    for (const volume of recordsOf(pod.volumes).flatMap((one) => [one, ...recordsOf(one.projected?.sources)])) {
      add("ConfigMap", volume.configMap?.name);
      add("Secret", volume.secret?.secretName ?? volume.secret?.name);
      add("PersistentVolumeClaim", volume.persistentVolumeClaim?.claimName);
    }
    for (const container of [...recordsOf(pod.initContainers), ...recordsOf(pod.containers)]) {
      for (const source of [...recordsOf(container.envFrom), ...recordsOf(container.env)]) {
        add("ConfigMap", (source.configMapRef ?? source.valueFrom?.configMapKeyRef)?.name);
        add("Secret", (source.secretRef ?? source.valueFrom?.secretKeyRef)?.name);
      }
    }
  }
  const spec = object.spec ?? {};
  switch (resource) {
    case "ingresses.networking.k8s.io":
      add("Service", spec.defaultBackend?.service?.name);
      for (const path of recordsOf(spec.rules).flatMap((rule) => recordsOf(rule.http?.paths)))
        add("Service", path.backend?.service?.name);
      for (const tls of recordsOf(spec.tls)) add("Secret", tls.secretName);
      add("IngressClass", spec.ingressClassName, "networking.k8s.io/v1");
      break;
    case "persistentvolumeclaims":
    case "persistentvolumes":
      add("PersistentVolume", spec.volumeName);
      add("PersistentVolumeClaim", spec.claimRef?.name, "v1", spec.claimRef?.namespace);
      add("StorageClass", spec.storageClassName, "storage.k8s.io/v1");
      break;
    case "horizontalpodautoscalers.autoscaling":
      add(spec.scaleTargetRef?.kind, spec.scaleTargetRef?.name, spec.scaleTargetRef?.apiVersion);
      break;
    case "rolebindings.rbac.authorization.k8s.io":
    case "clusterrolebindings.rbac.authorization.k8s.io":
      add(object.roleRef?.kind, object.roleRef?.name, "rbac.authorization.k8s.io/v1");
      for (const subject of recordsOf(object.subjects)) add(subject.kind, subject.name, "v1", subject.namespace);
  }
  return [...found.values()];
}
