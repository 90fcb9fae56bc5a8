//! Fuzzes YAML. Input is either rejected or survives a round trip.

use api_wire::yaml;

pub(super) const SEEDS: &[&str] = &[
    "a: 1\nb:\n- c: 'd'\n  e: \"f\\n\\u00e9\"\n- |\n  text\n- >-\n  more\n",
    "{a: [1, .5, 1e3, 0x1f, 0o17, 017, 1_000, yes, ~, .inf, -.inf, .nan], b: {}}\n",
    "a: &a {b: 1}\nc: *a\nd: {<<: *a, e: 2}\nf: {<<: [*a, {g: 1}]}\n",
    "%YAML 1.1\n%TAG !e! tag:example.com,2000:\n---\n!!int '5': !e!x y\n? a\n: !!binary aGk=\n...\n",
    "? [a]\n: b\n---\n2001-12-14: 190:20:30\n# comment\n",
];

/// Returns aliases that expand to a very deep value, and to a very large one.
pub(super) fn hostile_seeds() -> [String; 2] {
    let deep = |alias: &str| format!("{}{alias}{}", "{a: ".repeat(117), "}".repeat(117));
    let wide = |alias: &str| format!("[{}]", [alias; 9].join(","));
    [alias_chain(55, deep), alias_chain(9, wide)]
}

/// Returns `length` anchors, each of which wraps an alias of the one before.
fn alias_chain(length: usize, wrap: impl Fn(&str) -> String) -> String {
    let mut text = "a0: &a0 a\n".to_owned();
    for number in 1..=length {
        let value = wrap(&format!("*a{}", number - 1));
        text.push_str(&format!("a{number}: &a{number} {value}\n"));
    }
    text
}

pub(super) fn run(data: &[u8]) {
    let Ok(reading) = yaml::read(data) else { return };
    let _ = reading.strict_error();
    let written = yaml::from_json(&reading.value);
    // Expanded aliases and repeated keys can make the output exceed the size limit for input, so reading it
    // may fail.
    if let Ok(again) = yaml::read(written.as_bytes()) {
        assert_eq!(again.value, reading.value, "{written}");
    }
}
