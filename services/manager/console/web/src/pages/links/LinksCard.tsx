/** Lists a cluster's links with their state. Not here: the changes to one link (`LinkActions.tsx`). */

import { useQuery } from "@tanstack/react-query";
import * as calls from "../../api/calls";
import { asApiError, request } from "../../api/http";
import type { Link, LinkStatus } from "../../api/types";
import { forConsole } from "../../api/wording";
import { useKube, useRules } from "../../kube/hooks";
import type { AnyObject } from "../../kube/types";
import { useRights } from "../../rights";
import { Badge, Card, Table } from "../../ui/basics";
import type { Option } from "../../ui/controls";
import { Loaded } from "../../ui/layout";
import { useCluster } from "../cluster/context";
import { defaultsQuery } from "../defaults";
import { useResources } from "../Resource";
import { effectiveAccess } from "./access";
import { LinkActions } from "./LinkActions";
import { CreateLink } from "./LinkDialogs";
import { leadsTo, targetOptions, targetText } from "./targets";

const REFRESH_MS = 10_000;
/** Each status is a request to the control plane, so a long list asks once a second in all. */
const STATUS_MS_PER_LINK = 1000;
const MIN_STATUS_MS = 3000;

type Props = {
  /** The Services that a link may be given. Without them, the card asks nothing that would wake the cluster. */
  services?: readonly AnyObject[];
  /** Shows only the links into this namespace. */
  namespace?: string | undefined;
  /** Shows only the links to `services`. */
  onlyToServices?: boolean;
};

/** Tells whether the user has `edit` in a namespace, or without one in all. */
function useHasEdit(namespace: string | undefined, isAwake: boolean): boolean {
  const isAdmin = useRights().can("update_cluster");
  const rules = useRules(useKube(), namespace, isAwake && !isAdmin);
  return isAdmin || rules.allows("update", "", "services");
}

/** The card is left out if there is neither a link nor a Service that the user could give one. */
export function LinksCard({ services, namespace, onlyToServices }: Props) {
  const { org, cluster } = useCluster();
  const { can } = useRights();
  const path = `${calls.cluster(org, cluster.id)}/links`;
  const isAwake = services !== undefined;
  const query = useResources<Link>(can("list_links") ? path : undefined, REFRESH_MS);
  const defaults = useQuery({ ...defaultsQuery(org), enabled: can("create_link") }).data;
  const hasEdit = useHasEdit(namespace, isAwake);

  const all = query.data ?? [];
  const links = all.filter(({ target }) =>
    onlyToServices ? leadsTo(target, services ?? []) : !namespace || target.namespace === namespace,
  );
  const targets = targetOptions(services ?? []);
  const isOffered = query.data !== undefined && defaults !== undefined && !defaults.links_refusal;
  const mayCreate = isOffered && can("create_link") && hasEdit && targets.length > 0;
  if (links.length === 0 && !mayCreate && !query.error) return null;

  const statusMs = isAwake && Math.max(MIN_STATUS_MS, links.length * STATUS_MS_PER_LINK);
  const table = (
    <Table label="Links" head={["Name", "Service", "Access", "Status", ""]}>
      {links.map((link) => (
        <Row key={link.id} link={link} path={`${path}/${link.name}`} targets={targets} statusMs={statusMs} />
      ))}
    </Table>
  );
  return (
    <Card
      title="Links"
      description="A link opens a Service in the browser. It is private until you share it."
      actions={mayCreate && <CreateLink path={path} targets={targets} taken={all.map(({ name }) => name)} />}
    >
      <Loaded query={query} label="the links">
        {() => links.length > 0 && table}
      </Loaded>
    </Card>
  );
}

/** `statusMs` is the interval at which the status is checked, or false if the cluster must not be woken. */
type RowProps = { link: Link; path: string; targets: readonly Option[]; statusMs: number | false };

function Row({ link, path, targets, statusMs }: RowProps) {
  const { cluster } = useCluster();
  const hasEdit = useHasEdit(link.target.namespace, statusMs !== false);
  const mayOpen = cluster.links?.some(({ name }) => name === link.name) ?? false;
  const { isPublic, details } = effectiveAccess(link);
  const anchor = (
    <a href={link.url} target="_blank" rel="noopener noreferrer">
      {link.url}
    </a>
  );
  return (
    <tr>
      <th scope="row" className="wrap">
        {link.name}
        <div>{mayOpen ? anchor : <span className="quiet-text">{link.url}</span>}</div>
      </th>
      <td className="wrap">
        {targetText(link.target)}
        {link.host_header && <p className="hint">Host: {link.host_header}</p>}
      </td>
      <td className="wrap">
        <Badge tone={isPublic ? "busy" : "idle"}>{isPublic ? "Public" : "Private"}</Badge>
        {details.length > 0 && <p className="hint">{details.join(" ")}</p>}
      </td>
      <td className="wrap roomy">
        <Status link={link} path={path} statusMs={statusMs} />
      </td>
      <td className="row-actions">
        <LinkActions link={link} path={path} targets={targets} hasEdit={hasEdit} mayOpen={mayOpen} />
      </td>
    </tr>
  );
}

function Status({ link, path, statusMs }: Omit<RowProps, "targets">) {
  // This key is not among those of `refreshResources`, which would also ask about a link that was just deleted.
  const { data, error } = useQuery({
    queryKey: ["link-status", link.id, link.target],
    queryFn: ({ signal }) => request<LinkStatus>(`${path}/status`, { signal }),
    enabled: statusMs !== false && !link.disabled_reason,
    refetchInterval: statusMs,
    staleTime: 0,
    gcTime: 0,
  });
  const failure = (state: string, reason: string) => (
    <>
      <Badge tone={state === "Unknown" ? "busy" : "bad"}>{state}</Badge>
      <p className="hint">{forConsole(reason)}</p>
    </>
  );

  if (link.disabled_reason) return failure("Turned off", `The operator's reason: ${link.disabled_reason}`);
  if (statusMs === false) return <span className="quiet-text">Not checked</span>;
  if (error) return failure("Unknown", asApiError(error).message);
  if (!data) return <span className="quiet-text">Checking…</span>;
  if (data.serving) return <Badge tone="good">Serving</Badge>;
  return failure(data.problem === "unknown" ? "Unknown" : "Not serving", data.message);
}
