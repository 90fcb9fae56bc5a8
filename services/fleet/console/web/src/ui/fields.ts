/** Describes a form's fields as data, and converts between their text and a request body. */

import { ApiError } from "../api/http";

export type FieldSpec = {
  /** The field's path in the body, with dots between the steps. */
  name: string;
  label: string;
  hint?: string;
  /** The default is `text`. A `list` has one string per line. An empty `secret` keeps the stored one. */
  type?: "text" | "multiline" | "secret" | "number" | "decimal" | "boolean" | "list" | "json";
  /** Offers these values in a menu. */
  options?: readonly string[];
  required?: boolean;
  /** The field is shown only when an object is created. */
  fixed?: boolean;
};

type Json = Record<string, unknown>;

export function valueAt(object: unknown, name: string): unknown {
  return name.split(".").reduce((value, step) => (value as Json | null | undefined)?.[step], object);
}

/** Returns the text that a field shows for `object`. */
export function fieldText(field: FieldSpec, object: unknown): string {
  const value = valueAt(object, field.name);
  if (field.type === "boolean") return value ? "on" : "";
  if (value === undefined || value === null || field.type === "secret") return "";
  if (field.type === "list") return (value as string[]).join("\n");
  return field.type === "json" ? JSON.stringify(value, null, 2) : String(value);
}

/** Returns the fields whose text differs from that of `before`, as a JSON merge patch. An emptied field is null. */
export function readPatch(form: FormData, fields: readonly FieldSpec[], before: unknown): Json {
  const patch: Json = {};
  for (const field of fields) {
    const text = String(form.get(field.name) ?? "").replaceAll("\r\n", "\n");
    if (text === fieldText(field, before)) continue;
    const steps = field.name.split(".");
    const parent = steps.slice(0, -1).reduce((object, step) => (object[step] ??= {}) as Json, patch);
    parent[steps.at(-1) ?? ""] = withRemovals(valueAt(before, field.name), parse(field, text));
  }
  return patch;
}

function parse({ name, type }: FieldSpec, text: string): unknown {
  if (type === "boolean") return text !== "";
  if (text.trim() === "") return null;
  if (type === "list") return text.split("\n").map((line) => line.trim()).filter(Boolean);
  if (type === "secret" || type === "multiline") return text;
  if (type === "number" || type === "decimal") return Number(text);
  if (type !== "json") return text.trim();
  try {
    return JSON.parse(text);
  } catch {
    throw new ApiError(0, "Invalid request", "", undefined, [{ path: name.split("."), detail: "must be JSON" }]);
  }
}

/** Adds a null for each member that only `before` has, because a merge patch would keep it otherwise. */
function withRemovals(before: unknown, after: unknown): unknown {
  if (!isObject(before) || !isObject(after)) return after;
  const names = Object.keys({ ...before, ...after });
  return Object.fromEntries(names.map((name) => [name, withRemovals(before[name], after[name] ?? null)]));
}

function isObject(value: unknown): value is Json {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
