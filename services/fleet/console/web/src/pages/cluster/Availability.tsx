/** A cluster's measured availability in the current month. */

import { useQuery } from "@tanstack/react-query";
import { asApiError, request } from "../../api/http";
import type { ClusterAvailability } from "../../api/types";
import { Card, Definitions, Loading, ProblemNote } from "../../ui/basics";

export default function Availability({ path }: { path: string }) {
  const url = `${path}/availability`;
  const query = useQuery({ queryKey: ["resource", url], queryFn: () => request<ClusterAvailability>(url), staleTime: 0 });
  return (
    <Card title="Availability in this month">
      {query.isPending && <Loading label="the availability" />}
      {query.error && <ProblemNote error={asApiError(query.error)} />}
      {query.data && (
        <Definitions
          rows={[
            ["Available", `${query.data.percent.toFixed(4)} %`],
            ["Unavailable", `${query.data.unavailable_seconds} s`],
            ["Measured", `${query.data.total_seconds} s`],
          ]}
        />
      )}
    </Card>
  );
}
