//! Serves a mutating webhook from a pod, with the machine's Python.
//!
//! Not here: a server in the test's own process (`webhook`).

use std::path::Path;

use anyhow::Result;
use base_net::pki::{Ca, CertificateProfile, YEAR};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::{TestFleet, host_image};

/// The server of a webhook that labels each new pod, and denies one that is called `forbidden`.
const SERVER: &str = r#"
import base64, http.server, json, ssl
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        request = review.pop("request")
        review["response"] = {"uid": request["uid"], "allowed": request.get("name") != "forbidden"}
        if request["kind"]["kind"] == "Pod" and request["operation"] == "CREATE":
            patch = json.dumps([{"op": "add", "path": "/metadata/labels/checked", "value": "yes"}])
            review["response"].update(patchType="JSONPatch", patch=base64.b64encode(patch.encode()).decode())
        body = json.dumps(review).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
server = http.server.ThreadingHTTPServer(("", 8443), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/mnt/tls.pem")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"#;

/// Copies `$1/python3`, the modules that [`SERVER`] and the tests of links import, and their libraries.
const FILL_IMAGE: &str = r#"
files=$("$1/python3" -IS -c '
import base64, encodings.idna, hashlib, http.server, json, os, ssl, sys
paths = [getattr(module, name, None) for module in list(sys.modules.values()) for name in ["__file__", "__cached__"]]
print(*{path for path in paths if path and os.path.exists(path)}, sep="\n")')
libraries=$(ldd "$1/python3" $(echo "$files" | grep '[.]so$') | grep -o '[[:space:]]/[^ ]*' | sort -u)
mkdir root
tar -chf - "$1/python3" $files $libraries | tar -xf - -C root
"#;

/// The data with which a pod serves the webhook on port 8443.
#[derive(Debug)]
pub struct WebhookFiles {
    /// The `stringData` of a Secret. The pod mounts it at `/mnt`, and runs `/mnt/server.py`.
    pub files: Value,
    pub ca_bundle: String,
}

impl WebhookFiles {
    /// `host` is the name of the webhook's Service, such as `hook.default.svc`.
    pub fn new(host: &str) -> Result<WebhookFiles> {
        let ca = Ca::generate("hook")?;
        let identity = ca.issue(&CertificateProfile {
            common_name: "hook".to_owned(),
            dns_names: vec![host.to_owned()],
            server: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })?;

        let files =
            json!({"server.py": SERVER, "tls.pem": format!("{}{}", identity.cert_pem, identity.key_pem)});
        Ok(WebhookFiles { files, ca_bundle: STANDARD.encode(ca.cert_pem()) })
    }
}

/// Builds the image `roadstead.local/python:1`, and gives it to the machines of `cluster`. It runs the server with
/// `python3 -IS`.
pub fn load_image(fleet: &TestFleet, cluster: &str) -> Result<()> {
    host_image::load(fleet, cluster, "roadstead.local/python:1", Path::new("/usr/bin"), FILL_IMAGE)
}
