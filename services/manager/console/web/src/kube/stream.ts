/** Splits a streaming response into lines as they arrive. Used for watches and followed logs. */

import { ApiError } from "../api/http";

/** Longer lines are truncated, which bounds the memory used for buffering. */
const MAX_LINE = 2 * 1024 * 1024;

/** Yields batches of complete lines. Text after the final newline is yielded as the last line. */
export async function* lines(body: ReadableStream<Uint8Array>): AsyncGenerator<string[], void, void> {
  const reader = body.getReader();
  const decoder = new TextDecoder();
  let rest = "";
  try {
    for (;;) {
      const { done, value } = await reader.read().catch(connectionLost);
      rest += done ? decoder.decode() : decoder.decode(value, { stream: true });
      const parts = rest.split("\n");
      rest = parts.pop() ?? "";
      if (rest.length > MAX_LINE) {
        parts.push(rest.slice(0, MAX_LINE));
        rest = "";
      }
      if (done && rest !== "") parts.push(rest);
      if (parts.length > 0) yield parts;
      if (done) return;
    }
  } finally {
    // Cancel the response when the consumer stops iterating.
    await reader.cancel().catch(() => {});
  }
}

/** Browsers report a broken connection as a `TypeError` with a text such as "network error". */
function connectionLost(thrown: unknown): never {
  throw thrown instanceof TypeError ? new ApiError(0, "Connection lost", "Retrying automatically.") : thrown;
}
