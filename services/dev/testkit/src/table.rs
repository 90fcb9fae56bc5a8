//! Prints benchmark results as Markdown tables.

use std::time::Duration;

pub struct ResultRow {
    pub label: String,
    pub value: String,
}

impl ResultRow {
    pub fn new(label: impl Into<String>, value: impl Into<String>) -> ResultRow {
        ResultRow { label: label.into(), value: value.into() }
    }
}

pub fn print(rows: &[ResultRow]) {
    let cells = rows.iter().map(|row| [row.label.clone(), row.value.clone()]);
    print_cells(["measurement", "result"], &cells.collect::<Vec<_>>());
}

/// Prints a table with the first column left-aligned and the values right-aligned.
pub fn print_cells<const N: usize>(header: [&str; N], rows: &[[String; N]]) {
    let header = header.map(str::to_owned);
    let width = |column: usize| {
        rows.iter().chain([&header]).map(|row| row[column].chars().count()).max().unwrap_or_default()
    };
    let line = |row: &[String; N]| {
        let cells = row.iter().enumerate().map(|(column, cell)| match column {
            0 => format!(" {cell:<width$} ", width = width(column)),
            _ if column == N - 1 => format!(" {cell} "),
            _ => format!(" {cell:>width$} ", width = width(column)),
        });
        println!("|{}|", cells.collect::<Vec<_>>().join("|"));
    };
    line(&header);
    println!("|{}", "---|".repeat(N));
    rows.iter().for_each(line);
}

/// Formats a time with three or four digits.
pub fn format_time(time: Duration) -> String {
    let micros = time.as_secs_f64() * 1e6;
    if micros < 100.0 {
        format!("{micros:.1} µs")
    } else if micros < 10_000.0 {
        format!("{micros:.0} µs")
    } else {
        format!("{:.1} ms", micros / 1000.0)
    }
}

/// Sorts `samples`, and returns the one below which `share` of them lie. `None` if there are no samples.
pub fn quantile(samples: &mut [Duration], share: f64) -> Option<Duration> {
    samples.sort_unstable();
    samples.get((samples.len() as f64 * share) as usize).copied()
}
