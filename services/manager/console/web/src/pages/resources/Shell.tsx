/** A terminal in one of a pod's containers. */

import { useState } from "react";
import { DEFAULT_COMMAND, exec, splitCommand } from "../../kube/exec";
import { useCan, useKube } from "../../kube/hooks";
import { podPath } from "../../kube/logs";
import type { Pod } from "../../kube/types";
import { Badge, Button, Empty, Loading, Note } from "../../ui/basics";
import { SelectField } from "../../ui/controls";
import { Terminal } from "../../ui/lazy";
import { PodDiagnosis } from "./PodDiagnosis";
import type { ObjectProps } from "./views";

export default function Shell({ object }: ObjectProps) {
  const pod = object as Pod;
  const { namespace, name, annotations } = pod.metadata;
  const can = useCan(namespace);
  const [chosen, choose] = useState(
    annotations?.["kubectl.kubernetes.io/default-container"] ?? pod.spec?.containers?.[0]?.name,
  );
  // The command is not in the URL, because a link must not be able to run one.
  const [session, setSession] = useState({ number: 0, command: DEFAULT_COMMAND });
  if (!can("create", "", "pods/exec") || !can("get", "", "pods/exec")) {
    // Every user has this permission, so it is missing only while the rules load.
    if (!can("create", "authorization.k8s.io", "selfsubjectrulesreviews")) return <Loading label="the shell" />;
    return (
      <Empty title="You may not open a shell here">
        Ask an admin for edit access to {namespace}, which includes get and create on pods/exec.
      </Empty>
    );
  }
  const running = [...(pod.status?.containerStatuses ?? []), ...(pod.status?.initContainerStatuses ?? [])]
    .filter((one) => one.state?.running)
    .map((one) => one.name);
  const container = running.find((one) => one === chosen) ?? running[0];
  if (!container) {
    return (
      <>
        <PodDiagnosis pod={pod} />
        <Empty title="No container is running">The shell opens as soon as one starts.</Empty>
      </>
    );
  }
  const reconnect = (form: FormData) => {
    const words = splitCommand(String(form.get("command")));
    setSession({ number: session.number + 1, command: words.length > 0 ? words : DEFAULT_COMMAND });
  };
  return (
    <>
      <form
        className="toolbar"
        onSubmit={(event) => {
          event.preventDefault();
          reconnect(new FormData(event.currentTarget));
        }}
      >
        <SelectField
          compact
          label="Container"
          value={container}
          options={running.map((one) => ({ value: one, text: one }))}
          onChange={choose}
        />
        <label className="check">
          Command
          <input name="command" aria-label="Command" placeholder="bash or sh" autoComplete="off" spellCheck={false} />
        </label>
        <Button type="submit" icon="restart">
          Reconnect
        </Button>
      </form>
      <Session
        key={`${container}/${session.number}`}
        path={podPath(namespace, name)}
        container={container}
        command={session.command}
      />
    </>
  );
}

function Session({ path, container, command }: { path: string; container: string; command: readonly string[] }) {
  const { base } = useKube();
  const [isOpen, setOpen] = useState(false);
  const [end, onEnd] = useState<string>();
  return (
    <div className="stack">
      {end ? (
        <Note tone="busy">{end}</Note>
      ) : (
        <p role="status">{isOpen ? <Badge tone="good">Connected</Badge> : <Badge tone="busy">Connecting</Badge>}</p>
      )}
      <Terminal
        label={`Shell in ${container}`}
        connect={(terminal) =>
          exec(`${base}${path}`, terminal, { container, command, onOpen: () => setOpen(true), onEnd })
        }
      />
    </div>
  );
}
