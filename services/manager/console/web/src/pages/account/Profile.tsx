import * as calls from "../../api/calls";
import { ApiError } from "../../api/http";
import { useIdentity } from "../../session";
import { Button, Card, Definitions, Form, TextField } from "../../ui/basics";
import { showToast } from "../../ui/overlays";
import { useSubmit } from "../../ui/submit";
import { MAX_PASSWORD, MIN_PASSWORD } from "../auth/Accept";
import { useIsLinked } from "../auth/linkedAccount";

export default function Profile() {
  const identity = useIdentity();
  const isLinked = useIsLinked();
  const memberships = identity.memberships.map((one) => `${one.organization} (${one.role})`).join(", ");
  return (
    <div className="settings">
      <Card>
        <Definitions
          rows={[
            ["Name", identity.user?.name || identity.token?.principal || "–"],
            ["Email", identity.user?.email ?? "–"],
            [
              "Organizations",
              identity.operator ? "all (operator)" : identity.support ? "all (support)" : memberships || "none",
            ],
          ]}
        />
      </Card>
      {identity.user && !isLinked && <ChangePassword />}
    </div>
  );
}

function ChangePassword() {
  const form = useSubmit(async (data) => {
    const next = String(data.get("new"));
    if (next !== data.get("again")) {
      throw new ApiError(0, "Passwords do not match", "Type the same password twice.");
    }
    await calls.changePassword(String(data.get("current")), next);
    showToast("Password changed", "Your other sessions have been signed out.");
  });
  return (
    <Card title="Change password">
      <Form
        form={form}
        buttons={
          <Button variant="primary" type="submit" busy={form.busy}>
            Change password
          </Button>
        }
      >
        <TextField label="Current password" name="current" type="password" autoComplete="current-password" required />
        <TextField
          label="New password"
          name="new"
          type="password"
          autoComplete="new-password"
          required
          minLength={MIN_PASSWORD}
          maxLength={MAX_PASSWORD}
          hint={`${MIN_PASSWORD} to ${MAX_PASSWORD} characters.`}
        />
        <TextField label="Confirm new password" name="again" type="password" autoComplete="new-password" required />
      </Form>
    </Card>
  );
}
