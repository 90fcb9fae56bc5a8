//! Printer columns of custom resources (`additionalPrinterColumns`).
//!
//! Each column has a JSON path in the simple form that CRDs allow: fields, `[0]`, `[*]`, `['a.b']` and
//! filters that compare one field, such as `[?(@.type=="Ready")]`. The cell shows the first match.

use api_machinery::Object;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::duration::since;
use super::row::time_of;
use super::{NAME, TableColumn};

/// The parsed printer columns of one version of a custom resource.
#[derive(Debug, Clone)]
pub struct CustomColumns {
    columns: Vec<TableColumn>,
    paths: Vec<Vec<PathStep>>,
}

#[derive(Debug, Clone, PartialEq)]
enum PathStep {
    Field(String),
    Index(i64),
    Wildcard,
    Filter { path: Vec<PathStep>, equal: bool, to: Value },
}

impl CustomColumns {
    /// Parses `additionalPrinterColumns`. The name column always comes first. If `definitions` is empty, an
    /// age column is added.
    ///
    /// # Errors
    /// Returns a message that names the first JSON path that cannot be parsed.
    pub fn parse(definitions: &[Value]) -> Result<CustomColumns, String> {
        let age = [json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp",
            "description": "Time since the object was created."})];
        let definitions = if definitions.is_empty() { &age } else { definitions };
        let mut parsed = CustomColumns { columns: vec![NAME], paths: Vec::new() };
        for definition in definitions {
            let text_field = |key: &str| definition[key].as_str().unwrap_or_default().to_owned();
            let path = text_field("jsonPath");
            let steps = steps(&path).ok_or_else(|| format!("unrecognized column definition {path:?}"))?;
            let description = match text_field("description") {
                text if text.is_empty() => {
                    format!("Custom resource definition column (in JSONPath format): {path}")
                }
                text => text,
            };
            let priority = definition["priority"].as_i64().and_then(|it| i32::try_from(it).ok());
            parsed.columns.push(TableColumn {
                name: text_field("name").into(),
                typ: text_field("type").into(),
                format: text_field("format").into(),
                description: description.into(),
                priority: priority.unwrap_or_default(),
            });
            parsed.paths.push(steps);
        }
        Ok(parsed)
    }

    pub fn columns(&self) -> &[TableColumn] {
        &self.columns
    }

    /// Returns the cells of one row. A cell is null if its value is missing or does not have the column's
    /// type.
    pub fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        let body = object.to_document().map(|document| document.into_value()).unwrap_or_default();
        let mut cells = vec![json!(object.header.name)];
        let mut budget = ROW_WORK_ALLOWANCE + 2 * object.body().len();
        for (column, path) in self.columns.iter().skip(1).zip(&self.paths) {
            let found = find(&body, path, &mut budget);
            let cell = found.map_or(Value::Null, |value| cell(&column.typ, value, now));
            let length = cell.as_str().map_or(0, str::len);
            let fits = budget.checked_sub(length);
            budget = fits.unwrap_or(budget);
            cells.push(if fits.is_some() { cell } else { Value::Null });
        }
        cells
    }
}

/// The work allowed for one row in addition to twice the object's size, counted in values visited and bytes
/// of text. Columns that show distinct parts of an object stay below this. The limit stops many columns from
/// each showing the whole object.
const ROW_WORK_ALLOWANCE: usize = 16 * 1024;

fn cell(typ: &str, value: &Value, now: Timestamp) -> Value {
    match typ {
        "integer" => match value.as_i64() {
            Some(number) => number.into(),
            None => value.as_f64().map_or(Value::Null, |number| (number as i64).into()),
        },
        "number" => value.as_f64().map_or(Value::Null, Value::from),
        "boolean" => value.as_bool().map_or(Value::Null, Value::from),
        "string" => match value {
            Value::String(text) => text.as_str().into(),
            other => other.to_string().into(),
        },
        "date" => match value.as_str().map(time_of) {
            Some(Some(then)) => since(then, now).into(),
            Some(None) => "<invalid>".into(),
            None => Value::Null,
        },
        _ => Value::Null,
    }
}

/// Returns the first match of `path`. Stops without a result after visiting `budget` values.
fn find<'v>(value: &'v Value, path: &[PathStep], budget: &mut usize) -> Option<&'v Value> {
    *budget = budget.checked_sub(1)?;
    let Some((step, rest)) = path.split_first() else {
        return (!value.is_null()).then_some(value);
    };
    match step {
        PathStep::Field(name) => find(value.get(name)?, rest, budget),
        PathStep::Index(at) => {
            let items = value.as_array()?;
            let at = if *at < 0 { items.len() as i64 + at } else { *at };
            find(items.get(usize::try_from(at).ok()?)?, rest, budget)
        }
        PathStep::Wildcard => match value {
            Value::Array(items) => items.iter().find_map(|item| find(item, rest, budget)),
            Value::Object(members) => members.values().find_map(|member| find(member, rest, budget)),
            _ => None,
        },
        PathStep::Filter { path, equal, to } => value.as_array()?.iter().find_map(|item| {
            let found = find(item, path, budget)?;
            if (found == to) == *equal { find(item, rest, budget) } else { None }
        }),
    }
}

/// Maximum length of a JSON path. Real paths are much shorter. This also limits the nesting of filters.
const MAX_PATH_BYTES: usize = 1024;

/// Parses a path such as `.spec.x[0]['a.b'][?(@.type=="Ready")].status`. Returns `None` for unsupported
/// syntax.
fn steps(path: &str) -> Option<Vec<PathStep>> {
    if path.len() > MAX_PATH_BYTES {
        return None;
    }
    let mut rest = path.strip_prefix('$').unwrap_or(path);
    let mut steps = Vec::new();
    if rest == "." {
        return Some(steps);
    }
    if !rest.starts_with(['.', '[']) {
        return None;
    }
    while !rest.is_empty() {
        if let Some(bracket) = rest.strip_prefix('[') {
            let end = find_closing_bracket(bracket)?;
            steps.push(bracketed(&bracket[..end])?);
            rest = &bracket[end + 1..];
        } else {
            let (name, after) = field(rest.strip_prefix('.')?);
            rest = after;
            match name.as_str() {
                // `.[0]` is the same as `[0]`.
                "" if rest.starts_with('[') => {}
                "" => return None,
                "*" => steps.push(PathStep::Wildcard),
                _ => steps.push(PathStep::Field(name)),
            }
        }
    }
    Some(steps)
}

/// Parses a field name, in which a backslash escapes a dot. Returns the name and the remaining text.
fn field(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '.' | '[' => return (name, &text[at..]),
            '\\' => name.extend(chars.next().map(|(_, escaped)| escaped)),
            c => name.push(c),
        }
    }
    (name, "")
}

/// Returns the position of the `]` that closes the current bracket, skipping quoted text and nested brackets.
fn find_closing_bracket(text: &str) -> Option<usize> {
    let (mut depth, mut quote) = (0usize, None);
    for (at, c) in text.char_indices() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(c),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(at),
            (None, ']') => depth -= 1,
            (None, _) => {}
        }
    }
    None
}

fn bracketed(text: &str) -> Option<PathStep> {
    let text = text.trim();
    if text == "*" {
        return Some(PathStep::Wildcard);
    }
    if let Some(name) = quoted(text) {
        return Some(PathStep::Field(name.to_owned()));
    }
    if let Some(filter) = text.strip_prefix("?(").and_then(|text| text.strip_suffix(')')) {
        let (at, equal) = match (filter.find("=="), filter.find("!=")) {
            (Some(at), None) => (at, true),
            (None, Some(at)) => (at, false),
            (Some(equal), Some(unequal)) => (equal.min(unequal), equal < unequal),
            (None, None) => return None,
        };
        let path = steps(filter[..at].trim().strip_prefix('@')?)?;
        let to = filter[at + 2..].trim();
        let to = match quoted(to) {
            Some(text) => text.into(),
            None => serde_json::from_str(to).ok()?,
        };
        return Some(PathStep::Filter { path, equal, to });
    }
    text.parse().ok().map(PathStep::Index)
}

fn quoted(text: &str) -> Option<&str> {
    let inner = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inner('\'').or_else(|| inner('"'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::Document;

    #[test]
    fn json_paths_select_cell_values() {
        let object = json!({
            "metadata": {"name": "x", "creationTimestamp": "2026-11-30T11:00:00Z", "labels": {"a.b/c": "d"}},
            "spec": {"count": 3, "ratio": 0.5, "on": true, "list": [{"v": 1}, {"v": 2}], "empty": [], "map": {"k": "v"}},
            "status": {"at": "soon", "conditions": [
                {"type": "Synced", "status": "False"}, {"type": "Ready", "status": "True"}]},
        });
        let object = Document::from_value(object).and_then(|document| Object::from_document(&document).ok());
        let object = object.expect("an object");
        let now = "2026-11-30T12:00:00Z".parse().expect("a time");
        for (typ, path, expected) in [
            ("integer", ".spec.count", json!(3)),
            ("integer", ".spec.ratio", json!(0)),
            ("integer", ".spec.on", Value::Null),
            ("number", ".spec.count", json!(3.0)),
            ("boolean", ".spec.on", json!(true)),
            ("string", ".spec.count", json!("3")),
            ("string", ".spec.map", json!("{\"k\":\"v\"}")),
            ("string", ".metadata.labels['a.b/c']", json!("d")),
            ("string", ".metadata.labels.a\\.b/c", json!("d")),
            ("string", ".status.conditions[?(@.type==\"Ready\")].status", json!("True")),
            ("string", ".status.conditions[?(@.type!='Ready')].status", json!("False")),
            ("string", ".status.conditions[?(@.type=='Gone')].status", Value::Null),
            ("integer", ".spec.list[1].v", json!(2)),
            ("integer", ".spec.list[-1].v", json!(2)),
            ("integer", ".spec.list[7].v", Value::Null),
            ("integer", ".spec.list[*].v", json!(1)),
            ("integer", ".spec.empty[*].v", Value::Null),
            ("date", ".metadata.creationTimestamp", json!("60m")),
            ("date", ".status.at", json!("<invalid>")),
            ("string", ".spec.absent", Value::Null),
        ] {
            let columns = CustomColumns::parse(&[json!({"name": "C", "type": typ, "jsonPath": path})]);
            assert_eq!(columns.expect(path).cells(&object, now)[1], expected, "{typ} {path}");
        }
        let whole = json!({"name": "C", "type": "string", "jsonPath": "."});
        let repeated = CustomColumns::parse(&vec![whole; 1000]).expect("columns").cells(&object, now);
        let shown: usize = repeated.iter().filter_map(Value::as_str).map(str::len).sum();
        assert!(repeated[1].is_string() && repeated[1000].is_null() && shown < 20_000, "{shown}");

        let age = CustomColumns::parse(&[]).expect("the age");
        assert_eq!(age.cells(&object, now), [json!("x"), json!("60m")]);
        assert_eq!((age.columns().len(), &*age.columns()[1].name), (2, "Age"));
    }

    #[test]
    fn invalid_paths_are_rejected() {
        let deep = format!(".a{}", "[?(@".repeat(10_000));
        for path in ["spec", ".spec[", ".spec..x", ".a[?(@.b)]", ".a[?(x==1)]", ".a[b]", "", &deep] {
            assert_eq!(steps(path), None, "{path}");
        }
    }
}
