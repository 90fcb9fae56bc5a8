//! Checks on the whole tree of commands that each one that destroys something takes `--yes`.

use clap::{Command, CommandFactory};
use client_cli::args::examples_of;

use super::Cli;
use super::reference::{commands, shell_words};

/// A command destroys something if its name has one of these words, or if it is in [`OTHERS`].
const DESTRUCTIVE_WORDS: &[&str] = &[
    "cancel",
    "clear",
    "delete",
    "destroy",
    "disable",
    "erase",
    "finalize",
    "finish",
    "import",
    "leave",
    "prune",
    "purge",
    "rebuild",
    "reject",
    "remove",
    "replace",
    "restore",
    "retire",
    "revoke",
    "uninstall",
    "undo",
];

const OTHERS: &[&str] = &[
    "cell recover",
    "cluster load",
    "cluster resume",
    "cluster rotation start",
    "cluster volume hand-over",
    "fleet choose-disk",
    "fleet cluster accept-state",
    "fleet cluster choose-replica",
    "fleet cluster dismiss-copy",
    "fleet migrate",
    "fleet move-backups",
    "fleet recover",
    "fleet recover-quorum",
    "history undelete",
];

fn is_destructive(name: &str, command: &Command) -> bool {
    let has_word = command.get_name().split('-').any(|word| DESTRUCTIVE_WORDS.contains(&word));
    (has_word && name != "cluster restore-points") || OTHERS.contains(&name)
}

#[test]
fn every_command_that_destroys_something_takes_yes() {
    let mut checked = Vec::new();
    for (name, command) in commands() {
        let name = name.trim_start_matches("roadstead ");
        if command.has_subcommands() || !is_destructive(name, &command) {
            continue;
        }

        let example = examples_of(&command).remove(0);
        for flag in ["--yes", "-y"] {
            let mut words = shell_words(&example);
            words.retain(|word| !["--dry-run", "--yes"].contains(word));
            words.push(flag);
            Cli::command().try_get_matches_from(&words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
        }
        checked.push(name.to_owned());
    }

    for name in OTHERS.iter().chain(&["member delete", "fleet finalize", "node leave"]) {
        assert!(checked.iter().any(|checked| checked == name), "`{name}` was not checked");
    }
}
