/** The links of all organizations. The operator finds one by its address, and turns it off. */

import { useMemo } from "react";
import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { DisableLink, HostedLink } from "../../api/types";
import { useRights } from "../../rights";
import { Age, Badge, Button, Empty, Form, TextField } from "../../ui/basics";
import type { Column } from "../../ui/DataTable";
import { EditDialog } from "../../ui/EditDialog";
import type { FieldSpec } from "../../ui/fields";
import { ConfirmDialog } from "../../ui/overlays";
import { useSearchParam } from "../../ui/search";
import { useSubmit } from "../../ui/submit";
import { Polled } from "../Polled";
import { refreshResources } from "../Resource";
import { CustomerLink } from "./pageLinks";
import { PagedTable } from "./PagedTable";

/** A link has no URL while the fleet has no origin. */
const hostOf = ({ url, name }: HostedLink) => (url ? new URL(url).hostname : name);
const stateOf = (link: HostedLink) => (link.disabled_reason ? "Turned off" : link.public ? "Public" : "Private");

// The host name is plain text, because a reported link may lead to a hostile page.
const columns: readonly Column<HostedLink>[] = [
  { title: "Host name", value: hostOf },
  {
    title: "Organization",
    value: ({ organization }) => organization,
    cell: ({ organization }) => <CustomerLink name={organization} />,
  },
  { title: "Cluster", value: ({ cluster }) => cluster },
  {
    title: "State",
    value: stateOf,
    cell: (link) => <Badge tone={link.disabled_reason ? "bad" : link.public ? "busy" : "idle"}>{stateOf(link)}</Badge>,
  },
  { title: "Reason", value: ({ disabled_reason }) => disabled_reason ?? "" },
  { title: "Created by", value: ({ created_by }) => created_by },
  {
    title: "Age",
    value: ({ created_at }) => -Date.parse(created_at),
    cell: ({ created_at }) => <Age of={created_at} />,
  },
];

export default function HostedLinks({ path: fleet }: { path: string }) {
  const path = `${fleet}/links`;
  const mayTurnOff = useRights().can("disable_link");
  const [host, setHost] = useSearchParam("host");
  const form = useSubmit(async (data) => setHost(String(data.get("host")).trim()));
  const shown = useMemo((): readonly Column<HostedLink>[] => {
    const cell = (link: HostedLink) => <LinkSwitch link={link} path={`${path}/${link.id}/disabled`} />;
    return mayTurnOff ? [...columns, { title: "", cell }] : columns;
  }, [path, mayTurnOff]);

  return (
    <>
      <Polled label="the fleet's status" load={calls.fleetStatus}>
        {({ link_origin }) => <Origin origin={link_origin} />}
      </Polled>
      <Form form={form} className="toolbar" buttons={<Button type="submit">Find</Button>}>
        <TextField key={host} compact label="Host name or URL" name="host" defaultValue={host} />
      </Form>
      <PagedTable
        label="Links"
        path={host ? `${path}?host=${encodeURIComponent(host)}` : path}
        columns={shown}
        id={({ id }) => id}
        empty={<Empty title={host ? "No link has this host name" : "No links"} />}
        searchHint="Find searches all by host name."
      />
    </>
  );
}

function Origin({ origin }: { origin: string | null | undefined }) {
  const setting = <code>clusters.linkOrigin</code>;
  if (origin) {
    return (
      <p className="intro">
        Links are below <code>{origin}</code>, which is {setting} in the managers' configuration.
      </p>
    );
  }
  return (
    <p className="intro">
      This fleet offers no links. They need {setting} in the managers' configuration, an edge, and a finalized upgrade.
    </p>
  );
}

const reasonField: FieldSpec = {
  name: "reason",
  label: "Reason",
  required: true,
  rules: { maxLength: 200 },
  hint: "The organization's members see it. Visitors do not.",
};

/** `path` is the REST path of the link's switch. */
function LinkSwitch({ link, path }: { link: HostedLink; path: string }) {
  const host = hostOf(link);
  const verb = link.disabled_reason ? "Turn on" : "Turn off";
  const send = async (options: { method: "PUT" | "DELETE"; body?: DisableLink }) => {
    await request(path, options);
    await refreshResources();
  };
  const trigger = (
    <Button variant="quiet" aria-label={`${verb} ${host}`}>
      {verb}
    </Button>
  );

  if (link.disabled_reason) {
    return (
      <ConfirmDialog
        title={`Turn on the link ${link.name} of ${link.organization}?`}
        trigger={trigger}
        confirm={verb}
        onConfirm={() => send({ method: "DELETE" })}
      >
        It serves again. It was turned off for this reason: {link.disabled_reason}
      </ConfirmDialog>
    );
  }
  return (
    <EditDialog<DisableLink>
      title={`Turn off the link ${link.name} of ${link.organization}`}
      trigger={trigger}
      submit={verb}
      fields={[reasonField]}
      object={{ reason: "" }}
      onSave={(_, body) => send({ method: "PUT", body })}
    >
      <p style={{ overflowWrap: "anywhere" }}>
        {host} stops serving at once, and stays off if the link is deleted and created again.
      </p>
    </EditDialog>
  );
}
