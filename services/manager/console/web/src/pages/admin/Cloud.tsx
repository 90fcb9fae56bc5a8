/** The access to cloud providers, and the resources that belong to no cluster. */

import { useQuery } from "@tanstack/react-query";
import { ApiError, asApiError, request } from "../../api/http";
import type { CloudOrphan, CloudProviderAccess, CloudSweep } from "../../api/types";
import { organizationsQuery } from "../../router";
import { Button, Card, Empty, Loading, Note, ProblemNote, Table } from "../../ui/basics";
import { plainOptions } from "../../ui/controls";
import type { FieldSpec } from "../../ui/fields";
import { ConfirmDialog } from "../../ui/overlays";
import { useMachineTypes } from "../defaults";
import { ResourceTable } from "../Resource";

export default function Cloud({ path }: { path: string }) {
  const providers = plainOptions(useMachineTypes().map(({ provider }) => provider));
  const organizations = plainOptions((useQuery(organizationsQuery).data ?? []).map(({ name }) => name));
  const fields: FieldSpec[] = [
    {
      name: "name",
      label: "Provider",
      type: "search",
      options: providers,
      other: "Use this name",
      required: true,
      fixed: true,
    },
    { name: "organizations", label: "Only for some organizations", type: "switch", on: [] },
    {
      name: "organizations",
      label: "Organizations",
      type: "choices",
      options: organizations,
      when: (rule: CloudProviderAccess) => Boolean(rule.organizations),
    },
  ];
  // A sweep uses up the accounts' call budgets, so it is not repeated by itself.
  const sweep = useQuery({
    queryKey: ["cloud-orphans"],
    queryFn: () => request<CloudSweep>(`${path}/cloud-orphans`),
    refetchOnWindowFocus: false,
  });
  const remove = async ({ provider, organization, kind, id }: CloudOrphan) => {
    const body = { items: [{ provider, organization, kind, id }], confirm: true };
    const { items } = await request<{ items: { error?: string | null }[] }>(`${path}/cloud-orphans/deletions`, {
      method: "POST",
      body,
    });
    const error = items[0]?.error;
    if (error) throw new ApiError(409, "Not deleted", error, undefined, []);
    await sweep.refetch();
  };
  return (
    <>
      <ResourceTable<CloudProviderAccess>
        title="Access to providers"
        noun="rule"
        empty="Every organization may use every provider."
        initial={{ organizations: [] }}
        path={`${path}/cloud-providers`}
        id={(rule) => rule.name}
        columns={[
          ["Provider", (rule) => rule.name],
          ["Organizations", (rule) => (rule.organizations ? rule.organizations.join(", ") || "None" : "All")],
        ]}
        fields={fields}
        editable
        deletion="All organizations may then use the provider."
      />
      <Card
        title="Orphaned resources"
        actions={
          <Button busy={sweep.isFetching} onClick={() => void sweep.refetch()}>
            Sweep again
          </Button>
        }
      >
        {sweep.isPending && <Loading label="orphaned resources" />}
        {sweep.error && <ProblemNote error={asApiError(sweep.error)} />}
        {sweep.data?.failures.map((failure) => (
          <Note key={failure} tone="bad">
            {failure}
          </Note>
        ))}
        {sweep.data?.items.length === 0 && <Empty title="No orphaned resources" />}
        {sweep.data && sweep.data.items.length > 0 && (
          <Table label="Orphaned resources" head={["Provider", "Account of", "Kind", "ID", "Retained", ""]}>
            {sweep.data.items.map((orphan) => (
              <tr key={`${orphan.provider}/${orphan.organization}/${orphan.kind}/${orphan.id}`}>
                <td>{orphan.provider}</td>
                <td>{orphan.organization ?? "The operator"}</td>
                <td>{orphan.kind}</td>
                <td>{orphan.id}</td>
                <td>{orphan.retained ? "Yes" : "No"}</td>
                <td className="row-actions">
                  <ConfirmDialog
                    title={`Delete ${orphan.id}?`}
                    trigger={
                      <Button variant="quiet" icon="trash">
                        Delete
                      </Button>
                    }
                    confirm="Delete"
                    onConfirm={() => remove(orphan)}
                  >
                    {orphan.retained
                      ? "A tenant chose to keep this data. If its organization still exists, it is handed to that organization instead. "
                      : ""}
                    The deletion cannot be undone.
                  </ConfirmDialog>
                </td>
              </tr>
            ))}
          </Table>
        )}
      </Card>
    </>
  );
}
