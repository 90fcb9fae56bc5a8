//! `cargo xtask test`: installs the tools, builds the workspace and runs the tests. Start at [`run_tests`].
//!
//! Not here: the static checks (`lint`).

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow};
use cargo_metadata::{Artifact, Message};

use crate::changed::ChangedPackages;
use crate::command::{cargo, cargo_build, run, run_cargo_with_messages};
use crate::stages::{FailedStages, timed};
use crate::{
    code_size, console, dist, fabric8, kubectl, nextest, packages, python, root, target_dir, terraform,
    workspace,
};

#[derive(Debug, Default, clap::Args)]
pub struct TestOptions {
    /// Run only the tests of crates that differ from a commit, and of the crates that depend on them. The end-to-end
    /// tests run only if their own files or the workspace's settings differ
    #[arg(long, value_name = "COMMIT", num_args = 0..=1, default_missing_value = "HEAD")]
    changed: Option<String>,
    /// Skip the end-to-end tests and the installation of their tools
    #[arg(long, conflicts_with_all = ["changed", "long", "dist", "vm", "openstack"])]
    fast: bool,
    /// Also run the long random searches, and the slow variants of other tests
    #[arg(long)]
    long: bool,
    /// Also build the release files, and run the whole-fleet test with the packaged binary
    #[arg(long)]
    dist: bool,
    /// Also build the release files, and test the Debian package and the machine image in QEMU. Needs Debian's archive
    #[arg(long)]
    vm: bool,
    /// Also test the OpenStack provider with the real services. Needs Debian's archive
    #[arg(long)]
    openstack: bool,
}

/// The end-to-end tests run the binaries. Examples are checked by clippy and not linked.
const TARGETS: [&str; 3] = ["--workspace", "--bins", "--tests"];

/// The tests that need none of the tools of [`install_tools`].
const FAST_TESTS: &str = "not (package(end-to-end) or (package(cloud-aws) and kind(test)) or (package(xtask) and test(dist::)) \
     or (package(store-backup) and test(/s3|bucket/)) or (package(fleet-cell) and kind(test) and test(backup::)))";

/// The tests that run only with `--long`.
const LONG_TESTS: &str =
    "test(/schemathesis_finds_nothing|^faults::soak::|sample_of_fields_has_linear_cost|_long$/)";

/// Runs the tests that `options` select. Once everything is built, the failure of a stage does not stop the others.
///
/// `before_nextest` is called when the earlier stages have finished, unless the build has failed.
pub fn run_tests(options: &TestOptions, before_nextest: &mut dyn FnMut()) -> Result<()> {
    let Some(filterset) = select_tests(options)? else {
        eprintln!("xtask: no crate has changed; to compare with an earlier commit, use --changed COMMIT");
        return Ok(());
    };
    let root = root()?;
    let target = target_dir()?;
    nextest::install(&target)?;
    let node = timed("console", || console::build(&root, &target))?;

    // Installing the tools mostly waits for the network, so it runs beside the compiler.
    let artifacts = std::thread::scope(|scope| {
        let tools = (!options.fast).then(|| scope.spawn(|| timed("tools", || install_tools(&node))));
        let artifacts = timed("build", build);
        if let Some(tools) = tools {
            tools.join().map_err(|_| anyhow!("the installation of the tools panicked"))??;
        }
        artifacts
    })?;

    let mut tests = cargo();
    tests.args(["nextest", "run", "--no-fail-fast", "--filterset", &filterset]).args(TARGETS);
    tests
        .env("ROADSTEAD_BINARY", target.join("debug/roadstead"))
        .env("ROADSTEAD_TERRAFORM", terraform::find(&target)?)
        .env("ROADSTEAD_TERRAFORM_PROVIDER", target.join("debug/terraform-provider-roadstead"))
        // A backtrace of each returned error would bury its message. Panics still follow `RUST_BACKTRACE`.
        .env("RUST_LIB_BACKTRACE", "0")
        // kubectl, Helm and Terraform run for a moment each, and spend a tenth of it on collecting garbage.
        .env("GOGC", "400")
        // The browser tests and the JavaScript client run on this Node.
        .env("PATH", node.path());

    let mut stages = FailedStages::default();
    stages.run("code size", || code_size::check(&artifacts));
    stages.run("console tests", || console::test(&root, &node));
    if options.changed.is_none() {
        stages.run("doc tests", run_doc_tests);
    }
    before_nextest();
    stages.run("tests", || run(&mut tests));
    if options.openstack {
        stages.run("OpenStack test", crate::openstack::test);
    }
    if options.dist || options.vm {
        stages.run("release files", || test_release_files(options.dist, options.vm));
    }
    stages.into_result()
}

/// Returns nextest's filterset, or `None` if no test is selected. It prints which tests are left out.
fn select_tests(options: &TestOptions) -> Result<Option<String>> {
    let mut conditions = vec!["all()".to_owned()];
    if let Some(base) = &options.changed {
        let changed = ChangedPackages::since(base)?;
        if changed == ChangedPackages::Only(Default::default()) {
            return Ok(None);
        }
        eprintln!("xtask: the changes since {base} select {}", changed.filterset());
        conditions.push(format!("({})", changed.filterset()));
        if !changed.has_end_to_end_tests() {
            eprintln!("xtask: the end-to-end tests and doc tests are left out; run them without --changed");
            conditions.push("not package(end-to-end)".to_owned());
        }
    }

    if options.fast {
        conditions.push(format!("({FAST_TESTS})"));
    }
    if !options.long {
        eprintln!("xtask: the long random searches and slow variants are left out; add --long to run them");
        conditions.push(format!("not {LONG_TESTS}"));
    }
    Ok(Some(conditions.join(" and ")))
}

/// Builds the binaries and tests, and returns everything that Cargo built or found up to date.
fn build() -> Result<Vec<Artifact>> {
    let mut command = cargo_build();
    command.arg("--message-format=json-render-diagnostics").args(TARGETS);

    let mut artifacts = Vec::new();
    run_cargo_with_messages(&mut command, &mut |message| {
        if let Message::CompilerArtifact(artifact) = message {
            artifacts.push(artifact);
        }
    })?;
    Ok(artifacts)
}

/// Runs the examples in the documentation. Starting rustdoc takes seconds for each crate, so it is started only for
/// those whose sources have a code block.
fn run_doc_tests() -> Result<()> {
    let mut tests = cargo();
    tests.args(["test", "--doc", "--quiet", "--no-fail-fast"]);
    for package in workspace()?.workspace_packages() {
        let library = package.targets.iter().find(|target| target.is_lib() && target.doctest);
        let Some(sources) = library.and_then(|library| library.src_path.parent()) else { continue };
        if has_code_block(sources.as_std_path())? {
            tests.args(["--package", &package.name]);
        }
    }
    run(&mut tests)
}

fn has_code_block(path: &Path) -> Result<bool> {
    if path.is_dir() {
        for entry in path.read_dir()? {
            if has_code_block(&entry?.path())? {
                return Ok(true);
            }
        }
    }
    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    Ok(is_rust && std::fs::read_to_string(path)?.contains("```"))
}

/// Installs the programs that the tests drive.
pub fn install_tools(node: &console::Node) -> Result<()> {
    let target = target_dir()?;
    packages::install_for_tests()?;
    packages::extract_prometheus(&target)?;
    packages::install_seaweedfs(&target)?;
    python::moto(&target)?;
    python::aiosmtpd(&target)?;
    python::schemathesis(&target)?;
    python::kubernetes(&target)?;
    python::operators(&target)?;
    fabric8::install(&target)?;
    terraform::find(&target)?;
    terraform::install_from_conda(&target)?;
    kubectl::install(&target)?;
    console::install_tests(&root()?, node)
}

/// Builds the release files, and runs the whole-fleet test with the packaged binary, the VM test, or both.
fn test_release_files(whole_fleet: bool, vm: bool) -> Result<()> {
    dist::build(&root()?, &target_dir()?)?;

    let mut stages = FailedStages::default();
    if whole_fleet {
        stages.run("whole-fleet test", test_packaged_binary);
    }
    if vm {
        stages.run("VM test", || test_in_vm(None));
        stages.run("boot test", crate::image::test_boot);
    }
    stages.into_result()
}

fn test_packaged_binary() -> Result<()> {
    let target = target_dir()?;
    let package = dist::debian_package_path(&dist::output_dir(&target));
    let unpacked = target.join("release-test");
    run(Command::new("dpkg-deb").arg("--extract").arg(&package).arg(&unpacked))?;

    let mut tests = cargo();
    tests.args(["nextest", "run", "--run-ignored", "all"]).args(TARGETS);
    tests.args(["--filterset", "package(end-to-end) and test(/^production::packaged_fleet_/)"]);
    run(tests.env("ROADSTEAD_EXACT_LIMITS", "1").env("ROADSTEAD_BINARY", unpacked.join("usr/bin/roadstead")))
}

/// Runs the VM test on `package`, or else on that of the last `cargo xtask dist`. Builds only the end-to-end tests.
pub fn test_in_vm(package: Option<PathBuf>) -> Result<()> {
    let target = target_dir()?;
    let package = package.unwrap_or_else(|| dist::debian_package_path(&dist::output_dir(&target)));
    let package = package.canonicalize().with_context(|| {
        format!("failed to find {}; `cargo xtask dist` builds a package", package.display())
    })?;

    nextest::install(&target)?;
    packages::install_for_vm()?;
    kubectl::install(&target)?;

    let mut test = cargo();
    test.args(["nextest", "run", "--package", "end-to-end", "--run-ignored", "all", "--no-capture"]);
    run(test.args(["--filterset", "test(/^vm::/)"]).env("ROADSTEAD_PACKAGE", package))
}
