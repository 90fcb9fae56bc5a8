/** Filters above a log that is loaded one page at a time, newest first. */

import { useInfiniteQuery } from "@tanstack/react-query";
import { useNavigate, useSearch } from "@tanstack/react-router";
import { type ReactNode, useState } from "react";
import { asApiError, request } from "../../api/http";
import { Badge, Button, CopyBlock, Empty, Form, Loading, Note, ProblemNote, Table } from "../../ui/basics";
import { Fields } from "../../ui/FieldInputs";
import { type FieldSpec, valueAt } from "../../ui/fields";
import { InfoDialog } from "../../ui/overlays";
import { useSubmit } from "../../ui/submit";
import { formatTime } from "../../ui/units";

type LogPage<T> = { items: T[]; gaps?: string[]; continue?: string };
type Filter = Record<string, string | undefined>;

type Props<T> = {
  title: string;
  path: string;
  /** Each field is a query parameter, both of the request and of the page. */
  filters: readonly FieldSpec[];
  time: (entry: T) => string;
  /** The columns after the time. Their text wraps, so that none is pushed off the screen. */
  columns: readonly (readonly [string, (entry: T) => ReactNode])[];
  /** Says what the log has, while it is empty. */
  empty: string;
};

export const sinceFilter: FieldSpec = { name: "since", label: "Since", type: "time" };
export const untilFilter: FieldSpec = { name: "until", label: "Until", type: "time" };

/** Says how a request ended, from its HTTP status. */
export function Result({ status }: { status: number | null | undefined }) {
  if (!status) return <Badge tone="busy">Unknown</Badge>;
  const text = status < 400 ? "Succeeded" : status === 401 || status === 403 ? "Refused" : "Failed";
  return <Badge tone={status < 400 ? "good" : "bad"}>{`${text} (${status})`}</Badge>;
}

export function LogSearch<T>({ title, path, filters, time, columns, empty }: Props<T>) {
  const saved = useSearch({ strict: false }) as Filter;
  const search = String(
    new URLSearchParams(filters.map(({ name }) => [name, saved[name] ?? ""]).filter(([, text]) => text)),
  );
  const [reloads, setReloads] = useState(0);
  const [opened, setOpened] = useState<T>();
  const log = useInfiniteQuery({
    queryKey: ["log", path, search, reloads],
    queryFn: ({ pageParam }) => {
      const query = [search, pageParam && `continue=${encodeURIComponent(pageParam)}`].filter(Boolean).join("&");
      return request<LogPage<T>>(query ? `${path}?${query}` : path);
    },
    initialPageParam: "",
    getNextPageParam: (page: LogPage<T>) => page.continue,
    gcTime: 0,
    refetchOnWindowFocus: false,
  });

  const entries = log.data?.pages.flatMap((page) => page.items) ?? [];
  const gaps = new Set(log.data?.pages.flatMap((page) => page.gaps ?? []));
  for (const entry of entries) {
    const omitted = valueAt(entry, "omitted");
    if (omitted)
      gaps.add(
        `after ${formatTime(time(entry), "seconds")}, ${String(omitted)} more refused requests were only counted`,
      );
  }
  return (
    <div className="stack">
      {filters.length > 0 && (
        <Filters key={search} fields={filters} saved={saved} onReload={() => setReloads(reloads + 1)} />
      )}
      {log.isPending && <Loading label={title.toLowerCase()} />}
      {log.error && <ProblemNote error={asApiError(log.error)} />}
      {[...gaps].map((gap) => (
        <Note key={gap}>The log has a gap: {gap}</Note>
      ))}
      {log.data && entries.length === 0 && !log.hasNextPage && (
        <Empty title="No entries">{search ? "Change or clear the filters." : empty}</Empty>
      )}
      {entries.length > 0 && (
        <Table label={title} head={["Time", ...columns.map(([name]) => name), ""]}>
          {entries.map((entry, index) => (
            <tr key={index}>
              <td>{formatTime(time(entry), "seconds")}</td>
              {columns.map(([name, cell]) => (
                <td key={name} className="wrap roomy">
                  {cell(entry)}
                </td>
              ))}
              <td className="row-actions">
                <Button variant="quiet" onClick={() => setOpened(entry)}>
                  Details
                </Button>
              </td>
            </tr>
          ))}
        </Table>
      )}
      {log.hasNextPage && (
        <Button busy={log.isFetchingNextPage} onClick={() => void log.fetchNextPage()}>
          Search older entries
        </Button>
      )}
      {opened && (
        <InfoDialog title="The whole entry" onClose={() => setOpened(undefined)}>
          <CopyBlock label="the entry" text={JSON.stringify(opened, null, 2)} />
        </InfoDialog>
      )}
    </div>
  );
}

function Filters({ fields, saved, onReload }: { fields: readonly FieldSpec[]; saved: Filter; onReload: () => void }) {
  const navigate = useNavigate();
  const [draft, setDraft] = useState(saved);
  const form = useSubmit(async () => {
    if (fields.every(({ name }) => draft[name] === saved[name])) onReload();
    else await navigate({ to: ".", search: draft, resetScroll: false } as never);
  });
  return (
    <Form form={form} buttons={null}>
      <div className="grid filters">
        <Fields fields={fields} value={draft} onChange={setDraft} />
        <Button type="submit" icon="search">
          Search
        </Button>
      </div>
    </Form>
  );
}
