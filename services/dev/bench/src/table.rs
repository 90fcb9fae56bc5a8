//! Prints benchmark results as Markdown tables.

pub struct ResultRow {
    pub label: String,
    pub value: String,
    pub target: String,
}

impl ResultRow {
    pub fn new(label: impl Into<String>, value: impl Into<String>, target: impl Into<String>) -> ResultRow {
        ResultRow { label: label.into(), value: value.into(), target: target.into() }
    }
}

pub fn print(rows: &[ResultRow]) {
    let cells = rows.iter().map(|row| [row.label.clone(), row.value.clone(), row.target.clone()]);
    print_cells(["measurement", "result", "target"], &cells.collect::<Vec<_>>());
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
