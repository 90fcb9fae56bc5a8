/** The requirements that an organization sets for its people and for operators. */

import type { Member, SecurityPolicy as Policy } from "../../api/types";
import { useRights } from "../../rights";
import type { FieldSpec } from "../../ui/fields";
import { counted } from "../../ui/units";
import { ResourceCard, useResources } from "../Resource";

const fields: readonly FieldSpec[] = [
  {
    name: "required_sign_in",
    label: "Required way of signing in",
    type: "choice",
    empty: "A password is enough",
    hint: "Service accounts are exempt.",
    options: [
      { value: "second_factor", text: "A second factor" },
      { value: "single_sign_on", text: "Single sign-on" },
    ],
  },
  { name: "require_grant_approval", label: "An admin approves each access by an operator", type: "switch" },
];

/** Says who loses access through a change. */
function consequences(
  { required_sign_in, require_grant_approval }: Policy,
  members: readonly Member[] | undefined,
): string[] {
  const active = members?.filter((member) => !member.invited);
  const withoutFactor = active
    ? `${active.filter((member) => !member.second_factor).length} of ${counted(active.length, "member")}`
    : "Members";
  return [
    required_sign_in === "second_factor" &&
      `${withoutFactor} without a second factor will lose their access and their kubeconfigs until they add one.`,
    required_sign_in === "single_sign_on" &&
      `The passwords and API tokens of ${active ? counted(active.length, "member") : "all members"} will stop working here. An admin with a second factor can still use this page.`,
    require_grant_approval === true &&
      "The present grants of operators will end, and the API tokens that operators have created will be deleted.",
  ].filter((message) => message !== false);
}

/** An admin who does not meet the policy may use this card, but cannot list the members. */
export function PolicyCard({
  path,
  editable,
  members,
}: {
  path: string;
  editable: boolean;
  members?: readonly Member[] | undefined;
}) {
  const review = async (patch: Policy) => {
    const messages = consequences(patch, members);
    return { needs_confirmation: messages.length > 0, messages };
  };
  return (
    <ResourceCard<Policy>
      title="Security policy"
      path={`${path}/security-policy`}
      fields={fields}
      editable={editable}
      review={review}
    />
  );
}

export default function SecurityPolicy({ path }: { path: string }) {
  return (
    <div className="settings">
      <PolicyCard
        path={path}
        editable={useRights().can("update_security_policy")}
        members={useResources<Member>(`${path}/members`).data}
      />
    </div>
  );
}
