/** An organization's single sign-on. */

import { useRights } from "../../rights";
import { Card, CopyBlock } from "../../ui/basics";
import { issuerFields, ROLES } from "../commonFields";
import { ResourceCard } from "../Resource";

const fields = issuerFields([
  {
    name: "group_roles",
    label: "Roles of groups",
    type: "pairs",
    item: "group",
    keyLabel: "Name",
    valueLabel: "Role",
    options: ROLES,
    hint: "A person gets the highest role of their groups.",
  },
  {
    name: "default_role",
    label: "Role of everyone else",
    type: "choice",
    options: ROLES,
    empty: "None: they cannot sign in",
  },
  { name: "username_claim", label: "Claim with the name", default: "email" },
]);

export default function IdentityProviderPage({ path }: { path: string }) {
  const { org, can } = useRights();
  const base = `${location.origin}/api/v1/sso/${org}`;
  return (
    <div className="settings">
      <ResourceCard
        title="Identity provider"
        description="People sign in with your OpenID Connect provider, and get their role from its groups."
        path={`${path}/identity-provider`}
        fields={fields}
        editable={can("update_identity_provider")}
      />
      <Card title="Addresses">
        <p>Register this redirect URI at your provider:</p>
        <CopyBlock label="the redirect URI" text={`${base}/callback`} />
        <p>People sign in with this link:</p>
        <CopyBlock label="the sign-in link" text={`${base}/start`} />
      </Card>
    </div>
  );
}
