//! Runs Traefik with one route and without sign-in. Its other settings are the defaults: no access log and no metrics.

use std::net::SocketAddr;

use anyhow::Result;
use hyper::Version;
use serde_json::json;

use crate::lab::{Lab, Process};
use crate::{table, visitor};

/// The server to which a Traefik forwards.
#[derive(Clone, Copy)]
pub enum NextHop {
    Plain(SocketAddr),
    /// By default, Traefik chooses HTTP/2.
    Tls(SocketAddr, Version),
}

pub struct Traefik {
    pub address: SocketAddr,
    pub process: Process,
}

impl Traefik {
    /// Starts a Traefik that presents the wildcard certificate, and waits until it serves.
    pub async fn start(lab: &Lab, next: NextHop) -> Result<Traefik> {
        let host = table::visited_host();
        let url = match next {
            NextHop::Plain(address) => format!("http://{address}"),
            NextHop::Tls(address, _) => format!("https://{address}"),
        };
        let transport = json!({
            "serverName": host,
            "rootCAs": [lab.files.ca_certificate],
            "disableHTTP2": matches!(next, NextHop::Tls(_, Version::HTTP_11)),
            // This is the default only for a service that names no transport.
            "maxIdleConnsPerHost": 200,
        });
        let certificate =
            json!({"certFile": lab.files.wildcard_certificate, "keyFile": lab.files.wildcard_key});
        let routes = json!({
            "http": {
                "routers": {"web": {"rule": format!("Host(`{host}`)"), "service": "web", "tls": {}}},
                "services": {"web": {"loadBalancer": {"servers": [{"url": url}], "serversTransport": "next"}}},
                "serversTransports": {"next": transport},
            },
            "tls": {"certificates": [certificate]},
        });

        // Traefik knows no files with the ending `.json`, but JSON is YAML.
        let path = lab.new_dir()?.join("routes.yaml");
        std::fs::write(&path, serde_json::to_vec_pretty(&routes)?)?;
        let address = dev_testkit::free_port()?;
        let arguments = [
            "--global.checkNewVersion=false".to_owned(),
            "--global.sendAnonymousUsage=false".to_owned(),
            "--log.level=ERROR".to_owned(),
            format!("--entryPoints.web.address={address}"),
            format!("--providers.file.filename={}", path.display()),
        ];
        let process = Process::start(&dev_testkit::tool("traefik", "traefik")?, &arguments)?;
        visitor::wait_until_serving(lab, address).await?;
        Ok(Traefik { address, process })
    }
}
