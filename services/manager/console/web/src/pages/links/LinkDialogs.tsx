/** The dialogs that create, change and delete links. */

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { ApiError, request, type ResourceVersion } from "../../api/http";
import type { CreateLinkToken, Link, LinkInvitation, LinkTarget, LinkToken, UpdateLink } from "../../api/types";
import { Button } from "../../ui/basics";
import type { Option } from "../../ui/controls";
import { EditDialog } from "../../ui/EditDialog";
import type { FieldSpec, Json } from "../../ui/fields";
import { ConfirmDialog, InfoDialog, showToast } from "../../ui/overlays";
import { formatDuration, HOUR, MINUTE } from "../../ui/units";
import { useCluster } from "../cluster/context";
import { defaultsQuery } from "../defaults";
import { refreshResources } from "../Resource";
import { peopleText } from "./access";
import { LINK_NAME_RULES, linkName, parseTarget, targetText } from "./targets";

/** `target` is in its text form. */
type Draft = { target: string; name?: string; host_header?: string | null };

/** `path` is the link's REST path. */
type DialogProps = { link: Link; path: string; onClose: () => void };

export async function changeLink(path: string, body: UpdateLink, version?: ResourceVersion): Promise<Link> {
  const changed = await request<Link>(path, { method: "PATCH", body, ...(version && { version }) });
  await refreshResources();
  return changed;
}

const targetField = (options: readonly Option[]): FieldSpec => ({
  name: "target",
  label: "Service",
  type: "search",
  options,
  other: "Use this Service",
  empty: "namespace/service:port",
  required: true,
  hint: "A port that speaks HTTP.",
});

const hostHeaderField: FieldSpec = {
  name: "host_header",
  label: "Host header",
  empty: "The link's host name",
  hint: "Optional. For an ingress controller, enter the host name that its routes expect.",
};

function targetOf(draft: Draft): LinkTarget {
  const target = parseTarget(draft.target ?? "");
  if (target) return target;
  const detail = "Enter a namespace, a Service and a port, such as web/api:80.";
  throw new ApiError(0, "Invalid Service", "", undefined, [{ path: ["target"], detail }]);
}

/** `path` is the REST path of the cluster's links, and `taken` has their names. */
type CreateProps = { path: string; targets: readonly Option[]; taken: readonly string[] };

export function CreateLink({ path, targets, taken }: CreateProps) {
  const suggestedName = (draft: Draft) => linkName(parseTarget(draft.target ?? "")?.service ?? "", taken);
  const fields = (draft: Draft): FieldSpec[] => [
    targetField(targets),
    {
      name: "name",
      label: "Name",
      placeholder: suggestedName(draft),
      rules: LINK_NAME_RULES,
      hint: "The link's host name begins with it.",
    },
    hostHeaderField,
  ];
  const create = async (_: Json, draft: Draft) => {
    const body = { ...draft, name: draft.name ?? suggestedName(draft), target: targetOf(draft) };
    const link = await request<Link>(path, { method: "POST", body });
    await refreshResources();
    showToast(`Created the link ${link.name}`);
  };
  return (
    <EditDialog<Draft>
      title="Create a link"
      trigger={<Button icon="plus">Create link</Button>}
      submit="Create"
      fields={fields}
      object={{ target: (targets.length === 1 && targets[0]?.value) || "" }}
      onSave={create}
    >
      <p>People who can edit the Service's namespace can open the link after signing in.</p>
    </EditDialog>
  );
}

export function EditLink({ link, path, targets, onClose }: DialogProps & { targets: readonly Option[] }) {
  const save = async (patch: Json, draft: Draft) => {
    await changeLink(path, {
      ...("target" in patch && { target: targetOf(draft) }),
      ...("host_header" in patch && { host_header: draft.host_header ?? null }),
    });
  };
  const review = async (patch: Json) => {
    const people = link.public ? "Everyone" : link.shared_with.length > 0 && peopleText(link.shared_with);
    const messages = people && Object.keys(patch).length > 0 ? [`${people} can then open the new destination.`] : [];
    return { needs_confirmation: messages.length > 0, messages };
  };
  return (
    <EditDialog<Draft>
      title={`Edit the link ${link.name}`}
      fields={[targetField(targets), hostHeaderField]}
      object={{ target: targetText(link.target), host_header: link.host_header ?? null }}
      review={review}
      onSave={save}
      onClose={onClose}
    >
      <p>The address stays the same. A change ends the link's open requests and WebSockets.</p>
    </EditDialog>
  );
}

const sharesField: FieldSpec = {
  name: "shared_with",
  label: "People",
  type: "list",
  item: "person",
  placeholder: "ann@example.com",
  required: true,
  hint: "An email address, or sso:NAME for someone who uses single sign-on. Removing a person ends their share at once.",
};

export function ShareLink({
  link,
  path,
  onInvited,
  onClose,
}: DialogProps & { onInvited: (invitations: readonly LinkInvitation[]) => void }) {
  // The list is saved only while the link is as `reload` has just found it.
  const [version] = useState<ResourceVersion>({});
  const save = async (patch: Json, { shared_with }: Pick<Link, "shared_with">) => {
    if (!("shared_with" in patch)) return;
    const changed = await changeLink(path, { shared_with }, version);
    onInvited(changed.invitations ?? []);
  };
  return (
    <EditDialog<Pick<Link, "shared_with">>
      title={`Share the link ${link.name}`}
      subject={destinationOf(link)}
      fields={[sharesField]}
      object={{ shared_with: link.shared_with }}
      reload={() => request(path, { version })}
      onSave={save}
      onClose={onClose}
    >
      <p>
        These people can open the link, besides those who can edit the namespace {link.target.namespace}. Someone who is
        not a member is invited as a guest, and gets nothing but the link.
      </p>
    </EditDialog>
  );
}

/** Behind an ingress controller, the host header chooses the application. */
const destinationOf = (link: Link) => `${targetText(link.target)} ${link.host_header ?? ""}`;

export function MakePublic({ link, path, onClose }: DialogProps) {
  const { org, cluster } = useCluster();
  // The user may just have changed the security policy.
  const defaults = useQuery({ ...defaultsQuery(org), staleTime: 0 }).data;
  const isConfined = cluster.settings?.confinement?.internal_load_balancers;
  const refusal = defaults?.public_links_refusal ?? (isConfined && "the cluster is confined; see Settings, Network");
  if (refusal) {
    return (
      <InfoDialog title={`The link ${link.name} cannot be public`} onClose={onClose}>
        <p>You can share it with people instead. The reason: {refusal}.</p>
      </InfoDialog>
    );
  }

  return (
    <ConfirmDialog
      title={`Make the link ${link.name} public?`}
      subject={destinationOf(link)}
      confirm="Make public"
      onConfirm={async () => void (await changeLink(path, { public: true }))}
      onClose={onClose}
    >
      Anyone who knows the address can then use {targetText(link.target)} without signing in.
    </ConfirmDialog>
  );
}

const lifetimeField: FieldSpec = {
  name: "ttl_seconds",
  label: "Valid for",
  type: "choice",
  required: true,
  options: [15 * MINUTE, HOUR, 12 * HOUR].map((value) => ({ value, text: formatDuration(value) })),
};

export function CreateToken({
  link,
  path,
  onCreated,
  onClose,
}: DialogProps & { onCreated: (token: LinkToken) => void }) {
  const create = async (_: Json, body: CreateLinkToken) =>
    onCreated(await request<LinkToken>(`${path}/tokens`, { method: "POST", body }));
  return (
    <EditDialog<CreateLinkToken>
      title={`Create a token for the link ${link.name}`}
      submit="Create token"
      fields={[lifetimeField]}
      object={{ ttl_seconds: HOUR }}
      onSave={create}
      onClose={onClose}
    >
      <p>A script with the token can open this link under your name, and nothing else.</p>
    </EditDialog>
  );
}

export function DeleteLink({ link, path, onClose }: DialogProps) {
  const remove = async () => {
    await request(path, { method: "DELETE" });
    await refreshResources();
  };
  return (
    <ConfirmDialog title={`Delete the link ${link.name}?`} confirm="Delete" onConfirm={remove} onClose={onClose}>
      Its address stops working at once, and its connections end. The Service stays.
      {link.shared_with.length > 0 && ` It is shared with ${peopleText(link.shared_with)}. Guests stay members.`}
    </ConfirmDialog>
  );
}
