/** An organization's service accounts. */

import { useState } from "react";
import { request } from "../api/http";
import type { ServiceAccount } from "../api/types";
import { Button, CopyBlock, Note } from "../ui/basics";
import { type FieldSpec, readPatch } from "../ui/fields";
import { FormDialog } from "../ui/overlays";
import { Fields, ResourceTable } from "./Resource";

const fields: readonly FieldSpec[] = [
  { name: "name", label: "Name", required: true, fixed: true },
  { name: "role", label: "Role", options: ["viewer", "billing", "developer", "admin"], required: true },
  {
    name: "trust",
    label: "Trusted OIDC tokens",
    hint: 'For CI without a stored secret: [{"issuer": "https://gitlab.com", "audience": "roadstead", "claims": {"project_id": "42"}}]',
    type: "json",
  },
];

const tokenFields: readonly FieldSpec[] = [
  { name: "description", label: "Description", required: true },
  { name: "expires_in_seconds", label: "Lifetime in seconds", hint: "By default, the token does not expire.", type: "number" },
];

export default function ServiceAccounts({ path }: { path: string }) {
  const [secret, setSecret] = useState<string>();
  const collection = `${path}/service-accounts`;
  return (
    <>
      {secret && (
        <Note tone="good">
          <strong>Copy the token now. It will not be shown again.</strong>
          <CopyBlock secret label="the token" text={secret} />
        </Note>
      )}
      <ResourceTable<ServiceAccount>
        title="Service accounts"
        noun="service account"
        path={collection}
        id={(account) => account.name}
        columns={[
          ["Name", (account) => account.name],
          ["Role", (account) => account.role],
          ["Trusted issuers", (account) => (account.trust ?? []).map((rule) => rule.issuer).join(", ") || "–"],
        ]}
        fields={fields}
        editable
        deletion="Its tokens and kubeconfigs stop working."
        actions={(account) => (
          <FormDialog
            title={`Create a token for ${account.name}`}
            trigger={<Button variant="quiet" aria-label={`Create token for ${account.name}`}>Create token</Button>}
            submit="Create"
            onSubmit={async (values) => {
              const body = readPatch(values, tokenFields, undefined);
              setSecret((await request<{ secret: string }>(`${collection}/${account.name}/tokens`, { method: "POST", body })).secret);
            }}
          >
            <Fields fields={tokenFields} />
          </FormDialog>
        )}
      />
    </>
  );
}
