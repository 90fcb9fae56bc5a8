/** The Service ports to which links lead, and the names of new links. Pure. */

import type { LinkTarget } from "../../api/types";
import { recordsOf } from "../../kube/format";
import type { AnyObject } from "../../kube/types";
import type { Option } from "../../ui/controls";

export const LINK_NAME_RULES = {
  pattern: "[a-z][a-z0-9]*(-[a-z0-9]+)*",
  maxLength: 30,
  title: "Up to 30 lowercase letters, digits and single hyphens, starting with a letter.",
};

/** Returns a target as the CLI writes it, such as `web/api:80`. */
export const targetText = ({ namespace, service, port }: LinkTarget) => `${namespace}/${service}:${port}`;

/** Reads the form that {@link targetText} writes. The manager checks the parts. */
export function parseTarget(text: string): LinkTarget | undefined {
  const [, namespace, service, port] = /^([^/:]+)\/([^/:]+):([^/:]+)$/.exec(text.trim()) ?? [];
  return namespace && service && port ? { namespace, service, port } : undefined;
}

/** Every cluster has this Service, which speaks no HTTP. */
const isClusterDns = ({ metadata }: AnyObject) => metadata.namespace === "kube-system" && metadata.name === "kube-dns";

/** Returns the ports that a link can serve: the TCP ports of Services that select pods. */
export function targetOptions(services: readonly AnyObject[]): Option[] {
  return services
    .filter((service) => !isClusterDns(service))
    .filter(({ spec }) => spec?.type !== "ExternalName" && Object.keys(spec?.selector ?? {}).length > 0)
    .flatMap(({ metadata: { namespace = "", name }, spec }) =>
      recordsOf(spec?.ports)
        .filter(({ protocol = "TCP" }) => protocol === "TCP")
        .map((port) => {
          const text = targetText({ namespace, service: name, port: String(port.port) });
          return { value: text, text, hint: port.name };
        }),
    );
}

export const leadsTo = ({ namespace, service }: LinkTarget, services: readonly AnyObject[]) =>
  services.some(({ metadata }) => metadata.namespace === namespace && metadata.name === service);

/** Returns a valid name for a new link to `service` that is not among `taken`. */
export function linkName(service: string, taken: readonly string[]): string {
  const base = service.replace(/^[^a-z]+/, "").replace(/[^a-z0-9]+/g, "-") || "app";
  for (let number = 1; ; number++) {
    const suffix = number === 1 ? "" : `-${number}`;
    const name = `${base.slice(0, LINK_NAME_RULES.maxLength - suffix.length).replace(/-$/, "")}${suffix}`;
    // `xn` would begin an international host name.
    if (name !== "xn" && !taken.includes(name)) return name;
  }
}
