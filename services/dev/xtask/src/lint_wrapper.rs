//! Makes `cargo build` run clippy and rustdoc on the workspace's crates, instead of compiling them.
//!
//! `cargo clippy` and `cargo doc` would check all third-party crates again, although the build of the tests already has
//! their metadata. With this program as its `RUSTC_WORKSPACE_WRAPPER`, `cargo build` reuses those crates. Cargo gives
//! the outputs of a wrapper their own file names, so they do not replace those of the tests. See
//! `docs/design/build.md`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{cargo, replace_self};
use crate::workspace;

/// The environment variable that tells this program that Cargo has started it as the wrapper. Its value lists the
/// libraries with `doc = false`, separated by commas.
const VARIABLE: &str = "ROADSTEAD_LINT_WRAPPER";

/// Makes a `cargo build` command use the wrapper.
pub fn enable(build: &mut Command) -> Result<()> {
    let workspace = workspace()?;
    let targets = workspace.packages.iter().flat_map(|package| &package.targets);
    let undocumented: Vec<&str> =
        targets.filter(|target| target.is_lib() && !target.doc).map(|target| target.name.as_str()).collect();

    build.env("RUSTC_WORKSPACE_WRAPPER", workspace.target_directory.join("debug/xtask"));
    build.env(VARIABLE, undocumented.join(","));
    Ok(())
}

pub fn is_enabled() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Checks one target. This program's arguments are the path of rustc and the arguments for rustc.
pub fn run() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let mut clippy = Command::new(toolchain_program("clippy-driver"));
    let Some(plan) = plan(&arguments, &std::env::var(VARIABLE)?) else {
        return Err(replace_self(clippy.args(arguments)));
    };

    ensure!(clippy.args(plan.clippy).status().context("failed to start clippy")?.success(), "clippy failed");

    if let Some((arguments, pages)) = plan.rustdoc {
        let status = Command::new(toolchain_program("rustdoc")).args(arguments).status();
        ensure!(status.context("failed to start rustdoc")?.success(), "rustdoc failed");
        std::fs::remove_dir_all(&pages).with_context(|| format!("failed to remove {}", pages.display()))?;
    }

    if let Some(file) = plan.placeholder {
        std::fs::write(&file, "").with_context(|| format!("failed to write {}", file.display()))?;
    }
    Ok(())
}

fn toolchain_program(name: &str) -> PathBuf {
    Path::new(cargo().get_program()).with_file_name(name)
}

/// The steps that replace one run of rustc.
#[derive(Debug, PartialEq)]
struct CheckPlan {
    /// The arguments of clippy.
    clippy: Vec<String>,
    /// For a library, the arguments of rustdoc and its output directory. In a shared directory, rustdoc would merge
    /// the search index of all earlier crates again.
    rustdoc: Option<(Vec<String>, PathBuf)>,
    /// An empty file in place of the compiled one, so that Cargo considers the target up to date in the next run. A
    /// program gets none, because Cargo would copy it over the real program.
    placeholder: Option<PathBuf>,
}

/// Returns `None` if the arguments must run unchanged, as those of a build script or of a version query must.
fn plan(rustc_arguments: &[String], undocumented: &str) -> Option<CheckPlan> {
    let value_of = |flag: &str| rustc_arguments.iter().skip_while(|argument| *argument != flag).nth(1);
    let name = value_of("--crate-name").filter(|name| *name != "build_script_build")?;
    let out_dir = Path::new(value_of("--out-dir")?);
    let suffix = rustc_arguments.iter().find_map(|argument| argument.strip_prefix("extra-filename="))?;

    // The rlibs of the workspace are placeholders. Every rlib has its metadata in a file beside it.
    let arguments = rustc_arguments.iter().filter(|argument| !argument.starts_with("--emit="));
    let mut arguments: Vec<String> = arguments
        .map(|argument| match argument.strip_suffix(".rlib") {
            Some(library) => format!("{library}.rmeta"),
            None => argument.clone(),
        })
        .collect();
    let clippy = [arguments.as_slice(), &["--emit=dep-info,metadata".to_owned()]].concat();

    if value_of("--crate-type").is_none_or(|crate_type| crate_type != "lib") {
        let is_test = arguments.iter().any(|argument| argument == "--test");
        let placeholder = is_test.then(|| out_dir.join(format!("{name}{suffix}")));
        return Some(CheckPlan { clippy, rustdoc: None, placeholder });
    }

    let pages = out_dir.join(format!("{name}{suffix}.doc"));
    while let Some(flag) = arguments.iter().position(|flag| flag == "-C" || flag == "--out-dir") {
        arguments.drain(flag..flag + 2);
    }
    arguments.push(format!("--out-dir={}", pages.display()));
    let rustdoc = undocumented.split(',').all(|library| library != name).then_some((arguments, pages));
    Some(CheckPlan { clippy, rustdoc, placeholder: Some(out_dir.join(format!("lib{name}{suffix}.rlib"))) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(arguments: &str) -> Vec<String> {
        arguments.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn a_library_is_checked_by_clippy_and_rustdoc() {
        let rustc = "--crate-name a lib.rs --crate-type lib --emit=dep-info,metadata,link --warn=clippy::all \
                     -C extra-filename=-1 --out-dir deps --extern b=libb.rlib --extern c=libc.so";
        let clippy = "--crate-name a lib.rs --crate-type lib --warn=clippy::all -C extra-filename=-1 \
                      --out-dir deps --extern b=libb.rmeta --extern c=libc.so --emit=dep-info,metadata";
        let rustdoc = "--crate-name a lib.rs --crate-type lib --warn=clippy::all --extern b=libb.rmeta \
                       --extern c=libc.so --out-dir=deps/a-1.doc";
        let expected = CheckPlan {
            clippy: split(clippy),
            rustdoc: Some((split(rustdoc), "deps/a-1.doc".into())),
            placeholder: Some("deps/liba-1.rlib".into()),
        };
        assert_eq!(plan(&split(rustc), "ab,c"), Some(expected));
        assert_eq!(plan(&split(rustc), "c,a").unwrap().rustdoc, None);
    }

    #[test]
    fn programs_get_no_placeholder_and_build_scripts_are_compiled() {
        for (target, expected_placeholder) in [
            ("--crate-name a --test", Some(Some("deps/a-1".into()))),
            ("--crate-name a --crate-type bin", Some(None)),
            ("--crate-name build_script_build --crate-type bin", None),
        ] {
            let plan = plan(&split(&format!("{target} -C extra-filename=-1 --out-dir deps")), "");
            assert_eq!(plan.map(|plan| plan.placeholder), expected_placeholder, "{target}");
        }
        assert_eq!(plan(&split("-vV"), ""), None);
    }
}
