//! Tests that the source paths in the repository's Markdown files exist.
//!
//! Not here: links, which lychee checks in Markdown files and `cargo doc` in doc comments.

use std::process::Command;

use crate::command::output;

#[test]
fn source_paths_exist() {
    let root = crate::root().unwrap();
    // A path is in backticks. Patterns such as `services/<plane>` do not match.
    let mut search = Command::new("git");
    search.args([
        "grep",
        "--no-index",
        "--exclude-standard",
        "-oE",
        "`(services|docs)/[^`<*]*`",
        "--",
        "*.md",
    ]);
    let matches = output(search.current_dir(&root)).unwrap();

    let is_missing = |line: &&str| !root.join(line.split('`').nth(1).unwrap()).exists();
    let missing: Vec<&str> = matches.lines().filter(is_missing).collect();
    assert!(missing.is_empty(), "these paths do not exist:\n{}", missing.join("\n"));
}
