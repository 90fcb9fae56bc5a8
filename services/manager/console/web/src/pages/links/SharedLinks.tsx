/** The links that are shared with the user, in clusters that the user does not see. */

import { useQuery } from "@tanstack/react-query";
import * as calls from "../../api/calls";
import type { OrganizationLink } from "../../api/types";
import { byName, useLive } from "../../live";
import { useRights } from "../../rights";
import { Badge, Card, Empty, Table } from "../../ui/basics";
import { Loaded } from "../../ui/layout";

function useSharedLinks() {
  const { org } = useRights();
  const visible = new Set(byName(useLive(org).shown.clusters).map(({ name }) => name));
  return useQuery({
    queryKey: ["shared-links", org],
    queryFn: ({ signal }) => calls.all<OrganizationLink>(`${calls.org(org)}/links`, signal),
    select: (links) => links.filter(({ cluster }) => !visible.has(cluster)),
    staleTime: 0,
  });
}

function SharedTable({ links }: { links: readonly OrganizationLink[] }) {
  return (
    <Table label="Shared links" head={["Name", "Address"]}>
      {links.map(({ name, url, disabled }) => (
        <tr key={url}>
          <th scope="row">{name}</th>
          <td className="wrap">
            <a href={url} target="_blank" rel="noopener noreferrer">
              {url}
            </a>{" "}
            {disabled && <Badge tone="bad">Turned off</Badge>}
          </td>
        </tr>
      ))}
    </Table>
  );
}

/** The only page of a guest who sees no cluster. */
export default function SharedLinks() {
  const empty = <Empty title="Nothing is shared with you">Shared links and clusters appear here.</Empty>;
  return (
    <Loaded query={useSharedLinks()} label="your links">
      {(links) => (links.length === 0 ? empty : <SharedTable links={links} />)}
    </Loaded>
  );
}

/** Follows the list of clusters. It is left out if it would be empty. */
export function SharedLinksCard() {
  const query = useSharedLinks();
  if (!query.error && !query.data?.length) return null;
  return (
    <Card title="Links shared with you">
      <Loaded query={query} label="your links">
        {(links) => <SharedTable links={links} />}
      </Loaded>
    </Card>
  );
}
