import { useNavigate, useSearch } from "@tanstack/react-router";
import * as calls from "../api/calls";
import { ApiError } from "../api/http";
import { useEffect } from "react";
import { queryClient, signedInPages } from "../router";
import { clearLive } from "../live";
import { Button, Form, TextField } from "../ui/basics";
import { useSubmit } from "../ui/submit";
import { AuthLayout } from "./AuthLayout";

export function SignIn() {
  const { to } = useSearch({ from: "/sign-in" });
  const navigate = useNavigate();
  // Preload the next pages while the user types their password.
  useEffect(() => void signedInPages(), []);
  const form = useSubmit(async (data) => {
    try {
      await calls.signIn(String(data.get("email")).trim(), String(data.get("password")));
    } catch (thrown) {
      if (thrown instanceof ApiError && thrown.status === 401) {
        throw new ApiError(
          401,
          "Sign-in failed",
          "Incorrect email address or password. If you have lost access, ask an organization admin to invite you again.",
        );
      }
      throw thrown;
    }
    await clearUserData();
    await navigate({ href: to ?? "/", replace: true });
  });
  return (
    <AuthLayout title="Sign in">
      <Form
        form={form}
        buttons={
          <Button variant="primary" type="submit" busy={form.busy}>
            Sign in
          </Button>
        }
      >
        <TextField label="Email" name="email" type="email" autoComplete="username" required autoFocus />
        <TextField label="Password" name="password" type="password" autoComplete="current-password" required />
      </Form>
      <p className="hint">
        Invited but have no password yet? Open the invitation link from your admin. On a fleet started with{" "}
        <code>roadstead up</code>, the first account is <code>admin@roadstead.local</code> and its password is in
        the file <code>admin.password</code>.
      </p>
    </AuthLayout>
  );
}

/** Clears cached data so that a new user never sees the previous user's data. */
export async function clearUserData(): Promise<void> {
  clearLive();
  queryClient.clear();
}
