import { afterEach, expect, test, vi } from "vitest";
import { rememberReturn, returnFromIssuer } from "./linkedAccount";

const ORIGIN = "https://console.example.com";
const VISIT = "/links/open?host=web.example.net&challenge=abc&next=%2Fcart#top";

afterEach(() => {
  vi.unstubAllGlobals();
});

test.each<[string, (string | undefined)[], string[]]>([
  ["returns to the visit of a link, once", [VISIT], [`${ORIGIN}${VISIT}`]],
  ["forgets the page of an abandoned sign-in", [VISIT, undefined], []],
  ["does not leave the console", ["//web.example.net/"], []],
])("a single sign-on %s", (_, starts, expected) => {
  const stored = new Map<string, string>();
  const storage = {
    getItem: (key: string) => stored.get(key) ?? null,
    setItem: (key: string, value: string) => stored.set(key, value),
    removeItem: (key: string) => stored.delete(key),
  };
  const opened: string[] = [];
  vi.stubGlobal("sessionStorage", storage);
  vi.stubGlobal("localStorage", storage);
  vi.stubGlobal("location", { origin: ORIGIN, hash: "#signed-in" });
  vi.stubGlobal("history", { replaceState: (_state: unknown, _title: string, url: URL) => opened.push(url.href) });

  for (const path of starts) rememberReturn(path);
  returnFromIssuer();
  returnFromIssuer();
  expect(opened).toEqual(expected);
});
