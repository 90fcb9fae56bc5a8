/** The fields of a cluster that both its settings and the page that creates it have. */

import type { FieldSpec } from "../../ui/fields";

export const replicasField: FieldSpec = {
  name: "replicas",
  label: "Control plane replicas",
  type: "choice",
  options: [
    { value: 1, text: "1", hint: "For testing." },
    { value: 3, text: "3", hint: "Tolerates the failure of one machine. The fleet needs three hosts." },
    { value: 5, text: "5", hint: "Tolerates the failure of two machines." },
  ],
};

export const isolationField: FieldSpec = {
  name: "isolation",
  label: "Isolation",
  type: "choice",
  default: "shared",
  hint: "A change causes no downtime.",
  options: [
    { value: "shared", text: "Shared", hint: "The control plane shares its processes with other clusters." },
    { value: "dedicated", text: "Dedicated", hint: "Each replica has a process of its own." },
  ],
};

export const protectionField: FieldSpec = {
  name: "deletion_protection",
  label: "Deletion protection",
  type: "switch",
  hint: "A protected cluster cannot be deleted. Only an admin of the organization can turn the protection off.",
};

export const networkComponentFields: readonly FieldSpec[] = [
  {
    name: "custom_pod_network",
    label: "Own pod network",
    type: "switch",
    hint: "Nodes are not ready until you install a CNI plug-in. Recreate all pods after a change.",
  },
  {
    name: "custom_service_proxy",
    label: "Own Service proxy",
    type: "switch",
    hint: "Services then need kube-proxy or a replacement.",
  },
  {
    name: "custom_dns",
    label: "Own DNS server",
    type: "switch",
    hint: "Pods then need your server at the tenth address of the Service range.",
  },
];

const FIXED = "This cannot be changed later.";

export const addressFields: readonly FieldSpec[] = [
  { name: "dual_stack", label: "IPv6 in addition to IPv4", type: "switch", hint: FIXED },
  {
    name: "pod_cidr",
    label: "Pod range",
    default: "10.244.0.0/16",
    hint: `A /16 has room for 256 nodes, and a /14 for 1,024. ${FIXED}`,
  },
  { name: "service_cidr", label: "Service range", default: "10.96.0.0/16", hint: FIXED },
  { name: "dns_domain", label: "DNS domain", default: "cluster.local", hint: FIXED },
];

export const tokenAlgorithmField: FieldSpec = {
  name: "token_algorithm",
  label: "Token algorithm",
  type: "choice",
  default: "ES256",
  hint: `It signs service account tokens. ${FIXED}`,
  options: [
    { value: "ES256", text: "ES256" },
    { value: "RS256", text: "RS256", hint: "Some external services accept only this one." },
  ],
};
