//! Finds the programs that `cargo xtask test` downloads.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};

/// Returns `target/tools/TOOL/bin/PROGRAM`.
pub fn tool(tool: &str, program: &str) -> Result<PathBuf> {
    tool_path(&format!("{tool}/bin/{program}"))
}

/// Returns an existing path below `target/tools`, located relative to this program: a test in `target/debug/deps`, or
/// a benchmark in `target/release`.
pub fn tool_path(relative: &str) -> Result<PathBuf> {
    let program = std::env::current_exe().context("failed to get the path of this program")?;
    let target = program.ancestors().filter(|path| !path.ends_with("deps")).nth(2);
    let target = target.ok_or_else(|| anyhow!("no target directory above {}", program.display()))?;
    let path = target.join("tools").join(relative);
    if !path.exists() {
        bail!("{} is missing; `cargo xtask packages` installs it", path.display());
    }
    Ok(path)
}
