//! Runs the command of a lifecycle hook through the runtime's streaming server.
//!
//! With `ExecSync`, the runtime would buffer up to 32 MiB of each hook's output. Hooks cannot take turns as probes do,
//! because a drain starts the preStop hooks of all pods at once.

use std::io;
use std::time::Duration;

use node_runtime::cri::ExecRequest;
use serde_json::Value;

use super::{MAX_BODY_BYTES, ProbeTarget};
use crate::spdy::{self, SpdyFrame, SpdyReceiver, SpdySender};

/// The runtime closes a connection that has been idle for four hours.
const PING_INTERVAL: Duration = Duration::from_secs(600);

/// Runs `command` to its end. The error is the start of its output, or the reason why it could not run.
pub async fn run(target: &ProbeTarget, command: Vec<String>) -> Result<(), String> {
    let container_id = target.container_id.clone();
    let request =
        ExecRequest { container_id, cmd: command, stdout: true, stderr: true, ..ExecRequest::default() };
    let url = target.cri.exec(request).await.map_err(|error| error.message)?;
    let (status, output) = stream(&url).await.map_err(|error| error.to_string())?;

    if status["status"] == "Success" {
        Ok(())
    } else if status["reason"] == "NonZeroExitCode" {
        Err(String::from_utf8_lossy(&output).into_owned())
    } else {
        Err(status["message"].as_str().unwrap_or_default().to_owned())
    }
}

/// Returns the command's Status, and the start of its output.
async fn stream(url: &str) -> io::Result<(Value, Vec<u8>)> {
    let (mut sender, receiver) = spdy::upgrade(url, &["v4.channel.k8s.io".to_owned()]).await?.into_spdy();
    let status_stream = sender.open(&[("streamtype", "error")]).await?;
    for kind in ["stdout", "stderr"] {
        sender.open(&[("streamtype", kind)]).await?;
    }
    tokio::select! {
        result = read_until_status(receiver, status_stream) => result,
        error = keep_alive(&mut sender) => Err(error),
    }
}

async fn read_until_status(mut receiver: SpdyReceiver, status_stream: u32) -> io::Result<(Value, Vec<u8>)> {
    let mut output = Vec::new();
    while let Some(frame) = receiver.next().await? {
        let SpdyFrame::Data { stream, data, .. } = frame else { continue };
        // The status follows all output, in one frame.
        if stream == status_stream && !data.is_empty() {
            return Ok((serde_json::from_slice(&data)?, output));
        }
        output.extend(data.iter().take(MAX_BODY_BYTES - output.len()));
    }
    Err(io::Error::other("the runtime closed the connection before the command had ended"))
}

async fn keep_alive(sender: &mut SpdySender) -> io::Error {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        if let Err(error) = sender.ping(1).await {
            return error;
        }
    }
}
