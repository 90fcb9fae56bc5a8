/** Tells the members of a suspended organization, on each of its pages, what has happened and whom to contact. */

import { useQuery } from "@tanstack/react-query";
import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { Subscription } from "../../api/types";
import { useBranding } from "../../branding";
import { useRights } from "../../rights";
import { Note } from "../../ui/basics";

/** A suspension, and its end, reach an open page within this time. */
const REFRESH_MS = 15_000;

export function SuspensionBanner() {
  const { org, can } = useRights();
  const { name, support_url } = useBranding();
  const path = `${calls.org(org)}/subscription`;
  const { data } = useQuery({
    queryKey: ["resource", path],
    queryFn: () => request<Subscription>(path),
    enabled: can("get_subscription"),
    refetchInterval: REFRESH_MS,
  });
  if (!data?.suspended) return null;

  const contact = support_url ? (
    <a href={support_url} target="_blank" rel="noreferrer">
      contact {name} support
    </a>
  ) : (
    `contact the operator of ${name}`
  );
  return (
    <div className="strip">
      <Note tone="bad">
        <strong>
          The organization {org} is suspended{data.suspension_reason ? `: ${data.suspension_reason}` : "."}
        </strong>
        <p>
          Its clusters are stopped, and you can only read and delete. No data was deleted. To end the suspension,{" "}
          {contact}.
        </p>
      </Note>
    </div>
  );
}
