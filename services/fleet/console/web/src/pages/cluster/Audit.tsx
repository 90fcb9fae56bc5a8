/** The cluster's Kubernetes audit log, and the sink that receives it. */

import { useQuery } from "@tanstack/react-query";
import { request } from "../../api/http";
import type { AuditSinkStatus } from "../../api/types";
import { Note } from "../../ui/basics";
import { AuditSearch, sinceFilter, untilFilter } from "../AuditSearch";
import { ResourceForm } from "../Resource";

/** Returns the users from whom the event's credential is derived. */
function origin(event: unknown): string | undefined {
  return (event as { annotations?: Record<string, string> }).annotations?.["audit.roadstead.dev/origin"];
}

export default function Audit({ path }: { path: string }) {
  const statusPath = `${path}/audit-sink/status`;
  const status = useQuery({ queryKey: ["resource", statusPath], queryFn: () => request<AuditSinkStatus>(statusPath), refetchInterval: 10_000 }).data;
  return (
    <>
      <AuditSearch
        title="Audit log"
        path={`${path}/audit-events`}
        filters={[
          { name: "user", label: "User", hint: "Also finds the credentials that this user derived." },
          { name: "verb", label: "Verb", hint: "Such as delete." },
          { name: "resource", label: "Resource", hint: "Such as deployments or pods/exec." },
          { name: "namespace", label: "Namespace" },
          { name: "name", label: "Object name" },
          sinceFilter,
          untilFilter,
        ]}
        columns={[
          ["Time", "stageTimestamp"], ["User", "user.username"], ["Origin", origin], ["Verb", "verb"], ["Resource", "objectRef.resource"],
          ["Namespace", "objectRef.namespace"], ["Name", "objectRef.name"], ["Code", "responseStatus.code"],
        ]}
      />
      {status?.error && <Note>The last delivery to the sink failed: {status.error}</Note>}
      {status?.delivered_at && <Note>The sink last received events at {status.delivered_at}.</Note>}
      <ResourceForm
        title="Audit sink"
        path={`${path}/audit-sink`}
        fields={[
          { name: "kind", label: "Kind", options: ["webhook", "s3"] },
          { name: "url", label: "URL of the webhook or bucket", hint: "If empty, nothing is sent." },
          { name: "ca_pem", label: "CA certificates", hint: "If empty, the public CAs are trusted.", type: "multiline" },
          { name: "region", label: "Region of the bucket" },
          { name: "access_key_id", label: "Access key ID of the bucket" },
          { name: "secret", label: "Secret access key or bearer token", hint: "If empty, it stays unchanged. A new URL needs it again.", type: "secret" },
        ]}
      />
    </>
  );
}
