import { Link, useNavigate } from "@tanstack/react-router";
import { useEffect, useState } from "react";
import * as calls from "../../api/calls";
import { ApiError, asApiError, request } from "../../api/http";
import type { Invitation } from "../../api/types";
import { Button, Form, Loading, ProblemNote, TextField } from "../../ui/basics";
import { Checkbox } from "../../ui/controls";
import { useSubmit } from "../../ui/submit";
import { AuthLayout } from "./AuthLayout";
import { IssuerButton } from "./IssuerButton";
import { useIsLinked } from "./linkedAccount";
import { needsSecondFactor, secondFactor, useSecondFactor } from "./SecondFactor";
import { clearUserData } from "./SignIn";

export const MIN_PASSWORD = 12;
export const MAX_PASSWORD = 128;

type Found = { code: string; details: Invitation };

async function lookUp(code: string): Promise<Found> {
  try {
    const body = { invitation: code };
    return { code, details: await request<Invitation>("/invitations/lookup", { method: "POST", body }) };
  } catch (thrown) {
    if (asApiError(thrown).status !== 404) throw thrown;
    throw new ApiError(
      404,
      "This invitation does not work",
      "It has been used, has expired, or is incomplete. If you have accepted it, sign in. Otherwise ask for a new one.",
    );
  }
}

/**
 * Accepts an invitation. The secret is in the URL fragment, which browsers do not send, so it never appears in server
 * logs or referrer headers.
 */
export function Accept() {
  const [given] = useState(() => location.hash.slice(1));
  const [found, setFound] = useState<Found>();
  const [error, setError] = useState<ApiError>();
  useEffect(() => {
    if (given) lookUp(given).then(setFound, (thrown: unknown) => setError(asApiError(thrown)));
  }, [given]);
  const form = useSubmit(async (data) => setFound(await lookUp(String(data.get("invitation")).trim())));

  const submit = (
    <Button variant="primary" type="submit" busy={form.busy}>
      Continue
    </Button>
  );
  return (
    <AuthLayout title="Accept your invitation">
      {found && <Join {...found} />}
      {!found && !given && (
        <Form form={form} buttons={submit}>
          <TextField
            label="Invitation"
            name="invitation"
            required
            autoFocus
            hint="The code that your admin gave you."
          />
        </Form>
      )}
      {!found && given && !error && <Loading label="the invitation" />}
      {error && <ProblemNote error={error} isSubmission action={<Link to="/sign-in">Sign in</Link>} />}
    </AuthLayout>
  );
}

function Join({ code, details }: Found) {
  const navigate = useNavigate();
  const [known, setKnown] = useState(false);
  const isLinked = useIsLinked();
  const { withCode, codeField } = useSecondFactor();
  const form = useSubmit(
    withCode(async (data) => {
      const password = String(data.get("password") ?? "");
      if (!isLinked && !known && password !== data.get("again")) {
        throw new ApiError(0, "Passwords do not match", "Type the same password twice.");
      }
      try {
        await calls.acceptInvitation({
          invitation: code,
          name: String(data.get("name") ?? "").trim(),
          ...secondFactor(data),
          password,
        });
      } catch (thrown) {
        // An account with this email address already exists. Switch to the form for existing users.
        if (thrown instanceof ApiError && thrown.status === 401 && !needsSecondFactor(thrown)) setKnown(true);
        throw thrown;
      }
      // The link's edge then signs the guest in, through `/links/open`.
      if (details.link_url) return location.replace(details.link_url);
      await clearUserData();
      await navigate({ to: "/", replace: true });
    }),
  );
  const { email, organization, role, invited_by, link_url } = details;
  const summary = (
    <p>
      {invited_by ? `${invited_by} invites` : "This invites"} <strong>{email}</strong> to{" "}
      {organization ? <strong>{organization}</strong> : "the staff of this service"}, with the {role} role.
      {link_url && " You then go on to the link that is shared with you."}
    </p>
  );
  if (isLinked) {
    const join = (
      <Button variant="primary" type="submit" busy={form.busy}>
        Join
      </Button>
    );
    return (
      <Form form={form} buttons={join}>
        {summary}
      </Form>
    );
  }
  return (
    <>
      {summary}
      <IssuerButton returnTo={`/accept#${code}`} />
      <p>{known ? "Enter your password to continue." : "Enter your name and choose a password."}</p>
      <Form
        form={form}
        buttons={
          <Button variant="primary" type="submit" busy={form.busy}>
            {known ? "Join" : "Create account"}
          </Button>
        }
      >
        <Checkbox label="I already have an account" checked={known} onChange={setKnown} />
        {known ? (
          <TextField label="Password" name="password" type="password" autoComplete="current-password" required />
        ) : (
          <>
            <TextField label="Your name" name="name" autoComplete="name" required maxLength={100} autoFocus />
            <TextField
              label="Password"
              name="password"
              type="password"
              autoComplete="new-password"
              required
              minLength={MIN_PASSWORD}
              maxLength={MAX_PASSWORD}
              hint={`${MIN_PASSWORD} to ${MAX_PASSWORD} characters. Several unrelated words make a good password.`}
            />
            <TextField label="Confirm password" name="again" type="password" autoComplete="new-password" required />
          </>
        )}
        {codeField}
      </Form>
      {known && (
        <p>
          <Link to="/reset-password">Reset the password, and then open your invitation again</Link>
        </p>
      )}
    </>
  );
}
