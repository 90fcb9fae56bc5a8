/** The pages that start a single sign-on, and that pass a sign-in on to `roadstead login --browser`. */

import { useQuery } from "@tanstack/react-query";
import { asApiError, request } from "../../api/http";
import { useBranding } from "../../branding";
import { sessionQuery } from "../../session";
import { Button, Form, Loading, Note, ProblemNote, TextField } from "../../ui/basics";
import { useSubmit } from "../../ui/submit";
import { AuthLayout } from "./AuthLayout";

function OrganizationForm({ query }: { query: string }) {
  const form = useSubmit(async (data) => {
    const organization = String(data.get("organization")).trim().toLowerCase();
    location.assign(`/api/v1/sso/${encodeURIComponent(organization)}/start${query}`);
  });
  const submit = (
    <Button variant="primary" type="submit" busy={form.busy}>
      Continue with single sign-on
    </Button>
  );
  return (
    <Form form={form} buttons={submit}>
      <TextField label="Organization" name="organization" required />
    </Form>
  );
}

/** Any tenant can link here and chooses its own issuer, so the person sees where they are going, and must click. */
function Confirmation({ organization }: { organization: string }) {
  const { name } = useBranding();
  const session = useQuery(sessionQuery);
  const flow = useQuery({
    queryKey: ["single-sign-on", location.search],
    queryFn: () =>
      request<{ url: string }>(`/sso/${encodeURIComponent(organization)}/start${location.search}`, { method: "POST" }),
    staleTime: Number.POSITIVE_INFINITY,
    gcTime: 0,
  });
  if (flow.error)
    return <ProblemNote error={asApiError(flow.error)} action={<a href="/sso">Enter another organization</a>} />;
  if (!flow.data) return <Loading label="the identity provider" />;

  const { url } = flow.data;
  const { host } = new URL(url);
  const isForCli = new URLSearchParams(location.search).has("port");
  const signedIn = session.data?.user?.email ?? session.data?.token?.principal;
  return (
    <>
      <p>
        The organization <strong>{organization}</strong> signs its people in at{" "}
        <strong style={{ overflowWrap: "anywhere" }}>{host}</strong>. That site is not part of {name}.
      </p>
      <Note>
        Continue only if you belong to {organization} and know the site. Never enter your {name} password there.
      </Note>
      {isForCli && <Note>This signs in the command line on this machine.</Note>}
      {!isForCli && signedIn && <Note>This replaces your session as {signedIn}.</Note>}
      <div className="form-buttons">
        <Button variant="primary" onClick={() => location.assign(url)}>
          Continue
        </Button>
        <a href="/" className="button">
          Cancel
        </a>
      </div>
    </>
  );
}

export function SingleSignOn() {
  const organization = new URLSearchParams(location.search).get("organization");
  return (
    <AuthLayout title="Single sign-on">
      {organization ? <Confirmation organization={organization} /> : <OrganizationForm query="" />}
    </AuthLayout>
  );
}

export function CliSignIn() {
  const parameters = new URLSearchParams(location.search);
  const port = parameters.get("port") ?? "";
  const challenge = parameters.get("challenge") ?? "";
  const session = useQuery(sessionQuery);
  const form = useSubmit(async () => {
    const { code } = await request<{ code: string }>("/session/cli-codes", { method: "POST", body: { challenge } });
    location.assign(`http://127.0.0.1:${port}/?state=${challenge}&code=${code}`);
  });
  // Other characters in the port could send the code to another host.
  if (!/^\d{1,5}$/.test(port) || !/^[\w-]{43}$/.test(challenge)) {
    return (
      <AuthLayout title="The link is incomplete">
        <p>
          Run <code>roadstead login</code> again.
        </p>
      </AuthLayout>
    );
  }
  const query = `?port=${port}&challenge=${challenge}`;
  const user = session.data?.user;
  const submit = (
    <Button variant="primary" type="submit" busy={form.busy}>
      Continue
    </Button>
  );
  return (
    <AuthLayout title="Sign in the command line">
      <p>
        Continue only if you have just run <code>roadstead login</code> on this machine.
      </p>
      {session.isPending && <Loading label="your session" />}
      {user && (
        <Form form={form} buttons={submit}>
          <p>It will act as {user.email}.</p>
        </Form>
      )}
      {!session.isPending && !user && (
        <>
          <OrganizationForm query={query} />
          <p className="hint">
            <a href={`/sign-in?to=${encodeURIComponent(`/cli-sign-in${query}`)}`}>Sign in to your account instead</a>
          </p>
        </>
      )}
    </AuthLayout>
  );
}
