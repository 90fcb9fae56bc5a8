/** The dialog that leads from a machine without tools to `kubectl get pods`. */

import { useState } from "react";
import * as calls from "../../api/calls";
import type { ClientDownloads, Kubeconfig } from "../../api/types";
import { Button, CopyBlock, CopyButton, download, Form } from "../../ui/basics";
import { Segmented } from "../../ui/controls";
import { Loaded } from "../../ui/layout";
import { InfoDialog } from "../../ui/overlays";
import { useSubmit } from "../../ui/submit";
import { formatTime } from "../../ui/units";
import { CliSteps, useClients } from "../clients";
import { useCluster } from "./context";

const WITH_CLI = "With the CLI";
const WITH_FILE = "With a kubeconfig file";

export function Connect() {
  const trigger = (
    <Button variant="primary" icon="terminal" aria-label="Connect">
      <span className="wide-only">Connect</span>
    </Button>
  );
  return (
    <InfoDialog title={`Connect to ${useCluster().cluster.name}`} trigger={trigger}>
      <Ways />
    </InfoDialog>
  );
}

function Ways() {
  const [chosen, setChosen] = useState<string>();
  return (
    <Loaded query={useClients()} label="the downloads">
      {(clients) => {
        const way = chosen ?? (clients.install_command ? WITH_CLI : WITH_FILE);
        return (
          <>
            <Segmented label="Way to connect" options={[WITH_CLI, WITH_FILE]} value={way} onChange={setChosen} />
            {way === WITH_CLI ? <WithCli clients={clients} /> : <WithFile />}
            <p className="hint">
              If you do not have kubectl,{" "}
              <a href="https://kubernetes.io/docs/tasks/tools/#kubectl" rel="noreferrer" target="_blank">
                install it first
              </a>
              .
            </p>
          </>
        );
      }}
    </Loaded>
  );
}

function WithCli({ clients }: { clients: ClientDownloads }) {
  const { org, cluster } = useCluster();
  return (
    <CliSteps clients={clients}>
      <li>
        <p>Add the cluster to your kubeconfig. kubectl then gets short-lived tokens, and stores no secret.</p>
        <CopyBlock
          label="the connect command"
          text={`roadstead cluster connect ${cluster.name} --org ${org}\nkubectl get pods`}
        />
      </li>
    </CliSteps>
  );
}

function WithFile() {
  const { org, cluster } = useCluster();
  const [created, setCreated] = useState<Kubeconfig>();
  const file = `${cluster.name}.kubeconfig`;
  const form = useSubmit(async () => {
    const config = created ?? (await calls.kubeconfig(org, cluster.id));
    setCreated(config);
    download(file, config.kubeconfig, "application/yaml");
  });
  const buttons = (
    <div className="form-buttons">
      <Button variant="primary" icon="download" type="submit" busy={form.busy}>
        Download kubeconfig
      </Button>
      {created && (
        <CopyButton text={created.kubeconfig} label="kubeconfig">
          Copy kubeconfig
        </CopyButton>
      )}
    </div>
  );
  return (
    <ol className="steps">
      <li>
        <Form form={form} buttons={buttons}>
          <p>The file has your personal client certificate. Protect it like a password.</p>
        </Form>
        {created && (
          <p className="hint">
            It is valid until {formatTime(created.expires_at)}, unless you leave the organization or get a lower role.
          </p>
        )}
      </li>
      <li>
        <p>Run this in the download directory.</p>
        <CopyBlock label="the command" text={`export KUBECONFIG=$PWD/${file}\nkubectl get pods`} />
      </li>
    </ol>
  );
}
