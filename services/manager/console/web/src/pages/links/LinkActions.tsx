/** The buttons of one link, and the results that they show only once. */

import { useState } from "react";
import type { Link, LinkInvitation, LinkToken } from "../../api/types";
import { useRights } from "../../rights";
import { Button, SecretNote } from "../../ui/basics";
import type { Option } from "../../ui/controls";
import { DropMenu, InfoDialog, showErrorToast, showToast } from "../../ui/overlays";
import { formatTime } from "../../ui/units";
import { InvitationNote } from "../organization/InvitationNote";
import { changeLink, CreateToken, DeleteLink, EditLink, MakePublic, ShareLink } from "./LinkDialogs";

type Props = {
  link: Link;
  /** The link's REST path. */
  path: string;
  targets: readonly Option[];
  /** The user has `edit` in the Service's namespace. */
  hasEdit: boolean;
  mayOpen: boolean;
};

type DialogName = "share" | "edit" | "public" | "token" | "delete";

export function LinkActions({ link, path, targets, hasEdit, mayOpen }: Props) {
  const { can } = useRights();
  const [dialog, setDialog] = useState<DialogName>();
  const [invitations, setInvitations] = useState<readonly LinkInvitation[]>([]);
  const [token, setToken] = useState<LinkToken>();

  const mayChange = hasEdit && can("update_link");
  const isAdmin = can("update_cluster");
  const makePrivate = () =>
    void changeLink(path, { public: false }).then(() => showToast(`The link ${link.name} is private`), showErrorToast);
  const opens = (text: string, name: DialogName) => ({ text, onSelect: () => setDialog(name) });
  const entries = [
    mayChange && (isAdmin || !link.public) && opens("Edit", "edit"),
    mayChange && isAdmin && !link.public && opens("Make public", "public"),
    mayChange && link.public && { text: "Make private", onSelect: makePrivate },
    mayOpen && can("create_link_token") && opens("Create a token", "token"),
    hasEdit && can("delete_link") && opens("Delete", "delete"),
  ].filter((entry) => entry !== false);

  const more = <Button variant="quiet" icon="more" aria-label={`More actions for the link ${link.name}`} />;
  const common = { link, path, onClose: () => setDialog(undefined) };
  return (
    <>
      {mayChange && (
        <Button variant="quiet" icon="people" aria-label={`Share link ${link.name}`} onClick={() => setDialog("share")}>
          Share link
        </Button>
      )}
      {entries.length > 0 && <DropMenu trigger={more} entries={entries} />}
      {dialog === "share" && <ShareLink {...common} onInvited={setInvitations} />}
      {dialog === "edit" && <EditLink {...common} targets={targets} />}
      {dialog === "public" && <MakePublic {...common} />}
      {dialog === "token" && <CreateToken {...common} onCreated={setToken} />}
      {dialog === "delete" && <DeleteLink {...common} />}
      {!dialog && invitations.length > 0 && (
        <InfoDialog title="Invitations" onClose={() => setInvitations([])}>
          {invitations.map((one) => (
            <InvitationNote key={one.email} of={one} />
          ))}
        </InfoDialog>
      )}
      {!dialog && token && (
        <InfoDialog title={`Token for the link ${link.name}`} onClose={() => setToken(undefined)}>
          <SecretNote title="Copy the token now." label="the token" text={token.token} />
          <p>
            Send it in the header <code>{token.header}</code>. It works until {formatTime(token.expires_at)}, unless you
            sign out earlier.
          </p>
        </InfoDialog>
      )}
    </>
  );
}
