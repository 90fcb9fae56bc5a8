/** The requirements that an organization sets for its people and for operators. */

import { useQuery } from "@tanstack/react-query";
import { all } from "../api/calls";
import type { Member } from "../api/types";
import { useIdentity } from "../session";
import { Note } from "../ui/basics";
import type { FieldSpec } from "../ui/fields";
import { ResourceForm } from "./Resource";

const fields: readonly FieldSpec[] = [
  {
    name: "required_sign_in",
    label: "Required way of signing in",
    hint: "By default, a password is enough. Members who do not meet it lose their access and their kubeconfigs. Service accounts are exempt.",
    options: ["second_factor", "single_sign_on"],
  },
  {
    name: "require_grant_approval",
    label: "An admin approves each operator grant",
    hint: "Turning it on ends the present grants, and deletes the API tokens that operators have created.",
    type: "boolean",
  },
];

/** Says how many members each requirement excludes. An emergency admin cannot list them, and sees nothing. */
function Impact({ path }: { path: string }) {
  const query = useQuery({ queryKey: ["resource", `${path}/members`], queryFn: () => all<Member>(`${path}/members`) });
  const members = query.data?.filter((member) => !member.invited) ?? [];
  if (members.length === 0) return null;
  const withoutFactor = members.filter((member) => !member.second_factor).length;
  return (
    <Note>
      Requiring a second factor excludes {withoutFactor} of {members.length} members until they add one. Requiring single sign-on
      excludes all members' passwords and API tokens. An admin with a second factor can then still use this page.
    </Note>
  );
}

export default function SecurityPolicy({ path }: { path: string }) {
  const { operator } = useIdentity();
  return (
    <>
      <Impact path={path} />
      <ResourceForm title="Security policy" path={`${path}/security-policy`} fields={fields} readOnly={operator} />
    </>
  );
}
