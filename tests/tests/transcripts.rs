//! kubectl and helm against the real binary, word for word, in the versions that tenants have: what is said and what
//! comes back is in `tests/transcripts`.
//!
//! Each kubectl gets a cluster of its own, all at once, and a machine when it comes to what needs one. A version that
//! is not on this machine is skipped, and that is said.
//!
//! - `ROADSTEAD_GOLDEN=write` takes the answers for right.
//! - `ROADSTEAD_KUBECTL=1.36` plays one version alone.
//! - `ROADSTEAD_KUBECONFIG=FILE` plays what needs no node against another cluster, an empty one of upstream's say, and
//!   shows what is different there.
//!
//! Needs root and what `cargo xtask packages` installs.
//!
//! Not here: bytes that no shell prints, and more of them than a pipe holds (`streams`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use dev_testkit::{Fleet, Options, Stage, Transcript, is_root, tool};

/// Debian 12's, with SPDY and OpenAPI v2 in protobuf; one in between; and the server's own.
const KUBECTLS: &[&str] = &["1.20", "1.32", "1.36"];

/// Each is played in the cluster of the kubectl that its time had.
const HELMS: &[(&str, &str)] = &[("3", "1.32"), ("4", "1.36")];

const HELM_VERSIONS: &[&str] = &["3", "4"];

#[test]
fn kubectl_and_helm_hear_what_they_always_heard() -> Result<()> {
    let chosen = std::env::var("ROADSTEAD_KUBECTL").ok();
    let is_chosen = |version: &&&str| chosen.as_deref().is_none_or(|chosen| chosen == **version);
    let kubectls: Vec<&str> = KUBECTLS
        .iter()
        .filter(is_chosen)
        .copied()
        .filter(|version| find(&format!("kubectl-{version}")).is_some())
        .collect();
    if let Some(kubeconfig) = std::env::var_os("ROADSTEAD_KUBECONFIG") {
        let kubeconfig = std::fs::read_to_string(kubeconfig)?;
        let homes =
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("transcripts-{}", std::process::id()));
        let play = |version| Person::new(&homes, version, &kubeconfig)?.says(&KUBECTL_ALONE, version);
        return judge(kubectls.into_iter().map(play).collect::<Result<_>>()?);
    }
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let words = vec!["--local-machines-for=acme".to_owned()];
    let fleet = Fleet::start(Options { demo: false, words, ..Options::default() })?;
    fleet.roadstead(&["org", "create", "acme"])?;
    let played = std::thread::scope(|scope| {
        let started: Vec<_> =
            kubectls.into_iter().map(|version| scope.spawn(|| session(&fleet, version))).collect();
        let ended = started.into_iter().map(|one| one.join().map_err(|_| anyhow!("a session panicked"))?);
        ended.collect::<Result<Vec<_>>>()
    });
    played.and_then(|played| judge(played.into_iter().flatten().collect())).with_context(|| fleet.logs())
}

/// A program, the file with what is said to it, and the versions that the file tells apart.
struct Script {
    program: &'static str,
    file: &'static str,
    versions: &'static [&'static str],
}

const KUBECTL_ALONE: Script = Script { program: "kubectl", file: "kubectl.txt", versions: KUBECTLS };
const KUBECTL_WITH_A_NODE: Script =
    Script { program: "kubectl", file: "kubectl-node.txt", versions: KUBECTLS };
const HELM: Script = Script { program: "helm", file: "helm.txt", versions: HELM_VERSIONS };

impl Script {
    fn path(&self) -> PathBuf {
        folder().join(self.file)
    }

    fn read(&self) -> Result<Transcript> {
        let path = self.path();
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        Ok(Transcript::parse(&text, self.versions))
    }
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("transcripts")
}

/// What one version answered.
struct Played {
    script: &'static Script,
    version: &'static str,
    answers: Vec<String>,
}

/// A cluster from its beginning, with one kubectl.
fn session(fleet: &Fleet, version: &'static str) -> Result<Vec<Played>> {
    let cluster = format!("with-{}", version.replace('.', "-"));
    fleet.roadstead(&["cluster", "create", &cluster, "--org", "acme"])?;
    let kubeconfig = fleet.roadstead(&["cluster", "kubeconfig", &cluster, "--org", "acme"])?;
    let person = Person::new(&fleet.data().join("people"), version, &kubeconfig)?;
    let mut played = vec![person.says(&KUBECTL_ALONE, version)?];
    let pool = ["nodepool", "create", "workers", "--cluster", &cluster, "--size", "1", "--org", "acme"];
    fleet.roadstead(&pool)?;
    played.push(person.says(&KUBECTL_WITH_A_NODE, version)?);
    for (helm, _) in HELMS.iter().filter(|(_, kubectl)| *kubectl == version) {
        if person.takes("helm", helm)? {
            played.push(person.says(&HELM, helm)?);
        }
    }
    Ok(played)
}

/// Somebody at a shell, with a kubectl and a home of their own.
struct Person {
    home: PathBuf,
}

impl Person {
    fn new(homes: &Path, kubectl: &str, kubeconfig: &str) -> Result<Person> {
        let person = Person { home: homes.join(kubectl) };
        std::fs::create_dir_all(person.home.join("programs"))?;
        std::fs::write(person.home.join("kubeconfig"), kubeconfig)?;
        person.takes("kubectl", kubectl)?;
        Ok(person)
    }

    /// Puts this version of a program on the path, if it is on this machine.
    fn takes(&self, program: &str, version: &str) -> Result<bool> {
        let Some(found) = find(&format!("{program}-{version}")) else { return Ok(false) };
        std::os::unix::fs::symlink(found, self.home.join("programs").join(program))?;
        Ok(true)
    }

    fn says(&self, script: &'static Script, version: &'static str) -> Result<Played> {
        let home = self.home.display().to_string();
        let path = std::env::var("PATH").unwrap_or_default();
        let env = vec![
            ("HOME", home.clone()),
            ("KUBECONFIG", format!("{home}/kubeconfig")),
            ("PATH", format!("{home}/programs:{path}")),
        ];
        let stage = Stage::new(folder(), env, &[(home, "HOME")])?;
        let answers = stage.play(&script.read()?).with_context(|| format!("{} {version}", script.program))?;
        Ok(Played { script, version, answers })
    }
}

/// A program that was installed for the tests; says so when it is missing.
fn find(program: &str) -> Option<PathBuf> {
    tool("kubectl", program).inspect_err(|error| eprintln!("SKIPPED: no {program}: {error}")).ok()
}

fn judge(played: Vec<Played>) -> Result<()> {
    if std::env::var_os("ROADSTEAD_GOLDEN").is_some_and(|value| value == "write") {
        for one in &played {
            let mut transcript = one.script.read()?;
            transcript.record(one.version, &one.answers);
            std::fs::write(one.script.path(), transcript.to_string())?;
        }
        return Ok(());
    }
    let mut all = String::new();
    for one in &played {
        for difference in one.script.read()?.differences(one.version, &one.answers) {
            all += &format!("{} {}: {difference}\n", one.script.program, one.version);
        }
    }
    ensure!(all.is_empty(), "{all}");
    Ok(())
}

/// No verb of the newest kubectl is without a line in a transcript.
#[test]
fn every_verb_is_tried() -> Result<()> {
    let Some(kubectl) = KUBECTLS.last().and_then(|version| find(&format!("kubectl-{version}"))) else {
        return Ok(());
    };
    let scripts = [KUBECTL_ALONE.read()?, KUBECTL_WITH_A_NODE.read()?];
    let said: Vec<String> =
        scripts.iter().flat_map(Transcript::commands).map(|command| format!("{command} ")).collect();
    let mut verbs = BTreeSet::new();
    collect_verbs(&kubectl, &[], &mut verbs)?;
    ensure!(verbs.len() > 90, "failed to parse `kubectl --help`: {verbs:?}");
    let is_tried = |verb: &String| said.iter().any(|said| said.contains(&format!("kubectl {verb} ")));
    let untried: Vec<&String> = verbs.iter().filter(|verb| !is_tried(verb)).collect();
    ensure!(untried.is_empty(), "no transcript runs {untried:?}");
    Ok(())
}

/// What `kubectl --help` lists, and what each of these lists in turn.
fn collect_verbs(kubectl: &Path, above: &[&str], verbs: &mut BTreeSet<String>) -> Result<()> {
    let help = Command::new(kubectl).args(above).arg("--help").output()?;
    let help = String::from_utf8(help.stdout)?;
    let mut is_list = false;
    for line in help.lines() {
        if !line.starts_with(' ') {
            is_list = line.contains("Commands");
            continue;
        }
        let Some(verb) = line.split_whitespace().next().filter(|_| is_list) else { continue };
        let path = [above, &[verb]].concat();
        verbs.insert(path.join(" "));
        collect_verbs(kubectl, &path, verbs)?;
    }
    Ok(())
}
