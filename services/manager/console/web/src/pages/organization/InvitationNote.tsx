import type { LinkInvitation, Member } from "../../api/types";
import { Note, SecretNote } from "../../ui/basics";

/** Says how a new member gets their invitation. `of` is from the response to the request that invited them. */
export function InvitationNote({ of }: { of: Member | LinkInvitation }) {
  const { invitation, invitation_folder: folder } = of;
  const { email } = "user" in of ? of.user : of;
  if (invitation)
    return (
      <SecretNote
        title={`Send ${email} this link. It works once, and expires in seven days.`}
        label="the invitation"
        text={`${location.origin}/accept#${invitation}`}
      />
    );
  if (!folder) return <Note tone="good">The invitation was sent to {email}. It expires in seven days.</Note>;
  return (
    <Note tone="busy">
      This fleet sends no mail. The invitation for {email} is a file in <code>{folder}</code> on the manager's machine.
      Pass on the link that it contains.
    </Note>
  );
}
