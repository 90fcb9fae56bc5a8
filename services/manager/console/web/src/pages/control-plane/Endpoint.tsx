import type { ClusterStatus } from "../../api/types";

/** Shows the URL of a cluster's Kubernetes API, and says if it works only with a kubeconfig. */
export function Endpoint({ of: { endpoint, tls_server_name } }: { of: ClusterStatus }) {
  if (!endpoint) return "None yet";
  return (
    <>
      <code>{endpoint}</code>
      {tls_server_name && (
        <div className="hint">
          Other clusters share this address. A client must send the TLS server name <code>{tls_server_name}</code>, as
          it does with the kubeconfig from Connect.
        </div>
      )}
    </>
  );
}
