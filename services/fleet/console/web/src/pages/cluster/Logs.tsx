import { useEffect, useLayoutEffect, useRef, useState, useSyncExternalStore } from "react";
import { useKube } from "../../kube/hooks";
import { LogFollower, MAX_LINES } from "../../kube/logs";
import { Button, ProblemNote } from "../../ui/basics";

/** Auto-scroll stays on while the view is within this many pixels of the end of the log. */
const FOLLOW_THRESHOLD_PX = 24;

/** Streams a container's log. Keeps the scroll position when the user has scrolled up. */
export function Logs({ path, name, live }: { path: string; name: string; live: boolean }) {
  const { base } = useKube();
  const stillLive = useRef(live);
  useEffect(() => {
    stillLive.current = live;
  }, [live]);
  const [follower] = useState(() => new LogFollower(`${base}${path}`, () => stillLive.current));
  const log = useSyncExternalStore(follower.subscribe, follower.snapshot);
  const [times, setTimes] = useState(false);
  const [wrap, setWrap] = useState(true);
  const [atEnd, setAtEnd] = useState(true);
  const frame = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    if (atEnd && frame.current) frame.current.scrollTop = frame.current.scrollHeight;
  }, [log, atEnd, times, wrap]);
  return (
    <>
      <div className="bar">
        <span className={`log-state ${log.phase}`} role="status">
          {phaseLabels[log.phase]}
        </span>
        <label className="check">
          <input type="checkbox" checked={times} onChange={(event) => setTimes(event.target.checked)} />
          Timestamps
        </label>
        <label className="check">
          <input type="checkbox" checked={wrap} onChange={(event) => setWrap(event.target.checked)} />
          Wrap lines
        </label>
        {!atEnd && (
          <Button variant="quiet" icon="chevron" onClick={() => setAtEnd(true)}>
            Jump to latest
          </Button>
        )}
      </div>
      {log.error && log.phase === "failed" && <ProblemNote error={log.error} />}
      <div
        ref={frame}
        className={wrap ? "log wrap" : "log"}
        role="log"
        aria-label={`Log of ${name}`}
        // Screen readers should not announce every new line.
        aria-live="off"
        tabIndex={0}
        onScroll={(event) => {
          const { scrollHeight, scrollTop, clientHeight } = event.currentTarget;
          setAtEnd(scrollHeight - scrollTop - clientHeight < FOLLOW_THRESHOLD_PX);
        }}
      >
        {log.truncated && <div className="log-line quiet-text">Only the last {MAX_LINES} lines are kept here.</div>}
        {log.lines.map((line) => (
          <div key={line.number} className="log-line">
            {times && <span className="log-time">{line.time.slice(0, 23)}</span>}
            {line.text || " "}
          </div>
        ))}
        {log.lines.length === 0 && log.phase !== "failed" && (
          <div className="log-line quiet-text">{log.phase === "ended" ? "No output." : "No output yet."}</div>
        )}
      </div>
    </>
  );
}

const phaseLabels = {
  connecting: "Connecting…",
  following: "Following live",
  ended: "Ended",
  failed: "Disconnected, retrying",
} as const;
