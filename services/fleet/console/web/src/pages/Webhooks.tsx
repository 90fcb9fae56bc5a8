/** The URLs that receive an organization's events. */

import type { Webhook } from "../api/types";
import type { FieldSpec } from "../ui/fields";
import { ResourceTable } from "./Resource";

const fields: readonly FieldSpec[] = [
  { name: "name", label: "Name", required: true, fixed: true },
  { name: "url", label: "URL", hint: "It must begin with https://.", required: true },
  { name: "events", label: "Events", type: "list", hint: "One per line: operation.succeeded, operation.failed, operation.cancelled or resource.changed. The default is all." },
  { name: "ca_pem", label: "CA certificates", type: "multiline", hint: "The default is the public CAs." },
  { name: "secret", label: "Signing secret", type: "secret", hint: "Leave it empty to generate one, or to keep the current one." },
];

export default function Webhooks({ path }: { path: string }) {
  return (
    <ResourceTable<Webhook>
      title="Webhooks"
      noun="webhook"
      path={`${path}/webhooks`}
      id={(webhook) => webhook.name}
      columns={[
        ["Name", (webhook) => webhook.name],
        ["URL", (webhook) => webhook.url],
        ["Events", (webhook) => webhook.events.join(", ") || "All"],
        ["Pending", (webhook) => webhook.delivery?.pending],
        ["Error", (webhook) => webhook.delivery?.error],
      ]}
      fields={fields}
      editable
      deletion="Its pending events are dropped."
    />
  );
}
