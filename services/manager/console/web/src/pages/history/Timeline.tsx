/** A list of changes by day. Each opens to its diff. */

import { useQuery } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { type ReactNode, useEffect, useState } from "react";
import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { RestorePoint, RestoreResult } from "../../api/types";
import { useDiscovery, useKube } from "../../kube/hooks";
import { useRights } from "../../rights";
import { Badge, Button, Empty } from "../../ui/basics";
import { Icon } from "../../ui/icons";
import { Loaded } from "../../ui/layout";
import { ObjectDiff } from "../../ui/lazy";
import { showToast } from "../../ui/overlays";
import { counted, formatTime } from "../../ui/units";
import { useCluster } from "../cluster/context";
import { useLinks } from "../cluster/links";
import { byDay, type Change, describeUser, TOKEN_PREFIX } from "./changes";
import { ForkButton } from "./Fork";
import { MAX_PAGES, readObject, type useChanges, useFollowing } from "./past";
import { type Moment, RestoreButton, RestoreDialog } from "./Restore";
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

type OnRestored = ((restored: RestoreResult) => void) | undefined;

/** With `onRestored`, each row has a button that restores the cluster. Otherwise that button is in the row's details. */
export function Timeline({
  query,
  empty,
  onRestored,
}: {
  query: ChangesQuery;
  empty: ReactNode;
  onRestored?: OnRestored;
}) {
  const [openEntries, setOpenEntries] = useState(0);
  // The dialog stays when newer changes push its entry off the list.
  const [restoring, setRestoring] = useState<Moment>();
  const loaded = query.data?.pages ?? [];
  // New changes would move the entry that the user is reading, and a reload costs one replay for each page.
  const isPaused = openEntries > 0 || loaded.length > 1 || query.isFetchingNextPage;
  useFollowing(query.refetch, Boolean(loaded[0]?.oldest) && !isPaused);
  return (
    <Loaded query={query} label="the history">
      {({ pages }) => {
        const [changes, oldest] = [pages.flatMap((page) => page.items), pages[0]?.oldest];
        if (!oldest)
          return (
            <Empty title="This cluster has no history">
              History comes from the cluster's backup. Ask the operator to enable backups.
            </Empty>
          );
        return (
          <div className="stack">
            {changes.length === 0 && !query.hasNextPage && empty}
            {restoring && onRestored && (
              <RestoreDialog moment={restoring} onDone={onRestored} onClose={() => setRestoring(undefined)} />
            )}
            {byDay(changes).map(({ day, changes }) => (
              <div key={day} className="timeline">
                <h3>{day}</h3>
                <ol>
                  {changes.map((change) => (
                    <Entry
                      key={`${change.revision} ${change.time}`}
                      change={change}
                      onRestore={onRestored && setRestoring}
                      setOpenEntries={setOpenEntries}
                    />
                  ))}
                </ol>
              </div>
            ))}
            {query.hasNextPage && pages.length < MAX_PAGES ? (
              <Button busy={query.isFetchingNextPage} onClick={() => void query.fetchNextPage()}>
                Load more
              </Button>
            ) : (
              <p className="hint">
                {query.hasNextPage
                  ? "Use the filters to see older changes."
                  : `The history begins on ${formatTime(oldest)}.`}
              </p>
            )}
          </div>
        );
      }}
    </Loaded>
  );
}

type EntryProps = {
  change: Change;
  onRestore: ((moment: Moment) => void) | undefined;
  setOpenEntries: (update: (count: number) => number) => void;
};

const ACTIONS = { created: "creation", updated: "update", deleted: "deletion" };

const momentBefore = ({ revision, type, name }: Change, kind: string) => ({
  point: `before:${revision}`,
  text: `before the ${ACTIONS[type]} of ${kind} ${name}`,
});

function Entry({ change, onRestore, setOpenEntries }: EntryProps) {
  const [open, setOpen] = useState(false);
  useEffect(() => {
    if (!open) return;
    setOpenEntries((count) => count + 1);
    return () => setOpenEntries((count) => count - 1);
  }, [open, setOpenEntries]);
  const kind = useDiscovery().data?.find((one) => one.id === change.resource)?.kind ?? change.resource;
  const moment = momentBefore(change, kind);
  return (
    <li className={onRestore && "restorable"}>
      <button type="button" className="change" aria-expanded={open} onClick={() => setOpen(!open)}>
        <Icon name={open ? "chevron" : "right"} />
        <time dateTime={change.time}>{new Date(change.time).toLocaleTimeString()}</time>{" "}
        <Badge tone={tones[change.type]}>{change.type}</Badge>{" "}
        <span className="change-object">
          <span className="quiet-text">{kind}</span> <strong>{change.name}</strong>{" "}
          {change.namespace && <span className="label">{change.namespace}</span>}
        </span>{" "}
        <span className="change-author">
          {change.user ? <UserName user={change.user} /> : <span className="quiet-text">no user recorded</span>}{" "}
          {change.manager && <span className="quiet-text">via {change.manager}</span>}
        </span>
      </button>
      {onRestore && (
        <Button variant="quiet" icon="undo" aria-label={`Restore to ${moment.text}`} onClick={() => onRestore(moment)}>
          Restore to before
        </Button>
      )}
      {open && <Details change={change} kind={kind} offersRestore={!onRestore} />}
    </li>
  );
}

/** Only admins may list API tokens, so other users see a token's ID alone. */
function UserName({ user }: { user: string }) {
  const admin = useRights().can("list_members");
  const tokens = useQuery({
    queryKey: ["token-descriptions"],
    queryFn: calls.tokens,
    enabled: admin && user.startsWith(TOKEN_PREFIX),
  });
  return describeUser(user, tokens.data ?? []);
}

function Details({ change, kind, offersRestore }: { change: Change; kind: string; offersRestore: boolean }) {
  const kube = useKube();
  const links = useLinks();
  const { org, cluster } = useCluster();
  const { can } = useRights();
  const mayRestore = can("restore_cluster") && !kube.revision;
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
  const moment = momentBefore(change, kind);
  // A deletion begins before its object disappears, and only the server knows when.
  const start = useQuery({
    queryKey: ["before", cluster.id, change.time, revision],
    queryFn: () => request<RestorePoint>(`${calls.cluster(org, cluster.id)}/restore-points/${moment.point}`),
    enabled: type === "deleted" && can("get_restore_point") && versions.isSuccess,
    staleTime: Number.POSITIVE_INFINITY,
  });
  const revisionBefore = start.data?.revision ?? revision - 1;
  const announce = ({ written, deleted }: RestoreResult) =>
    showToast("Cluster restored", `${counted(written, "object")} written, and ${deleted} deleted.`);
  return (
    <div className="change-details stack">
      <Loaded query={versions} label="the change">
        {({ before, after }) => (
          <>
            <ObjectDiff label={`Changes of ${name} in revision ${revision}`} before={before} after={after} />
            <div className="toolbar">
              {!kube.revision && <Undo change={change} title={`${kind} ${name}`} />}
              <Link
                className="button"
                {...links.object(resource, { namespace: change.namespace ?? undefined, name }, { at: existedAt })}
              >
                Open as it was
              </Link>
              <Link className="button" {...links.tab("types", { at: String(revisionBefore) })}>
                Browse the cluster before this change
              </Link>
              {mayRestore && offersRestore && (
                <RestoreButton moment={moment} onDone={announce}>
                  Restore the cluster to before
                </RestoreButton>
              )}
              {mayRestore && !offersRestore && (
                <ForkButton moment={{ ...moment, text: `from ${moment.text}` }} label="Fork from before" />
              )}
              <span className="hint count">Revision {revision}</span>
            </div>
          </>
        )}
      </Loaded>
    </div>
  );
}
