//! Tests that every `roadstead` command in the code blocks of the README and the guides parses.
//!
//! Not here: running the commands, which the end-to-end tests do.

use std::fs;
use std::path::Path;

use clap::Parser;

use crate::cli::Cli;

/// Returns the `roadstead` commands in the fenced code blocks of `markdown`, as lists of arguments.
fn commands(markdown: &str) -> Vec<Vec<&str>> {
    markdown
        .split("```")
        .skip(1)
        .step_by(2)
        // In Terraform's language, a line that starts with `roadstead` names the provider.
        .filter(|block| !block.starts_with("terraform"))
        .flat_map(str::lines)
        .map(|line| line.trim_start().trim_start_matches("$ ").trim_start_matches("sudo "))
        .filter(|line| line.starts_with("roadstead "))
        .map(arguments)
        .collect()
}

/// Splits a command line at spaces outside quotes. A comment, a redirection or a pipe ends it.
fn arguments(line: &str) -> Vec<&str> {
    // The first quote character decides. The other kind may appear inside it.
    let quote = line.chars().find(|character| ['"', '\''].contains(character)).unwrap_or('"');
    line.split(quote)
        .enumerate()
        .flat_map(|(index, part)| if index % 2 == 1 { vec![part] } else { part.split_whitespace().collect() })
        .take_while(|argument| !["#", ">", "|"].contains(argument))
        .collect()
}

#[test]
fn commands_in_the_guides_parse() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let pages = [root.clone(), root.join("docs"), root.join("docs/guides"), root.join("docs/operations")]
        .into_iter()
        .flat_map(|dir| fs::read_dir(dir).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let mut count = 0;
    let mut failures = Vec::new();
    for page in pages {
        for command in commands(&fs::read_to_string(&page).unwrap()) {
            count += 1;
            // clap also returns `--help` as an error, but one that it prints to standard output.
            let error_of = |words: &[&str]| Cli::try_parse_from(words).err().filter(clap::Error::use_stderr);
            // A shell variable may stand for a number, such as a revision.
            let with_numbers: Vec<&str> =
                command.iter().map(|word| if word.starts_with('$') { "1" } else { word }).collect();
            if let Some(error) = error_of(&command).and(error_of(&with_numbers)) {
                failures.push(format!("{}: {}\n{error}", page.display(), command.join(" ")));
            }
        }
    }
    assert!(count > 0, "the search found no commands");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn finds_commands_only_in_code_blocks() {
    let text = "roadstead a\n```sh\nkubectl b\nsudo roadstead c \"d e\" > f\nroadstead g  # h\n```\n```terraform\nroadstead = {}\n```";
    assert_eq!(commands(text), [vec!["roadstead", "c", "d e"], vec!["roadstead", "g"]]);
}
