/** The second factor in forms that sign in. */

import { useState } from "react";
import { ApiError } from "../../api/http";
import { TextField } from "../../ui/basics";

/** Returns true if the request failed only because of its second factor. */
export const needsSecondFactor = (thrown: unknown) =>
  thrown instanceof ApiError && thrown.fields.some((field) => field.path[0] === "totp_code");

/** Returns the form's code as a part of a request body. */
export function secondFactor(data: FormData): { totp_code?: string } {
  const code = data.get("totp_code");
  return code ? { totp_code: String(code) } : {};
}

/** Appears once a response has asked for it, and then stays. */
export function SecondFactorField({ error }: { error: unknown }) {
  const [shown, setShown] = useState(false);
  if (!shown && needsSecondFactor(error)) setShown(true);
  if (!shown) return null;
  return <TextField label="Authentication code" name="totp_code" autoComplete="one-time-code" required autoFocus />;
}
