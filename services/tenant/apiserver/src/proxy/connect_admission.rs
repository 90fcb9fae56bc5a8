//! Admission for CONNECT requests: `exec`, `attach`, `portforward` and `proxy`.
//!
//! Their options arrive as query parameters. Webhooks and policies receive them as an object of the kind that
//! upstream decodes them into.

use api_kinds::{ResourceInfo, Subresource};
use api_machinery::{Document, Status};
use serde_json::Value;

use crate::request::context::ApiRequest;
use crate::request::info::ResourcePath;
use crate::request::options::WriteOptions;
use crate::request::query::QueryParams;

pub fn is_connect(subresource: &str) -> bool {
    matches!(subresource, "exec" | "attach" | "portforward" | "proxy")
}

pub async fn admit(
    request: &ApiRequest,
    target: &ResourcePath,
    resource: &ResourceInfo,
    subresource: &Subresource,
) -> Result<(), Status> {
    let mut object = connect_options(&target.subresource, &request.query, target.rest.as_deref());
    object.set("apiVersion", subresource.gvk.api_version());
    object.set("kind", subresource.gvk.kind.to_string());
    let ctx = request.context(&WriteOptions::default());
    request
        .plane
        .registry()
        .admit_connect(
            &ctx,
            resource,
            &subresource.gvk,
            &target.namespace,
            &target.name,
            &target.subresource,
            &mut object,
        )
        .await
}

fn connect_options(subresource: &str, query: &QueryParams, rest: Option<&str>) -> Document {
    let mut options = Document::default();
    match subresource {
        "proxy" => {
            if let Some(path) = rest.filter(|path| !path.is_empty()) {
                options.set("path", path);
            }
        }
        "portforward" => {
            let ports = query.all("ports").flat_map(|ports| ports.split(','));
            let ports: Vec<Value> =
                ports.filter_map(|port| port.parse::<i32>().ok()).map(Value::from).collect();
            if !ports.is_empty() {
                options.set("ports", ports);
            }
        }
        _ => {
            for name in ["stdin", "stdout", "stderr", "tty"] {
                if query.flag(name) {
                    options.set(name, true);
                }
            }
            if let Some(container) = query.non_empty("container") {
                options.set("container", container);
            }
            let command: Vec<&str> = query.all("command").collect();
            if subresource == "exec" && !command.is_empty() {
                options.set("command", command);
            }
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn converts_query_parameters_to_options() {
        for (subresource, query, rest, expected) in [
            (
                "exec",
                "container=c&stdin=true&stdout=1&tty=false&command=sh&command=-c",
                None,
                json!({"container": "c", "stdin": true, "stdout": true, "command": ["sh", "-c"]}),
            ),
            ("attach", "stderr=true&command=x", None, json!({"stderr": true})),
            ("portforward", "ports=80,443&ports=x", None, json!({"ports": [80, 443]})),
            ("proxy", "a=b", Some("/metrics"), json!({"path": "/metrics"})),
            ("proxy", "", None, json!({})),
        ] {
            let actual = connect_options(subresource, &QueryParams::parse(Some(query)), rest);
            assert_eq!(actual.into_value(), expected, "{subresource}?{query}");
        }
    }
}
