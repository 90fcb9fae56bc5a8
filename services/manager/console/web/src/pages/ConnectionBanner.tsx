/** The one banner for a service that does not respond, and for a session that has ended under an unsaved form. */

import { useEffect } from "react";
import { connection } from "../api/connection";
import * as calls from "../api/calls";
import { useBranding } from "../branding";
import { queryClient } from "../router";
import { sessionQuery } from "../session";
import { Note, SignInAgain, useConnection } from "../ui/basics";
import { formatTime } from "../ui/units";

/** Continues if the same user has signed in again. Another user must not see this page's data. */
async function resumeSession(): Promise<void> {
  const identity = await calls.identity().catch(() => undefined);
  if (!identity) return;

  const previous = queryClient.getQueryData(sessionQuery.queryKey);
  if (identity.user?.id === previous?.user?.id) connection.setSignedOut(false);
  else location.reload();
}

export function ConnectionBanner() {
  const current = useConnection();
  const { status_url } = useBranding();
  useEffect(() => {
    if (current.state !== "signed-out") return;
    const resume = () => void resumeSession();
    addEventListener("focus", resume);
    return () => removeEventListener("focus", resume);
  }, [current.state]);
  if (current.state === "connected") return null;

  return (
    <div className="connection-banner stale-after">
      <Note tone="busy">
        {current.state === "lost" ? (
          <>
            <strong>The service is not responding.</strong> Gray values are from {formatTime(current.since)}, and
            changes cannot be saved. This page reconnects by itself.{" "}
            {status_url && (
              <a href={status_url} rel="noreferrer" target="_blank">
                Status page
              </a>
            )}
          </>
        ) : (
          <>
            <strong>Your session has ended.</strong> <SignInAgain />
          </>
        )}
      </Note>
    </div>
  );
}
