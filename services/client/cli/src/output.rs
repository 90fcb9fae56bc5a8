//! Prints tables for users, and the API's JSON or YAML for programs.
//!
//! All output uses [`print_line`], [`print_raw`] and [`print_stderr`], so that a closed pipe (`| head`) or a
//! full disk is an ordinary error instead of a panic. Results go to standard output. Progress, warnings and questions
//! go to standard error. Only [`print_raw`] passes control characters on, so no message can control the terminal.

mod table;

use std::io::{self, Write};

use anyhow::Result;
use fleet_model::safeguards::FindingRemedy;
use fleet_model::stops::Stop;
use jiff::Timestamp;
use serde::Serialize;
use unicode_width::UnicodeWidthStr;

use self::table::{Table, format_fields};
use crate::args::OutputFormat;

/// A failure to write to standard output.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    /// The reader closed the pipe, which is not a failure of the command.
    #[error("standard output was closed")]
    Closed,
    #[error("failed to write the output")]
    Io(#[source] io::Error),
}

/// Prints a line and flushes it.
pub fn print_line(line: &str) -> Result<(), OutputError> {
    print_raw(&format!("{}\n", sanitize_lines(line)))
}

/// Prints a document exactly as it is. Its writer must have escaped all control characters.
pub fn print_raw(text: &str) -> Result<(), OutputError> {
    write_to(&mut io::stdout().lock(), text)
}

/// Prints a line to standard error, ignoring write errors.
pub fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{}", sanitize_lines(line));
}

/// Prints to standard error what the command that ends `stop` keeps and loses.
pub fn print_stop_preview(stop: Stop) {
    print_stderr(&FindingRemedy::new(stop, &[]).preview().join("\n"));
}

fn write_to(out: &mut impl Write, text: &str) -> Result<(), OutputError> {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(OutputError::Closed),
        Err(error) => Err(OutputError::Io(error)),
    }
}

/// The column headers and row formatter of a table.
pub struct TableColumns<T> {
    pub names: &'static [&'static str],
    /// The columns that a narrow terminal does without, the least important first.
    pub optional: &'static [&'static str],
    pub row: fn(&T) -> Vec<String>,
}

/// Prints a single item. If its row does not fit the terminal, each column gets a line, so that nothing is lost.
pub fn print_one<T: Serialize>(output: OutputFormat, item: &T, columns: &TableColumns<T>) -> Result<()> {
    if !output.is_table() {
        return print_document(output, item);
    }
    let table = Table::new(columns.names, vec![(columns.row)(item)]);
    let fits = table_width(output).is_none_or(|width| table.fits(width));
    Ok(print_raw(&if fits { table.format() } else { table.format_as_fields() })?)
}

/// Prints a list.
pub fn print_list<T: Serialize>(output: OutputFormat, items: &[T], columns: &TableColumns<T>) -> Result<()> {
    print(output, &serde_json::json!({ "items": items }), items, columns)
}

/// Prints `items` as a table, or else `document`.
pub fn print<T>(
    output: OutputFormat,
    document: &impl Serialize,
    items: &[T],
    columns: &TableColumns<T>,
) -> Result<()> {
    if !output.is_table() {
        return print_document(output, document);
    }
    let table = Table::new(columns.names, items.iter().map(columns.row).collect());
    print_table(output, table, columns.optional)
}

fn print_table(output: OutputFormat, table: Table, optional: &[&str]) -> Result<()> {
    let Some(width) = table_width(output) else { return Ok(print_raw(&table.format())?) };
    let (text, is_complete) = table.fit(width, optional);
    print_raw(&text)?;
    if !is_complete {
        print_stderr("(Shortened to fit. `-o wide` shows everything.)");
    }
    Ok(())
}

/// Prints the result of a change: `sentence` for people, or else `document`.
pub fn print_result(output: OutputFormat, document: &impl Serialize, sentence: &str) -> Result<()> {
    if output.is_table() { print_text(sentence) } else { print_document(output, document) }
}

/// Prints lines of text that may contain untrusted values.
pub fn print_text(text: &str) -> Result<()> {
    Ok(text.lines().try_for_each(|line| print_line(&sanitize(line)))?)
}

/// Prints labels with their values, one on each line.
pub fn print_fields(fields: &[(&str, String)]) -> Result<()> {
    Ok(print_raw(&format_fields(fields))?)
}

/// Prints YAML if `output` asks for it, and otherwise JSON.
pub fn print_document(output: OutputFormat, document: &impl Serialize) -> Result<()> {
    if output == OutputFormat::Yaml {
        // Many programs read YAML 1.1, so a label such as `on` or `1_000` needs quotes.
        return Ok(print_raw(&api_wire::yaml::from_json(&serde_json::to_value(document)?))?);
    }
    Ok(print_line(&to_json(document)?)?)
}

/// Formats JSON, and also escapes the control characters that JSON allows in a string.
fn to_json(document: &impl Serialize) -> Result<String> {
    let mut json = String::new();
    for character in serde_json::to_string_pretty(document)?.chars() {
        match character {
            '\u{7f}'..='\u{9f}' => json += &format!("\\u{:04x}", u32::from(character)),
            other => json.push(other),
        }
    }
    Ok(json)
}

/// Returns the width that a table must fit, or `None` for `-o wide`, a pipe or a file.
fn table_width(output: OutputFormat) -> Option<usize> {
    let (width, _) = terminal_size::terminal_size_of(io::stdout())?;
    (output == OutputFormat::Table).then_some(width.0.into())
}

/// Breaks `text` at spaces into lines of at most `width` columns. A longer word gets a line of its own.
pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.width() + 1 + word.width() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Formats a duration with its two largest units, such as `45s`, `1h30m` or `6d23h`.
pub fn format_duration(seconds: u64) -> String {
    let parts =
        [(seconds / 86_400, 'd'), (seconds / 3600 % 24, 'h'), (seconds / 60 % 60, 'm'), (seconds % 60, 's')];
    let shown =
        parts.into_iter().skip_while(|(count, _)| *count == 0).take(2).filter(|(count, _)| *count > 0);
    let text = shown.map(|(count, unit)| format!("{count}{unit}")).collect::<Vec<_>>().concat();
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// Formats a size with a binary unit, such as `512 B` or `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, unit) = units.into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((0, "B"));
    let number = format!("{:.1}", bytes as f64 / (1_u64 << shift) as f64);
    format!("{} {unit}", number.trim_end_matches(".0"))
}

/// Formats a time with the time that remains until then, such as `2026-01-02T15:04:05Z (in 7d)`.
pub fn format_deadline(time: Timestamp) -> String {
    match u64::try_from(time.duration_since(Timestamp::now()).as_secs()) {
        // Round to minutes, so that a deadline that was set just now reads as it was given.
        Ok(seconds @ 60..) => format!("{time:.0} (in {})", format_duration((seconds + 30) / 60 * 60)),
        Ok(seconds) => format!("{time:.0} (in {seconds}s)"),
        Err(_) => format!("{time:.0}"),
    }
}

/// Formats an age like kubectl's AGE column, with one unit: `5s`, `3m`, `2h`, `9d`.
pub fn age(since: Timestamp) -> String {
    let seconds = Timestamp::now().duration_since(since).as_secs().max(0);
    match seconds {
        0..=119 => format!("{seconds}s"),
        120..=7199 => format!("{}m", seconds / 60),
        7200..=172_799 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Replaces control characters, so that untrusted text cannot control the terminal.
pub fn sanitize(text: &str) -> String {
    text.chars().map(|character| if character.is_control() { '?' } else { character }).collect()
}

/// Like [`sanitize`], but keeps line breaks and tabs.
fn sanitize_lines(text: &str) -> String {
    text.replace(|character: char| character.is_control() && !matches!(character, '\n' | '\t'), "?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_have_units() {
        for (seconds, expected) in [(0, "0s"), (45, "45s"), (5400, "1h30m"), (3601, "1h"), (604_799, "6d23h")]
        {
            assert_eq!(format_duration(seconds), expected);
        }
        for (bytes, expected) in [(0, "0 B"), (1023, "1023 B"), (10 << 20, "10 MiB"), (3 << 29, "1.5 GiB")] {
            assert_eq!(format_bytes(bytes), expected);
        }
    }

    #[test]
    fn no_output_controls_the_terminal() {
        let text = "a\u{1b}[2J\r\u{9b}0m\n\tb";
        assert_eq!(sanitize_lines(text), "a?[2J??0m\n\tb");

        let json = to_json(&text).unwrap();
        assert!(!json.contains(char::is_control), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
