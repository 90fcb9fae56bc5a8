/** Loads views that have no event stream, such as the operator's views of the fleet. */

import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { asApiError } from "../api/http";
import { queryClient } from "../router";
import { Loading, ProblemNote } from "../ui/basics";

const REFRESH_MS = 5000;

/** Reloads all polled data that is on the page. Call it after a change. */
export const refreshFleet = () => queryClient.invalidateQueries({ queryKey: ["fleet"] });

type PolledProps<T> = {
  /** Names the data while it loads, and identifies it in the cache together with `id`. */
  label: string;
  id?: string;
  load: () => Promise<T>;
  children: (data: T) => ReactNode;
};

/** Polls `load` and renders its result. After a failed poll, the last result and any open dialog stay on the page. */
export function Polled<T>({ label, id, load, children }: PolledProps<T>) {
  const query = useQuery({ queryKey: ["fleet", label, id], queryFn: load, refetchInterval: REFRESH_MS, staleTime: 0 });
  return (
    <>
      {query.isPending && <Loading label={label} />}
      {query.error && <ProblemNote error={asApiError(query.error)} isRefresh={query.data !== undefined} />}
      {query.data !== undefined && children(query.data)}
    </>
  );
}
