//! An HTTP proxy that requires a password. Only the proxy can resolve `gateway.invalid` and `registry.invalid`.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::join::JoinCommand;

pub const PASSWORD: &str = "open-sesame";

/// Starts the proxy, and returns a variant of `command` that can reach the gateway only through it.
pub fn via_proxy(command: &JoinCommand, password: &str) -> Result<JoinCommand> {
    via_proxy_with_registry(command, password, String::new())
}

/// Like [`via_proxy`]. The proxy also connects `registry.invalid` to the address `registry`.
pub fn via_proxy_with_registry(
    command: &JoinCommand,
    password: &str,
    registry: String,
) -> Result<JoinCommand> {
    let listener = TcpListener::bind((command.gateway()?, 0))?;
    let url = format!("http://ann:{password}@{}", listener.local_addr()?);
    let gateway = command.value("--server")?.trim_start_matches("https://").to_owned();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let gateway = gateway.clone();
            let registry = registry.clone();
            thread::spawn(move || serve(&client, &gateway, &registry));
        }
    });
    Ok(command.with("--server", "https://gateway.invalid:6443")?.with_extra("--proxy", &url))
}

fn serve(mut client: &TcpStream, gateway: &str, registry: &str) -> io::Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let password = format!("Proxy-Authorization: Basic {}", STANDARD.encode(format!("ann:{PASSWORD}")));
    if !head.contains(&password) {
        return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
    }
    let server = match head[0].as_str() {
        "CONNECT gateway.invalid:6443 HTTP/1.1" => TcpStream::connect(gateway)?,
        "CONNECT registry.invalid:443 HTTP/1.1" => TcpStream::connect(registry)?,
        _ => return client.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n"),
    };
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    thread::scope(|scope| {
        for (mut from, mut to) in [(client, &server), (&server, client)] {
            scope.spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                to.shutdown(Shutdown::Both)
            });
        }
    });
    Ok(())
}
