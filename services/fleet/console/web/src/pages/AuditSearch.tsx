/** A search form above a log that is loaded one page at a time, newest first. */

import { useInfiniteQuery } from "@tanstack/react-query";
import { useNavigate, useSearch } from "@tanstack/react-router";
import { type ReactNode, useState } from "react";
import { asApiError, request } from "../api/http";
import { Button, Card, Empty, Form, Loading, Note, ProblemNote, Table } from "../ui/basics";
import { type FieldSpec, valueAt } from "../ui/fields";
import { useSubmit } from "../ui/submit";
import { Fields } from "./Resource";

type LogPage = { items: unknown[]; gaps?: string[]; continue?: string };

type Props = {
  title: string;
  path: string;
  /** Each field is a query parameter, both of the request and of the page. */
  filters: readonly FieldSpec[];
  /** The title of each column, and the path of its value in an entry or a function that returns the value. */
  columns: readonly (readonly [string, string | ((entry: unknown) => unknown)])[];
};

export const sinceFilter: FieldSpec = { name: "since", label: "Since", hint: "A time such as 2030-01-31T12:00:00Z." };
export const untilFilter: FieldSpec = { name: "until", label: "Until" };

function cell(value: unknown): ReactNode {
  if (value === undefined || value === null) return "";
  return typeof value === "object" ? <code>{JSON.stringify(value)}</code> : String(value);
}

export function AuditSearch({ title, path, filters, columns }: Props) {
  const [saved, navigate] = [useSearch({ strict: false }) as Record<string, string | undefined>, useNavigate()];
  const [reloads, setReloads] = useState(0);
  const search = String(new URLSearchParams(filters.map(({ name }) => [name, saved[name] ?? ""]).filter(([, text]) => text)));
  const form = useSubmit(async (values) => {
    const entered = filters.map(({ name }) => [name, String(values.get(name) ?? "").trim() || undefined] as const);
    if (entered.every(([name, text]) => text === saved[name])) setReloads(reloads + 1);
    else await navigate({ to: ".", search: { ...saved, ...Object.fromEntries(entered) }, resetScroll: false } as never);
  });
  const log = useInfiniteQuery({
    queryKey: ["log", path, search, reloads],
    queryFn: ({ pageParam }) => {
      const query = [search, pageParam && `continue=${encodeURIComponent(pageParam)}`].filter(Boolean).join("&");
      return request<LogPage>(query ? `${path}?${query}` : path);
    },
    initialPageParam: "",
    getNextPageParam: (page: LogPage) => page.continue,
    gcTime: 0,
    refetchOnWindowFocus: false,
  });
  const entries = log.data?.pages.flatMap((page) => page.items) ?? [];
  const gaps = new Set(log.data?.pages.flatMap((page) => page.gaps ?? []));
  for (const entry of entries) {
    const omitted = valueAt(entry, "omitted");
    if (omitted) gaps.add(`${String(valueAt(entry, "time"))}: ${String(omitted)} more refused requests were only counted`);
  }
  return (
    <Card title={title}>
      <Form form={form} buttons={<Button type="submit">{filters.length > 0 ? "Search" : "Reload"}</Button>}>
        <div className="grid filters" key={search}>
          <Fields fields={filters} object={saved} />
        </div>
      </Form>
      {log.isPending && <Loading label={title.toLowerCase()} />}
      {log.error && <ProblemNote error={asApiError(log.error)} />}
      {[...gaps].map((gap) => (
        <Note key={gap}>The log has a gap: {gap}</Note>
      ))}
      {log.data && entries.length === 0 && !log.hasNextPage && <Empty title="No entries">{search && "Change or clear the filters."}</Empty>}
      {entries.length > 0 && (
        <Table label={title} head={[...columns.map(([name]) => name), "Details"]}>
          {entries.map((entry, index) => (
            <tr key={index}>
              {columns.map(([name, field]) => (
                <td key={name}>{cell(typeof field === "string" ? valueAt(entry, field) : field(entry))}</td>
              ))}
              <td>
                <details>
                  <summary>JSON</summary>
                  <pre>{JSON.stringify(entry, null, 2)}</pre>
                </details>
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
    </Card>
  );
}
