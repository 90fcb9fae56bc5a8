//! Tests that log calls print errors through `base_error::chain`, because `Display` alone omits the causes.
//!
//! The check reads source text, so it recognizes an error only by its usual variable names.

use std::path::{Path, PathBuf};

const LOG_MACROS: [&str; 5] = ["trace!(", "debug!(", "info!(", "warn!(", "error!("];
const ERROR_NAMES: [&str; 5] = ["error", "err", "cause", "source", "status"];

/// Returns the line numbers of the log calls in `source` that print an error without its causes.
fn bare_error_lines(source: &str) -> Vec<usize> {
    let calls = LOG_MACROS.iter().flat_map(|name| source.match_indices(name));
    calls
        .filter(|(start, name)| prints_bare_error(arguments(&source[start + name.len()..])))
        .map(|(start, _)| source[..start].matches('\n').count() + 1)
        .collect()
}

/// Returns the text before the parenthesis that closes a call. `rest` begins after the opening one.
fn arguments(rest: &str) -> &str {
    let mut depth = 0;
    let mut in_string = false;
    let mut bytes = rest.bytes().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b'(' => depth += 1,
            b')' if depth == 0 => return &rest[..index],
            b')' => depth -= 1,
            _ => {}
        }
    }
    rest
}

fn prints_bare_error(arguments: &str) -> bool {
    let is_bare = |name: &&str| {
        arguments.split(',').any(|field| field.trim_end().ends_with(&format!("%{name}")))
            || arguments.contains(&format!("{{{name}}}"))
    };
    arguments.contains(" as &dyn ") || ERROR_NAMES.iter().any(is_bare)
}

fn collect_rust_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        if entry.file_type().unwrap().is_dir() {
            if !path.ends_with("target") && !path.ends_with("node_modules") {
                collect_rust_files(&path, files);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

#[test]
fn log_calls_print_the_chain_of_causes() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    let mut files = Vec::new();
    for dir in ["services", "terraform", "tests"] {
        collect_rust_files(&root.join(dir), &mut files);
    }
    let mut violations = Vec::new();
    // This file contains the forbidden forms as test input.
    for path in files.iter().filter(|path| !path.ends_with(file!())) {
        let lines = bare_error_lines(&std::fs::read_to_string(path).unwrap());
        violations.extend(lines.iter().map(|line| format!("{}:{line}", path.display())));
    }
    assert!(violations.is_empty(), "log `error = %base_error::chain(&error)` at:\n{}", violations.join("\n"));
}

#[test]
fn recognizes_bare_errors() {
    for (source, expected) in [
        (r#"warn!(%error, "failed")"#, vec![1]),
        ("\ntracing::debug!(\n    path = %path.display(),\n    error = %cause,\n    \"failed\"\n)", vec![2]),
        (r#"error!("failed :) \" {error}")"#, vec![1]),
        (r#"info!(error = &error as &dyn Error, "failed")"#, vec![1]),
        (r#"warn!(error = %base_error::chain(&error), "failed")"#, vec![]),
        (r#"warn!(code = %status.code, "failed ("); format!("{error}")"#, vec![]),
    ] {
        assert_eq!(bare_error_lines(source), expected, "{source}");
    }
}
