/** The fleet's operators, the API tokens that belong to no organization, and the recovery of accounts. */

import { useState } from "react";
import { request } from "../api/http";
import type { ApiToken, EmailLinkReceipt, OperatorAccount } from "../api/types";
import { Age, Button, Card, CopyBlock, Form, Note, TextField } from "../ui/basics";
import type { FieldSpec } from "../ui/fields";
import { useSubmit } from "../ui/submit";
import { ResourceTable } from "./Resource";

const tokenFields: readonly FieldSpec[] = [
  { name: "description", label: "Description", required: true },
  { name: "role", label: "Role", options: ["metrics", "operator"], required: true, hint: "A metrics token reads /metrics and nothing else." },
  { name: "expires_in_seconds", label: "Lifetime in seconds", type: "number", hint: "By default, it does not expire." },
];

export default function Operators({ path }: { path: string }) {
  return (
    <>
      <ResourceTable<OperatorAccount>
        title="Operators"
        noun="operator"
        path={`${path}/operators`}
        id={(operator) => operator.name}
        columns={[
          ["Email", (operator) => operator.name],
          ["State", (operator) => (operator.invited ? "invited" : "active")],
        ]}
        fields={[{ name: "name", label: "Email", required: true, hint: "Without a mail server, you get a code for the page /accept." }]}
        deletion="The person loses the operator role. Their sessions, API tokens and kubeconfigs stop working."
      />
      <ResourceTable<ApiToken>
        title="Operator and metrics tokens"
        noun="token"
        path="/tokens"
        only={(token) => !token.organization}
        id={(token) => token.id}
        columns={[
          ["Description", (token) => token.description],
          ["Role", (token) => token.role],
          ["Creator", (token) => token.created_by ?? "–"],
          ["Age", (token) => <Age of={token.created_at} />],
        ]}
        fields={tokenFields}
        deletion="Requests that use this token will be rejected."
      />
      <Recovery path={`${path}/account-recoveries`} />
    </>
  );
}

function Recovery({ path }: { path: string }) {
  const [receipt, setReceipt] = useState<EmailLinkReceipt>();
  const form = useSubmit(async (data) => {
    setReceipt(await request<EmailLinkReceipt>(path, { method: "POST", body: { email: String(data.get("email")).trim() } }));
  });
  return (
    <Card title="Recover an account">
      {receipt && (
        <Note tone="good">
          {receipt.secret ? `Send this link to ${receipt.email}.` : `A link was sent to ${receipt.email}.`}
          {receipt.secret && <CopyBlock secret label="the link" text={`${location.origin}/reset-password#${receipt.secret}`} />}
        </Note>
      )}
      <Form form={form} buttons={<Button type="submit" busy={form.busy}>Create link</Button>}>
        <TextField
          label="Account"
          name="email"
          type="email"
          required
          hint="The link sets a new password without the second factor. Confirm the person's identity first."
        />
      </Form>
    </Card>
  );
}
