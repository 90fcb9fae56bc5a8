/** Form submission state and per-field validation errors. */

import { createContext, type FormEvent, useContext, useEffect, useState } from "react";
import { type ApiError, asApiError, type FieldProblem } from "../api/http";

/** The server's validation errors for the enclosing form, and the labels of its fields by their API names. */
export const FieldErrors = createContext<{ problems: readonly FieldProblem[]; labels: Map<string, string> }>({
  problems: [],
  labels: new Map(),
});

/** Returns the name of the one field that shows a problem: the innermost that contains its path. */
export function fieldOf({ path }: FieldProblem, labels: ReadonlyMap<string, string>): string | undefined {
  return path.map((_, index) => path.slice(0, index + 1).join(".")).findLast((name) => labels.has(name));
}

/** Returns a problem with the part of its path that follows the first `skipped` steps. */
export const describeProblem = ({ path, detail }: FieldProblem, skipped = 0) =>
  [path.slice(skipped).join(" › ").replaceAll("_", " "), detail].filter(Boolean).join(": ");

/** Returns the validation error for the field with the API name `name`, if any. */
export function useFieldError(name: string | undefined, label: string): string | undefined {
  const { problems, labels } = useContext(FieldErrors);
  useEffect(() => {
    if (name === undefined) return;
    labels.set(name, label);
    return () => void labels.delete(name);
  }, [labels, name, label]);
  if (name === undefined) return undefined;

  const own = problems.filter((problem) => fieldOf(problem, labels) === name);
  return own.map((problem) => describeProblem(problem, name.split(".").length)).join("; ") || undefined;
}

/** Returns the lines of a form's summary. A problem that its field shows is only pointed to. */
export function summarize(problems: readonly FieldProblem[], labels: ReadonlyMap<string, string>): string[] {
  const lines = problems.map((problem) => {
    const label = labels.get(fieldOf(problem, labels) ?? "");
    return label ? `Check the field “${label}”.` : describeProblem(problem);
  });
  return [...new Set(lines)];
}

export type Submit = ReturnType<typeof useSubmit>;

/**
 * Runs one submission at a time and tracks its error. If the form has been unmounted, the error goes to
 * `onDetachedError` instead. An action that returns "continue" has another step, so `done` is not called.
 */
export function useSubmit(
  action: (form: FormData) => Promise<void | "continue">,
  done?: () => void,
  onDetachedError?: (thrown: unknown) => void,
) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState<ApiError>();
  return {
    busy,
    error,
    reset: () => setError(undefined),
    onSubmit: (event: FormEvent<HTMLFormElement>) => {
      event.preventDefault();
      if (busy) return;
      setBusy(true);
      setError(undefined);
      const form = event.currentTarget;
      action(new FormData(form))
        .then(
          (outcome) => outcome !== "continue" && done?.(),
          (thrown: unknown) =>
            onDetachedError && !form.isConnected ? onDetachedError(thrown) : setError(asApiError(thrown)),
        )
        .finally(() => setBusy(false));
    },
  };
}
