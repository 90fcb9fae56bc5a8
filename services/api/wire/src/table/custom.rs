//! Printer columns of custom resources (`additionalPrinterColumns`).
//!
//! Each column has a JSON path in the simple form that CRDs allow: fields, `[0]`, `[*]`, `['a.b']` and
//! filters that compare one field, such as `[?(@.type=="Ready")]`. The cell shows the first match.

use api_machinery::Object;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::duration::since;
use super::row::parse_time;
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
    Filter { path: Vec<PathStep>, equal: bool, expected: Value },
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
            let steps =
                parse_path(&path).ok_or_else(|| format!("unrecognized column definition {path:?}"))?;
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
            let matched = first_match(&body, path, &mut budget);
            let cell = matched.map_or(Value::Null, |value| format_cell(&column.typ, value, now));
            let length = cell.as_str().map_or(0, str::len);
            let remaining_budget = budget.checked_sub(length);
            budget = remaining_budget.unwrap_or(budget);
            cells.push(if remaining_budget.is_some() { cell } else { Value::Null });
        }
        cells
    }
}

/// The work allowed for one row in addition to twice the object's size, counted in values visited and bytes
/// of text. Columns that show distinct parts of an object stay below this. The limit stops many columns from
/// each showing the whole object.
const ROW_WORK_ALLOWANCE: usize = 16 * 1024;

fn format_cell(typ: &str, value: &Value, now: Timestamp) -> Value {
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
        "date" => match value.as_str().map(parse_time) {
            Some(Some(then)) => since(then, now).into(),
            Some(None) => "<invalid>".into(),
            None => Value::Null,
        },
        _ => Value::Null,
    }
}

/// Returns the first match of `path`. Stops without a result after visiting `budget` values.
fn first_match<'v>(value: &'v Value, path: &[PathStep], budget: &mut usize) -> Option<&'v Value> {
    *budget = budget.checked_sub(1)?;
    let Some((step, rest)) = path.split_first() else {
        return (!value.is_null()).then_some(value);
    };
    match step {
        PathStep::Field(name) => first_match(value.get(name)?, rest, budget),
        PathStep::Index(index) => {
            let items = value.as_array()?;
            let index = if *index < 0 { items.len() as i64 + index } else { *index };
            first_match(items.get(usize::try_from(index).ok()?)?, rest, budget)
        }
        PathStep::Wildcard => match value {
            Value::Array(items) => items.iter().find_map(|item| first_match(item, rest, budget)),
            Value::Object(members) => members.values().find_map(|member| first_match(member, rest, budget)),
            _ => None,
        },
        PathStep::Filter { path, equal, expected: to } => value.as_array()?.iter().find_map(|item| {
            let actual = first_match(item, path, budget)?;
            if (actual == to) == *equal { first_match(item, rest, budget) } else { None }
        }),
    }
}

/// Maximum length of a JSON path. Real paths are much shorter. This also limits the nesting of filters.
const MAX_PATH_BYTES: usize = 1024;

/// Parses a path such as `.spec.x[0]['a.b'][?(@.type=="Ready")].status`. Returns `None` for unsupported
/// syntax.
fn parse_path(path: &str) -> Option<Vec<PathStep>> {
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
            steps.push(parse_bracket_step(&bracket[..end])?);
            rest = &bracket[end + 1..];
        } else {
            let (name, after) = parse_field_name(rest.strip_prefix('.')?);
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
fn parse_field_name(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((pos, c)) = chars.next() {
        match c {
            '.' | '[' => return (name, &text[pos..]),
            '\\' => name.extend(chars.next().map(|(_, escaped)| escaped)),
            c => name.push(c),
        }
    }
    (name, "")
}

/// Returns the position of the `]` that closes the current bracket, skipping quoted text and nested brackets.
fn find_closing_bracket(text: &str) -> Option<usize> {
    let (mut depth, mut quote) = (0usize, None);
    for (pos, c) in text.char_indices() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(c),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(pos),
            (None, ']') => depth -= 1,
            (None, _) => {}
        }
    }
    None
}

fn parse_bracket_step(text: &str) -> Option<PathStep> {
    let text = text.trim();
    if text == "*" {
        return Some(PathStep::Wildcard);
    }
    if let Some(name) = strip_quotes(text) {
        return Some(PathStep::Field(name.to_owned()));
    }
    if let Some(filter) = text.strip_prefix("?(").and_then(|text| text.strip_suffix(')')) {
        let (operator_pos, equal) = match (filter.find("=="), filter.find("!=")) {
            (Some(operator_pos), None) => (operator_pos, true),
            (None, Some(operator_pos)) => (operator_pos, false),
            (Some(equal), Some(unequal)) => (equal.min(unequal), equal < unequal),
            (None, None) => return None,
        };
        let path = parse_path(filter[..operator_pos].trim().strip_prefix('@')?)?;
        let expected = filter[operator_pos + 2..].trim();
        let expected = match strip_quotes(expected) {
            Some(text) => text.into(),
            None => serde_json::from_str(expected).ok()?,
        };
        return Some(PathStep::Filter { path, equal, expected });
    }
    text.parse().ok().map(PathStep::Index)
}

fn strip_quotes(text: &str) -> Option<&str> {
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
        let whole_object_column = json!({"name": "C", "type": "string", "jsonPath": "."});
        let repeated =
            CustomColumns::parse(&vec![whole_object_column; 1000]).expect("columns").cells(&object, now);
        let total_bytes: usize = repeated.iter().filter_map(Value::as_str).map(str::len).sum();
        assert!(repeated[1].is_string() && repeated[1000].is_null() && total_bytes < 20_000, "{total_bytes}");

        let age = CustomColumns::parse(&[]).expect("the age");
        assert_eq!(age.cells(&object, now), [json!("x"), json!("60m")]);
        assert_eq!((age.columns().len(), &*age.columns()[1].name), (2, "Age"));
    }

    #[test]
    fn invalid_paths_are_rejected() {
        let deep = format!(".a{}", "[?(@".repeat(10_000));
        for path in ["spec", ".spec[", ".spec..x", ".a[?(@.b)]", ".a[?(x==1)]", ".a[b]", "", &deep] {
            assert_eq!(parse_path(path), None, "{path}");
        }
    }
}
