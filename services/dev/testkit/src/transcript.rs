//! Transcript tests: shell commands with their exact expected output.
//!
//! A line that starts with `$ ` is run by bash. The lines after it are the expected output, with standard
//! output before standard error. A line that starts with `# ` is a comment. If versions of the program print
//! different output, each variant follows a line that lists its versions:
//!
//! ```text
//! $ kubectl create token made | tr -dc .
//! [1.20]
//! Error: unknown flag
//! [1.32 1.36]
//! ..
//! ```
//!
//! [`TranscriptRunner::run`] runs all commands, and [`Transcript::record`] stores their output as the new
//! expectation. Values that differ between runs are masked (`MASKS`).
//!
//! Not here: the choice of programs and of the cluster.

use std::fmt::{self, Display, Formatter};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use regex::Regex;

/// Time limit for one command on a busy machine. A command that hangs exits with status 124, which no
/// transcript expects.
const TIMEOUT_SECONDS: &str = "180";

/// Patterns for values that differ between runs, with their replacements. They are applied in this order.
const MASKS: &[(&str, &str)] = &[
    // Colors.
    (r"\x1b\[[0-9;]*m", ""),
    (r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "UID"),
    // 2026-12-01T09:00:00.123456Z; 2026-12-01 09:00:00 +0000 UTC; Tue, 01 Dec 2026 09:00:00 +0000; Tue Dec  1 09:00:00 2026
    (r"\b\d{4}-\d\d-\d\d[T ][\d:]{8}(\.\d+)?(Z| \+0000 UTC)?", "TIME"),
    (r"\b[A-Z][a-z]{2}, \d\d [A-Z][a-z]{2} \d{4} [\d:]{8} \+0000", "TIME"),
    (r"\b[A-Z][a-z]{2} [A-Z][a-z]{2} [ \d]?\d [\d:]{8} \d{4}", "TIME"),
    // Image digests, container IDs and keys.
    (r"\b[0-9a-f]{64}\b", "DIGEST"),
    (r"(kubectl-edit-)\w+", "${1}RANDOM"),
    // The time and PID in klog's prefix.
    (r"^([IWE])\d{4} [\d:.]+ +\d+ ", "$1 "),
    (r#"(resourceVersion"?: ")\d+"#, "${1}NUMBER"),
    (r"(Resource Version: +)\d+", "${1}NUMBER"),
    (r"\b127(\.\d{1,3}){3}:\d+", "IP:PORT"),
    (r"\b\d{1,3}(\.\d{1,3}){3}\b", "IP"),
    // Ages of new objects (5s, 2m10s, 5s (x2 over 1m)) and of old ones (354d, 2y3d).
    (r"(^|[\s(])(\d{1,3}s|\dm(\d{1,2}s)?|(\d+y)?\d+d)\b", "${1}AGE"),
    (r"AGE \(x\d+ over AGE\)", "AGE"),
    // Suffixes of generated names.
    (r"-[bcdfghjklmnpqrstvwxz2456789]{5}\b", "-RANDOM"),
    // Normalize column gaps to two spaces, because column widths vary.
    (r"(\S)(?: {2,}| *\t+ *)", "$1  "),
];

/// Endings of harmless lines that appear only in some runs. kubectl before 1.33 prints the first one if the
/// empty message that starts every stream arrives before it listens.
const IGNORED_LINE_ENDINGS: &[&str] = &[
    "Unknown stream id 1, discarding message",
    // `kubectl wait` reports the cancellation of its own watch after the condition is met.
    r#"from the watch stream: context canceled\") has prevented the request from succeeding""#,
];

/// A parsed transcript file: commands and comments, with the expected output for each version of the program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transcript {
    versions: Vec<String>,
    entries: Vec<TranscriptEntry>,
}

/// One command or comment line.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TranscriptEntry {
    line: String,
    /// The expected output for each version.
    outputs: Vec<String>,
}

impl Transcript {
    /// Parses a transcript. `versions` lists all tested versions of the program, oldest first.
    pub fn parse(text: &str, versions: &[&str]) -> Transcript {
        let mut entries: Vec<TranscriptEntry> = Vec::new();
        // The versions to which the following output lines apply.
        let mut selected = vec![true; versions.len()];

        for line in text.lines() {
            match entries.last_mut() {
                Some(entry) if entry.line.starts_with("$ ") && !starts_entry(line) => {
                    if let Some(flags) = parse_version_line(line, versions) {
                        selected = flags;
                        continue;
                    }
                    for (output, _) in
                        entry.outputs.iter_mut().zip(&selected).filter(|(_, is_selected)| **is_selected)
                    {
                        *output += line;
                        output.push('\n');
                    }
                }
                _ => {
                    let outputs = vec![String::new(); versions.len()];
                    entries.push(TranscriptEntry { line: line.to_owned(), outputs });
                    selected.fill(true);
                }
            }
        }

        Transcript { versions: versions.iter().map(|version| (*version).to_owned()).collect(), entries }
    }

    /// Returns the commands in order.
    pub fn commands(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().filter_map(|entry| entry.line.strip_prefix("$ "))
    }

    /// Stores `actual` as the expected output for `version`.
    pub fn record(&mut self, version: &str, actual: &[String]) {
        let Some(index) = self.versions.iter().position(|candidate| candidate == version) else { return };
        let commands = self.entries.iter_mut().filter(|entry| entry.line.starts_with("$ "));
        for (entry, actual) in commands.zip(actual) {
            entry.outputs[index].clone_from(actual);
        }
    }
}

impl Display for Transcript {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        for entry in &self.entries {
            writeln!(out, "{}", entry.line)?;
            let mut distinct: Vec<&String> = Vec::new();
            for output in &entry.outputs {
                if !distinct.contains(&output) {
                    distinct.push(output);
                }
            }
            for output in &distinct {
                if distinct.len() > 1 {
                    let pairs = self.versions.iter().zip(&entry.outputs);
                    let selected: Vec<&str> = pairs
                        .filter(|(_, candidate)| candidate == output)
                        .map(|(version, _)| version.as_str())
                        .collect();
                    writeln!(out, "[{}]", selected.join(" "))?;
                }
                write!(out, "{output}")?;
            }
        }
        Ok(())
    }
}

/// Returns true if the line starts a new entry.
fn starts_entry(line: &str) -> bool {
    line.starts_with("$ ") || line.starts_with("# ")
}

/// Parses a line such as `[1.20 1.32]` into one flag per version. Returns `None` for other lines.
fn parse_version_line(line: &str, versions: &[&str]) -> Option<Vec<bool>> {
    let names: Vec<&str> = line.strip_prefix('[')?.strip_suffix(']')?.split(' ').collect();
    let is_version = |name: &&str| versions.contains(name);
    names.iter().all(is_version).then(|| versions.iter().map(|version| names.contains(version)).collect())
}

/// Runs transcripts in a given directory and environment, and masks their output.
#[derive(Debug, Clone)]
pub struct TranscriptRunner {
    dir: PathBuf,
    env: Vec<(&'static str, String)>,
    masks: Vec<(Regex, String)>,
}

impl TranscriptRunner {
    /// Creates a runner. Commands run in `dir`, and `functions.sh` in that directory is sourced before each
    /// one. `extra_masks` holds strings that are specific to this run, such as directory names, with their
    /// replacements.
    pub fn new(
        dir: PathBuf,
        env: Vec<(&'static str, String)>,
        extra_masks: &[(String, &str)],
    ) -> Result<TranscriptRunner> {
        let extra_masks = extra_masks.iter().map(|(text, mask)| (regex::escape(text), *mask));
        let patterns = extra_masks.chain(MASKS.iter().map(|(pattern, mask)| ((*pattern).to_owned(), *mask)));
        let masks = patterns.map(|(pattern, mask)| Ok((Regex::new(&pattern)?, mask.to_owned())));
        Ok(TranscriptRunner { dir, env, masks: masks.collect::<Result<_>>()? })
    }

    /// Runs all commands in order and returns their masked output.
    pub fn run(&self, transcript: &Transcript) -> Result<Vec<String>> {
        transcript
            .commands()
            .map(|command| self.run_command(command).with_context(|| command.to_owned()))
            .collect()
    }

    fn run_command(&self, command: &str) -> Result<String> {
        let output = Command::new("timeout")
            .args([TIMEOUT_SECONDS, "bash", "-o", "pipefail", "-c"])
            .arg(format!(". ./functions.sh\n{command}"))
            .current_dir(&self.dir)
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .env("TZ", "UTC")
            .env("LC_ALL", "C.UTF-8")
            .stdin(std::process::Stdio::null())
            .output()?;

        let mut masked = String::new();
        for part in [&output.stdout, &output.stderr] {
            let text = String::from_utf8_lossy(part);
            // The rest of a Go panic is a stack trace with addresses.
            let lines = text.lines().take_while(|line| !line.starts_with("goroutine "));
            for line in lines.filter(|line| !IGNORED_LINE_ENDINGS.iter().any(|ending| line.ends_with(ending)))
            {
                let line = self.mask(line);
                // Indent output that would otherwise be parsed as a command or a comment.
                masked += if starts_entry(&line) { " " } else { "" };
                masked += &line;
                masked.push('\n');
            }
        }

        match output.status.code() {
            Some(0) => {}
            Some(code) => masked += &format!("[exit {code}]\n"),
            None => masked += "[killed]\n",
        }
        Ok(masked)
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

    fn outputs(texts: [&str; 3]) -> Vec<String> {
        texts.map(str::to_owned).to_vec()
    }

    #[test]
    fn parsing_and_printing_round_trip() {
        assert_eq!(script().to_string(), SCRIPT);
        assert_eq!(script().commands().collect::<Vec<_>>(), ["first", "second", "third"]);
    }

    #[test]
    fn each_version_has_its_own_output() {
        let outputs_b = outputs(["same\n\n[exit 1]\n", "other\n", ""]);
        let mut script = script();
        script.record("b", &outputs_b);
        assert_eq!(script.to_string(), SCRIPT);
        script.record("a", &outputs_b);
        assert!(script.to_string().contains("$ second\n[a b]\nother\n[c]\none\n"), "{script}");
        script.record("c", &outputs_b);
        assert!(script.to_string().contains("$ second\nother\n#"), "{script}");
    }

    #[test]
    fn masks_values_that_differ_between_runs() -> Result<()> {
        let extra_masks = [("/tmp/x.1".to_owned(), "DIR")];
        let runner = TranscriptRunner::new(PathBuf::new(), Vec::new(), &extra_masks)?;

        for (line, expected) in [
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
            ("in /tmp/x.1/y", "in DIR/y"),
        ] {
            assert_eq!(runner.mask(line), expected, "{line:?}");
        }
        Ok(())
    }
}
