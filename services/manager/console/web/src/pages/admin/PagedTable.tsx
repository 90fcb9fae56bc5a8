/** A table for a list that may be too long to load at once, such as all clusters of the fleet. */

import { useInfiniteQuery } from "@tanstack/react-query";
import { type ReactNode, useMemo } from "react";
import { asApiError, request } from "../../api/http";
import type { Page } from "../../api/types";
import { Button, Loading, ProblemNote } from "../../ui/basics";
import { type Column, DataTable } from "../../ui/DataTable";

/** Every loaded page is requested again at this interval. */
const REFRESH_MS = 10_000;
const PAGE_SIZE = 200;

type Props<T> = {
  label: string;
  /** The REST path of the list, with its filters. */
  path: string;
  columns: readonly Column<T>[];
  id: (row: T) => string;
  empty: ReactNode;
  /** Says how to find the rows that are not loaded. The default names the top bar's search. */
  searchHint?: string;
};

export function PagedTable<T extends object>({ label, path, columns, id, empty, searchHint }: Props<T>) {
  const first = `${path}${path.includes("?") ? "&" : "?"}limit=${PAGE_SIZE}`;
  const list = useInfiniteQuery({
    queryKey: ["resource", path, "pages"],
    queryFn: ({ pageParam }) =>
      request<Page<T>>(pageParam ? `${first}&continue=${encodeURIComponent(pageParam)}` : first),
    initialPageParam: "",
    getNextPageParam: (page: Page<T>) => page.continue,
    staleTime: 0,
    refetchInterval: REFRESH_MS,
  });
  const rows = useMemo(() => list.data?.pages.flatMap((page) => page.items), [list.data]);
  return (
    <div className="stack">
      {list.isPending && <Loading label={label.toLowerCase()} />}
      {list.error && <ProblemNote error={asApiError(list.error)} isRefresh={rows !== undefined} />}
      {rows && <DataTable label={label} rows={rows} columns={columns} id={id} filterParam="q" empty={empty} />}
      {list.hasNextPage && (
        <p className="hint">
          The table and its filter have the first {rows?.length.toLocaleString()}.{" "}
          {searchHint ?? "Search, in the top bar, finds all."}{" "}
          <Button busy={list.isFetchingNextPage} onClick={() => void list.fetchNextPage()}>
            Load more
          </Button>
        </p>
      )}
    </div>
  );
}
