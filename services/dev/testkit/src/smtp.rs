//! Runs an SMTP server (aiosmtpd) for one test.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use tempfile::TempDir;

/// Prints its port, and stores each recipient's latest message before it acknowledges that message.
const SERVER: &str = r#"
import asyncio, pathlib, sys
from aiosmtpd.smtp import SMTP

class Handler:
    async def handle_DATA(self, server, session, envelope):
        for recipient in envelope.rcpt_tos:
            pathlib.Path(sys.argv[1], recipient).write_bytes(envelope.content)
        return "250 OK"

async def main():
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: SMTP(Handler(), hostname="localhost"), "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()

asyncio.run(main())
"#;

/// A running SMTP server on the loopback address. Dropping it stops the server.
pub struct SmtpServer {
    child: Child,
    port: u16,
    mailboxes: TempDir,
}

impl SmtpServer {
    /// Starts a server on a free port, and waits until it accepts connections.
    pub fn start() -> Result<SmtpServer> {
        let mailboxes = tempfile::tempdir()?;
        let mut command =
            crate::command_with_death_signal(crate::tool("aiosmtpd", "python")?, Signal::SIGKILL);
        command.args(["-c", SERVER]).arg(mailboxes.path()).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = crate::spawn_child(command).context("failed to start aiosmtpd")?;
        let stdout = child.stdout.take().context("aiosmtpd has no standard output")?;
        let mut server = SmtpServer { child, port: 0, mailboxes };
        let mut port = String::new();
        BufReader::new(stdout).read_line(&mut port)?;
        server.port = port.trim().parse().context("aiosmtpd exited")?;
        Ok(server)
    }

    /// Returns the value for `mail.url` or `up --smtp-url`.
    pub fn url(&self) -> String {
        format!("smtp://127.0.0.1:{}", self.port)
    }

    /// Returns the link in the latest message to `recipient`. Its code follows the `#`.
    pub fn link(&self, recipient: &str) -> Result<String> {
        let message = std::fs::read_to_string(self.mailboxes.path().join(recipient))
            .with_context(|| format!("{recipient} has no message"))?;
        let link = message.lines().find(|line| line.starts_with("https://"));
        link.map(str::to_owned).with_context(|| format!("no link in {message}"))
    }
}

impl Drop for SmtpServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
