//! `/statusz` and `/flagz`. They describe only this cluster's API server, never the process that clusters share.

use api_machinery::Status;
use api_wire::zpages::ZPage;

use crate::request::context::ApiRequest;
use crate::transport::body::{Response, plain_response};

const COMPONENT: &str = "apiserver";

/// The flags with which kube-apiserver would behave like this server. They are the same for every cluster.
const FLAGS: [(&str, &str); 7] = [
    ("allow-privileged", "true"),
    ("anonymous-auth", "true"),
    ("authorization-mode", "[Node,RBAC]"),
    ("enable-admission-plugins", "[NodeRestriction]"),
    ("enable-bootstrap-token-auth", "true"),
    ("profiling", "false"),
    ("service-account-issuer", tenant_auth::ISSUER),
];

pub fn statusz(request: &ApiRequest) -> Result<Response, Status> {
    let paths = ["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/version"];
    respond(
        request,
        ZPage::statusz(
            COMPONENT,
            &request.plane.registry().emulation_version().git_version(),
            request.plane.metrics.started,
            request.plane.clock.now(),
            &paths,
        ),
    )
}

pub fn flagz(request: &ApiRequest) -> Result<Response, Status> {
    respond(request, ZPage::flagz(COMPONENT, &FLAGS))
}

fn respond(request: &ApiRequest, page: ZPage) -> Result<Response, Status> {
    let (content_type, body) = page.encode(request.header("accept").unwrap_or_default())?;
    Ok(plain_response(200, content_type, body))
}
