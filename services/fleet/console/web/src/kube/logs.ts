/**
 * Follows a container's log. Start at {@link LogFollower}.
 *
 * Lines are requested with timestamps, so a broken stream can resume after the last line. `sinceTime` has a resolution
 * of one second, so some lines arrive twice; the duplicates are dropped.
 *
 * Not here: rendering (`pages/cluster/Logs.tsx`).
 */

import { type ApiError, asApiError, failure, sleep } from "../api/http";
import { lines } from "./stream";

export type LogLine = { number: number; time: string; text: string };

export type Log = {
  lines: readonly LogLine[];
  phase: "connecting" | "following" | "ended" | "failed";
  error: ApiError | undefined;
  /** Older lines were dropped. */
  truncated: boolean;
};

/** Maximum number of lines kept, like a terminal's scrollback limit. */
export const MAX_LINES = 4000;

/** Number of existing lines fetched by the first request. */
const TAIL = 500;

const BATCH_MS = 80;

/** Splits a line such as `2026-12-01T00:00:00.123456789Z message` into timestamp and text. */
export function split(line: string): { time: string; text: string } {
  const space = line.indexOf(" ");
  const time = space < 0 ? line : line.slice(0, space);
  return /^\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)$/.test(time)
    ? { time, text: space < 0 ? "" : line.slice(space + 1) }
    : { time: "", text: line };
}

/** Pads the fractional seconds, which arrive without trailing zeros, so that timestamps sort as strings. */
export function sortable(time: string): string {
  return time.replace(/(?:\.(\d+))?(Z|[+-]\d\d:\d\d)$/, (_, fraction: string = "") => `.${fraction.padEnd(9, "0")}`);
}

/** Returns the lines of `arrived` with a timestamp after `last`, or without a timestamp. */
export function newLines(arrived: readonly string[], last: string): { time: string; text: string }[] {
  const after = sortable(last);
  return arrived.map(split).filter((line) => last === "" || line.time === "" || sortable(line.time) > after);
}

export class LogFollower {
  #lines: LogLine[] = [];
  #log: Log = { lines: [], phase: "connecting", error: undefined, truncated: false };
  #listeners = new Set<() => void>();
  #stop: AbortController | undefined;
  #batchTimer: ReturnType<typeof setTimeout> | undefined;
  #last = "";
  #next = 1;
  #truncated = false;

  /** `url` is the pod's log subresource, including the container. `live` returns whether more output is possible. */
  constructor(
    readonly url: string,
    readonly live: () => boolean,
  ) {}

  subscribe = (listener: () => void): (() => void) => {
    this.#listeners.add(listener);
    if (!this.#stop) {
      this.#stop = new AbortController();
      void this.#run(this.#stop.signal);
    }
    return () => {
      this.#listeners.delete(listener);
      if (this.#listeners.size > 0) return;
      clearTimeout(this.#batchTimer);
      this.#batchTimer = undefined;
      this.#stop?.abort();
      this.#stop = undefined;
    };
  };

  snapshot = (): Log => this.#log;

  async #run(stop: AbortSignal): Promise<void> {
    for (let failures = 0; !stop.aborted; ) {
      try {
        for await (const count of this.#follow(stop)) if (count > 0) failures = 0;
        if (!this.live()) return this.#publish("ended");
        // The container restarted or the node was unreachable. Reconnect to find out.
        await sleep(1000, stop);
      } catch (thrown) {
        if (stop.aborted) return;
        const error = asApiError(thrown);
        // 400 means that the container has not started. Retry after any error until the user leaves the page.
        this.#publish("failed", error);
        await sleep(Math.min(10_000, 1000 * 2 ** Math.min(failures++, 5)), stop);
      }
    }
  }

  async *#follow(stop: AbortSignal): AsyncGenerator<number, void, void> {
    const resumeAt = this.#last;
    const query = new URLSearchParams({ follow: "true", timestamps: "true" });
    if (resumeAt) query.set("sinceTime", resumeAt);
    else query.set("tailLines", String(TAIL));
    const url = `${this.url}&${query}`;
    const response = await fetch(url, { signal: stop, credentials: "same-origin", cache: "no-store" });
    if (!response.ok) throw await failure(response);
    if (!response.body) return;
    this.#publish("following");
    for await (const batch of lines(response.body)) {
      const fresh = newLines(batch.filter((line) => line !== ""), resumeAt);
      for (const line of fresh) this.#lines.push({ number: this.#next++, ...line });
      this.#last = fresh.at(-1)?.time || this.#last;
      if (this.#lines.length > MAX_LINES) {
        this.#lines = this.#lines.slice(-MAX_LINES);
        this.#truncated = true;
      }
      this.#batchTimer ??= setTimeout(() => {
        this.#batchTimer = undefined;
        this.#publish("following");
      }, BATCH_MS);
      yield fresh.length;
    }
    clearTimeout(this.#batchTimer);
    this.#batchTimer = undefined;
    this.#publish("following");
  }

  #publish(phase: Log["phase"], error?: ApiError): void {
    this.#log = { lines: [...this.#lines], phase, error, truncated: this.#truncated };
    for (const listener of this.#listeners) listener();
  }
}
