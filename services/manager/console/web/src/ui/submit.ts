/** Form submission state and per-field validation errors. */

import { createContext, type FormEvent, useContext, useState } from "react";
import { type ApiError, asApiError, type FieldProblem } from "../api/http";

/** The server's validation errors for the enclosing form. */
export const FieldErrors = createContext<readonly FieldProblem[]>([]);

/** Returns the validation error for the field with the API name `name`, if any. */
export function useFieldError(name: string | undefined): string | undefined {
  const own = useContext(FieldErrors).filter((one) => `${one.path.join(".")}.`.startsWith(`${name}.`));
  return own.length > 0 ? own.map((one) => one.detail).join("; ") : undefined;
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
