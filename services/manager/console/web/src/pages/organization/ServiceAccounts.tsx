/** An organization's service accounts. */

import { useState } from "react";
import { request } from "../../api/http";
import type { ServiceAccount, ServiceAccountTrustRule } from "../../api/types";
import { useRights } from "../../rights";
import { Button, SecretNote } from "../../ui/basics";
import { EditDialog } from "../../ui/EditDialog";
import type { FieldSpec } from "../../ui/fields";
import { capitalized, DAY } from "../../ui/units";
import { caField, lifetimeField, nameField, roleField } from "../commonFields";
import { ResourceTable } from "../Resource";

const fields: readonly FieldSpec[] = [
  nameField,
  roleField,
  {
    name: "trust",
    label: "Trusted CI systems",
    type: "rows",
    item: "CI system",
    hint: "Their jobs sign in with an OpenID Connect token, and need no stored secret.",
    initial: { audience: "roadstead" },
    fields: [
      { name: "issuer", label: "Issuer URL", required: true, placeholder: "https://gitlab.com" },
      { name: "audience", label: "Audience", required: true },
      {
        name: "claims",
        label: "Required claims",
        type: "pairs",
        item: "claim",
        keyLabel: "Name",
        valueLabel: "Value",
        required: true,
        hint: "A value that ends with * matches as a prefix.",
      },
      caField(),
    ],
    summary: ({ issuer }: ServiceAccountTrustRule) => issuer,
  },
];

const tokenFields: readonly FieldSpec[] = [
  { name: "description", label: "Description", required: true },
  lifetimeField,
];

export default function ServiceAccounts({ path }: { path: string }) {
  const { can } = useRights();
  const [secret, setSecret] = useState<string>();
  const collection = `${path}/service-accounts`;
  return (
    <>
      {secret && <SecretNote title="Copy the token now." label="the token" text={secret} />}
      <ResourceTable<ServiceAccount>
        isPage
        title="Service accounts"
        noun="service account"
        empty="A service account is an identity for automation. It stays when the person who created it leaves."
        path={collection}
        id={(account) => account.name}
        columns={[
          ["Name", (account) => account.name],
          ["Role", (account) => capitalized(account.role)],
          ["Trusted CI systems", (account) => account.trust?.map((rule) => rule.issuer).join(", ") || "None"],
        ]}
        fields={fields}
        initial={{ role: "developer" }}
        editable
        allowed={{
          create: can("create_service_account"),
          update: can("update_service_account"),
          delete: can("delete_service_account"),
        }}
        deletion="Its tokens and kubeconfigs stop working."
        actions={(account) =>
          can("create_service_account_token") && (
            <EditDialog
              title={`Create a token for ${account.name}`}
              trigger={
                <Button variant="quiet" aria-label={`Create token for ${account.name}`}>
                  Create token
                </Button>
              }
              submit="Create"
              fields={tokenFields}
              object={{ expires_in_seconds: 90 * DAY }}
              onSave={async (_, body) =>
                setSecret(
                  (await request<{ secret: string }>(`${collection}/${account.name}/tokens`, { method: "POST", body }))
                    .secret,
                )
              }
            />
          )
        }
      />
    </>
  );
}
