/** Shows the preview of a restore, an undelete or a fork before it runs. */

import { type ReactElement, type ReactNode, useRef, useState } from "react";
import { ApiError } from "../../api/http";
import type { RestorePreview } from "../../api/types";
import { CheckField, Note } from "../../ui/basics";
import { FormDialog } from "../../ui/overlays";

/** A preview, or the reason why the manager could not make one. */
export type PreviewOutcome = RestorePreview | ApiError;

/** A preview has less time than the change, so only an error that the change would have too is thrown. */
export async function previewOrError(preview: Promise<RestorePreview>): Promise<PreviewOutcome> {
  try {
    return await preview;
  } catch (thrown) {
    if (thrown instanceof ApiError && thrown.status >= 500) return thrown;
    throw thrown;
  }
}

/** Reads the user's answer from a form that contains {@link PreviewWarnings}. */
export const volumeConsent = (form: FormData) => (form.has("replace_lost_volumes") ? { replace_lost_volumes: true } : {});

export const objectCount = (count: number) => `${count} ${count === 1 ? "object" : "objects"}`;

export function PreviewWarnings({ of }: { of: PreviewOutcome }) {
  if (of instanceof ApiError) return <Note tone="bad">The preview failed: {of.detail}. You can continue without it.</Note>;
  return (
    <>
      <p>
        This writes {objectCount(of.written)} from revision {of.point.revision}
        {of.deleted > 0 && `, and deletes ${objectCount(of.deleted)}`}.
        {of.rbac_withheld > 0 && ` Roles and bindings that differ and stay unchanged: ${of.rbac_withheld}.`}
      </p>
      {of.warnings.map(({ category, reason, message, count, objects }) => (
        <Note key={reason} tone={category === "data" ? "bad" : "busy"}>
          {message}
          {count > 0 && (
            <ul className="affected">
              {objects.map((object) => (
                <li key={object}>{object}</li>
              ))}
              {count > objects.length && <li>and {count - objects.length} more</li>}
            </ul>
          )}
        </Note>
      ))}
      {of.lost_volumes > 0 && (
        <CheckField
          label={`Give ${of.lost_volumes} ${of.lost_volumes === 1 ? "claim a new, empty volume" : "claims new, empty volumes"}`}
          name="replace_lost_volumes"
          hint="Their pods then start without their data."
        />
      )}
    </>
  );
}

type Props = {
  title: string;
  trigger: ReactElement<Record<string, unknown>>;
  submit: string;
  preview: (form: FormData) => Promise<RestorePreview>;
  onSubmit: (form: FormData) => Promise<void>;
  /** Fields that appear below the preview. */
  confirmation?: ReactNode;
  /** Changing one of these fields discards the preview. */
  children: ReactNode;
};

/** A dialog whose first submission shows the preview, and whose second makes the change. */
export function PreviewDialog({ title, trigger, submit, preview, onSubmit, confirmation, children }: Props) {
  const [shown, setShown] = useState<PreviewOutcome>();
  const edits = useRef(0);
  const discard = () => {
    edits.current++;
    setShown(undefined);
  };
  const advance = async (form: FormData) => {
    if (shown) return onSubmit(form);
    const editsBefore = edits.current;
    const outcome = await previewOrError(preview(form));
    if (edits.current === editsBefore) setShown(outcome);
    return "continue" as const;
  };
  return (
    <FormDialog title={title} trigger={trigger} submit={shown ? submit : "Preview"} onOpen={discard} onSubmit={advance}>
      <div className="field-group" onChange={discard}>
        {children}
      </div>
      {shown && <PreviewWarnings of={shown} />}
      {shown && confirmation}
    </FormDialog>
  );
}
