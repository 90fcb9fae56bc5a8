//! Signs in through a browser, or with a CI system's OIDC token.
//!
//! The browser returns a code to a loopback listener (RFC 8252). The code is useless without the verifier, which
//! stays in this process until it redeems the code.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleet_model::SecretString;
use fleet_model::sso::{CliCredential, CreateTokenExchange, RedeemCliCode};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::args::sso::FederatedLoginArgs;
use crate::output::{print_stderr, sanitize};

/// The manager gives a person the same time to sign in at the issuer.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Browsers send the cookies of every other program on the loopback address.
const MAX_REQUEST_BYTES: u64 = 256 << 10;
/// Browsers open a few spare connections.
const MAX_CONNECTIONS: usize = 64;

/// Returns the credential, or `None` if `args` selects none of these ways to sign in.
pub(super) async fn sign_in(
    server: &str,
    ca_pem: &str,
    args: &FederatedLoginArgs,
) -> Result<Option<CliCredential>> {
    if let (Some(name), Some(org), Some(file)) = (&args.service_account, &args.org, &args.oidc_token_file) {
        let request = CreateTokenExchange {
            organization: org.to_string(),
            service_account: name.to_string(),
            token: SecretString::new(super::read_connection_file(file, "OIDC token", true)?.trim()),
        };
        let client = super::new_client(server, ca_pem, "")?;
        return Ok(Some(client.exchange_token(&request).await?));
    }

    let page = match &args.sso {
        Some(org) => format!("api/v1/sso/{org}/start"),
        None if args.browser => "cli-sign-in".to_owned(),
        None => return Ok(None),
    };

    let client = super::new_client(server, ca_pem, "")?;
    // Report an unreachable or untrusted manager before the person has signed in. The usual response is 401.
    if let Err(error) = client.identity().await
        && error.status().is_none()
    {
        return Err(error.into());
    }

    let verifier = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    let challenge = URL_SAFE_NO_PAD.encode(Sha256::digest(verifier.as_bytes()));
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .context("failed to open a local port for the browser's sign-in redirect")?;

    let url =
        format!("{}/{page}?port={}&challenge={challenge}", client.server(), listener.local_addr()?.port());
    print_stderr(&format!("Sign in on this page, in a browser on this machine:\n{url}"));
    open_browser(&url);

    let code = tokio::time::timeout(TIMEOUT, wait_for_code(&listener, &challenge)).await;
    let code = code.context("the sign-in was not completed within 15 minutes")??;
    let request = RedeemCliCode { code: SecretString::new(code), verifier: SecretString::new(verifier) };
    Ok(Some(client.redeem_cli_code(&request).await?))
}

/// Failures are ignored, because the URL has been printed.
fn open_browser(url: &str) {
    let default = match std::env::consts::OS {
        "macos" => &["open"][..],
        "windows" => &["rundll32", "url.dll,FileProtocolHandler"],
        _ => &["xdg-open"],
    };
    let (program, args) = match std::env::var_os("BROWSER").filter(|value| !value.is_empty()) {
        Some(program) => (program, &[][..]),
        None => (default[0].into(), &default[1..]),
    };
    let _ = tokio::process::Command::new(program)
        .args(args)
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
}

async fn wait_for_code(listener: &TcpListener, challenge: &str) -> Result<String> {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(respond(accepted?.0, challenge.to_owned()));
            }
            Some(finished) = connections.join_next() => match finished? {
                Some(Ok(code)) => return Ok(code),
                Some(Err(message)) => bail!("failed to sign in: {}", sanitize(&message)),
                None => {}
            },
        }
    }
}

/// Handles one request. Returns its code or error message, or `None` if it is not for this sign-in.
async fn respond(mut stream: TcpStream, challenge: String) -> Option<Result<String, String>> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(MAX_REQUEST_BYTES)).lines();
    let request_line = lines.next_line().await.ok()??;
    // Closing the connection with unread headers would reset it.
    while lines.next_line().await.ok()?.is_some_and(|line| !line.is_empty()) {}
    let outcome = parse_outcome(&request_line, &challenge);
    let (status, text) = match &outcome {
        Some(Ok(_)) => ("200 OK", "You can close this page and return to the terminal."),
        Some(Err(_)) => ("403 Forbidden", "The sign-in failed. The terminal shows the reason."),
        None => ("404 Not Found", "Not found."),
    };
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{text}",
        text.len()
    );
    let _ = writer.write_all(response.as_bytes()).await;
    outcome
}

fn parse_outcome(request_line: &str, challenge: &str) -> Option<Result<String, String>> {
    let (_, query) = request_line.split(' ').nth(1)?.split_once('?')?;
    let parameter = |name: &str| {
        url::form_urlencoded::parse(query.as_bytes())
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    };
    parameter("state").filter(|state| state == challenge)?;
    parameter("code").map(Ok).or_else(|| parameter("error").map(Err))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_response_to_this_sign_in_counts() {
        for (line, expected) in [
            ("GET /?state=abc&code=x-y HTTP/1.1", Some(Ok("x-y".to_owned()))),
            ("GET /?state=abc&error=no+role HTTP/1.1", Some(Err("no role".to_owned()))),
            ("GET /?state=other&code=x HTTP/1.1", None),
            ("GET /?code=x HTTP/1.1", None),
            ("GET /favicon.ico HTTP/1.1", None),
            ("", None),
        ] {
            assert_eq!(parse_outcome(line, "abc"), expected, "{line}");
        }
    }
}
