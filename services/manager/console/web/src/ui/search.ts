/** Page state that is kept in the URL's query, so that it survives a reload and can be shared. */

import { useNavigate, useSearch } from "@tanstack/react-router";

/** Returns a query parameter, or `""` if it is absent, and its setter. Setting it adds no entry to the browser's history. */
export function useSearchParam(name: string): [string, (value: string) => void] {
  const value = (useSearch({ strict: false }) as Record<string, string | undefined>)[name] ?? "";
  const navigate = useNavigate();
  const set = (next: string) =>
    void navigate({
      to: ".",
      search: (old: object) => ({ ...old, [name]: next || undefined }),
      replace: true,
      resetScroll: false,
    } as never);
  return [value, set];
}
