/** The first tab of an object's page. Not here: the cards that lead to other objects (`Related.tsx`). */

import { useRef } from "react";
import { diagnosePod } from "../../kube/diagnose";
import { conditionTone, eventTime, isOnDeletedNode, recordsOf, textOf } from "../../kube/format";
import { useKube } from "../../kube/hooks";
import { podTemplate } from "../../kube/related";
import { hideSecret, LAST_APPLIED } from "../../kube/secrets";
import { Age, Badge, Card, Definitions, Labels, Note, Table } from "../../ui/basics";
import { EventRow } from "../activity/Events";
import { ResourceCharts } from "./ResourceCharts";
import { Data } from "./Data";
import { type Fact, factsOf, shorten } from "./facts";
import { fieldValue, useOwnerTree, useSideCollection } from "./hooks";
import { PodDiagnosis } from "./PodDiagnosis";
import { Links, OwnerTree, Pods, References, Services } from "./Related";
import type { ObjectProps } from "./views";

/** These tables show whole messages, so they cannot be virtual. The YAML view and the Events page have the rest. */
const MAX_ROWS = 30;

export default function Details(props: ObjectProps) {
  const { resource, object } = props;
  const { uid, name, namespace, deletionTimestamp, finalizers } = object.metadata;
  const tree = useOwnerTree(resource.id, object);
  const pods = tree.filter((row) => row.resource === "pods").map((row) => row.object);
  // Jobs keep the pods of earlier attempts, so only the newest counts.
  const candidates = resource.group === "batch" ? pods.slice(0, 1) : pods;
  // Keep to one pod while it fails. Following the newest would load a diagnosis again for each pod that arrives.
  const shown = useRef<string>(undefined);
  const failing =
    resource.id === "pods"
      ? object
      : [...candidates.filter((pod) => pod.metadata.uid === shown.current), ...candidates].find((pod) =>
          diagnosePod(pod),
        );
  shown.current = failing?.metadata.uid;
  return (
    <>
      {failing && <PodDiagnosis key={failing.metadata.uid} pod={failing} />}
      {deletionTimestamp && finalizers?.length ? (
        <Note tone="busy">The deletion waits for these finalizers: {shorten(finalizers.join(", "))}</Note>
      ) : null}
      <Links {...props} />
      <div className="object-cards">
        <Summary {...props} />
        <References {...props} />
        <Metadata {...props} />
      </div>
      {(resource.id === "configmaps" || resource.id === "secrets") && <Data {...props} />}
      <Services {...props} />
      {(resource.id === "pods" || resource.id === "nodes") && (
        <ResourceCharts of={resource.id} namespace={namespace} name={name} />
      )}
      <OwnerTree rows={tree} current={uid} />
      <Pods {...props} />
      <Containers {...props} />
      <Conditions {...props} />
      <ObjectEvents {...props} />
    </>
  );
}

const present = (facts: readonly Fact[]) => facts.filter(([, value]) => value || value === 0);

function Summary({ resource, object }: ObjectProps) {
  const facts = present(factsOf(resource.id, object));
  if (facts.length === 0) return null;
  return (
    <Card title="Summary">
      <Definitions rows={facts} />
    </Card>
  );
}

function Metadata({ resource, object }: ObjectProps) {
  const { metadata } = hideSecret(object);
  // As in `kubectl describe`, kubectl's copy of the whole object is left out.
  const annotations = Object.entries(metadata.annotations ?? {}).filter(([key]) => key !== LAST_APPLIED);
  const annotationList = (
    <div className="annotations">
      {annotations.slice(0, MAX_ROWS).map(([key, value]) => (
        <p key={key}>
          <span>{key}</span> {shorten(textOf(value))}
        </p>
      ))}
      {annotations.length > MAX_ROWS && <p className="hint">The YAML view has {annotations.length - MAX_ROWS} more.</p>}
    </div>
  );
  return (
    <Card title="Metadata">
      <Definitions
        rows={present([
          ["Kind", `${resource.kind} (${resource.apiVersion})`],
          ["Age", <Age of={metadata.creationTimestamp} />],
          ["Labels", Object.keys(metadata.labels ?? {}).length > 0 && <Labels of={metadata} />],
          ["Annotations", annotations.length > 0 && annotationList],
        ])}
      />
    </Card>
  );
}

function Containers({ resource, object }: ObjectProps) {
  const spec = podTemplate(resource.id, object)?.spec;
  if (!spec) return null;
  const isPod = resource.id === "pods";
  const initContainers = recordsOf(spec.initContainers);
  const statuses = [...recordsOf(object.status?.initContainerStatuses), ...recordsOf(object.status?.containerStatuses)];
  const amounts = (list: object | undefined) =>
    Object.entries(list ?? {})
      .map((entry) => entry.join(" "))
      .join(", ") || "none";
  return (
    <Card title="Containers">
      <Table
        label="Containers"
        head={["Name", ...(isPod ? ["State", "Restarts"] : []), "Image", "Ports", "Requests", "Limits"]}
      >
        {[...initContainers, ...recordsOf(spec.containers)].map((container, index) => {
          const { state, ready, restartCount = 0 } = statuses.find((one) => one.name === container.name) ?? {};
          const isLost = isOnDeletedNode(object);
          const text = isLost
            ? "Unknown"
            : state?.running
              ? ready
                ? "Running"
                : "Not ready"
              : ((state?.waiting ?? state?.terminated)?.reason ?? "Waiting");
          const failed = isLost || state?.terminated?.exitCode || /BackOff|Err|Invalid/.test(text);
          return (
            <tr key={container.name}>
              <th scope="row">
                {container.name} {index < initContainers.length && <span className="label">init</span>}
              </th>
              {isPod && (
                <>
                  <td>
                    <Badge tone={failed ? "bad" : state?.terminated ? "idle" : ready ? "good" : "busy"}>{text}</Badge>
                  </td>
                  <td>{restartCount}</td>
                </>
              )}
              <td className="long" title={container.image}>
                {container.image}
              </td>
              <td className="long">
                {recordsOf(container.ports)
                  .map((port) => `${port.containerPort}/${port.protocol ?? "TCP"}`)
                  .join(", ") || "none"}
              </td>
              <td>{amounts(container.resources?.requests)}</td>
              <td>{amounts(container.resources?.limits)}</td>
            </tr>
          );
        })}
      </Table>
    </Card>
  );
}

function Conditions({ object }: ObjectProps) {
  const conditions = recordsOf(object.status?.conditions).slice(0, MAX_ROWS);
  if (conditions.length === 0) return null;
  return (
    <Card title="Conditions">
      <Table label="Conditions" head={["Type", "Status", "Reason", "Since", "Message"]}>
        {conditions.map(({ type, status, reason, lastTransitionTime, message }, index) => (
          <tr key={index}>
            <th scope="row">{shorten(textOf(type))}</th>
            <td>
              <Badge tone={conditionTone(textOf(type), textOf(status))}>{shorten(textOf(status))}</Badge>
            </td>
            <td className="long">{textOf(reason)}</td>
            <td>
              <Age of={textOf(lastTransitionTime)} />
            </td>
            <td className="message">{textOf(message)}</td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}

function ObjectEvents({ resource, object }: ObjectProps) {
  const { uid, name, namespace } = object.metadata;
  const fieldSelector = `involvedObject.kind=${fieldValue(resource.kind)},involvedObject.name=${fieldValue(name)}`;
  // The history has no events.
  const { items } = useSideCollection(useKube().revision ? undefined : "events", namespace, { fieldSelector });
  // Leave out the events of an earlier object with this name. A kubelet uses its node's name as the UID.
  const events = items
    .filter((one) => [uid, name, undefined].includes(one.involvedObject?.uid))
    .sort((a, b) => eventTime(b) - eventTime(a));
  if (events.length === 0) return null;
  return (
    <Card title="Events">
      <Table label="Events" head={["Last seen", "Type", "Reason", "Object", "Message"]}>
        {events.slice(0, MAX_ROWS).map((event) => (
          <EventRow key={event.metadata.uid} event={event} />
        ))}
      </Table>
    </Card>
  );
}
