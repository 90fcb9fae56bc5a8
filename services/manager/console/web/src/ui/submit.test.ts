import { createElement, type FormEvent } from "react";
import { renderToString } from "react-dom/server";
import { afterEach, expect, test, vi } from "vitest";
import { sleep } from "../api/http";
import { type Submit, useSubmit } from "./submit";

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
