/**
 * The one answer to whether this page can reach the service. While it cannot, `pages/ConnectionBanner.tsx` says so once,
 * values are gray, and pages hide the errors that only repeat it.
 *
 * A failed request proves little, and a server that hangs fails none. So a small probe decides: at intervals, and at
 * once after a failure.
 */

/** `since` is the time of the last contact, in milliseconds. */
export type Connection = { state: "connected" } | { state: "lost" | "signed-out"; since: number };

const PROBE_INTERVAL_MS = 10_000;
const RECOVERY_INTERVAL_MS = 2000;
/** A busy server answers the probe well within this time. */
const PROBE_TIMEOUT_MS = 8000;

/** Returns true if a failure with this HTTP status, or 0 for no response, only repeats what the banner says. */
export function explains(connection: Connection, status: number): boolean {
  if (connection.state === "connected") return false;
  return status === 0 || status === 401 || (connection.state === "lost" && status >= 502);
}

export class ConnectionMonitor {
  #connection: Connection = { state: "connected" };
  #listeners = new Set<() => void>();
  #lastContact = Date.now();
  #isSignedOut = false;
  #isReachable = true;
  #isProbing = false;
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** `probe` resolves to true if the service has responded. */
  constructor(readonly probe: () => Promise<boolean>) {}

  subscribe = (listener: () => void): (() => void) => {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  };

  snapshot = (): Connection => this.#connection;

  start(): void {
    this.#timer = setTimeout(() => void this.check(), this.#isReachable ? PROBE_INTERVAL_MS : RECOVERY_INTERVAL_MS);
  }

  /** Probes now, if the monitor has been started. */
  async check(): Promise<void> {
    if (this.#isProbing || this.#timer === undefined) return;
    clearTimeout(this.#timer);

    this.#isProbing = true;
    this.#isReachable = await this.probe().catch(() => false);
    this.#isProbing = false;

    this.#publish();
    this.start();
  }

  setSignedOut(isSignedOut: boolean): void {
    this.#isSignedOut = isSignedOut;
    this.#publish();
  }

  /** Calls `listener` each time that the connection is back. Returns a function that ends this. */
  onRecovery(listener: () => void): () => void {
    return this.subscribe(() => this.#connection.state === "connected" && listener());
  }

  #publish(): void {
    const state = !this.#isReachable ? "lost" : this.#isSignedOut ? "signed-out" : "connected";
    if (state === "connected") this.#lastContact = Date.now();
    if (state === this.#connection.state) return;

    this.#connection = state === "connected" ? { state } : { state, since: this.#lastContact };
    for (const listener of [...this.#listeners]) listener();
  }
}

/** The probe has no cookie, so it does not keep an unused session alive. A proxy answers 5xx for a stopped server. */
export const connection = new ConnectionMonitor(async () => {
  const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
  const response = await fetch("/", { method: "HEAD", cache: "no-store", credentials: "omit", signal });
  return response.status < 500;
});
