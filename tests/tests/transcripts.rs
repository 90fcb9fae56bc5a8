//! Compares the exact output of kubectl and Helm, in the versions that tenants use, with the transcripts in
//! `tests/transcripts`.
//!
//! All kubectl versions run concurrently. Each gets its own cluster, and a machine for the commands that need
//! one. A version that is not installed is skipped with a notice.
//!
//! - `ROADSTEAD_GOLDEN=write` records the actual output as the expected output.
//! - `ROADSTEAD_KUBECTL=1.36` runs only one version.
//! - `ROADSTEAD_KUBECONFIG=FILE` runs the commands that need no node against another cluster, such as an
//!   empty upstream cluster, and shows the differences.
//!
//! Requires root and the tools that `cargo xtask packages` installs.
//!
//! Not here: binary data, and more data than a pipe holds (`streams`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use dev_testkit::{FleetOptions, TestFleet, Transcript, TranscriptRunner, is_root, tool};

/// The kubectl versions: Debian 12's (with SPDY and OpenAPI v2 in protobuf), an intermediate one, and the
/// server's own.
const KUBECTLS: &[&str] = &["1.20", "1.32", "1.36"];

/// Each Helm version runs in the cluster of the kubectl version from the same period.
const HELMS: &[(&str, &str)] = &[("3", "1.32"), ("4", "1.36")];

const HELM_VERSIONS: &[&str] = &["3", "4"];

#[test]
fn kubectl_and_helm_output_matches_transcripts() -> Result<()> {
    let chosen = std::env::var("ROADSTEAD_KUBECTL").ok();
    let is_chosen = |version: &&&str| chosen.as_deref().is_none_or(|chosen| chosen == **version);
    let kubectls: Vec<&str> = KUBECTLS
        .iter()
        .filter(is_chosen)
        .copied()
        .filter(|version| find_program(&format!("kubectl-{version}")).is_some())
        .collect();
    if let Some(kubeconfig) = std::env::var_os("ROADSTEAD_KUBECONFIG") {
        let kubeconfig = std::fs::read_to_string(kubeconfig)?;
        let homes =
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("transcripts-{}", std::process::id()));
        let play = |version| {
            ShellUser::new(&homes, version, &kubeconfig)?.run_transcript(&KUBECTL_WITHOUT_A_NODE, version)
        };
        return check_results(kubectls.into_iter().map(play).collect::<Result<_>>()?);
    }
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let extra_args = vec!["--local-machines-for=acme".to_owned()];
    let fleet = TestFleet::start(FleetOptions { demo: false, extra_args, ..FleetOptions::default() })?;
    fleet.roadstead(&["org", "create", "acme"])?;
    let results = std::thread::scope(|scope| {
        let started: Vec<_> =
            kubectls.into_iter().map(|version| scope.spawn(|| session(&fleet, version))).collect();
        let ended =
            started.into_iter().map(|handle| handle.join().map_err(|_| anyhow!("a session panicked"))?);
        ended.collect::<Result<Vec<_>>>()
    });
    results
        .and_then(|results| check_results(results.into_iter().flatten().collect()))
        .with_context(|| fleet.logs())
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
fn session(fleet: &TestFleet, version: &'static str) -> Result<Vec<TranscriptResult>> {
    let cluster = format!("with-{}", version.replace('.', "-"));
    fleet.roadstead(&["cluster", "create", &cluster, "--org", "acme"])?;
    let kubeconfig =
        fleet.roadstead(&["cluster", "kubeconfig", "--certificate", &cluster, "--org", "acme"])?;
    let user = ShellUser::new(&fleet.data().join("people"), version, &kubeconfig)?;
    let mut results = vec![user.run_transcript(&KUBECTL_WITHOUT_A_NODE, version)?];
    let pool = ["nodepool", "create", "workers", "--cluster", &cluster, "--size", "1", "--org", "acme"];
    fleet.roadstead(&pool)?;
    results.push(user.run_transcript(&KUBECTL_WITH_A_NODE, version)?);
    for (helm, _) in HELMS.iter().filter(|(_, kubectl)| *kubectl == version) {
        if user.use_program("helm", helm)? {
            results.push(user.run_transcript(&HELM, helm)?);
        }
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

    /// Adds this version of a program to `PATH`. Returns false if it is not installed.
    fn use_program(&self, program: &str, version: &str) -> Result<bool> {
        let Some(installed) = find_program(&format!("{program}-{version}")) else { return Ok(false) };
        std::os::unix::fs::symlink(installed, self.home.join("programs").join(program))?;
        Ok(true)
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

/// Returns a program that was installed for the tests, or prints a notice if it is missing.
fn find_program(program: &str) -> Option<PathBuf> {
    tool("kubectl", program).inspect_err(|error| eprintln!("SKIPPED: no {program}: {error}")).ok()
}

fn check_results(results: Vec<TranscriptResult>) -> Result<()> {
    if std::env::var_os("ROADSTEAD_GOLDEN").is_some_and(|value| value == "write") {
        for result in &results {
            let mut transcript = result.script.read()?;
            transcript.record(result.version, &result.outputs);
            std::fs::write(result.script.path(), transcript.to_string())?;
        }
        return Ok(());
    }
    let mut report = String::new();
    for result in &results {
        for difference in result.script.read()?.differences(result.version, &result.outputs) {
            report += &format!("{} {}: {difference}\n", result.script.program, result.version);
        }
    }
    ensure!(report.is_empty(), "{report}");
    Ok(())
}

/// Every subcommand of the newest kubectl must appear in a transcript.
#[test]
fn transcripts_cover_every_kubectl_subcommand() -> Result<()> {
    let Some(kubectl) = KUBECTLS.last().and_then(|version| find_program(&format!("kubectl-{version}")))
    else {
        return Ok(());
    };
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
