//! Finds the programs that `cargo xtask test` downloads.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};

/// Returns `target/tools/TOOL/bin/PROGRAM`.
pub fn tool(tool: &str, program: &str) -> Result<PathBuf> {
    tool_path(&format!("{tool}/bin/{program}"))
}

/// Returns an existing path below `target/tools`, located relative to the test binary in `target/debug/deps`.
pub fn tool_path(relative: &str) -> Result<PathBuf> {
    let test = std::env::current_exe().context("failed to get the path of the test binary")?;
    let target =
        test.ancestors().nth(3).ok_or_else(|| anyhow!("no target directory above {}", test.display()))?;
    let path = target.join("tools").join(relative);
    if !path.exists() {
        bail!("{} is missing; `cargo xtask packages` installs it", path.display());
    }
    Ok(path)
}
