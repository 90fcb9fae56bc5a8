/** An organization's single sign-on. */

import { Card, CopyBlock } from "../ui/basics";
import type { FieldSpec } from "../ui/fields";
import { ResourceForm } from "./Resource";

const fields: readonly FieldSpec[] = [
  { name: "issuer", label: "Issuer URL", hint: "Leave it empty to turn single sign-on off." },
  { name: "client_id", label: "Client ID" },
  { name: "secret", label: "Client secret", hint: "Leave it empty to keep it. A new issuer needs it again.", type: "secret" },
  { name: "group_roles", label: "Roles of groups", hint: 'For example: {"platform": "admin", "shop": "developer"}', type: "json" },
  { name: "default_role", label: "Role of everyone else", hint: "By default, they cannot sign in.", options: ["viewer", "billing", "developer", "admin"] },
  { name: "scopes", label: "Scopes", hint: "The default is: openid email profile groups" },
  { name: "username_claim", label: "Name claim", hint: "The default is email." },
  { name: "groups_claim", label: "Groups claim", hint: "The default is groups." },
  { name: "ca_pem", label: "CA certificate", hint: "Only for an issuer with a private CA.", type: "multiline" },
];

export default function IdentityProviderPage({ path }: { path: string }) {
  const base = `${location.origin}/api/v1/sso/${path.split("/").pop() ?? ""}`;
  return (
    <>
      <Card title="Addresses">
        <p>Register this redirect URI at your issuer:</p>
        <CopyBlock label="the redirect URI" text={`${base}/callback`} />
        <p>People sign in with this link:</p>
        <CopyBlock label="the sign-in link" text={`${base}/start`} />
      </Card>
      <ResourceForm title="Identity provider" path={`${path}/identity-provider`} fields={fields} />
    </>
  );
}
