//! YAML request and response bodies.
//!
//! [`read()`] parses YAML as upstream does. It follows YAML 1.1, so a plain `yes` is true. For duplicate keys
//! the last value wins, and the duplicates are reported. [`from_json`] formats responses.

mod read;
mod scalar;

use serde_json::Value;

/// YAML parsers look only this far ahead for a key's colon. A longer key must be introduced by `?`.
const MAX_IMPLICIT_KEY_BYTES: usize = 1024;

#[derive(Debug, thiserror::Error)]
pub enum YamlError {
    #[error("yaml: {0}")]
    Yaml(String),
    /// The input is valid YAML but cannot be represented as JSON.
    #[error("{0}")]
    Json(String),
}

/// A parsed YAML body.
#[derive(Debug, Clone, PartialEq)]
pub struct ParsedYaml {
    pub value: Value,
    /// One message per duplicate key, such as `line 3: key "a" already set in map`.
    pub duplicate_keys: Vec<String>,
}

impl ParsedYaml {
    /// Returns the error that strict decoding reports, if the body has duplicate keys.
    pub fn strict_error(&self) -> Option<String> {
        let problem = || format!("yaml: unmarshal errors:\n  {}", self.duplicate_keys.join("\n  "));
        (!self.duplicate_keys.is_empty()).then(problem)
    }
}

/// Parses the first document of a YAML body into JSON. An empty body is null.
///
/// # Errors
/// Fails on invalid UTF-8, invalid syntax, excessive nesting or aliasing, and values that JSON cannot
/// represent. The messages match those of Go's parser.
pub fn read(yaml: &[u8]) -> Result<ParsedYaml, YamlError> {
    let text = std::str::from_utf8(yaml).map_err(|cause| {
        let message = match (cause.error_len(), yaml.get(cause.valid_up_to())) {
            (None, _) => "incomplete UTF-8 octet sequence",
            (_, Some(0xc2..=0xf4)) => "invalid trailing UTF-8 octet",
            _ => "invalid leading UTF-8 octet",
        };
        YamlError::Yaml(message.to_owned())
    })?;
    read::read(text)
}

/// Formats a JSON value as YAML, with sorted keys.
///
/// The emitter is handwritten, because YAML 1.1 parsers such as Go's do not read `y`, `on` or `1e3` as
/// strings, and YAML 1.2 libraries leave those unquoted.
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
        // The first member of a list item goes on the same line as the dash.
        if index > 0 || !out.ends_with("- ") {
            indent(out, level);
        }

        let key_start = out.len();
        emit_text(out, key);
        if out.len() - key_start > MAX_IMPLICIT_KEY_BYTES {
            out.insert_str(key_start, "? ");
            out.push('\n');
            indent(out, level);
        }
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

/// Writes a scalar, or an empty list or object, which has no block form.
fn emit_scalar(out: &mut String, value: &Value) {
    match value {
        Value::String(text) => emit_text(out, text),
        other => out.push_str(&other.to_string()),
    }
}

/// Writes a string without quotes if no parser can misread it. Otherwise uses JSON quoting, which is valid
/// YAML.
fn emit_text(out: &mut String, text: &str) {
    let is_safe_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    let starts_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '/'));
    let ambiguous = ["y", "n", "yes", "no", "on", "off", "true", "false", "null", "inf", "nan"];
    if starts_plain
        && text.chars().all(is_safe_char)
        && !ambiguous.iter().any(|word| text.eq_ignore_ascii_case(word))
    {
        out.push_str(text);
    } else {
        for c in Value::from(text).to_string().chars() {
            // Escape control characters, YAML line breaks, the byte order mark and the two noncharacters that YAML
            // forbids. JSON leaves them unescaped.
            match c {
                '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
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
    fn converts_yaml_to_json() {
        for (yaml, expected) in [
            ("a: 1\nb: [x, 2, null, true, 1.5]\n", r#"{"a":1,"b":["x",2,null,true,1.5]}"#),
            ("a: |\n  two\n  lines\n", r#"{"a":"two\nlines\n"}"#),
            ("a: 'n'\nb: \"1\"\n", r#"{"a":"n","b":"1"}"#),
            ("a: {}\nb: []\nc:\n", r#"{"a":{},"b":[],"c":null}"#),
            (r#"{"a": {"b": "c"}}"#, r#"{"a":{"b":"c"}}"#),
            ("a: 1\na: 2\n", r#"{"a":2}"#),
            ("a: 1\n---\nb: 2\n", r#"{"a":1}"#),
            ("", "null"),
            // Words that are not strings in YAML 1.1.
            ("[y, Yes, on, TRUE, n, No, off, False]", "[true,true,true,true,false,false,false,false]"),
            ("[yEs, oN, 'yes', \"on\", !!str yes]", r#"["yEs","oN","yes","on","yes"]"#),
            ("[~, Null, '', nULL]", r#"[null,null,"","nULL"]"#),
            // Integers.
            ("[017, 0o17, 0x1F, 0b11, 08, -017, +1, 1_000]", "[15,15,31,3,8,-15,1,1000]"),
            ("[18446744073709551615, -9223372036854775808]", "[18446744073709551615,-9223372036854775808]"),
            // Base-60 numbers, dates and similar values are strings.
            ("[190:20:30, 2001-12-14, 1.2.3, 1e3x, +]", r#"["190:20:30","2001-12-14","1.2.3","1e3x","+"]"#),
            // Floats.
            ("[1.0, 1e3, .5, 5., 1_0.5, -1.5e-3]", "[1,1000,0.5,5,10.5,-0.0015]"),
            // Tags.
            ("[!!int '5', !!float 5, !!binary aGk=, !mine x]", r#"[5,5,"hi","x"]"#),
            // Keys.
            (
                "1: x\ntrue: y\nno: z\n1.5: f\n1e20: g\n",
                r#"{"1":"x","1.5":"f","1e+20":"g","false":"z","true":true}"#,
            ),
            // Aliases and merge keys. A later member wins, and among several merged mappings the first one
            // wins.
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
            // A dash is a string if no list item can follow it.
            ("[-]", r#"["-"]"#),
            ("a: [-, b, -]\nc: {-: '-', d: -}", r#"{"a":["-","b","-"],"c":{"-":"-","d":"-"}}"#),
        ] {
            let actual = read(yaml.as_bytes()).map(|reading| reading.value.to_string());
            assert_eq!(actual.map_err(|error| error.to_string()), Ok(expected.to_owned()), "{yaml}");
        }
    }

    #[test]
    fn error_messages_match_go() {
        for (yaml, expected) in [
            ("not: [yaml", "yaml: line 1: did not find expected ',' or ']'"),
            ("{", "yaml: line 1: did not find expected node content"),
            ("a: b: c", "yaml: mapping values are not allowed in this context"),
            ("a: 1\nb: @x", "yaml: line 2: found character that cannot start any token"),
            ("a: 1\nb\nc: 1", "yaml: line 3: could not find expected ':'"),
            ("a:\n  - b\n  c: d", "yaml: line 2: did not find expected '-' indicator"),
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
            assert_eq!(read(yaml.as_bytes()).unwrap_err().to_string(), expected, "{yaml}");
        }
        assert_eq!(read(b"a: \xff").unwrap_err().to_string(), "yaml: invalid leading UTF-8 octet");
    }

    #[test]
    fn duplicate_keys_are_reported_with_line_numbers() {
        for (yaml, expected) in [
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
            let actual = read(yaml.as_bytes()).unwrap().duplicate_keys;
            let expected: Vec<String> =
                expected.iter().map(|prefix| format!("{prefix} already set in map")).collect();
            assert_eq!(actual, expected, "{yaml}");
        }
    }

    #[test]
    fn alias_bombs_and_deep_nesting_are_rejected() {
        let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n".to_owned();
        for n in 1..10 {
            let before = format!("*a{}", n - 1);
            bomb += &format!("a{n}: &a{n} [{}]\n", [before.as_str(); 10].join(","));
        }
        let deep = "a: ".to_owned() + &"[ ".repeat(1_500_000);
        // These start with a syntax error, so they are parsed again to get the error message.
        let deep_after_error = "[@, ".to_owned() + &"[a,".repeat(300_000);
        let deep_after_dash = "[-, ".to_owned() + &"[a,".repeat(300_000);
        let tags: String = (0..50_000).map(|number| format!("%TAG !{number}! x\n")).collect();
        for yaml in [bomb, deep, deep_after_error, deep_after_dash, tags + "--- @"] {
            assert!(read(yaml.as_bytes()).is_err());
        }
    }

    #[test]
    fn keys_count_when_they_are_repeated() {
        let long_key = format!("a: &a {{? {} : 1}}\nb: [{}]", "k".repeat(100_000), "*a,".repeat(200));
        let members: String = (0..4000).map(|number| format!("k{number}: 1, ")).collect();
        let nested_merges = format!("{}{{{members}}}{}", "{<<: ".repeat(110), "}".repeat(110));
        for yaml in [long_key, nested_merges] {
            let error = read(yaml.as_bytes()).map(drop).unwrap_err().to_string();
            assert!(error.contains("excessive aliasing"), "{yaml:.40}: {error}");
        }
    }

    #[test]
    fn the_key_that_json_parsers_reserve_is_refused() {
        let error = read(br#"a: {"\x24serde_json::private::RawValue": "1"}"#).unwrap_err();
        assert_eq!(error.to_string(), base_json::RESERVED_KEY_MESSAGE);
    }

    #[test]
    fn emitted_yaml_round_trips() {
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
            let reparsed = read(yaml.as_bytes()).unwrap().value;
            assert_eq!(reparsed, value, "{yaml}");
        }
        assert_eq!(
            from_json(
                &serde_json::json!({"kind": "Pod", "spec": {"containers": [{"image": "a:1", "name": "c"}], "x": []}})
            ),
            "kind: Pod\nspec:\n  containers:\n  - image: \"a:1\"\n    name: c\n  x: []\n"
        );
    }

    #[test]
    fn long_keys_round_trip() {
        let lengths = MAX_IMPLICIT_KEY_BYTES - 4..MAX_IMPLICIT_KEY_BYTES + 4;
        let near_limit = lengths.flat_map(|length| ["a", " "].map(|text| text.repeat(length)));
        for key in near_limit.chain(["\u{1}".repeat(200), "ü".repeat(2000)]) {
            let key = key.as_str();
            let value = serde_json::json!({key: [{key: {key: 1, "z": 2}, "z": {key: [3]}}], "z": 4});
            let yaml = from_json(&value);
            assert_eq!(read(yaml.as_bytes()).unwrap().value, value, "{yaml}");
        }
    }

    #[test]
    fn every_character_round_trips() {
        let value = Value::from(('\0'..='\u{10100}').collect::<String>());
        assert!(read(from_json(&value).as_bytes()).unwrap().value == value);
    }

    #[test]
    fn ambiguous_strings_are_quoted() {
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
                let open = open.repeat(levels);
                let close = close.repeat(levels);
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
