/**
 * Sends requests to the REST API on the page's own origin, authenticated by the session cookie.
 *
 * Start at {@link request}. Failures are thrown as an {@link ApiError} with a message for the user.
 *
 * Not here: the paths themselves (`calls.ts`), streams (`live.ts`, `kube/stream.ts`).
 */

import { connection } from "./connection";
import type { Problem, UnconfirmedResponse } from "./types";
import { forConsole, wrongTypeMessage } from "./wording";

/** An invalid request field: its path in the body, and the reason it was rejected. */
export type FieldProblem = { path: readonly string[]; detail: string };

export type StatusCause = { reason?: string; field?: string; message?: string };

/** An error response, or a failure without a response (`status` 0). */
export class ApiError extends Error {
  /** The last part of a problem's stable `type`, such as `name-taken`. Decide by this, and never by the message. */
  type: string | undefined;
  /** Identifies the request in the operator's logs and traces. */
  requestId: string | undefined;

  constructor(
    readonly status: number,
    readonly title: string,
    readonly detail: string,
    readonly retryAfterSeconds?: number,
    readonly fields: readonly FieldProblem[] = [],
    /** The `details.causes` of a Kubernetes Status, such as invalid fields and conflicts. */
    readonly causes: readonly StatusCause[] = [],
  ) {
    super(detail ? `${title}: ${detail}` : title);
  }
}

/** Returns true if the server says that the user may not see something, or that it does not exist. */
export const isRefusal = (thrown: unknown) => thrown instanceof ApiError && [403, 404].includes(thrown.status);

/** Called when a response shows that the session has ended. */
let onSignedOut: () => void = () => {};
export function whenSignedOut(callback: () => void): void {
  onSignedOut = callback;
}

/** Called with the manager's message when a change of access is in force, but some replicas have not confirmed it. */
let onUnconfirmed: (message: string) => void = () => {};
export function whenUnconfirmed(callback: (message: string) => void): void {
  onUnconfirmed = callback;
}

type Options = {
  method?: "GET" | "POST" | "PUT" | "PATCH" | "DELETE";
  body?: unknown;
  signal?: AbortSignal;
  /** Set this to retry a request safely. By default, each POST gets a new key. */
  idempotencyKey?: string;
  /** Shared by a read and a later change, which then fails with 412 if the resource has changed in between. */
  version?: ResourceVersion;
};

/** The ETag of a resource when it was last read. */
export type ResourceVersion = { tag?: string | null };

/** Maximum attempts for a request that gets no response. A POST reuses its idempotency key, so it runs only once. */
const ATTEMPTS = 3;

/** Sends a JSON request and returns the parsed response, or `undefined` if the response body is empty. */
export async function request<T>(path: string, options: Options = {}): Promise<T> {
  const method = options.method ?? "GET";
  const headers = new Headers({ accept: "application/json" });
  if (options.body !== undefined) {
    headers.set("content-type", method === "PATCH" ? "application/merge-patch+json" : "application/json");
  }
  if (method === "POST") headers.set("idempotency-key", options.idempotencyKey ?? crypto.randomUUID());
  if (method !== "GET" && options.version?.tag) headers.set("if-match", options.version.tag);
  const init: RequestInit = { method, headers, credentials: "same-origin", cache: "no-store" };
  if (options.body !== undefined) init.body = JSON.stringify(options.body);
  if (options.signal) init.signal = options.signal;
  const response = await send(`/api/v1${path}`, init);
  if (response.status === 412 && options.version) {
    throw new ApiError(412, "Not saved", "Someone has changed this at the same time. Try again.");
  }
  if (!response.ok) throw await failure(response);
  if (method === "GET" && options.version) options.version.tag = response.headers.get("etag");
  const text = await response.text();
  const body: unknown = text === "" ? undefined : JSON.parse(text);
  const unconfirmed = response.status === 202 && (body as Partial<UnconfirmedResponse> | undefined)?.unconfirmed;
  if (unconfirmed) onUnconfirmed(unconfirmed.message);
  return body as T;
}

export const noConnection = () =>
  new ApiError(0, "No connection", "The service is not responding. Check your connection, then try again.");

/** Retries on network errors. Any HTTP response, including an error status, is returned to the caller. */
async function send(url: string, init: RequestInit): Promise<Response> {
  for (let attempt = 1; ; attempt++) {
    try {
      return await fetch(url, init);
    } catch (cause) {
      if (init.signal?.aborted) throw cause;
      void connection.check();
      if (attempt === ATTEMPTS) throw noConnection();
      await sleep(300 * attempt);
    }
  }
}

/** Converts an error response of any format into an {@link ApiError}. */
export async function failure(response: Response): Promise<ApiError> {
  const text = await response.text().catch(() => "");
  const after = Number.parseInt(response.headers.get("retry-after") ?? "", 10);
  const error = describe(response.status, text, Number.isNaN(after) ? undefined : after);
  if (response.status >= 502) void connection.check();
  if (response.status !== 401 || FORM_REFUSALS.includes(error.type ?? "")) return error;

  // A change of the user's role also ends their credentials for the clusters. The next request gets new ones.
  if (!response.url.endsWith(SESSION_URL) && !(await hasSessionEnded()))
    return new ApiError(503, "Your access has changed", "Try again.");
  onSignedOut();
  return error;
}

/** These problems have the status 401, but are about a password or a code in the request. */
const FORM_REFUSALS = ["wrong-credentials", "second-factor-required"];
const SESSION_URL = "/api/v1/session";

const hasSessionEnded = () =>
  fetch(SESSION_URL, { cache: "no-store" }).then(
    ({ status }) => status === 401,
    () => false,
  );

const TYPE_PREFIX = "tag:roadstead.dev,2027:";

/** Builds an error from a problem document (RFC 9457), a Kubernetes Status, or the status code alone. */
export function describe(status: number, text: string, retryAfterSeconds?: number): ApiError {
  let body: Partial<Problem> & { message?: string; reason?: string; details?: { causes?: StatusCause[] } } = {};
  try {
    const value: unknown = JSON.parse(text);
    if (typeof value === "object" && value !== null) body = value;
  } catch {
    // A proxy may respond with HTML, which is not useful to show.
  }
  const wrongType = status === 500 && wrongTypeMessage(String(body.message));
  if (wrongType) return new ApiError(422, "Invalid YAML", wrongType);

  const title = body.title ?? body.reason ?? titles[status] ?? `Error ${status}`;
  const detail = forConsole(String(body.detail ?? body.message ?? advice[status] ?? ""));
  const error = new ApiError(
    status,
    title,
    detail,
    retryAfterSeconds,
    (body.errors ?? []).map(fieldProblem),
    body.details?.causes ?? [],
  );
  if (String(body.type).startsWith(TYPE_PREFIX)) error.type = String(body.type).slice(TYPE_PREFIX.length);
  error.requestId = body.request_id ?? undefined;
  return error;
}

function fieldProblem({ field, detail }: { field: string; detail: string }): FieldProblem {
  const path = field.split("/").slice(1);
  return { path: path.map((step) => step.replaceAll("~1", "/").replaceAll("~0", "~")), detail: forConsole(detail) };
}

const titles: Record<number, string> = {
  401: "Signed out",
  403: "Not allowed",
  404: "Not found",
  409: "Conflict",
  422: "Invalid request",
  429: "Too many requests",
  502: "Bad gateway",
  503: "Service unavailable",
  504: "Request timed out",
};

/** Only reads are retried, and these statuses do not say whether a write was carried out. */
const OUTCOME_UNKNOWN = "If you made a change, check whether it took effect before you repeat it.";

const advice: Record<number, string> = {
  401: "Sign in again.",
  403: "Ask an organization admin for the required role.",
  404: "It may have been deleted, or you may not have access to it.",
  409: "The resource was changed by another request. Reload and try again.",
  429: "Wait a moment and try again.",
  502: `The cluster is unreachable. ${OUTCOME_UNKNOWN}`,
  503: `The service is busy or starting. ${OUTCOME_UNKNOWN}`,
  504: `The cluster did not respond in time. ${OUTCOME_UNKNOWN}`,
};

/** Converts any thrown value into an error that can be displayed. */
export function asApiError(thrown: unknown): ApiError {
  if (thrown instanceof ApiError) return thrown;
  const detail = thrown instanceof Error ? thrown.message : String(thrown);
  return new ApiError(0, "Something went wrong", detail);
}

/** Waits for the time, for `signal`, or for the return of a lost connection, which ends the reason of any backoff. */
export function sleep(milliseconds: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const timer = setTimeout(done, milliseconds);
    const unsubscribe = connection.onRecovery(done);
    signal?.addEventListener("abort", done, { once: true });
    function done(): void {
      unsubscribe();
      clearTimeout(timer);
      signal?.removeEventListener("abort", done);
      resolve();
    }
  });
}
