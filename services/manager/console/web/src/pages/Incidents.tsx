/** Lists incidents: those of one cluster for its tenant, and those of the fleet for the operator. */

import { useQuery } from "@tanstack/react-query";
import { request } from "../api/http";
import type { Incident, Page } from "../api/types";
import { Badge, Button, Card, Table } from "../ui/basics";
import { Loaded } from "../ui/layout";
import { capitalized, formatDuration, formatTime } from "../ui/units";
import { useState } from "react";

const REFRESH_MS = 10_000;
/** The incidents that are shown at first, and after “Show older”. The latter is the largest page of the API. */
const FIRST_PAGE_SIZE = 20;
const MAX_PAGE_SIZE = 500;

/** Loads the newest incidents. `url` may have a query. */
export function useIncidents(url: string, limit = FIRST_PAGE_SIZE) {
  return useQuery({
    queryKey: ["incidents", url, limit],
    queryFn: ({ signal }) =>
      request<Page<Incident>>(`${url}${url.includes("?") ? "&" : "?"}limit=${limit}`, { signal }),
    staleTime: 0,
    refetchInterval: REFRESH_MS,
  });
}

/** `path` is the URL of the cluster. */
export const ClusterIncidents = ({ path }: { path: string }) => <IncidentCard url={`${path}/incidents`} />;

/** `cluster` is an ID. The organization and the cell are names. */
export function FleetIncidents(filter: { cluster?: string; organization?: string; cell?: string }) {
  const query = new URLSearchParams(Object.entries(filter).filter(([, value]) => value)).toString();
  return <IncidentCard url={`/fleet/incidents${query && `?${query}`}`} isForOperator />;
}

function IncidentCard({ url, isForOperator = false }: { url: string; isForOperator?: boolean }) {
  const [limit, setLimit] = useState(FIRST_PAGE_SIZE);
  const incidents = useIncidents(url, limit);
  const hasOlder = limit < MAX_PAGE_SIZE && Boolean(incidents.data?.continue);
  const head = ["Started", "Duration", "Cause", ...(isForOperator ? ["Cells", "Clusters"] : [])];
  return (
    <Card title="Incidents" actions={hasOlder && <Button onClick={() => setLimit(MAX_PAGE_SIZE)}>Show older</Button>}>
      <Loaded query={incidents} label="the incidents">
        {({ items }) =>
          items.length === 0 ? (
            <p>No incident was recorded in the last 90 days.</p>
          ) : (
            <Table label="Incidents" head={head}>
              {items.map((incident) => (
                <tr key={incident.id}>
                  <th scope="row">{formatTime(incident.started_at)}</th>
                  <td>{duration(incident) ?? <Badge tone="bad">ongoing</Badge>}</td>
                  <td className="message">{capitalized(incident.message)}.</td>
                  {isForOperator && <td className="wrap">{incident.cells?.join(", ") || "–"}</td>}
                  {isForOperator && <td className="wrap">{clusterNames(incident)}</td>}
                </tr>
              ))}
            </Table>
          )
        }
      </Loaded>
    </Card>
  );
}

function duration({ started_at, ended_at }: Incident): string | undefined {
  return ended_at ? formatDuration(Math.round((Date.parse(ended_at) - Date.parse(started_at)) / 1000)) : undefined;
}

function clusterNames({ clusters, cluster_count }: Incident): string {
  const others = cluster_count - clusters.length;
  if (clusters.length === 0) return others.toLocaleString();
  return clusters.join(", ") + (others > 0 ? `, and ${others.toLocaleString()} more` : "");
}
