import { expect, test, vi } from "vitest";
import { describe as describeError, failure, request, whenSignedOut, whenUnconfirmed } from "./http";

const CHECK = "If you made a change, check whether it took effect before you repeat it.";

test.each([
  [409, '{"type":"about:blank","title":"Conflict","status":409,"detail":"demo exists"}', "Conflict", "demo exists"],
  [403, '{"kind":"Status","reason":"Forbidden","message":"pods is forbidden"}', "Forbidden", "pods is forbidden"],
  [502, "<html>Bad Gateway</html>", "Bad gateway", `The cluster is unreachable. ${CHECK}`],
  [503, "", "Service unavailable", `The service is busy or starting. ${CHECK}`],
  [504, "", "Request timed out", `The cluster did not respond in time. ${CHECK}`],
  [418, "null", "Error 418", ""],
  [500, '"just words"', "Error 500", ""],
])("%i %s has a title and a detail", (status, text, title, detail) => {
  const error = describeError(status, text);
  expect([error.title, error.detail, error.status]).toEqual([title, detail, status]);
});

test("a validation error lists the invalid fields", () => {
  const errors = [
    { field: "/size", detail: "0 to 1000, not 5000" },
    { field: "/labels/example.com~1a~0b", detail: "no" },
    { field: "", detail: "the body is a JSON object" },
  ];
  const error = describeError(400, JSON.stringify({ title: "Invalid request", status: 400, detail: "…", errors }));
  expect(error.fields).toEqual([
    { path: ["size"], detail: "0 to 1000, not 5000" },
    { path: ["labels", "example.com/a~b"], detail: "no" },
    { path: [], detail: "the body is a JSON object" },
  ]);
  expect(describeError(404, "{}").fields).toEqual([]);
});

test.each([
  [202, '{"unconfirmed":{"message":"in force","replica_count":1,"replicas":[]}}', ["in force"]],
  [202, '{"id":"an operation"}', []],
  [204, null, []],
])("%i %s reports the changes that replicas have not confirmed", async (status, body, expected) => {
  const messages: string[] = [];
  whenUnconfirmed((message) => messages.push(message));
  vi.stubGlobal("fetch", () => Promise.resolve(new Response(body, { status })));
  await request("/tokens/1", { method: "DELETE" });
  vi.unstubAllGlobals();
  expect(messages).toEqual(expected);
});

test("a change is conditional on the read with which it shares a version", async () => {
  const conditions: (string | null)[] = [];
  vi.stubGlobal("fetch", (_: string, { method, headers }: RequestInit) => {
    conditions.push(new Headers(headers).get("if-match"));
    return Promise.resolve(new Response("{}", { status: method === "GET" ? 200 : 412, headers: { etag: '"1"' } }));
  });
  const version = {};
  await request("/links/web", { version });
  const change = request("/links/web", { method: "PATCH", body: {}, version });
  await expect(change).rejects.toMatchObject({ status: 412, title: "Not saved" });
  vi.unstubAllGlobals();
  expect(conditions).toEqual([null, '"1"']);
});

test("a problem keeps its type and the ID of its request", () => {
  const error = describeError(409, JSON.stringify({ type: "tag:roadstead.dev,2027:name-taken", request_id: "42" }));
  expect([error.type, error.requestId]).toEqual(["name-taken", "42"]);
  expect(describeError(409, JSON.stringify({ type: "about:blank" })).type).toBeUndefined();
});

test.each([
  ["a cluster refuses the token of an earlier role", { kind: "Status" }, 200, 503, false],
  ["the session has ended", { kind: "Status" }, 401, 401, true],
  ["a password is wrong", { type: "tag:roadstead.dev,2027:wrong-credentials" }, 200, 401, false],
  ["a code is needed", { type: "tag:roadstead.dev,2027:second-factor-required" }, 401, 401, false],
])("401 because %s", async (_, body, sessionStatus, status, signsOut) => {
  vi.stubGlobal("fetch", async () => new Response("{}", { status: sessionStatus }));
  const onSignedOut = vi.fn();
  whenSignedOut(onSignedOut);
  const error = await failure(Response.json(body, { status: 401 }));
  vi.unstubAllGlobals();
  expect([error.status, onSignedOut.mock.calls.length > 0]).toEqual([status, signsOut]);
});

test("an apply with a number where a string belongs is the user's mistake", () => {
  const message =
    "failed to create typed patch object (default/x; /v1, Kind=ConfigMap): .data.port: expected string, got &value.valueUnstructured{Value:8080}";
  expect(describeError(500, JSON.stringify({ kind: "Status", message }))).toMatchObject({
    status: 422,
    detail: ".data.port must be a string. Put 8080 in quotes.",
  });
});
