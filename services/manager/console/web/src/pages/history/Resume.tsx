/** The dialog that starts what a fork, a restore, an undelete or an import has held back. */

import { useState } from "react";
import * as calls from "../../api/calls";
import type { HeldObject, ResumeReport } from "../../api/types";
import { type ConsentFlag, forConsole } from "../../api/wording";
import { useKube } from "../../kube/hooks";
import { useRights } from "../../rights";
import { Button, Note } from "../../ui/basics";
import { Loaded } from "../../ui/layout";
import { FormDialog, showToast, useReview } from "../../ui/overlays";
import { counted } from "../../ui/units";
import { useCluster } from "../cluster/context";
import { type Consent, ConsentFields } from "./ConsentFields";
import { ObjectList } from "./PlanPreview";

/** The flag that lifts each kind of hold, if it needs one. */
const FLAGS: Record<string, ConsentFlag> = {
  Suspended: "run_jobs",
  SharedVolume: "share_volumes",
  LostVolume: "replace_lost_volumes",
};

type Props = { namespace: string | undefined };

/** Without `namespace`, it acts on the whole cluster. Renders nothing for a user who may not resume. */
export function ResumeButton({ namespace }: Props) {
  const { revision } = useKube();
  const [isOpen, setOpen] = useState(false);
  if (!useRights().can("resume_cluster") || revision) return null;
  return (
    <>
      <Button icon="play" onClick={() => setOpen(true)}>
        Resume held work
      </Button>
      {isOpen && <ResumeDialog namespace={namespace} onClose={() => setOpen(false)} />}
    </>
  );
}

function ResumeDialog({ namespace, onClose }: Props & { onClose: () => void }) {
  const { org, cluster } = useCluster();
  const [consent, setConsent] = useState<Consent>({ run_jobs: true });
  // The field's default depends on the other fields, so it is always sent.
  const body = { ...(namespace && { namespace }), ...consent, run_jobs: consent.run_jobs ?? false };
  const preview = useReview(true, () => calls.previewResume(org, cluster.id, body), body);
  const objects = preview.data ? [...preview.data.resumed, ...preview.data.held] : [];
  const relevant = objects.flatMap(({ reason }) => FLAGS[reason] ?? []);

  const resume = async () => {
    const { held_count } = await calls.resume(org, cluster.id, body).catch(async (thrown: unknown) => {
      // A part may have been resumed.
      await preview.refetch();
      throw thrown;
    });
    showToast("Work resumed", held_count > 0 ? `Still held back: ${counted(held_count, "object")}.` : undefined);
  };
  return (
    <FormDialog
      wide
      title={`Resume held work in ${namespace ? `the namespace ${namespace}` : cluster.name}`}
      submit="Resume"
      disabled={!preview.data || preview.data.is_complete}
      isDraft={false}
      onSubmit={resume}
      onClose={onClose}
    >
      <p>
        Forks, restores and imports hold back whatever could act a second time or start without its data. A resumed Job
        runs even if its work has been done.
      </p>
      <ConsentFields relevant={relevant} value={consent} onChange={setConsent} />
      <Loaded query={preview} label="the preview">
        {(report) => report && <Report {...report} />}
      </Loaded>
    </FormDialog>
  );
}

const lineOf = ({ resource, namespace, name, message }: HeldObject) =>
  `${resource} ${namespace ? `${namespace}/${name}` : name}: ${forConsole(message)}`;

function Report({ resumed, resumed_count, held, held_count, is_complete }: ResumeReport) {
  if (resumed_count + held_count === 0)
    return <Note>{is_complete ? "Nothing is held back." : "Only the cleanup after earlier holds remains."}</Note>;
  return (
    <>
      <div>
        <p>This resumes {counted(resumed_count, "object")}.</p>
        <ObjectList label="Objects that are resumed" lines={resumed.map(lineOf)} count={resumed_count} />
      </div>
      {held_count > 0 && (
        <Note tone="busy">
          It leaves {counted(held_count, "object")} held back.
          <ObjectList label="Objects that stay held back" lines={held.map(lineOf)} count={held_count} />
        </Note>
      )}
    </>
  );
}
