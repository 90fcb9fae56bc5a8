//! Compares the exact output of kubectl and Helm, in the versions that tenants use, with the transcripts in
//! `tests/transcripts`.
//!
//! Each kubectl version has its own test, with a cluster and a machine for the commands that need one. The older
//! versions run only with `--long`.
//!
//! - `EXPECTORATE=overwrite` records the actual output as the expected output of the versions that run. After
//!   adding or changing a command, record all versions.
//! - `ROADSTEAD_KUBECONFIG=FILE` runs the commands that need no node against another cluster, such as an
//!   empty upstream cluster, and shows the differences.
//!
//! Requires root and the tools that `cargo xtask packages` installs.
//!
//! Not here: binary data, and more data than a pipe holds (`streams`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, TestFleet, Transcript, TranscriptRunner, is_root, tool};

/// The kubectl versions: Debian 12's (with SPDY and OpenAPI v2 in protobuf), an intermediate one, and the
/// server's own.
const KUBECTLS: &[&str] = &["1.20", "1.32", "1.36"];

const HELM_VERSIONS: &[&str] = &["3", "4"];

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn kubectl_1_36_and_helm_4_match_transcripts() -> Result<()> {
    check_transcripts("1.36", Some("4"))
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn kubectl_1_32_and_helm_3_match_transcripts_long() -> Result<()> {
    check_transcripts("1.32", Some("3"))
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn kubectl_1_20_matches_transcripts_long() -> Result<()> {
    check_transcripts("1.20", None)
}

/// Runs the transcripts with one kubectl version, and with the Helm version from the same period.
fn check_transcripts(kubectl: &'static str, helm: Option<&'static str>) -> Result<()> {
    if let Some(kubeconfig) = std::env::var_os("ROADSTEAD_KUBECONFIG") {
        let homes = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        let user = ShellUser::new(homes.path(), kubectl, &std::fs::read_to_string(kubeconfig)?)?;
        return check_results(vec![user.run_transcript(&KUBECTL_WITHOUT_A_NODE, kubectl)?]);
    }

    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let extra_args = vec!["--local-machines-for=acme".to_owned()];
    let fleet = TestFleet::start(FleetOptions { demo: false, extra_args, ..FleetOptions::default() })?;
    fleet.roadstead(&["fleet", "org", "create", "acme"])?;
    session(&fleet, kubectl, helm).and_then(check_results).with_context(|| fleet.logs())
}

/// A program, its transcript file, and the versions that the file distinguishes.
struct TranscriptFile {
    program: &'static str,
    file: &'static str,
    versions: &'static [&'static str],
}

const KUBECTL_WITHOUT_A_NODE: TranscriptFile =
    TranscriptFile { program: "kubectl", file: "kubectl.txt", versions: KUBECTLS };
const KUBECTL_WITH_A_NODE: TranscriptFile =
    TranscriptFile { program: "kubectl", file: "kubectl-node.txt", versions: KUBECTLS };
const HELM: TranscriptFile = TranscriptFile { program: "helm", file: "helm.txt", versions: HELM_VERSIONS };

impl TranscriptFile {
    fn path(&self) -> PathBuf {
        transcripts_dir().join(self.file)
    }

    fn read(&self) -> Result<Transcript> {
        let path = self.path();
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        Ok(Transcript::parse(&text, self.versions))
    }

    /// Asserts that `outputs` is the expected output of one version.
    fn assert_outputs(&self, version: &str, outputs: &[String]) -> Result<()> {
        // The tests of other versions may overwrite the same file. The lock keeps their updates.
        let directory = std::fs::File::open(transcripts_dir())?;
        directory.lock()?;
        let mut transcript = self.read()?;
        transcript.record(version, outputs);
        expectorate::assert_contents(self.path(), &transcript.to_string());
        Ok(())
    }
}

/// Returns the directory of the transcripts.
fn transcripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("transcripts")
}

/// The output of one program version for one transcript.
struct TranscriptResult {
    script: &'static TranscriptFile,
    version: &'static str,
    outputs: Vec<String>,
}

/// Creates a cluster and runs all transcripts with one kubectl version.
fn session(
    fleet: &TestFleet,
    version: &'static str,
    helm: Option<&'static str>,
) -> Result<Vec<TranscriptResult>> {
    let cluster = format!("with-{}", version.replace('.', "-"));
    fleet.roadstead(&["cluster", "create", &cluster, "--org", "acme"])?;
    let kubeconfig =
        fleet.roadstead(&["cluster", "kubeconfig", "--certificate", &cluster, "--org", "acme"])?;
    let user = ShellUser::new(&fleet.data().join("people"), version, &kubeconfig)?;
    let mut results = vec![user.run_transcript(&KUBECTL_WITHOUT_A_NODE, version)?];
    let pool = ["nodepool", "create", "workers", "--cluster", &cluster, "--size", "1", "--org", "acme"];
    fleet.roadstead(&pool)?;
    results.push(user.run_transcript(&KUBECTL_WITH_A_NODE, version)?);
    if let Some(helm) = helm {
        user.use_program("helm", helm)?;
        results.push(user.run_transcript(&HELM, helm)?);
    }
    Ok(results)
}

/// A shell user with a separate home directory and kubectl.
struct ShellUser {
    home: PathBuf,
}

impl ShellUser {
    fn new(homes: &Path, kubectl: &str, kubeconfig: &str) -> Result<ShellUser> {
        let user = ShellUser { home: homes.join(kubectl) };
        std::fs::create_dir_all(user.home.join("programs"))?;
        std::fs::write(user.home.join("kubeconfig"), kubeconfig)?;
        user.use_program("kubectl", kubectl)?;
        Ok(user)
    }

    /// Adds this version of a program to `PATH`.
    fn use_program(&self, program: &str, version: &str) -> Result<()> {
        let installed = tool(&format!("{program}-{version}"), program)?;
        std::os::unix::fs::symlink(installed, self.home.join("programs").join(program))?;
        Ok(())
    }

    fn run_transcript(
        &self,
        script: &'static TranscriptFile,
        version: &'static str,
    ) -> Result<TranscriptResult> {
        let home = self.home.display().to_string();
        let path = std::env::var("PATH").unwrap_or_default();
        let env = vec![
            ("HOME", home.clone()),
            ("KUBECONFIG", format!("{home}/kubeconfig")),
            ("PATH", format!("{home}/programs:{path}")),
        ];
        let runner = TranscriptRunner::new(transcripts_dir(), env, &[(home, "HOME")])?;
        let outputs = runner.run(&script.read()?).with_context(|| format!("{} {version}", script.program))?;
        Ok(TranscriptResult { script, version, outputs })
    }
}

fn check_results(results: Vec<TranscriptResult>) -> Result<()> {
    results.iter().try_for_each(|result| result.script.assert_outputs(result.version, &result.outputs))
}

/// Every subcommand of the newest kubectl must appear in a transcript.
#[test]
#[ignore = "needs the newest kubectl; run `cargo xtask test --system`"]
fn transcripts_cover_every_kubectl_subcommand() -> Result<()> {
    let newest = KUBECTLS.last().context("no version of kubectl")?;
    let kubectl = tool(&format!("kubectl-{newest}"), "kubectl")?;
    let scripts = [KUBECTL_WITHOUT_A_NODE.read()?, KUBECTL_WITH_A_NODE.read()?];
    let commands: Vec<String> =
        scripts.iter().flat_map(Transcript::commands).map(|command| format!("{command} ")).collect();
    let mut verbs = BTreeSet::new();
    collect_verbs(&kubectl, &[], &mut verbs)?;
    ensure!(verbs.len() > 90, "failed to parse `kubectl --help`: {verbs:?}");
    let is_tried =
        |verb: &String| commands.iter().any(|commands| commands.contains(&format!("kubectl {verb} ")));
    let untried: Vec<&String> = verbs.iter().filter(|verb| !is_tried(verb)).collect();
    ensure!(untried.is_empty(), "no transcript runs {untried:?}");
    Ok(())
}

/// Recursively collects the subcommands that `kubectl --help` lists.
fn collect_verbs(kubectl: &Path, parent_verbs: &[&str], verbs: &mut BTreeSet<String>) -> Result<()> {
    let help = Command::new(kubectl).args(parent_verbs).arg("--help").output()?;
    let help = String::from_utf8(help.stdout)?;
    let mut is_list = false;
    for line in help.lines() {
        if !line.starts_with(' ') {
            is_list = line.contains("Commands");
            continue;
        }
        let Some(verb) = line.split_whitespace().next().filter(|_| is_list) else { continue };
        let path = [parent_verbs, &[verb]].concat();
        verbs.insert(path.join(" "));
        collect_verbs(kubectl, &path, verbs)?;
    }
    Ok(())
}
