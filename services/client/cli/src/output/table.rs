//! Lays out tables, and fits them to a terminal.
//!
//! A pipe gets the whole table, so that `grep` finds everything.

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::sanitize;

/// Spaces between two columns, and between those of a table that is too wide with the former.
const GAP: usize = 3;
const NARROW_GAP: usize = 2;

/// A value that is cut to fewer characters is no longer recognizable.
const MIN_COLUMN_WIDTH: usize = 10;

/// A table's text. The first row has the headers.
#[derive(Debug, Clone)]
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new(names: &[&str], rows: Vec<Vec<String>>) -> Table {
        let header = names.iter().map(ToString::to_string).collect();
        let body = rows.into_iter().map(|row| row.iter().map(|cell| sanitize(cell)).collect());
        Table { rows: std::iter::once(header).chain(body).collect() }
    }

    pub(super) fn fits(&self, width: usize) -> bool {
        total_width(&self.widths(), GAP) <= width
    }

    /// Returns the whole table.
    pub(super) fn format(&self) -> String {
        self.format_with(&self.widths(), GAP)
    }

    /// Returns each row as a paragraph with one line for each column.
    pub(super) fn format_as_fields(&self) -> String {
        let paragraph = |row: &Vec<String>| {
            let names = self.rows[0].iter().map(String::as_str);
            format_fields(&names.zip(row.iter().cloned()).collect::<Vec<_>>())
        };
        self.rows[1..].iter().map(paragraph).collect::<Vec<_>>().join("\n")
    }

    /// Returns the table for a terminal with `width` columns, and whether it is complete.
    ///
    /// The `optional` columns are dropped in their order, and then the widest columns are shortened. The first column,
    /// IDs and URLs are never shortened, because people copy them. If that is not enough, each row becomes a paragraph.
    pub(super) fn fit(self, width: usize, optional: &[&str]) -> (String, bool) {
        if self.fits(width) {
            return (self.format(), true);
        }
        let is_too_wide = |widths: &[usize]| total_width(widths, NARROW_GAP) > width;

        let mut narrow = self.clone();
        for name in optional {
            let column = narrow.rows[0].iter().position(|header| header == name);
            if let Some(column) = column.filter(|_| is_too_wide(&narrow.widths())) {
                for row in &mut narrow.rows {
                    row.remove(column);
                }
            }
        }

        let headers = &narrow.rows[0];
        let mut widths = narrow.widths();
        while is_too_wide(&widths) {
            let can_shrink = |column: &usize| {
                !matches!(headers[*column].as_str(), "ID" | "URL")
                    && widths[*column] > MIN_COLUMN_WIDTH.max(headers[*column].len())
            };
            match (1..widths.len()).filter(can_shrink).max_by_key(|column| widths[*column]) {
                Some(widest) => widths[widest] -= 1,
                None => return (self.format_as_fields(), true),
            }
        }

        let is_complete = widths == self.widths() || self.rows.len() == 1;
        (narrow.format_with(&widths, NARROW_GAP), is_complete)
    }

    fn widths(&self) -> Vec<usize> {
        let width = |column: usize| self.rows.iter().map(|row| row[column].width()).max();
        (0..self.rows[0].len()).filter_map(width).collect()
    }

    fn format_with(&self, widths: &[usize], gap: usize) -> String {
        let mut text = String::new();
        for row in &self.rows {
            let cells: Vec<String> =
                row.iter().zip(widths).map(|(cell, width)| pad(&shorten(cell, *width), *width)).collect();
            text += cells.join(&" ".repeat(gap)).trim_end();
            text.push('\n');
        }
        text
    }
}

fn total_width(widths: &[usize], gap: usize) -> usize {
    widths.iter().sum::<usize>() + gap * widths.len().saturating_sub(1)
}

/// Unlike a width in a format string, this counts a terminal's columns, and works for more than 65,535 of them.
fn pad(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width.saturating_sub(text.width())))
}

/// Cuts the end of a sentence, but the middle of a name, because names often differ only in their end.
fn shorten(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let tail_width = if text.contains(' ') { 0 } else { width / 2 };
    let head = take_columns(text.chars(), width - tail_width - 1);
    let tail: String = take_columns(text.chars().rev(), tail_width).chars().rev().collect();
    // A combining character must not outlast the one that it belongs to.
    format!("{head}…{}", tail.trim_start_matches(|character: char| character.width() == Some(0)))
}

/// Returns the first characters that fit into `width` columns.
fn take_columns(characters: impl Iterator<Item = char>, width: usize) -> String {
    let mut used = 0;
    let fits = |character: &char| {
        used += character.width().unwrap_or_default();
        used <= width
    };
    characters.take_while(fits).collect()
}

/// Returns one line for each label, with the values aligned.
pub(super) fn format_fields(fields: &[(&str, String)]) -> String {
    let width = fields.iter().map(|(label, _)| label.width() + 1).max().unwrap_or_default();
    let mut text = String::new();
    for (label, value) in fields {
        text += format!("{}  {}", pad(&format!("{label}:"), width), sanitize(value)).trim_end();
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(names: &[&str], rows: &[&[&str]]) -> Table {
        Table::new(names, rows.iter().map(|row| row.iter().map(ToString::to_string).collect()).collect())
    }

    #[test]
    fn aligns_columns_and_escapes_control_characters() {
        let table = table(&["NAME", "B"], &[&["a", "x\u{1b}[2J"], &["longer", ""]]);
        assert_eq!(table.format(), "NAME     B\na        x?[2J\nlonger\n");
    }

    #[test]
    fn wide_and_combining_characters_are_measured_in_columns() {
        let table = table(&["NAME", "B"], &[&["東京都", "x"], &["cafe\u{301}", "y"]]);
        assert_eq!(table.format(), "NAME     B\n東京都   x\ncafe\u{301}     y\n");

        let accented = |count: usize| "e\u{301}".repeat(count);
        for (text, expected) in [
            ("東京都の本番環境".to_owned(), "東京…環境".to_owned()),
            ("東京都の 本番環境".to_owned(), "東京都の …".to_owned()),
            (accented(10), accented(10)),
            (accented(11), format!("{}…{}", accented(4), accented(5))),
        ] {
            assert_eq!(shorten(&text, 10), expected);
        }
    }

    #[test]
    fn a_url_is_never_shortened() {
        let url = "https://web--shop-k3x9ab.apps.example.net";
        let (text, _) = table(&["NAME", "URL"], &[&["web", url]]).fit(40, &[]);
        assert!(text.contains(url), "{text}");
    }

    #[test]
    fn columns_are_dropped_before_values_are_shortened() {
        let names = ["NAME", "ID", "ZONE", "AGE", "POD", "MESSAGE"];
        let row = ["shop", "0123456789ab", "west", "5m", "web-7d4b9c-x7k2p", "the disk is full"];

        for (width, expected, is_complete) in [
            (70, "shop   0123456789ab   west   5m    web-7d4b9c-x7k2p   the disk is full", true),
            (65, "shop  0123456789ab  west  5m   web-7d4b9c-x7k2p  the disk is full", true),
            (60, "shop  0123456789ab  west  web-7d4b9c-x7k2p  the disk is full", false),
            (54, "shop  0123456789ab  web-7d4b9c-x7k2p  the disk is full", false),
            (42, "shop  0123456789ab  web-…x7k2p  the disk …", false),
            (41, "MESSAGE:  the disk is full", true),
        ] {
            let (text, actual) = table(&names, &[&row]).fit(width, &["AGE", "ZONE"]);
            assert_eq!((text.lines().last(), actual), (Some(expected), is_complete), "{width}:\n{text}");
            assert!(text.lines().all(|line| line.chars().count() <= width), "{width}:\n{text}");
        }
    }
}
