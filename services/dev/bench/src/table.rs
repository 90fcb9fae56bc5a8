//! The tables.

pub struct Row {
    pub what: String,
    pub figure: String,
    pub aim: String,
}

impl Row {
    pub fn new(what: impl Into<String>, figure: impl Into<String>, aim: impl Into<String>) -> Row {
        Row { what: what.into(), figure: figure.into(), aim: aim.into() }
    }
}

/// One thing measured of ours and of another, and how many times better ours is.
pub struct Pair {
    what: String,
    unit: &'static str,
    figures: [f64; 2],
    better: f64,
    aim: &'static str,
}

impl Pair {
    /// Of what more is better.
    pub fn more(what: impl Into<String>, unit: &'static str, figures: [f64; 2], aim: &'static str) -> Pair {
        Pair { what: what.into(), unit, figures, better: figures[0] / figures[1], aim }
    }
    /// Of what less is better.
    pub fn less(what: impl Into<String>, unit: &'static str, figures: [f64; 2], aim: &'static str) -> Pair {
        Pair { what: what.into(), unit, figures, better: figures[1] / figures[0], aim }
    }

    fn cells(&self) -> [String; 5] {
        let figure = |value: f64| {
            let digits = if value < 100.0 { 1 } else { 0 };
            format!("{value:.digits$} {}", self.unit).trim_end().to_owned()
        };
        let [ours, other] = self.figures.map(figure);
        [self.what.clone(), ours, other, format!("{:.1}", self.better), self.aim.to_owned()]
    }
}

pub fn print(rows: &[Row]) {
    let cells = rows.iter().map(|row| [row.what.clone(), row.figure.clone(), row.aim.clone()]);
    print_cells(["measurement", "result", "target"], &cells.collect::<Vec<_>>());
}

pub fn print_pairs(pairs: &[Pair]) {
    let cells: Vec<_> = pairs.iter().map(Pair::cells).collect();
    print_cells(["measurement", "Roadstead", "other server", "times better", "target"], &cells);
}

/// What is measured on the left, figures under one another's ends.
fn print_cells<const N: usize>(header: [&str; N], rows: &[[String; N]]) {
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
