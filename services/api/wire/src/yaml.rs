//! YAML bodies.
//!
//! [`read`] takes YAML for what upstream's reader takes it: YAML 1.1, in which a bare `yes` is true, and keys that
//! come twice count once and are told. [`from_json`] is for answers.

mod read;
mod scalar;

use serde_json::Value;

#[derive(Debug, thiserror::Error)]
pub enum YamlError {
    #[error("yaml: {0}")]
    Yaml(String),
    /// It is YAML, but there is no JSON for it.
    #[error("{0}")]
    Json(String),
}

/// A body as it was read.
#[derive(Debug, Clone, PartialEq)]
pub struct Reading {
    pub value: Value,
    /// `line 3: key "a" already set in map`
    pub repeated: Vec<String>,
}

impl Reading {
    /// What strict decoding has against it.
    pub fn problem(&self) -> Option<String> {
        let problem = || format!("yaml: unmarshal errors:\n  {}", self.repeated.join("\n  "));
        (!self.repeated.is_empty()).then(problem)
    }
}

/// The first document of a body.
pub fn read(yaml: &[u8]) -> Result<Reading, YamlError> {
    let text = std::str::from_utf8(yaml).map_err(|cause| {
        let wrong = match (cause.error_len(), yaml.get(cause.valid_up_to())) {
            (None, _) => "incomplete UTF-8 octet sequence",
            (_, Some(0xc2..=0xf4)) => "invalid trailing UTF-8 octet",
            _ => "invalid leading UTF-8 octet",
        };
        YamlError::Yaml(wrong.to_owned())
    })?;
    read::read(text)
}

/// The YAML of a JSON value, keys in order.
///
/// Written here, since YAML 1.1 readers (Go's among them) take `y`, `on` or `1e3` for something else than
/// text, and libraries that know only YAML 1.2 leave those bare.
pub fn from_json(value: &Value) -> String {
    let mut out = String::new();
    match value {
        Value::Object(members) if !members.is_empty() => emit_members(&mut out, members, 0),
        Value::Array(items) if !items.is_empty() => emit_items(&mut out, items, 0),
        scalar => {
            emit_scalar(&mut out, scalar);
            out.push('\n');
        }
    }
    out
}

fn indent(out: &mut String, levels: usize) {
    out.extend(std::iter::repeat_n("  ", levels));
}

fn emit_members(out: &mut String, members: &serde_json::Map<String, Value>, level: usize) {
    for (index, (key, value)) in members.iter().enumerate() {
        // The first member of a list item stands behind its dash.
        if index > 0 || !out.ends_with("- ") {
            indent(out, level);
        }
        emit_text(out, key);
        out.push(':');
        match value {
            Value::Object(inner) if !inner.is_empty() => {
                out.push('\n');
                emit_members(out, inner, level + 1);
            }
            Value::Array(items) if !items.is_empty() => {
                out.push('\n');
                emit_items(out, items, level);
            }
            scalar => {
                out.push(' ');
                emit_scalar(out, scalar);
                out.push('\n');
            }
        }
    }
}

fn emit_items(out: &mut String, items: &[Value], level: usize) {
    for (index, item) in items.iter().enumerate() {
        if index > 0 || !out.ends_with("- ") {
            indent(out, level);
        }
        out.push_str("- ");
        match item {
            Value::Object(inner) if !inner.is_empty() => emit_members(out, inner, level + 1),
            Value::Array(inner) if !inner.is_empty() => emit_items(out, inner, level + 1),
            scalar => {
                emit_scalar(out, scalar);
                out.push('\n');
            }
        }
    }
}

/// Also the empty list and object, which have no block form.
fn emit_scalar(out: &mut String, value: &Value) {
    match value {
        Value::String(text) => emit_text(out, text),
        other => out.push_str(&other.to_string()),
    }
}

/// Bare where no reader could mistake it, else quoted as JSON quotes, which YAML understands.
fn emit_text(out: &mut String, text: &str) {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    let starts_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '/'));
    let mistaken = ["y", "n", "yes", "no", "on", "off", "true", "false", "null", "inf", "nan"];
    if starts_plain && text.chars().all(plain) && !mistaken.iter().any(|word| text.eq_ignore_ascii_case(word))
    {
        out.push_str(text);
    } else {
        for c in Value::from(text).to_string().chars() {
            // Line breaks to YAML and the byte order mark, which JSON leaves as they are.
            match c {
                '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' => {
                    out.push_str(&format!("\\u{:04x}", u32::from(c)));
                }
                other => out.push(other),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_becomes_the_json_it_means() {
        for (yaml, wanted) in [
            ("a: 1\nb: [x, 2, null, true, 1.5]\n", r#"{"a":1,"b":["x",2,null,true,1.5]}"#),
            ("a: |\n  two\n  lines\n", r#"{"a":"two\nlines\n"}"#),
            ("a: 'n'\nb: \"1\"\n", r#"{"a":"n","b":"1"}"#),
            ("a: {}\nb: []\nc:\n", r#"{"a":{},"b":[],"c":null}"#),
            (r#"{"a": {"b": "c"}}"#, r#"{"a":{"b":"c"}}"#),
            ("a: 1\na: 2\n", r#"{"a":2}"#),
            ("a: 1\n---\nb: 2\n", r#"{"a":1}"#),
            ("", "null"),
            // Words that are no text in YAML 1.1.
            ("[y, Yes, on, TRUE, n, No, off, False]", "[true,true,true,true,false,false,false,false]"),
            ("[yEs, oN, 'yes', \"on\", !!str yes]", r#"["yEs","oN","yes","on","yes"]"#),
            ("[~, Null, '', nULL]", r#"[null,null,"","nULL"]"#),
            // Whole numbers.
            ("[017, 0o17, 0x1F, 0b11, 08, -017, +1, 1_000]", "[15,15,31,3,8,-15,1,1000]"),
            ("[18446744073709551615, -9223372036854775808]", "[18446744073709551615,-9223372036854775808]"),
            // To the base of 60, dates and the like are text.
            ("[190:20:30, 2001-12-14, 1.2.3, 1e3x, +]", r#"["190:20:30","2001-12-14","1.2.3","1e3x","+"]"#),
            // Fractions.
            ("[1.0, 1e3, .5, 5., 1_0.5, -1.5e-3]", "[1,1000,0.5,5,10.5,-0.0015]"),
            // Tags.
            ("[!!int '5', !!float 5, !!binary aGk=, !mine x]", r#"[5,5,"hi","x"]"#),
            // Keys.
            (
                "1: x\ntrue: y\nno: z\n1.5: f\n1e20: g\n",
                r#"{"1":"x","1.5":"f","1e+20":"g","false":"z","true":true}"#,
            ),
            // Aliases and merge keys: the last word counts, and of several the first.
            ("base: &x {k: v}\nagain: *x\n", r#"{"again":{"k":"v"},"base":{"k":"v"}}"#),
            (
                "a: &a {x: 1, z: 1}\nb: {<<: *a, z: 2}\nc: {z: 2, <<: *a}",
                r#"{"a":{"x":1,"z":1},"b":{"x":1,"z":2},"c":{"x":1,"z":1}}"#,
            ),
            (
                "a: &a {x: 1}\nb: &b {x: 2, z: 2}\nc: {<<: [*a, *b]}",
                r#"{"a":{"x":1},"b":{"x":2,"z":2},"c":{"x":1,"z":2}}"#,
            ),
            ("a: {'<<': 1}", r#"{"a":{"<<":1}}"#),
            // A dash is a word where nothing follows that could be an item.
            ("[-]", r#"["-"]"#),
            ("a: [-, b, -]\nc: {-: '-', d: -}", r#"{"a":["-","b","-"],"c":{"-":"-","d":"-"}}"#),
        ] {
            let got = read(yaml.as_bytes()).map(|reading| reading.value.to_string());
            assert_eq!(got.map_err(|error| error.to_string()), Ok(wanted.to_owned()), "{yaml}");
        }
    }

    #[test]
    fn mistakes_are_told_as_go_tells_them() {
        for (yaml, wanted) in [
            ("not: [yaml", "yaml: line 1: did not find expected ',' or ']'"),
            ("{", "yaml: line 1: did not find expected node content"),
            ("a: b: c", "yaml: mapping values are not allowed in this context"),
            ("a: 1\nb: @x", "yaml: line 2: found character that cannot start any token"),
            ("%YAML 1.2\n---\na: b", "yaml: found incompatible YAML document"),
            ("a: *x", "yaml: unknown anchor 'x' referenced"),
            ("a: &x [*x]", "yaml: anchor 'x' value contains itself"),
            ("a: \u{1}", "yaml: control characters are not allowed"),
            ("[ - ]", "yaml: did not find expected node content"),
            ("[-, - a]", "yaml: did not find expected node content"),
            ("a: !!int x", "yaml: cannot decode !!str `x` as a !!int"),
            ("a: {<<: 1}", "yaml: map merge requires map or sequence of maps as the value"),
            ("? [x]\n: y\n", r#"yaml: invalid map key: []interface {}{"x"}"#),
            ("a: .inf\n", "json: unsupported value: +Inf"),
            ("~: 1", "unsupported map key of type: %!s(<nil>), key: <nil>, value: 1"),
        ] {
            assert_eq!(read(yaml.as_bytes()).unwrap_err().to_string(), wanted, "{yaml}");
        }
        assert_eq!(read(b"a: \xff").unwrap_err().to_string(), "yaml: invalid leading UTF-8 octet");
    }

    #[test]
    fn keys_that_come_twice_are_found_where_they_are() {
        for (yaml, wanted) in [
            ("a: 1\nb: 2\n", vec![]),
            ("\na: 1\nb:\n  c: 1\n  d: 2\n  c: 3\n", vec!["line 6: key \"c\""]),
            ("a:\n- b: 1\n- b: 2\n  c: 1\n", vec![]),
            (
                "a:\n  - b: 1\n    b: 2\n  - c: 1\nd:\n  b: 1\na: 2\n",
                vec!["line 3: key \"b\"", "line 7: key \"a\""],
            ),
            ("a: |\n  b: 1\n  b: 2\nc: 1\n", vec![]),
            ("\"x y\": 1\n'x y': 2\n", vec!["line 2: key \"x y\""]),
            ("{\"a\": 1,\n \"a\": 2}", vec!["line 2: key \"a\""]),
            ("a:\n  x: 1\na:\n  x: 1\n", vec!["line 4: key \"a\""]),
            ("yes: 1\ntrue: 2\n", vec!["line 2: key true"]),
        ] {
            let found = read(yaml.as_bytes()).unwrap().repeated;
            let wanted: Vec<String> = wanted.iter().map(|one| format!("{one} already set in map")).collect();
            assert_eq!(found, wanted, "{yaml}");
        }
    }

    #[test]
    fn bombs_and_wells_are_refused() {
        let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n".to_owned();
        for n in 1..10 {
            let before = format!("*a{}", n - 1);
            bomb += &format!("a{n}: &a{n} [{}]\n", [before.as_str(); 10].join(","));
        }
        let well = "a: ".to_owned() + &"[ ".repeat(1_500_000);
        // Wrong at once, so that it is looked at again to say why.
        let late_well = "[@, ".to_owned() + &"[a,".repeat(300_000);
        let other_late_well = "[-, ".to_owned() + &"[a,".repeat(300_000);
        let tags: String = (0..50_000).map(|number| format!("%TAG !{number}! x\n")).collect();
        for yaml in [bomb, well, late_well, other_late_well, tags + "--- @"] {
            assert!(read(yaml.as_bytes()).is_err());
        }
    }

    #[test]
    fn what_is_written_reads_back() {
        for value in [
            serde_json::json!({"a": "yes", "b": "1", "c": "null", "d": [1, {"e": "x: y"}], "f": "", "g": "two\nlines"}),
            serde_json::json!({"a": {}, "b": [], "c": null, "d": {"e": {"f": [[1, [2, {"g": [{}]}]], []]}}, "h-/.x": true}),
            serde_json::json!([[{"a": 1, "b": [2]}], "# no comment", "\u{1}\u{85}\u{2028}ü", -1.5, "- x", "a: b", "*a", "&a", "!a", "%a", "@a", "`a"]),
            serde_json::json!({"- ": {"- ": ["- ", {"- ": 1}]}}),
            serde_json::json!("- "),
            serde_json::json!({}),
            serde_json::json!(7),
        ] {
            let yaml = from_json(&value);
            let again = read(yaml.as_bytes()).unwrap().value;
            assert_eq!(again, value, "{yaml}");
        }
        assert_eq!(
            from_json(
                &serde_json::json!({"kind": "Pod", "spec": {"containers": [{"image": "a:1", "name": "c"}], "x": []}})
            ),
            "kind: Pod\nspec:\n  containers:\n  - image: \"a:1\"\n    name: c\n  x: []\n"
        );
    }

    #[test]
    fn words_that_older_readers_misread_are_quoted() {
        for word in [
            "y", "n", "yes", "no", "on", "off", "Y", "N", "Yes", "ON", "true", "null", "~", "1", "0x1f",
            "1e3", "0o7", ".5",
        ] {
            let yaml = from_json(&Value::from(word));
            assert!(yaml.starts_with(['"', '\'']), "{word}: {yaml}");
        }
    }

    #[test]
    fn depth_limit_counts_expanded_aliases() {
        // Each anchor holds `levels` nested collections around an alias of the previous anchor.
        let chain = |anchors: usize, levels: usize, (open, close): (&str, &str), innermost: &str| {
            let mut text = "k0: &a0 {x: 1}\n".to_owned();
            for number in 1..=anchors {
                let alias = innermost.replace("ALIAS", &format!("*a{}", number - 1));
                let (open, close) = (open.repeat(levels), close.repeat(levels));
                text += &format!("k{number}: &a{number} {{a: {open}{alias}{close}}}\n");
            }
            read(text.as_bytes()).map(drop).map_err(|error| error.to_string())
        };
        for collection in [("{a: ", "}"), ("[", "]")] {
            for innermost in ["ALIAS", "{<<: ALIAS}", "{<<: [ALIAS]}"] {
                assert_eq!(chain(3, 30, collection, innermost), Ok(()), "{innermost}");
                for (anchors, levels) in [(2, 60), (55, 110)] {
                    let error = chain(anchors, levels, collection, innermost).unwrap_err();
                    assert!(error.contains("exceeded max depth"), "{innermost}: {error}");
                }
            }
        }
    }
}
