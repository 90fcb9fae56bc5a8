import type { ReactNode } from "react";
import { MAX_ITEMS, type Snapshot } from "../../kube/listwatch";
import { Loading, Note, ProblemNote } from "../../ui/basics";

type Props = { of: Snapshot<unknown>; label: string; empty: ReactNode; children: ReactNode };

/** Renders the loading, error or empty state of a watched collection, or else its children. */
export function Collection({ of, label, empty, children }: Props) {
  if (of.phase === "loading") return of.error ? <ProblemNote error={of.error} /> : <Loading label={label} />;
  return (
    <>
      {of.error && <ProblemNote error={of.error} isRefresh />}
      {of.truncated && <Note>Showing only {MAX_ITEMS} items. Use kubectl to list all of them.</Note>}
      {of.items.length === 0 && !of.error ? empty : children}
    </>
  );
}
