/** Parses label input and computes label patches. Pure. */

/** Parses `a=1, b=2` into an object. The server validates the keys and values. */
export function parseLabels(text: string): Record<string, string> {
  const entries = text
    .split(/[\s,]+/)
    .filter((part) => part !== "")
    .map((part): [string, string] => {
      const at = part.indexOf("=");
      return at < 0 ? [part, ""] : [part.slice(0, at), part.slice(at + 1)];
    });
  return Object.fromEntries(entries);
}

/** Returns the merge patch that turns `from` into `to`. Removed labels are set to null. */
export function labelChanges(from: Record<string, string>, to: Record<string, string>): Record<string, string | null> {
  const gone = Object.keys(from).filter((key) => !(key in to));
  const changed = Object.entries(to).filter(([key, value]) => from[key] !== value);
  return Object.fromEntries<string | null>([...gone.map((key): [string, null] => [key, null]), ...changed]);
}
