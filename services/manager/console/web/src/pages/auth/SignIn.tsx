import { Link, useNavigate, useSearch } from "@tanstack/react-router";
import * as calls from "../../api/calls";
import { ApiError } from "../../api/http";
import { useEffect } from "react";
import { queryClient, signedInPages } from "../../router";
import { clearLive } from "../../live";
import { Button, Form, TextField } from "../../ui/basics";
import { useSubmit } from "../../ui/submit";
import { AuthLayout } from "./AuthLayout";
import { IssuerButton } from "./IssuerButton";
import { rememberReturn, useSignUpPolicy } from "./linkedAccount";
import { secondFactor, useSecondFactor } from "./SecondFactor";

export function SignIn() {
  const { to } = useSearch({ from: "/sign-in" });
  const navigate = useNavigate();
  // Preload the next pages while the user types their password.
  useEffect(() => void signedInPages(), []);
  const signUp = useSignUpPolicy();
  const { withCode, codeField } = useSecondFactor();
  const form = useSubmit(
    withCode(async (data) => {
      try {
        await calls.signIn(String(data.get("email")).trim(), String(data.get("password")), secondFactor(data));
      } catch (thrown) {
        if (thrown instanceof ApiError && thrown.type === "wrong-credentials") {
          throw new ApiError(401, "Sign-in failed", "Incorrect email address or password.");
        }
        throw thrown;
      }
      await clearUserData();
      await navigate({ href: to ?? "/", replace: true });
    }),
  );
  return (
    <AuthLayout title="Sign in">
      <IssuerButton returnTo={to} />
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
        {codeField}
      </Form>
      <p>
        <a href="/sso" onClick={() => rememberReturn(to)}>
          Use single sign-on
        </a>
      </p>
      <p>
        <Link to="/reset-password">Forgot your password?</Link>
      </p>
      <p>
        <Link to="/accept">Enter an invitation code</Link>
      </p>
      {signUp?.enabled && (
        <p>
          <Link to="/sign-up">Sign up for a new organization</Link>
        </p>
      )}
      {["127.0.0.1", "localhost", "[::1]"].includes(location.hostname) && (
        <p className="hint">
          When <code>roadstead up</code> starts, it prints the first account and where to find its password.
        </p>
      )}
    </AuthLayout>
  );
}

/** Clears cached data so that a new user never sees the previous user's data. */
export async function clearUserData(): Promise<void> {
  clearLive();
  queryClient.clear();
}
