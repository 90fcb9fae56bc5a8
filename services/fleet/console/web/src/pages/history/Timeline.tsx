/** A list of changes by day. Each opens to its diff. */

import { useQuery } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { type ReactNode, useEffect, useState } from "react";
import * as calls from "../../api/calls";
import { useDiscovery, useKube } from "../../kube/hooks";
import { usePermissions } from "../../session";
import { Badge, Button, Empty } from "../../ui/basics";
import { Icon } from "../../ui/icons";
import { Loaded } from "../../ui/layout";
import { ObjectDiff } from "../../ui/lazy";
import { useCluster } from "../cluster/context";
import { useLinks } from "../cluster/links";
import { byDay, type Change, describeUser, TOKEN_PREFIX } from "./changes";
import { MAX_PAGES, readObject, type useChanges, useFollowing } from "./past";
import { Undo } from "./Undo";
import "./timeline.css";

const tones = { created: "good", updated: "idle", deleted: "bad" } as const;

type ChangesQuery = ReturnType<typeof useChanges>;

/** Shows a spinner only for the user's own request, not for the automatic reloads. */
export function RefreshButton({ query }: { query: ChangesQuery }) {
  const [busy, setBusy] = useState(false);
  const refresh = async () => {
    setBusy(true);
    await query.refetch();
    setBusy(false);
  };
  return (
    <Button icon="restart" busy={busy} onClick={() => void refresh()}>
      Refresh
    </Button>
  );
}

export function Timeline({ query, empty }: { query: ChangesQuery; empty: ReactNode }) {
  const [openEntries, setOpenEntries] = useState(0);
  const loaded = query.data?.pages ?? [];
  // New changes would move the entry that the user is reading, and a reload costs one replay for each page.
  const isPaused = openEntries > 0 || loaded.length > 1 || query.isFetchingNextPage;
  useFollowing(query.refetch, Boolean(loaded[0]?.oldest) && !isPaused);
  return (
    <Loaded query={query} label="the history">
      {({ pages }) => {
        const [changes, oldest] = [pages.flatMap((page) => page.items), pages[0]?.oldest];
        if (!oldest) return <Empty title="This cluster has no history">History comes from the cluster's backup. Ask the operator to enable backups.</Empty>;
        return (
          <div className="stack">
            {changes.length === 0 && !query.hasNextPage && empty}
            {byDay(changes).map(({ day, changes }) => (
              <div key={day} className="timeline">
                <h3>{day}</h3>
                <ol>
                  {changes.map((change) => (
                    <Entry key={`${change.revision} ${change.time}`} change={change} setOpenEntries={setOpenEntries} />
                  ))}
                </ol>
              </div>
            ))}
            {query.hasNextPage && pages.length < MAX_PAGES ? (
              <Button busy={query.isFetchingNextPage} onClick={() => void query.fetchNextPage()}>
                Load more
              </Button>
            ) : (
              <p className="hint">{query.hasNextPage ? "Use the filters to see older changes." : `The history begins on ${new Date(oldest).toLocaleString()}.`}</p>
            )}
          </div>
        );
      }}
    </Loaded>
  );
}

function Entry({ change, setOpenEntries }: { change: Change; setOpenEntries: (update: (count: number) => number) => void }) {
  const [open, setOpen] = useState(false);
  useEffect(() => {
    if (!open) return;
    setOpenEntries((count) => count + 1);
    return () => setOpenEntries((count) => count - 1);
  }, [open, setOpenEntries]);
  const kind = useDiscovery().data?.find((one) => one.id === change.resource)?.kind ?? change.resource;
  return (
    <li>
      <button type="button" className="change" aria-expanded={open} onClick={() => setOpen(!open)}>
        <Icon name={open ? "chevron" : "right"} />
        <time dateTime={change.time}>{new Date(change.time).toLocaleTimeString()}</time> <Badge tone={tones[change.type]}>{change.type}</Badge>{" "}
        <span className="change-object">
          <span className="quiet-text">{kind}</span> <strong>{change.name}</strong> {change.namespace && <span className="label">{change.namespace}</span>}
        </span>{" "}
        <span className="change-author">
          {change.user ? <UserName user={change.user} /> : <span className="quiet-text">no user recorded</span>} {change.manager && <span className="quiet-text">via {change.manager}</span>}
        </span>
      </button>
      {open && <Details change={change} kind={kind} />}
    </li>
  );
}

/** Only admins may list API tokens, so other users see a token's ID alone. */
function UserName({ user }: { user: string }) {
  const { admin } = usePermissions(useCluster().org);
  const tokens = useQuery({ queryKey: ["token-descriptions"], queryFn: calls.tokens, enabled: admin && user.startsWith(TOKEN_PREFIX) });
  return describeUser(user, tokens.data ?? []);
}

function Details({ change, kind }: { change: Change; kind: string }) {
  const [kube, links] = [useKube(), useLinks()];
  const { revision, type, resource, name } = change;
  const versions = useQuery({
    queryKey: ["change", kube.proxy, change.time, revision],
    // One after the other, because the server loads only two revisions of a cluster at once.
    queryFn: async () => ({
      before: type === "created" ? undefined : await readObject(kube.at(revision - 1), change),
      after: type === "deleted" ? undefined : await readObject(kube.at(revision), change),
    }),
    staleTime: Number.POSITIVE_INFINITY,
    gcTime: 0,
  });
  const existedAt = String(type === "deleted" ? revision - 1 : revision);
  return (
    <div className="change-details stack">
      <Loaded query={versions} label="the change">
        {({ before, after }) => (
          <>
            <ObjectDiff label={`Changes of ${name} in revision ${revision}`} before={before} after={after} />
            <div className="toolbar">
              {!kube.revision && <Undo change={change} title={`${kind} ${name}`} before={before} after={after} />}
              <Link className="button" {...links.object(resource, { namespace: change.namespace ?? undefined, name }, { at: existedAt })}>
                Open as it was
              </Link>
              <Link className="button" {...links.tab("types", { at: String(revision - 1) })}>
                Browse the cluster before this change
              </Link>
              <span className="hint count">Revision {revision}</span>
            </div>
          </>
        )}
      </Loaded>
    </div>
  );
}
