/** Building blocks of pages. */

import type { UseQueryResult } from "@tanstack/react-query";
import { createContext, type ReactNode, useContext } from "react";
import { asApiError } from "../api/http";
import { Button, Loading, ProblemNote, useConnection } from "./basics";
import { createSlot } from "./slot";
import type { Tone } from "./tone";

/** The place for a page's buttons, beside the title of its section. */
export const PageActions = createSlot();

/** True if the layout shows the page's title, as it does for the tabs of a section. */
export const IsTitled = createContext(false);

type HeadingProps = { title: string; above?: ReactNode; actions?: ReactNode; children?: ReactNode };

/**
 * The heading of a page. If the layout shows the title, only the actions are added to it, unless there is a link `above`
 * that leads back. `children` follow the title, and are usually badges.
 */
export function Heading({ title, above, actions, children }: HeadingProps) {
  const isTitled = useContext(IsTitled);
  if (isTitled && !above) return <PageActions.Fill>{actions}</PageActions.Fill>;
  const Title = isTitled ? "h2" : "h1";
  return (
    <div className="heading">
      {above && <p className="crumbs">{above}</p>}
      <Title>{title}</Title>
      {children}
      {actions && <div className="actions">{actions}</div>}
    </div>
  );
}

/** A key figure. Put several in `<div className="stats">`. */
export function Stat({
  label,
  value,
  tone,
  children,
}: {
  label: string;
  value: ReactNode;
  tone?: Tone | undefined;
  children?: ReactNode;
}) {
  return (
    <div className={`stat ${tone ?? ""}`}>
      <p className="hint">{label}</p>
      <p className="stat-value">{value}</p>
      {children && <div className="hint">{children}</div>}
    </div>
  );
}

/** Shows how much of a limit is used. It changes color at 75% and at 90%. */
export function Meter({ label, used, limit }: { label: string; used: number; limit: number }) {
  const share = limit > 0 ? Math.min(1, used / limit) : 0;
  return (
    <progress
      className={`meter ${share >= 0.9 ? "bad" : share >= 0.75 ? "busy" : ""}`}
      value={share}
      aria-label={label}
    />
  );
}

/** A {@link Meter} with its label and its figures. */
export function Gauge({
  label,
  used,
  limit,
  format,
}: {
  label: string;
  used: number;
  limit: number | undefined;
  format: (value: number) => string;
}) {
  return (
    <div className="gauge hint">
      {label} <span>{limit ? `${format(used)} of ${format(limit)}` : format(used)}</span>
      <Meter label={label} used={used} limit={limit ?? 0} />
    </div>
  );
}

/** Renders the loading or error state of a query, or its data. */
export function Loaded<T>({
  query,
  label,
  children,
}: {
  query: UseQueryResult<T>;
  label: string;
  children: (data: T) => ReactNode;
}) {
  const isMissing = useConnection().state !== "connected" && query.isError && query.data === undefined;
  return (
    <>
      {query.isLoading && <Loading label={label} />}
      {query.error && (
        <ProblemNote
          error={asApiError(query.error)}
          isRefresh={query.data !== undefined}
          action={<Button onClick={() => void query.refetch()}>Try again</Button>}
        />
      )}
      {query.data !== undefined && children(query.data)}
      {isMissing && <p className="hint">Failed to load {label}.</p>}
    </>
  );
}
