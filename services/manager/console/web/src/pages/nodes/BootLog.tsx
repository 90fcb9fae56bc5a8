/** A dialog with the end of a machine's console output. */

import type { BootLog } from "../../api/types";
import { Age } from "../../ui/basics";
import { Loaded } from "../../ui/layout";
import { InfoDialog } from "../../ui/overlays";
import { useResource } from "../Resource";

/** The reason why a boot has stopped is in the last lines. */
const scrollToEnd = (element: HTMLElement | null) => element?.scrollTo(0, element.scrollHeight);

/** `path` is the pool's REST path. Without `machine`, it shows the pool's last machine that failed to join. */
export function BootLogDialog({
  path,
  machine,
  onClose,
}: {
  path: string;
  machine: string | undefined;
  onClose: () => void;
}) {
  const query = useResource<BootLog>(`${path}/boot-log${machine ? `?machine=${encodeURIComponent(machine)}` : ""}`);
  return (
    <InfoDialog title="Boot log" onClose={onClose}>
      <Loaded query={query} label="the boot log">
        {(found) => (
          <>
            <p>
              The end of the console output of {found.machine}, without join tokens. Age: <Age of={found.read_at} />
            </p>
            <pre
              key={found.read_at}
              ref={scrollToEnd}
              className="log boot-log"
              tabIndex={0}
              role="group"
              aria-label="Console output"
            >
              {found.log || "There is no output yet. A cloud may need some minutes to show it."}
            </pre>
          </>
        )}
      </Loaded>
    </InfoDialog>
  );
}
