/** The operations on all clusters of an organization. */

import type { Operation } from "../../api/types";
import { StateBadge } from "../../ui/basics";
import { LogSearch } from "../activity/LogSearch";
import { operationTitle } from "../activity/operationTitle";

export default function Operations({ path }: { path: string }) {
  return (
    <LogSearch<Operation>
      title="Operations"
      path={`${path}/operations`}
      filters={[]}
      time={(operation) => operation.created_at}
      columns={[
        ["State", (operation) => <StateBadge state={operation.state} />],
        ["Operation", operationTitle],
        ["Target", (operation) => operation.target],
        ["By", (operation) => operation.actor?.name],
      ]}
      empty="Changes that take time, such as creating a cluster, appear here."
    />
  );
}
