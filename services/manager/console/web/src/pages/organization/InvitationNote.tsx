import type { Member } from "../../api/types";
import { Note, SecretNote } from "../../ui/basics";

/** Says how a new member gets their invitation. `of` is the response to the request that invited them. */
export function InvitationNote({ of: { user, invitation, invitation_folder: folder } }: { of: Member }) {
  if (invitation)
    return (
      <SecretNote
        title={`Send ${user.email} this link. It works once, and expires in seven days.`}
        label="the invitation"
        text={`${location.origin}/accept#${invitation}`}
      />
    );
  if (!folder) return <Note tone="good">The invitation was sent to {user.email}. It expires in seven days.</Note>;
  return (
    <Note tone="busy">
      This fleet sends no mail. The invitation for {user.email} is a file in <code>{folder}</code> on the manager's
      machine. Pass on the link that it contains.
    </Note>
  );
}
