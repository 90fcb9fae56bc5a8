/** An organization's own accounts and subnets at cloud providers. */

import { useState } from "react";
import { request } from "../../api/http";
import type { CloudAccount, CloudAccountCheck, CloudAccountSetup } from "../../api/types";
import { useRights } from "../../rights";
import { Button, Card, CopyBlock, Note } from "../../ui/basics";
import { plainOptions } from "../../ui/controls";
import type { FieldSpec } from "../../ui/fields";
import { Loaded } from "../../ui/layout";
import { showErrorToast } from "../../ui/overlays";
import { useDefaults } from "../defaults";
import { ResourceTable, useResource } from "../Resource";

export default function CloudAccounts({ path }: { path: string }) {
  const { can } = useRights();
  const providers = plainOptions(useDefaults().providers.map(({ name }) => name));
  const [checking, setChecking] = useState<string>();
  const [problems, setProblems] = useState<string[]>();
  const check = async ({ name }: CloudAccount) => {
    setChecking(name);
    const result = await request<CloudAccountCheck>(`${path}/cloud-accounts/${name}/check`, { method: "POST" }).finally(() => setChecking(undefined));
    setProblems([...result.missing_permissions.map((action) => `${action} is missing`), ...result.problems]);
  };
  const fields: FieldSpec[] = [
    { name: "name", label: "Provider", type: "search", options: providers, required: true, fixed: true },
    { name: "role_arn", label: "Role ARN", hint: "Without a role, the operator's account is used." },
    { name: "subnet_ids", label: "Subnets", type: "list", item: "subnet", placeholder: "subnet-0a1b2c3d", hint: "Without any, a network is created." },
  ];
  return (
    <div className="settings">
      {problems && <Note tone={problems.length > 0 ? "bad" : "good"}>{problems.join("; ") || "The account has passed its check."}</Note>}
      <ResourceTable<CloudAccount>
        title="Cloud accounts"
        noun="cloud account"
        empty="Machines and load balancers are created in the operator's account, unless you add your own."
        path={`${path}/cloud-accounts`}
        id={(account) => account.name}
        columns={[
          ["Provider", (account) => account.name],
          ["Role", (account) => account.role_arn ?? "The operator's account"],
          ["Subnets", (account) => account.subnet_ids?.join(", ") || "Created for you"],
        ]}
        fields={fields}
        editable
        allowed={{ create: can("create_cloud_account"), update: can("update_cloud_account"), delete: can("delete_cloud_account") }}
        deletion="New resources are created in the operator's account again."
        actions={(account) => (
          <Button variant="quiet" icon="check" busy={checking === account.name} onClick={() => void check(account).catch(showErrorToast)}>
            Check
          </Button>
        )}
      />
      <Card title="Trust policy">
        <Loaded query={useResource<CloudAccountSetup>(`${path}/cloud-account-setup`)} label="the external ID">
          {({ principals, external_id }) => (
            <>
              <p>Your role must trust {principals.join(", ") || "the operator's principal"} with this external ID.</p>
              <CopyBlock label="the external ID" text={external_id} />
            </>
          )}
        </Loaded>
      </Card>
    </div>
  );
}
