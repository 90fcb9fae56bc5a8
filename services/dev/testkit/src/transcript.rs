//! Transcripts: what people say to a program in a shell, and what comes back, word for word.
//!
//! A line that begins with `$ ` is said to bash; what follows is expected, standard output before standard error. A
//! line that begins with `# ` is a comment. Where versions of the program differ, their answers stand one after
//! another, each under a line that names its versions:
//!
//! ```text
//! $ kubectl create token made | tr -dc .
//! [1.20]
//! Error: unknown flag
//! [1.32 1.36]
//! ..
//! ```
//!
//! [`Stage::play`] says it all, [`Transcript::record`] writes down what came back. What differs from run to run is
//! masked (`MASKS`).
//!
//! Not here: which programs, and against which cluster.

use std::fmt::{self, Display, Formatter};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use regex::Regex;

/// For one command on a busy machine. One that waits for ever ends with 124, which no line expects.
const PATIENCE_SECONDS: &str = "180";

/// What differs from run to run, and what stands for it, in this order.
const MASKS: &[(&str, &str)] = &[
    // Colours.
    (r"\x1b\[[0-9;]*m", ""),
    (r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "UID"),
    // 2026-12-01T09:00:00.123456Z; 2026-12-01 09:00:00 +0000 UTC; Tue, 01 Dec 2026 09:00:00 +0000; Tue Dec  1 09:00:00 2026
    (r"\b\d{4}-\d\d-\d\d[T ][\d:]{8}(\.\d+)?(Z| \+0000 UTC)?", "TIME"),
    (r"\b[A-Z][a-z]{2}, \d\d [A-Z][a-z]{2} \d{4} [\d:]{8} \+0000", "TIME"),
    (r"\b[A-Z][a-z]{2} [A-Z][a-z]{2} [ \d]\d [\d:]{8} \d{4}", "TIME"),
    // Images of this machine, containers, keys.
    (r"\b[0-9a-f]{64}\b", "DIGEST"),
    (r"(kubectl-edit-)\w+", "${1}RANDOM"),
    // klog's time and process.
    (r"^([IWE])\d{4} [\d:.]+ +\d+ ", "$1 "),
    (r#"(resourceVersion"?: ")\d+"#, "${1}NUMBER"),
    (r"(Resource Version: +)\d+", "${1}NUMBER"),
    (r"\b127\.0\.0\.1:\d+", "IP:PORT"),
    (r"\b\d{1,3}(\.\d{1,3}){3}\b", "IP"),
    // Ages of what this run made, 5s, 2m10s, 5s (x2 over 1m), and of what is from long ago: 354d, 2y3d.
    (r"(^|[\s(])(\d{1,3}s|\dm(\d{1,2}s)?|(\d+y)?\d+d)\b", "${1}AGE"),
    (r"AGE \(x\d+ over AGE\)", "AGE"),
    // The end of names that were generated.
    (r"-[bcdfghjklmnpqrstvwxz2456789]{5}\b", "-RANDOM"),
    // Columns are two blanks apart, however wide they are this time.
    (r"(\S)(?: {2,}| *\t+ *)", "$1  "),
];

/// What is said at some times and not at others, and means nothing. kubectl before 1.33 says this when the empty
/// message with which every stream begins comes before it listens.
const IDLE_WORDS: &[&str] = &[
    "Unknown stream id 1, discarding message",
    // `kubectl wait` has what it waited for, and is surprised by its own hanging up.
    r#"from the watch stream: context canceled\") has prevented the request from succeeding""#,
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transcript {
    versions: Vec<String>,
    entries: Vec<Entry>,
}

/// A command or a comment, as it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    said: String,
    /// One for each version.
    answers: Vec<String>,
}

impl Transcript {
    /// `versions` are all that the program is tried in, the oldest first.
    pub fn parse(text: &str, versions: &[&str]) -> Transcript {
        let mut entries: Vec<Entry> = Vec::new();
        // Whose answer the next lines are.
        let mut whose = vec![true; versions.len()];
        for line in text.lines() {
            match entries.last_mut() {
                Some(entry) if entry.said.starts_with("$ ") && !is_said(line) => {
                    if let Some(named) = named(line, versions) {
                        whose = named;
                        continue;
                    }
                    for (answer, _) in entry.answers.iter_mut().zip(&whose).filter(|(_, is_its)| **is_its) {
                        *answer += line;
                        answer.push('\n');
                    }
                }
                _ => {
                    let answers = vec![String::new(); versions.len()];
                    entries.push(Entry { said: line.to_owned(), answers });
                    whose.fill(true);
                }
            }
        }
        Transcript { versions: versions.iter().map(|version| (*version).to_owned()).collect(), entries }
    }

    /// What is said, in order.
    pub fn commands(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().filter_map(|entry| entry.said.strip_prefix("$ "))
    }

    /// The commands that this version answered otherwise, each with both answers.
    pub fn differences(&self, version: &str, found: &[String]) -> Vec<String> {
        let Some(at) = self.versions.iter().position(|one| one == version) else { return Vec::new() };
        let commands = self.entries.iter().filter(|entry| entry.said.starts_with("$ "));
        commands
            .zip(found)
            .filter(|(entry, found)| entry.answers[at] != **found)
            .map(|(entry, found)| format!("{}\nexpected:\n{}actual:\n{found}", entry.said, entry.answers[at]))
            .collect()
    }

    /// Takes this version's answers for right.
    pub fn record(&mut self, version: &str, found: &[String]) {
        let Some(at) = self.versions.iter().position(|one| one == version) else { return };
        let commands = self.entries.iter_mut().filter(|entry| entry.said.starts_with("$ "));
        for (entry, found) in commands.zip(found) {
            entry.answers[at].clone_from(found);
        }
    }
}

impl Display for Transcript {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        for entry in &self.entries {
            writeln!(out, "{}", entry.said)?;
            let mut different: Vec<&String> = Vec::new();
            for answer in &entry.answers {
                if !different.contains(&answer) {
                    different.push(answer);
                }
            }
            for answer in &different {
                if different.len() > 1 {
                    let pairs = self.versions.iter().zip(&entry.answers);
                    let whose: Vec<&str> =
                        pairs.filter(|(_, one)| one == answer).map(|(version, _)| version.as_str()).collect();
                    writeln!(out, "[{}]", whose.join(" "))?;
                }
                write!(out, "{answer}")?;
            }
        }
        Ok(())
    }
}

/// Begins an entry of its own.
fn is_said(line: &str) -> bool {
    line.starts_with("$ ") || line.starts_with("# ")
}

/// The versions that a line like `[1.20 1.32]` names.
fn named(line: &str, versions: &[&str]) -> Option<Vec<bool>> {
    let names: Vec<&str> = line.strip_prefix('[')?.strip_suffix(']')?.split(' ').collect();
    let is_one = |name: &&str| versions.contains(name);
    names.iter().all(is_one).then(|| versions.iter().map(|version| names.contains(version)).collect())
}

/// Where a transcript is played, and with what.
#[derive(Debug, Clone)]
pub struct Stage {
    folder: PathBuf,
    env: Vec<(&'static str, String)>,
    masks: Vec<(Regex, String)>,
}

impl Stage {
    /// Relative names in commands are below `folder`; `functions.sh` in there is read before each of them. `own` are
    /// texts that only this run has, such as the names of folders, and what stands for them.
    pub fn new(folder: PathBuf, env: Vec<(&'static str, String)>, own: &[(String, &str)]) -> Result<Stage> {
        let own = own.iter().map(|(text, mask)| (regex::escape(text), *mask));
        let all = own.chain(MASKS.iter().map(|(pattern, mask)| ((*pattern).to_owned(), *mask)));
        let masks = all.map(|(pattern, mask)| Ok((Regex::new(&pattern)?, mask.to_owned())));
        Ok(Stage { folder, env, masks: masks.collect::<Result<_>>()? })
    }

    /// The answers to all commands, in order.
    pub fn play(&self, transcript: &Transcript) -> Result<Vec<String>> {
        transcript.commands().map(|command| self.say(command).with_context(|| command.to_owned())).collect()
    }

    fn say(&self, command: &str) -> Result<String> {
        let output = Command::new("timeout")
            .args([PATIENCE_SECONDS, "bash", "-o", "pipefail", "-c"])
            .arg(format!(". ./functions.sh\n{command}"))
            .current_dir(&self.folder)
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .env("TZ", "UTC")
            .env("LC_ALL", "C.UTF-8")
            .stdin(std::process::Stdio::null())
            .output()?;
        let mut answer = String::new();
        for part in [&output.stdout, &output.stderr] {
            let text = String::from_utf8_lossy(part);
            // What follows this in the last words of a program of Go are addresses.
            let lines = text.lines().take_while(|line| !line.starts_with("goroutine "));
            for line in lines.filter(|line| !IDLE_WORDS.iter().any(|words| line.ends_with(words))) {
                let line = self.mask(line);
                // One that would be taken for a command or a comment stands a little in.
                answer += if is_said(&line) { " " } else { "" };
                answer += &line;
                answer.push('\n');
            }
        }
        match output.status.code() {
            Some(0) => {}
            Some(code) => answer += &format!("[exit {code}]\n"),
            None => answer += "[killed]\n",
        }
        Ok(answer)
    }

    fn mask(&self, line: &str) -> String {
        let mut line = line.trim_end().to_owned();
        for (pattern, mask) in &self.masks {
            line = pattern.replace_all(&line, mask).into_owned();
        }
        line.trim_end().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = "\
# A comment.
$ first
same

[exit 1]
$ second
[a c]
one
[b]
other
# Another.
$ third
";

    fn script() -> Transcript {
        Transcript::parse(SCRIPT, &["a", "b", "c"])
    }

    fn answers(of: [&str; 3]) -> Vec<String> {
        of.map(str::to_owned).to_vec()
    }

    #[test]
    fn a_transcript_is_read_as_it_is_written() {
        assert_eq!(script().to_string(), SCRIPT);
        assert_eq!(script().commands().collect::<Vec<_>>(), ["first", "second", "third"]);
    }

    #[test]
    fn each_version_has_answers_of_its_own() {
        let of_b = answers(["same\n\n[exit 1]\n", "other\n", ""]);
        assert_eq!(script().differences("b", &of_b), [""; 0]);
        assert_eq!(script().differences("a", &of_b), ["$ second\nexpected:\none\nactual:\nother\n"]);
        let mut script = script();
        script.record("a", &of_b);
        assert!(script.to_string().contains("$ second\n[a b]\nother\n[c]\none\n"), "{script}");
        script.record("c", &of_b);
        assert!(script.to_string().contains("$ second\nother\n#"), "{script}");
    }

    #[test]
    fn what_differs_from_run_to_run_is_masked() -> Result<()> {
        let own = [("/tmp/x.1".to_owned(), "FOLDER")];
        let stage = Stage::new(PathBuf::new(), Vec::new(), &own)?;
        for (line, wanted) in [
            (
                "made   ClusterIP   10.0.0.7   <none>   80/TCP   12s",
                "made  ClusterIP  IP  <none>  80/TCP  AGE",
            ),
            ("once-x7k2p   0/1   Pending   0   1m2s", "once-RANDOM  0/1  Pending  0  AGE"),
            ("4s (x2 over 1m)   default-scheduler", "AGE  default-scheduler"),
            ("    a:   1  ", "    a:  1"),
            ("at 2026-12-01T09:00:00Z", "at TIME"),
            ("Created on:  2026-12-01 09:00:00 +0000 UTC", "Created on:  TIME"),
            ("Start Time:\tTue, 01 Dec 2026 09:00:00 +0000", "Start Time:  TIME"),
            ("  resourceVersion: \"172\"", "  resourceVersion: \"NUMBER\""),
            ("uid: 0c8a5a39-5f3c-4e55-a5e9-0f7f6a3f0a11", "uid: UID"),
            ("at \u{1b}[0;33mhttps://127.0.0.1:6443\u{1b}[0m", "at https://IP:PORT"),
            ("DEPLOYED: Tue Dec  1 09:00:00 2026", "DEPLOYED: TIME"),
            ("W1201 09:00:00.548230  18181 loader.go:223] no file", "W loader.go:223] no file"),
            ("kube-public   Active", "kube-public  Active"),
            ("configmap/plain patched", "configmap/plain patched"),
            ("cpu  100m  days", "cpu  100m  days"),
            ("in /tmp/x.1/y", "in FOLDER/y"),
        ] {
            assert_eq!(stage.mask(line), wanted, "{line:?}");
        }
        Ok(())
    }
}
