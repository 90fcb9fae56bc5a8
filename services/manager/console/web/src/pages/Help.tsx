/** Where to get the CLI and the Terraform provider, and where the documentation is. */

import { bytes } from "../kube/format";
import { Card, CopyBlock, Note, Table } from "../ui/basics";
import { Loaded } from "../ui/layout";
import { BrandLinks, PageTitle } from "./Brand";
import { CliSteps, platformName, useClients } from "./clients";

export function Help() {
  return (
    <main id="content" className="medium">
      <PageTitle parts={["Help"]} />
      <h1>Help and downloads</h1>
      <BrandLinks />
      <Loaded query={useClients()} label="the downloads">
        {(clients) => {
          const {
            version,
            files,
            install_command,
            provider_source,
            module_source,
            checksums_path,
            signature_path,
            documentation_url,
          } = clients;
          const programs = files.filter((file) => file.program === "cli");
          return (
            <>
              <Card title="Documentation">
                <ul className="link-list">
                  {documentation_url && (
                    <li>
                      <a href={documentation_url} rel="noreferrer" target="_blank">
                        The guides
                      </a>{" "}
                      explain each task, with its commands.
                    </li>
                  )}
                  <li>
                    <a href="/openapi.json">The OpenAPI document</a> describes the REST API.
                  </li>
                  <li>To reach a cluster with kubectl, open it and choose Connect.</li>
                  <li>Search, or Ctrl+K, finds any page, cluster or object.</li>
                </ul>
              </Card>
              <Card title="The CLI" description={version && `Version ${version}`}>
                {install_command ? (
                  <div className="stack">
                    <CliSteps clients={clients} />
                    <Table label="Downloads" head={["Download", "Size", "SHA-256"]}>
                      {programs.map((file) => (
                        <tr key={file.path}>
                          <th scope="row">
                            <a href={file.path}>{platformName(file)}</a>
                          </th>
                          <td>{bytes(file.size_bytes)}</td>
                          <td className="wrap">
                            <code>{file.sha256}</code>
                          </td>
                        </tr>
                      ))}
                    </Table>
                    {checksums_path && signature_path && (
                      <p className="hint">
                        The operator has signed these files: <a href={checksums_path}>checksums</a>,{" "}
                        <a href={signature_path}>signature</a>.
                      </p>
                    )}
                  </div>
                ) : (
                  <Note>
                    The operator has not published the CLI. You can still use kubectl: Connect, on a cluster's page,
                    downloads a kubeconfig.
                  </Note>
                )}
              </Card>
              <Card title="Terraform and OpenTofu">
                {provider_source ? (
                  <div className="stack">
                    <p>
                      With this configuration, <code>terraform init</code> or <code>tofu init</code> gets the provider
                      from this service. Put an API token in <code>ROADSTEAD_TOKEN</code>.
                    </p>
                    <CopyBlock label="the provider configuration" text={providerBlock(provider_source)} />
                    {module_source && (
                      <p>
                        The module <code>{module_source}</code> creates a cluster with its node pools.
                      </p>
                    )}
                  </div>
                ) : (
                  <Note>The operator has not published the Terraform provider.</Note>
                )}
              </Card>
            </>
          );
        }}
      </Loaded>
    </main>
  );
}

const providerBlock = (source: string) => `terraform {
  required_providers {
    roadstead = { source = "${source}" }
  }
}

provider "roadstead" {
  server = "${location.origin}"
}`;
