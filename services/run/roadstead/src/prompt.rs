//! Prompts for a secret without echoing it.
//!
//! The terminal is read byte by byte with echo, line editing and signals disabled, and is restored on every
//! exit path. With signals enabled, Ctrl-C would leave the terminal without echo.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};

use anyhow::{Context, Result, bail};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

/// Maximum input length, which is more than any password needs.
const MAX_BYTES: usize = 1024;

/// Reads a line from the terminal without echo, even if standard input is redirected.
pub fn read_hidden(prompt: &str) -> Result<String> {
    let terminal = File::options().read(true).write(true).open("/dev/tty");
    let terminal =
        terminal.context("cannot prompt without a terminal; use --password-stdin or --token-file")?;
    let quiet = NoEchoGuard::new(&terminal)?;
    (&terminal).write_all(prompt.as_bytes()).context("failed to write to the terminal")?;
    let typed = read_line(BufReader::new(&terminal));
    drop(quiet);
    (&terminal).write_all(b"\n").context("failed to write to the terminal")?;
    typed
}

/// Restores the terminal's settings when dropped.
struct NoEchoGuard<'a> {
    terminal: &'a File,
    before: Termios,
}

impl<'a> NoEchoGuard<'a> {
    fn new(terminal: &'a File) -> Result<NoEchoGuard<'a>> {
        let before = tcgetattr(terminal).context("failed to read the terminal settings")?;
        let mut quiet = before.clone();
        quiet.local_modes -= LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG;
        tcsetattr(terminal, OptionalActions::Flush, &quiet)
            .context("failed to change the terminal settings")?;
        Ok(NoEchoGuard { terminal, before })
    }
}

impl Drop for NoEchoGuard<'_> {
    fn drop(&mut self) {
        let _ = tcsetattr(self.terminal, OptionalActions::Flush, &self.before);
    }
}

fn read_line(from: impl BufRead) -> Result<String> {
    let mut typed = Vec::new();
    for byte in from.bytes() {
        match byte.context("failed to read from the terminal")? {
            b'\r' | b'\n' => break,
            // Ctrl-C cancels, as does Ctrl-D on an empty line.
            3 => bail!("canceled"),
            4 if typed.is_empty() => bail!("canceled"),
            // Ctrl-U clears the line, and Backspace deletes one character.
            21 => typed.clear(),
            8 | 127 => while typed.pop().is_some_and(|last: u8| last & 0b1100_0000 == 0b1000_0000) {},
            _ if typed.len() == MAX_BYTES => bail!("the input is too long for a password"),
            byte => typed.push(byte),
        }
    }
    String::from_utf8(typed).context("the input is not valid UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supports_basic_line_editing() {
        for (keys, expected) in [
            ("secret\n", Some("secret")),
            ("secreT\u{7f}t\r", Some("secret")),
            ("wr\u{e4}\u{8}\u{8}ong\n", Some("wong")),
            ("wrong\u{15}right\n", Some("right")),
            ("half\u{3}", None),
            ("\u{4}", None),
            ("no end", Some("no end")),
        ] {
            assert_eq!(read_line(keys.as_bytes()).ok().as_deref(), expected, "{keys:?}");
        }
    }
}
