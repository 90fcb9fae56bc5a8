//! Tests that every `roadstead` command in the documentation parses.
//!
//! A command in a code block must be complete. One in a sentence may leave out arguments, but its subcommands and options
//! must exist. Not here: running the commands, which the end-to-end tests do.

use std::fs;
use std::path::{Path, PathBuf};

use clap::CommandFactory;
use clap::error::ErrorKind;
use fleet_model::safeguards::FindingRemedy;
use fleet_model::stops::Stop;

use crate::cli::Cli;

/// The text after which a shell starts another command.
const COMMAND_STARTS: [&str; 6] = ["$ ", "sudo ", "| ", "&& ", "; ", "$("];

/// Returns the `roadstead` commands in the fenced code blocks of `markdown`.
fn commands_in_blocks(markdown: &str) -> Vec<Vec<String>> {
    // In Terraform's language, a line that starts with `roadstead` names the provider.
    let blocks = markdown.split("```").skip(1).step_by(2).filter(|block| !block.starts_with("terraform"));
    let script = blocks.collect::<String>().replace("\\\n", " ");

    let mut commands = Vec::new();
    for line in script.lines() {
        for (index, _) in line.match_indices("roadstead ") {
            let before = &line[..index];
            let only_sets_variables = before.split_whitespace().all(|word| word.contains('='))
                && (before.is_empty() || before.ends_with(' '));
            if only_sets_variables || COMMAND_STARTS.iter().any(|start| before.ends_with(start)) {
                commands.push(arguments(&line[index..]));
            }
        }
    }
    commands
}

/// Returns the `roadstead` commands that the sentences of `markdown` quote.
fn commands_in_sentences(markdown: &str) -> Vec<Vec<String>> {
    let sentences = markdown.split("```").step_by(2);
    let quotes = sentences.flat_map(|text| text.split('`').skip(1).step_by(2));
    let commands = quotes.map(|quote| quote.trim_start_matches("sudo "));
    commands.filter(|command| command.starts_with("roadstead ")).map(arguments).collect()
}

/// Splits a command line at spaces outside quotes. A comment, a redirection or the next command ends it.
fn arguments(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quote = None;
    let mut depth = 0;
    for character in line.chars() {
        let word = words.last_mut().expect("there is a word");
        match (quote, character) {
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None, ')' | ';') if depth == 0 => break,
            (None, '#' | '>' | '|' | '&') if depth == 0 && word.is_empty() => break,
            (None, ' ' | '\n') if depth == 0 => words.push(String::new()),
            _ => {
                depth += i32::from(character == '(') - i32::from(character == ')');
                word.push(character);
            }
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

fn error_of(cli: &mut clap::Command, command: &[String]) -> Option<clap::Error> {
    // clap also returns `--help` as an error, but one that it prints to standard output.
    let mut parse =
        |words: Vec<&str>| cli.try_get_matches_from_mut(words).err().filter(clap::Error::use_stderr);
    // A shell variable may stand for a number, such as a revision or the end of a name.
    let with_number =
        |word: &String| word.split_once('$').map_or(word.clone(), |(start, _)| format!("{start}1"));
    let with_numbers: Vec<String> = command.iter().map(with_number).collect();
    parse(command.iter().map(String::as_str).collect())
        .and_then(|_| parse(with_numbers.iter().map(String::as_str).collect()))
}

/// Returns the written pages below `directory`. The CLI's reference is generated, and has tests of its own.
fn pages(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type().unwrap().is_dir() {
            if !name.starts_with('.') && !["target", "node_modules"].contains(&name.as_str()) {
                found.extend(pages(&path));
            }
        } else if name.ends_with(".md") && !path.ends_with("reference/cli.md") {
            found.push(path);
        }
    }
    found
}

#[test]
fn commands_in_the_documentation_parse() {
    // `main` adds the version, which includes the commit.
    let mut cli = Cli::command().version("test");
    let mut count = 0;
    let mut failures = Vec::new();
    for page in pages(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")) {
        let text = fs::read_to_string(&page).unwrap();
        let complete = commands_in_blocks(&text).into_iter().map(|command| (command, true));
        let quoted = commands_in_sentences(&text).into_iter().map(|command| (command, false));

        for (command, is_complete) in complete.chain(quoted) {
            count += 1;
            let is_fault = |error: &clap::Error| {
                is_complete
                    || matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand)
            };
            if let Some(error) = error_of(&mut cli, &command).filter(is_fault) {
                failures.push(format!("{}: {}\n{error}", page.display(), command.join(" ")));
            }
        }
    }
    assert!(count > 400, "the search found only {count} commands");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn each_stop_has_a_command_that_parses_and_is_on_one_short_page() {
    let page = include_str!("../../../../docs/operations/stops.md");
    let words = page.split_whitespace().count();
    assert!(words <= 1500, "the page has {words} words");

    let values = [
        ("CELL", "cell-1"),
        ("CLUSTER", "shop"),
        ("DISK", "88b1"),
        ("FILE", "manager.yaml"),
        ("MEMBER", "cell-1"),
        ("ORG", "acme"),
        ("ROLE", "cell"),
    ];
    for stop in Stop::ALL {
        let line = FindingRemedy::new(stop, &values).command.unwrap();
        assert_eq!(line, line.to_lowercase(), "an argument has no value");
        Cli::command()
            .try_get_matches_from(line.split(' '))
            .unwrap_or_else(|error| panic!("{line}: {error}"));

        let remedy = stop.remedy().unwrap();
        let name: Vec<&str> =
            remedy.command.split(' ').take_while(|word| word.starts_with(char::is_lowercase)).collect();
        let name = format!("`{}`", name.join(" "));
        let alert = format!("`Roadstead{}`", remedy.alert);
        assert!(
            page.lines().any(|row| row.contains(&alert) && row.contains(&name)),
            "no row has {alert} and {name}"
        );
    }
}

#[test]
fn finds_commands_in_code_blocks() {
    for (script, expected) in [
        ("kubectl b", ""),
        ("sudo roadstead c \"d e\" > f", "roadstead,c,d e"),
        ("$ roadstead g  # h", "roadstead,g"),
        ("A=1 roadstead a \\\n  --b 'c \"d\"'", "roadstead,a,--b,c \"d\""),
        ("id=$(roadstead a | jq .id)", "roadstead,a"),
        ("cat a | roadstead b $(date +%F) && roadstead c", "roadstead,b,$(date +%F);roadstead,c"),
        ("pg_restore --dbname roadstead a.dump", ""),
        ("file=/usr/bin/roadstead a", ""),
    ] {
        let commands = commands_in_blocks(&format!("roadstead a\n```sh\n{script}\n```\n"));
        let commands: Vec<String> = commands.iter().map(|words| words.join(",")).collect();
        assert_eq!(commands.join(";"), expected, "{script}");
    }
    assert!(commands_in_blocks("```terraform\nroadstead = {}\n```").is_empty());
}

#[test]
fn finds_commands_in_sentences() {
    let text = "Run `roadstead a --b`, not `roadstead` or `c`.\n```\n`roadstead d`\n```";
    assert_eq!(commands_in_sentences(text), [["roadstead", "a", "--b"]]);
}
