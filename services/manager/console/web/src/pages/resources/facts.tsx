/** The key facts of an object, by resource type. */

import { Fragment, type ReactNode } from "react";
import {
  externalAddress,
  loadBalancerUrl,
  memory,
  nodeAddress,
  podRestarts,
  readyCount,
  recordsOf,
  serviceAddresses,
  servicePorts,
  textOf,
} from "../../kube/format";
import { selectorText } from "../../kube/resources";
import type { AnyObject } from "../../kube/types";
import { Age, Badge } from "../../ui/basics";

export type Fact = readonly [string, ReactNode];

/** Longer values, and further fields, are in the YAML view. */
const MAX_CHARACTERS = 300;
const MAX_FIELDS = 20;

export const shorten = (text: string) => (text.length > MAX_CHARACTERS ? `${text.slice(0, MAX_CHARACTERS)}…` : text);

export function ServiceAddress({ service }: { service: AnyObject }) {
  if (externalAddress(service) === "<pending>") return <Badge tone="busy">Waiting for a load balancer</Badge>;
  return <Addresses of={addressesOf(service)} />;
}

/** `url` is set if a browser may be able to open the address. */
export type Address = { text: string; url?: string | undefined };

export const addressesOf = (service: AnyObject): Address[] =>
  [...new Set(serviceAddresses(service))].map((text) => ({ text, url: loadBalancerUrl(service, text) }));

/** The list of ports has the rest. */
const MAX_ADDRESSES = 10;

export function Addresses({ of }: { of: readonly Address[] }) {
  return (
    <code>
      {of.slice(0, MAX_ADDRESSES).map(({ text, url }, index) => (
        <Fragment key={index}>
          {index > 0 && ", "}
          {url ? (
            <a href={url} target="_blank" rel="noopener noreferrer">
              {text}
            </a>
          ) : (
            shorten(text)
          )}
        </Fragment>
      ))}
      {of.length > MAX_ADDRESSES && ", …"}
    </code>
  );
}

/** Returns the fields of `value` that are neither objects nor lists, with `storageClassName` as "Storage class name". */
function simpleFields(value: unknown): Fact[] {
  return Object.entries(recordsOf([value])[0] ?? {})
    .filter(([, field]) => typeof field !== "object")
    .slice(0, MAX_FIELDS)
    .map(([key, field]) => [
      shorten(
        key
          .replace(/(?<=[a-z])[A-Z](?=[a-z])/g, (letter) => ` ${letter.toLowerCase()}`)
          .replace(/^./, (letter) => letter.toUpperCase()),
      ),
      shorten(textOf(field)),
    ]);
}

/** Returns facts in display order. Their values may be empty. */
export function factsOf(resource: string, object: AnyObject): Fact[] {
  const [spec, status] = [object.spec ?? {}, object.status ?? {}];
  const ago = (time: string | undefined) =>
    time && (
      <>
        <Age of={time} /> ago
      </>
    );
  const ready: Fact = ["Ready", readyCount(resource, object)];
  switch (resource) {
    case "pods":
      return [
        ready,
        ["Restarts", podRestarts(object)],
        ["IP address", status.podIP],
        ["QoS class", status.qosClass],
        ["Restart policy", spec.restartPolicy],
      ];
    case "deployments.apps":
    case "statefulsets.apps":
    case "daemonsets.apps":
    case "replicasets.apps":
      return [
        ready,
        ["Up to date", status.updatedReplicas ?? status.updatedNumberScheduled],
        ["Revision", object.metadata.annotations?.["deployment.kubernetes.io/revision"]],
        ["Strategy", (spec.strategy ?? spec.updateStrategy)?.type],
        ["Rollouts", spec.paused && "Paused"],
        ["Selector", selectorText(spec.selector ?? {})],
      ];
    case "jobs.batch":
      return [
        ["Completions", ready[1]],
        ["Running pods", status.active],
        ["Failed pods", status.failed],
        ["Started", ago(status.startTime)],
        ["Finished", ago(status.completionTime)],
      ];
    case "cronjobs.batch":
      return [
        ["Schedule", <code>{spec.schedule}</code>],
        ["Time zone", spec.timeZone],
        ["Concurrency", spec.concurrencyPolicy],
        ["Last run", ago(status.lastScheduleTime)],
        ["Last success", ago(status.lastSuccessfulTime)],
      ];
    case "services":
      return [
        ["Address", <ServiceAddress service={object} />],
        ["Type", spec.type],
        ["Cluster IP", spec.clusterIPs?.join(", ")],
        ["Ports", shorten(servicePorts(object))],
        ["Selector", selectorText({ matchLabels: spec.selector ?? {} })],
      ];
    case "ingresses.networking.k8s.io":
      return [
        [
          "Hosts",
          shorten(
            recordsOf(spec.rules)
              .map((rule) => rule.host ?? "*")
              .join(", "),
          ),
        ],
        [
          "Address",
          recordsOf(status.loadBalancer?.ingress)
            .map((one) => one.hostname ?? one.ip)
            .join(", "),
        ],
      ];
    case "nodes":
      return [
        ["Address", nodeAddress(object)],
        ["Version", status.nodeInfo?.kubeletVersion],
        ["System", [status.nodeInfo?.osImage, status.nodeInfo?.architecture].filter(Boolean).join(", ")],
        ["CPU", status.allocatable?.cpu],
        ["Memory", memory(status.allocatable?.memory)],
        [
          "Taints",
          recordsOf(spec.taints)
            .map(({ key, value, effect }) => `${key}${value ? `=${value}` : ""}:${effect}`)
            .join(", "),
        ],
      ];
    case "persistentvolumeclaims":
    case "persistentvolumes":
      return [
        ["Capacity", (status.capacity ?? spec.capacity)?.storage],
        ["Requested", spec.resources?.requests?.storage],
        ["Access modes", spec.accessModes?.join(", ")],
        ["Reclaim policy", spec.persistentVolumeReclaimPolicy],
      ];
    case "customresourcedefinitions.apiextensions.k8s.io":
      return [
        ["Group", spec.group],
        ["Scope", spec.scope],
        [
          "Versions",
          recordsOf(spec.versions)
            .map((one) => one.name)
            .join(", "),
        ],
      ];
    default: {
      const { apiVersion: _, kind: __, ...fields } = object;
      const observed = simpleFields(status).map(([term, value]): Fact => [`${term} (status)`, value]);
      return [...simpleFields(fields), ...simpleFields(spec), ...observed];
    }
  }
}
