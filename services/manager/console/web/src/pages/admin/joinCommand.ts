import type { EnrollmentToken } from "../../api/types";

/** Returns the command to run on the joining machine, as `EnrollmentToken::join_command` in `fleet-model` does. */
export function joinCommand({ role, managers, token, ca_hash, dedicated }: EnrollmentToken): string {
  const list = managers.join(",");
  // A shell would expand the brackets of an IPv6 address.
  const quoted = list.includes("[") ? `'${list}'` : list;
  const options = dedicated ? "--dedicated --install" : "--install";
  return `roadstead ${role} join --manager ${quoted} --token ${token} --ca-hash ${ca_hash} ${options}`;
}
