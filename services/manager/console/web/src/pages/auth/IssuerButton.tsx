import { useBranding } from "../../branding";
import { Button, Form } from "../../ui/basics";
import { useSubmit } from "../../ui/submit";
import { openIssuer, useSignUpPolicy } from "./linkedAccount";

/** Signs in with the operator's identity provider. Shows nothing if the fleet has none. */
export function IssuerButton({ returnTo }: { returnTo: string | undefined }) {
  const { name } = useBranding();
  const form = useSubmit(() => openIssuer(returnTo));
  if (!useSignUpPolicy()?.single_sign_on) return null;
  const submit = (
    <Button variant="primary" type="submit" busy={form.busy}>
      Continue with {name}
    </Button>
  );
  return (
    <>
      <Form form={form} buttons={submit}>
        {null}
      </Form>
      <p className="hint">Or use a password:</p>
    </>
  );
}
