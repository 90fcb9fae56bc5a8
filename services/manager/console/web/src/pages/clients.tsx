/** The CLI and the Terraform provider that the operator has published. */

import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { request } from "../api/http";
import type { ClientDownloads } from "../api/types";
import { Button, CopyBlock, download } from "../ui/basics";

export const useClients = () =>
  useQuery({ queryKey: ["clients"], queryFn: () => request<ClientDownloads>("/clients") });

const SYSTEMS: Record<string, string> = { linux: "Linux", darwin: "macOS", windows: "Windows" };

export const platformName = ({ os, arch }: ClientDownloads["files"][number]) => `${SYSTEMS[os] ?? os}, ${arch}`;

/** The install command expects this name. */
const CA_FILE = "fleet-ca.pem";

/** The steps from a machine without the CLI to one that is signed in. `children` are further steps. */
export function CliSteps({
  clients: { install_command: install, ca_pem: ca },
  children,
}: {
  clients: ClientDownloads;
  children?: ReactNode;
}) {
  return (
    <ol className="steps">
      {ca && (
        <li>
          <p>This service has its own CA. Save its certificate, and run the next commands in that directory.</p>
          <Button icon="download" onClick={() => download(CA_FILE, ca, "application/x-pem-file")}>
            Download {CA_FILE}
          </Button>
        </li>
      )}
      <li>
        <p>
          {install
            ? "Install the CLI in your home directory, unless you have it. This needs no root."
            : "Ask the operator for the CLI. It is not published here."}
        </p>
        {install && <CopyBlock label="the install command" text={install} />}
      </li>
      <li>
        <p>Sign in, once on each machine.</p>
        <CopyBlock
          label="the sign-in command"
          text={`roadstead login ${location.origin}${ca ? ` --ca-file ${CA_FILE}` : ""}`}
        />
      </li>
      {children}
    </ol>
  );
}
