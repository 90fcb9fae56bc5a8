import { useMemo } from "react";
import { eventTime } from "../../kube/format";
import { useCollection, useKube } from "../../kube/hooks";
import { keyOf } from "../../kube/listwatch";
import { resourcePath } from "../../kube/resources";
import type { Event } from "../../kube/types";
import { Age, Badge, Empty } from "../../ui/basics";
import { Segmented } from "../../ui/controls";
import { type Column, DataTable } from "../../ui/DataTable";
import { Heading } from "../../ui/layout";
import { useSearchParam } from "../../ui/search";
import { Collection } from "../cluster/Collection";
import { ObjectLink } from "../cluster/links";
import { NamespaceSelect, useNamespace } from "../cluster/NamespaceSelect";

const objectText = ({ involvedObject }: Event) => `${involvedObject?.kind ?? ""} ${involvedObject?.name ?? ""}`;

function lastSeen(event: Event) {
  const count = event.series?.count ?? event.count ?? 1;
  return (
    <>
      <Age of={eventTime(event)} />
      {count > 1 && <span className="quiet-text"> ×{count}</span>}
    </>
  );
}

const typeBadge = (event: Event) => (
  <Badge tone={event.type === "Warning" ? "bad" : "idle"}>{event.type || "Normal"}</Badge>
);

const columns: readonly Column<Event>[] = [
  { title: "Last seen", value: (event) => -eventTime(event), cell: lastSeen },
  { title: "Type", value: (event) => event.type ?? "", cell: typeBadge },
  { title: "Reason", value: (event) => event.reason ?? "" },
  {
    title: "Object",
    value: objectText,
    cell: (event) => <ObjectLink of={event.involvedObject ?? {}}>{objectText(event)}</ObjectLink>,
  },
  { title: "Message", value: (event) => event.message ?? "" },
];

const namespaceOf = (event: Event) => event.metadata.namespace ?? "";

/** Lists the cluster's events, newest first. Kubernetes keeps events for one hour. */
export default function Events() {
  const { revision } = useKube();
  const path = resourcePath({ group: "", version: "v1", plural: "events", namespaced: true }, useNamespace());
  const events = useCollection<Event>(revision ? undefined : path);
  const [type, setType] = useSearchParam("type");
  const rows = useMemo(
    () => events.items.filter((one) => !type || one.type === type).sort((a, b) => eventTime(b) - eventTime(a)),
    [events.items, type],
  );
  const empty = revision ? (
    <Empty title="Events are not part of the history">Go back to the present to see them.</Empty>
  ) : (
    <Empty title={`No ${type ? "warnings" : "events"} in the last hour`}>New ones appear here automatically.</Empty>
  );
  const toolbar = (
    <Segmented
      label="Event type"
      options={["All", "Warnings"]}
      value={type ? "Warnings" : "All"}
      onChange={(value) => setType(value === "All" ? "" : "Warning")}
    />
  );
  return (
    <>
      <Heading title="Events" actions={<NamespaceSelect />} />
      <Collection of={events} label="events" empty={empty}>
        <DataTable
          label="Events"
          rows={rows}
          columns={columns}
          id={keyOf}
          keywords={namespaceOf}
          filterParam="q"
          toolbar={toolbar}
          empty={empty}
        />
      </Collection>
    </>
  );
}

/** A row for a short table with the columns Last seen, Type, Reason, Object and Message. It shows the whole message. */
export function EventRow({ event }: { event: Event }) {
  return (
    <tr>
      <td>{lastSeen(event)}</td>
      <td>{typeBadge(event)}</td>
      <td>{event.reason}</td>
      <td className="long">{objectText(event)}</td>
      <td className="message">{event.message ?? event.note}</td>
    </tr>
  );
}
