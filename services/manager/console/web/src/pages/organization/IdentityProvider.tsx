/** An organization's single sign-on. */

import type { IdentityProvider } from "../../api/types";
import { useRights } from "../../rights";
import { Card, CopyBlock } from "../../ui/basics";
import type { FieldSpec } from "../../ui/fields";
import { caField, ROLES } from "../commonFields";
import { ResourceCard } from "../Resource";

const providerFields: readonly FieldSpec[] = [
  { name: "client_id", label: "Client ID" },
  {
    name: "secret",
    label: "Client secret",
    type: "secret",
    hint: "Leave it empty to keep it. A new issuer needs it again.",
  },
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
  { name: "scopes", label: "Scopes", default: "openid email profile groups" },
  { name: "username_claim", label: "Claim with the name", default: "email" },
  { name: "groups_claim", label: "Claim with the groups", default: "groups" },
  caField(),
];

const fields: readonly FieldSpec[] = [
  {
    name: "issuer",
    label: "Issuer URL",
    placeholder: "https://id.example.com",
    empty: "None: single sign-on is off",
    hint: "Leave it empty to turn single sign-on off.",
  },
  ...providerFields.map((field) => ({ ...field, when: ({ issuer }: IdentityProvider) => Boolean(issuer) })),
];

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
