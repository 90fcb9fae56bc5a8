/** A unified diff of two texts. Import it from `lazy.tsx`. */

import { structuredPatch } from "diff";
import { useMemo } from "react";

/** Comparing two large, unrelated texts takes quadratic time. */
const TIMEOUT_MS = 1000;
/** More lines than this would slow the page down. */
const MAX_LINES = 3000;

export default function Diff({ label, before, after }: { label: string; before: string; after: string }) {
  const lines = useMemo(() => {
    const patch = structuredPatch("", "", before, after, "", "", { context: 4, timeout: TIMEOUT_MS });
    return patch?.hunks.flatMap((hunk) => [
      `@ line ${hunk.newStart}`,
      ...hunk.lines.filter((line) => !line.startsWith("\\")),
    ]);
  }, [before, after]);
  if (!lines) return <p className="hint">The versions differ too much to compare here. Use kubectl or the CLI.</p>;
  if (lines.length === 0) return <p className="hint">No differences.</p>;
  return (
    <div className="diff" role="group" aria-label={label} tabIndex={0}>
      {lines.slice(0, MAX_LINES).map((line, index) => {
        const Line = line.startsWith("+") ? "ins" : line.startsWith("-") ? "del" : "div";
        return (
          <Line key={index} className={line.startsWith("@") ? "hunk" : undefined}>
            {line[0]} {line.slice(1)}
          </Line>
        );
      })}
      {lines.length > MAX_LINES && <div className="hunk">{lines.length - MAX_LINES} more lines are not shown</div>}
    </div>
  );
}
