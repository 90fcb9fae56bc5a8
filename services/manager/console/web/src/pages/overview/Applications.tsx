/** The long-running workloads of a cluster, with the addresses at which they are reached. */

import { Link } from "@tanstack/react-router";
import { externalAddress, readyCount, recordsOf } from "../../kube/format";
import { podTemplate, selects } from "../../kube/related";
import type { AnyObject } from "../../kube/types";
import type { WorkloadRow } from "../../kube/workloads";
import { Badge, Card, StatusBadge, Table } from "../../ui/basics";
import { useLinks } from "../cluster/links";
import { NameLink } from "../resources/columns";
import { Addresses, addressesOf } from "../resources/facts";
import { useSideCollection } from "../resources/hooks";

/** The Workloads page has the rest. */
const MAX_APPLICATIONS = 10;
const MAX_ADDRESSES = 2;

/** Failing applications come first, and those of the system last. */
const rank = ({ status, object }: WorkloadRow) =>
  status?.tone === "bad" ? 0 : object.metadata.namespace === "kube-system" ? 2 : 1;

/** Returns the hosts that Ingresses route to a Service. */
function ingressHosts(service: AnyObject, ingresses: readonly AnyObject[]): string[] {
  const rules = ingresses
    .filter((one) => one.metadata.namespace === service.metadata.namespace)
    .flatMap((one) => recordsOf(one.spec?.rules));
  return rules
    .filter(
      (rule) =>
        rule.host && recordsOf(rule.http?.paths).some((path) => path.backend?.service?.name === service.metadata.name),
    )
    .map((rule) => String(rule.host));
}

export function Applications({
  workloads,
  namespace,
}: {
  workloads: readonly WorkloadRow[];
  namespace: string | undefined;
}) {
  const links = useLinks();
  const services = useSideCollection("services", namespace).items;
  const ingresses = useSideCollection("ingresses.networking.k8s.io", namespace).items;
  const applications = workloads
    .filter(({ resource }) => !resource.endsWith(".batch"))
    .sort((a, b) => rank(a) - rank(b));
  if (applications.length === 0) return null;

  const addresses = ({ resource, object }: WorkloadRow) => {
    const labels = podTemplate(resource, object)?.metadata?.labels;
    const own = services.filter(
      (service) => service.metadata.namespace === object.metadata.namespace && selects(service, labels),
    );
    // The addresses that work from outside come first.
    own.sort((a, b) => Number(a.spec?.type === "ClusterIP") - Number(b.spec?.type === "ClusterIP"));
    const hosts = own.flatMap((service) => ingressHosts(service, ingresses));
    const all = [...hosts.map((text) => ({ text })), ...own.flatMap(addressesOf)];
    if (all.length > 0) return <Addresses of={all.slice(0, MAX_ADDRESSES)} />;
    return own.some((service) => externalAddress(service) === "<pending>") ? (
      <Badge tone="busy">Waiting for a load balancer</Badge>
    ) : (
      <span className="quiet-text">Not exposed</span>
    );
  };
  return (
    <Card
      title="Applications"
      actions={
        <Link {...links.tab("workloads")}>
          {applications.length > MAX_APPLICATIONS
            ? `All ${workloads.length.toLocaleString()} workloads`
            : "All workloads"}
        </Link>
      }
    >
      <Table label="Applications" head={["Name", "Status", "Ready", "Namespace", "Address"]}>
        {applications.slice(0, MAX_APPLICATIONS).map((row) => (
          <tr key={row.object.metadata.uid}>
            <th scope="row">
              <NameLink resource={row.resource} object={row.object} />
            </th>
            <td>{row.status && <StatusBadge of={row.status} />}</td>
            <td>{readyCount(row.resource, row.object)}</td>
            <td>{row.object.metadata.namespace}</td>
            <td className="long">{addresses(row)}</td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}
