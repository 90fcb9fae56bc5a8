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

/// One measurement of Roadstead and of another server, with the factor by which Roadstead is better.
pub struct ComparisonRow {
    label: String,
    unit: &'static str,
    values: [f64; 2],
    factor: f64,
    target: &'static str,
}

impl ComparisonRow {
    /// Creates a row for a metric where higher is better.
    pub fn higher_is_better(
        label: impl Into<String>,
        unit: &'static str,
        values: [f64; 2],
        target: &'static str,
    ) -> ComparisonRow {
        ComparisonRow { label: label.into(), unit, values, factor: values[0] / values[1], target }
    }
    /// Creates a row for a metric where lower is better.
    pub fn lower_is_better(
        label: impl Into<String>,
        unit: &'static str,
        values: [f64; 2],
        target: &'static str,
    ) -> ComparisonRow {
        ComparisonRow { label: label.into(), unit, values, factor: values[1] / values[0], target }
    }

    fn cells(&self) -> [String; 5] {
        let format_value = |value: f64| {
            let digits = if value < 100.0 { 1 } else { 0 };
            format!("{value:.digits$} {}", self.unit).trim_end().to_owned()
        };
        let [roadstead, other] = self.values.map(format_value);
        [self.label.clone(), roadstead, other, format!("{:.1}", self.factor), self.target.to_owned()]
    }
}

pub fn print(rows: &[ResultRow]) {
    let cells = rows.iter().map(|row| [row.label.clone(), row.value.clone(), row.target.clone()]);
    print_cells(["measurement", "result", "target"], &cells.collect::<Vec<_>>());
}

pub fn print_pairs(pairs: &[ComparisonRow]) {
    let cells: Vec<_> = pairs.iter().map(ComparisonRow::cells).collect();
    print_cells(["measurement", "Roadstead", "other server", "times better", "target"], &cells);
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
