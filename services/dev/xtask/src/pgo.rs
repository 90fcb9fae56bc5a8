//! Profile-guided optimization of `roadstead`, for `cargo xtask dist --pgo`. Start at [`build`].
//!
//! It builds an instrumented program, runs benchmarks on it, and builds the program again with their profile. After an
//! interruption, Cargo keeps the crates that it has compiled, and `target/pgo` keeps the profile of each finished
//! benchmark. Both count only for the same sources.
//!
//! Not here: the other programs, and the packages (`dist`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{cargo_build, find_program, output, run};
use crate::tools;

/// The program that is optimized.
pub const PACKAGE: &str = "roadstead";

/// The name and the arguments of each benchmark of the training. All use three replicas. Code that none of them runs is
/// optimized for size, so they also cover followers, controllers, forks and wakes.
const TRAINING: [(&str, &str); 5] = [
    ("requests", "--only=compare --training --scale=0.3"),
    (
        "follower",
        "--only=compare --training --scale=0.2 --client-path=follower --rows=merge-patch,get,create-serial",
    ),
    ("leases", "--only=leases --training --lease-replicas=3 --lease-paths=gateway --lease-seconds=60"),
    ("tenants", "--only=tenants --tenants=6 --tenants-settle-seconds=10"),
    ("failover", "--only=replicas --clusters=10 --writes=500 --kills=2"),
];

/// Cells and gateways confine themselves, and benchmarks kill them, so they cannot write a profile when they exit. With
/// `%c`, they map its file before `main` instead. That mode needs relocated counters, and records no values.
const PROFILE_FILE: &str = "%m%c.profraw";
const INSTRUMENT_FLAGS: [&str; 3] =
    ["-Cprofile-generate", "-Cllvm-args=-runtime-counter-relocation", NO_VALUE_PROFILING];
const NO_VALUE_PROFILING: &str = "-Cllvm-args=-disable-vp";

/// No code runs this often in the minutes of a benchmark.
const MAX_COUNT: u64 = 1 << 36;

/// Returns the path of the optimized program.
pub fn build(target: &Path) -> Result<PathBuf> {
    let toolchain = Toolchain::of(&output(Command::new("rustc").arg("-vV"))?)?;
    let profdata = toolchain.find_profdata(target)?;
    run(cargo_build().args(["--locked", "--workspace", "--bin", "dev-bench"]))?;

    let instrumented = toolchain.compile(target, &INSTRUMENT_FLAGS)?;
    let directory = profile_directory(&target.join("pgo"), &instrumented)?;
    let bench = target.join("debug/dev-bench");
    let profiles = run_unfinished(&directory, &TRAINING, |arguments, raw, profile| {
        let mut training = Command::new(&bench);
        training.arg("--binary").arg(&instrumented).args(arguments.split(' '));
        run(training.env("LLVM_PROFILE_FILE", raw.join(PROFILE_FILE)).env("RUST_LIB_BACKTRACE", "0"))?;

        // llvm-profdata would refuse a profile with impossible counts.
        let text = output(Command::new(&profdata).args(["merge", "--text", "--failure-mode=warn"]).arg(raw))?;
        Ok(fs::write(profile, without_impossible_counts(&text)?)?)
    })?;

    // A newer file would make Cargo compile everything again.
    let merged = run_unfinished(&directory, &[("merged", "")], |_, _, profile| {
        run(Command::new(&profdata).args(["merge", "--output"]).arg(profile).args(&profiles))
    })?;
    toolchain.compile(target, &[&format!("-Cprofile-use={}", merged[0].display()), NO_VALUE_PROFILING])
}

struct Toolchain {
    host: String,
    llvm_major: String,
}

impl Toolchain {
    /// Parses the output of `rustc -vV`.
    fn of(version: &str) -> Result<Toolchain> {
        let field = |name: &str| {
            let value = version.lines().find_map(|line| line.strip_prefix(name)?.trim().split('.').next());
            value.map(str::to_owned).with_context(|| format!("`rustc -vV` does not print {name}"))
        };
        Ok(Toolchain { host: field("host:")?, llvm_major: field("LLVM version:")? })
    }

    /// Returns `llvm-profdata` of the compiler's LLVM, because the format of raw profiles changes with each release.
    fn find_profdata(&self, target: &Path) -> Result<PathBuf> {
        let Toolchain { host, llvm_major } = self;
        let sysroot = output(Command::new("rustc").args(["--print", "sysroot"]))?;
        let of_rustup = Path::new(sysroot.trim()).join(format!("lib/rustlib/{host}/bin/llvm-profdata"));
        let of_debian = || find_program(&format!("llvm-profdata-{llvm_major}"));
        if let Some(installed) = Some(of_rustup).filter(|path| path.exists()).or_else(of_debian) {
            return Ok(installed);
        }

        let programs = tools::from_conda(target, "llvm", &format!("llvm-tools={llvm_major}"));
        programs.map(|directory| directory.join("llvm-profdata")).with_context(|| {
            format!("--pgo needs llvm-profdata {llvm_major}; run `rustup component add llvm-tools`, or install llvm-{llvm_major}")
        })
    }

    /// Builds the program with further compiler flags, and returns its path. The next call replaces that file.
    fn compile(&self, target: &Path, flags: &[&str]) -> Result<PathBuf> {
        let own_flags = std::env::var("RUSTFLAGS").unwrap_or_default();
        let flags: Vec<&str> = own_flags.split_whitespace().chain(flags.iter().copied()).collect();

        // With `--target`, the flags do not apply to build scripts and macros.
        let mut compile = cargo_build();
        compile.args(["--locked", "--profile", "dist", "--package", PACKAGE, "--target", &self.host]);
        run(crate::with_commit(compile.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))))?;
        Ok(target.join(&self.host).join("dist").join(PACKAGE))
    }
}

/// Sets the counts above [`MAX_COUNT`] in a text profile to 0, and fails if no other count is left.
///
/// LLVM counts a `select` by adding its condition, which is uninitialized memory if the result is not used. One such
/// count would make all other code look cold.
fn without_impossible_counts(profile: &str) -> Result<String> {
    let mut repaired = String::new();
    let mut is_count = false;
    let mut has_run = false;
    for line in profile.lines() {
        let count = line.parse::<u64>().ok().filter(|_| is_count);
        is_count = count.is_some() || line == "# Counter Values:";
        has_run |= count.is_some_and(|count| (1..=MAX_COUNT).contains(&count));
        repaired.push_str(if count > Some(MAX_COUNT) { "0" } else { line });
        repaired.push('\n');
    }
    ensure!(has_run, "the instrumented program has recorded no counts");
    Ok(repaired)
}

/// Returns the directory for the profiles of `program`, and deletes those of other programs.
fn profile_directory(parent: &Path, program: &Path) -> Result<PathBuf> {
    let checksum = output(Command::new("sha256sum").arg(program))?;
    let directory = parent.join(checksum.get(..16).context("sha256sum has printed no checksum")?);
    if !directory.exists() && parent.exists() {
        fs::remove_dir_all(parent)?;
    }
    fs::create_dir_all(&directory)?;
    Ok(directory)
}

/// Returns the profile of each step. For those that have none yet, it calls `produce` with the step's arguments, an empty
/// directory, and the file to write.
fn run_unfinished(
    directory: &Path,
    steps: &[(&str, &str)],
    mut produce: impl FnMut(&str, &Path, &Path) -> Result<()>,
) -> Result<Vec<PathBuf>> {
    let scratch = directory.join("unfinished");
    let raw = scratch.join("raw");
    let draft = scratch.join("profile");

    let mut profiles = Vec::new();
    for (name, arguments) in steps {
        let profile = directory.join(format!("{name}.profdata"));
        if !profile.exists() {
            if scratch.exists() {
                fs::remove_dir_all(&scratch)?;
            }
            fs::create_dir_all(&raw)?;
            produce(arguments, &raw, &draft)
                .with_context(|| format!("failed to make the profile `{name}`"))?;
            ensure!(draft.exists(), "the step `{name}` has written no profile");
            fs::rename(&draft, &profile)?;
        }
        profiles.push(profile);
    }
    Ok(profiles)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_impossible_counts_are_removed() {
        let function = |counts: &str| {
            format!(
                "f\n# Func Hash:\n904719007365355753\n# Num Counters:\n2\n# Counter Values:\n{counts}\n\n"
            )
        };
        let damaged = function("17996710939569438054\n5817").repeat(2);
        assert_eq!(without_impossible_counts(&damaged).unwrap(), function("0\n5817").repeat(2));
        assert!(without_impossible_counts(&function("0\n0")).is_err());
    }

    #[test]
    fn a_training_resumes_only_for_the_same_program() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("program");
        let train = |content: &str, interrupted_at: &str| {
            fs::write(&program, content).unwrap();
            let directory = profile_directory(&dir.path().join("pgo"), &program).unwrap();
            let mut started = String::new();
            let outcome =
                run_unfinished(&directory, &[("a", "a"), ("b", "b"), ("c", "c")], |step, raw, profile| {
                    assert!(raw.read_dir()?.next().is_none(), "counters of an interrupted step are left");
                    started.push_str(step);
                    fs::write(raw.join("counters"), step)?;
                    fs::write(profile, step)?;
                    ensure!(step != interrupted_at);
                    Ok(())
                });
            (started, outcome.is_ok())
        };

        assert_eq!(train("old", "b"), ("ab".to_owned(), false));
        assert_eq!(train("old", ""), ("bc".to_owned(), true));
        assert_eq!(train("old", ""), (String::new(), true));
        assert_eq!(train("new", ""), ("abc".to_owned(), true));
    }
}
