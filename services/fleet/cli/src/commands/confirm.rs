//! Asks for confirmation before a command makes a disruptive change.

use std::io::IsTerminal;

use anyhow::{Result, bail, ensure};

use super::login::prompt_line;
use crate::args::ConfirmArgs;
use crate::exit::CliError;

/// Returns false for a dry run. `action` completes the sentence "Type yes to".
///
/// # Errors
/// Fails if the operator declines, or cannot be asked.
pub(super) fn confirm(args: &ConfirmArgs, action: &str) -> Result<bool> {
    if args.yes || args.dry_run {
        return Ok(args.yes);
    }
    if !std::io::stdin().is_terminal() {
        bail!(CliError::Usage(format!(
            "cannot ask for confirmation without a terminal; pass --yes to {action}"
        )));
    }

    ensure!(prompt_line(&format!("Type yes to {action}: "))? == "yes", "nothing was changed");
    Ok(true)
}

/// Formats a number with its noun, such as "1 cell" or "2 cells".
pub(super) fn counted(count: impl TryInto<u64>, noun: &str) -> String {
    match count.try_into().unwrap_or(u64::MAX) {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

pub(super) fn join_names(names: &[base_ids::Slug]) -> String {
    names.iter().map(base_ids::Slug::as_str).collect::<Vec<_>>().join(", ")
}
