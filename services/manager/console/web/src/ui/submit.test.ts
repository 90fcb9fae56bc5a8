import { createElement, type FormEvent } from "react";
import { renderToString } from "react-dom/server";
import { afterEach, expect, test, vi } from "vitest";
import { sleep } from "../api/http";
import { fieldOf, type Submit, summarize, useSubmit } from "./submit";

afterEach(() => vi.unstubAllGlobals());

test.each([
  ["is shown in the form while it is open", true, []],
  ["goes to the fallback handler if the form was closed", false, ["refused"]],
])("a failure %s", async (_, isConnected, expected) => {
  vi.stubGlobal("FormData", class {});
  const reported: unknown[] = [];
  let form: Submit | undefined;
  function Page() {
    form = useSubmit(
      () => Promise.reject("refused"),
      undefined,
      (thrown) => reported.push(thrown),
    );
    return null;
  }
  renderToString(createElement(Page));
  const currentTarget = { isConnected: true };
  form?.onSubmit({ preventDefault() {}, currentTarget } as FormEvent<HTMLFormElement>);
  currentTarget.isConnected = isConnected;
  await sleep(0);
  expect(reported).toEqual(expected);
});

test("a problem is shown once, at the innermost field, and the summary only points there", () => {
  const labels = new Map([
    ["config.autoscaling", "Autoscaling"],
    ["config.autoscaling.max_size", "Maximum machines"],
  ]);
  const maximum = { path: ["config", "autoscaling", "max_size"], detail: "is too small" };
  const withoutField = { path: ["config", "disk_gib"], detail: "is too large" };
  expect(fieldOf(maximum, labels)).toBe("config.autoscaling.max_size");
  expect(summarize([maximum, withoutField], labels)).toEqual([
    "Check the field “Maximum machines”.",
    "config › disk gib: is too large",
  ]);
});
