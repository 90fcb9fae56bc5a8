/** Restores or forks a cluster. The user finds the moment on the timeline of changes, or gives its time. */

import { useState } from "react";
import type { RestorePoints, RestoreResult } from "../../api/types";
import { Button, Card, Empty, Note, TextField } from "../../ui/basics";
import { Segmented } from "../../ui/controls";
import { Heading, Loaded } from "../../ui/layout";
import { useSearchParam } from "../../ui/search";
import { counted, formatTime, localInput } from "../../ui/units";
import { useResource } from "../Resource";
import { ForkButton } from "./Fork";
import { useChanges } from "./past";
import { RestoreButton, RestoreDialog } from "./Restore";
import { RefreshButton, Timeline } from "./Timeline";

/** Restore points have no event stream. */
const REFRESH_MS = 5000;

export default function Backups({ path }: { path: string }) {
  const points = useResource<RestorePoints>(`${path}/restore-points`, REFRESH_MS);
  const [done, setDone] = useState<RestoreResult>();
  return (
    <>
      <Heading title="Backups" actions={<ForkButton moment={{ point: "latest", text: "as it is now" }} />} />
      {done && <Outcome of={done} onDone={setDone} />}
      <Loaded query={points} label="restore points">
        {({ failing, restoring, incomplete, windows }) => (
          <>
            {failing && <Note tone="bad">Backups are failing. New changes are not being backed up.</Note>}
            {restoring && <Note tone="busy">A restore is in progress.</Note>}
            {incomplete && (
              <Note tone="bad">The last restore did not finish. Run another restore to repair the cluster.</Note>
            )}
            {windows.length === 0 ? (
              <Empty title="No backups yet">
                Every change is backed up within seconds, if the operator has turned backups on.
              </Empty>
            ) : (
              <>
                <AtTime windows={windows} onDone={setDone} />
                <Changes onDone={setDone} />
              </>
            )}
          </>
        )}
      </Loaded>
    </>
  );
}

type DoneProps = { onDone: (restored: RestoreResult) => void };

function Outcome({ of, onDone }: DoneProps & { of: RestoreResult }) {
  return (
    <Note tone="good">
      <div className="operation">
        <span>
          The cluster is restored to {formatTime(of.point.time, "seconds")}: {counted(of.written, "object")} written,
          and {of.deleted} deleted.{" "}
          {of.rbac_withheld > 0 && `${of.rbac_withheld} roles and bindings differed and were left unchanged. `}
          {!!of.lost_volumes &&
            `${counted(of.lost_volumes, "claim")} may have no volume. “Resume held work”, under Workloads, can replace lost volumes.`}
        </span>
        <RestoreButton moment={{ point: String(of.previous_revision), text: "before that restore" }} onDone={onDone}>
          Undo the restore
        </RestoreButton>
      </div>
    </Note>
  );
}

function AtTime({ windows, onDone }: DoneProps & { windows: RestorePoints["windows"] }) {
  const [time, setTime] = useState(() => localInput(Date.now()));
  const [isRestoring, setRestoring] = useState(false);
  const date = new Date(time);
  const moment = Number.isNaN(date.getTime())
    ? undefined
    : { point: date.toISOString(), text: formatTime(date.getTime(), "seconds") };
  const sorted = windows.toSorted((a, b) => a.first.revision - b.first.revision);
  const spans = sorted.map(
    ({ first, last }, index) =>
      `from ${formatTime(first.time, "seconds")} ${index === sorted.length - 1 ? "until now" : `to ${formatTime(last.time, "seconds")}`}`,
  );
  return (
    <Card
      title="Go back to a time"
      description={`The backup has every moment ${spans.join(", and ")}. It has the cluster's objects. The data on cloud volumes needs snapshots, which you can schedule under Settings.`}
    >
      <div className="toolbar">
        <TextField
          compact
          label="Time"
          type="datetime-local"
          step={1}
          value={time}
          onChange={({ target }) => setTime(target.value)}
        />
        <Button icon="undo" disabled={!moment} onClick={() => setRestoring(true)}>
          Restore to this time
        </Button>
        {moment && (
          <ForkButton moment={{ ...moment, text: `as it was on ${moment.text}` }} label="Fork from this time" />
        )}
      </div>
      {isRestoring && moment && <RestoreDialog moment={moment} onDone={onDone} onClose={() => setRestoring(false)} />}
    </Card>
  );
}

function Changes({ onDone }: DoneProps) {
  const [type, setType] = useSearchParam("type");
  const query = useChanges({ type });
  return (
    <section aria-labelledby="changes-title">
      <div className="heading">
        <h2 id="changes-title" className="subtitle">
          Go back to before a change
        </h2>
        <div className="actions">
          <Segmented
            label="Changes"
            options={["All changes", "Deletions"]}
            value={type ? "Deletions" : "All changes"}
            onChange={(value) => setType(value === "Deletions" ? "deleted" : "")}
          />
          <RefreshButton query={query} />
        </div>
      </div>
      <p className="intro">
        A restore takes the whole cluster back. To undo only one change, such as a deletion, open it and choose Undo.
      </p>
      <Timeline
        query={query}
        onRestored={onDone}
        empty={<Empty title={type ? "Nothing has been deleted" : "No changes yet"} />}
      />
    </section>
  );
}
