//! Formats a diff for errors about forbidden changes.
//!
//! Upstream's counterpart: `apimachinery/pkg/util/diff`.

use std::fmt::Write;

use serde::Serialize;
use serde_json::Value;

/// Unchanged lines shown around the changed ones.
const CONTEXT_LINES: usize = 3;
/// Maximum length of a diff. A pod can be a megabyte, which is too much for an error message.
const MAX_LINES: usize = 200;

/// Returns a unified diff with one hunk, from the first to the last changed line. It is empty if the values
/// are equal.
pub(crate) fn unified_diff(before: &Value, now: &Value) -> String {
    let (before, now) = (pretty(before), pretty(now));
    let (before, now): (Vec<&str>, Vec<&str>) = (before.lines().collect(), now.lines().collect());
    if before == now {
        return String::new();
    }
    let same = |(one, other): &(&&str, &&str)| one == other;
    let head = before.iter().zip(&now).take_while(same).count();
    let max = before.len().min(now.len()) - head;
    let tail = before.iter().rev().zip(now.iter().rev()).take(max).take_while(same).count();
    let (from, after) = (head.saturating_sub(CONTEXT_LINES), tail.min(CONTEXT_LINES));
    let (old_end, new_end) = (before.len() - tail, now.len() - tail);
    let range = |end: usize| match end + after - from {
        1 => (from + 1).to_string(),
        length => format!("{},{length}", from + 1),
    };
    let mut out = format!("@@ -{} +{} @@\n", range(old_end), range(new_end));
    let lines = before[from..head].iter().map(|line| (' ', line));
    let lines = lines.chain(before[head..old_end].iter().map(|line| ('-', line)));
    let lines = lines.chain(now[head..new_end].iter().map(|line| ('+', line)));
    let lines = lines.chain(before[old_end..old_end + after].iter().map(|line| (' ', line)));
    for (sign, line) in lines.take(MAX_LINES) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(out, "{sign}{line}");
    }
    out
}

fn pretty(value: &Value) -> String {
    let mut out = Vec::new();
    let indented = serde_json::ser::PrettyFormatter::with_indent(b" ");
    let mut writer = serde_json::Serializer::with_formatter(&mut out, indented);
    match value.serialize(&mut writer) {
        Ok(()) => String::from_utf8(out).unwrap_or_default(),
        Err(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn diff_spans_first_to_last_change() {
        let before = json!({"a": 1, "b": 2, "c": 3, "d": 4, "e": 5, "f": 6});
        for (change, expected) in [
            (json!({}), ""),
            (
                json!({"e": 7}),
                "@@ -3,6 +3,6 @@\n  \"b\": 2,\n  \"c\": 3,\n  \"d\": 4,\n- \"e\": 5,\n+ \"e\": 7,\n  \"f\": 6\n }\n",
            ),
            (
                json!({"aa": 0}),
                "@@ -1,5 +1,6 @@\n {\n  \"a\": 1,\n+ \"aa\": 0,\n  \"b\": 2,\n  \"c\": 3,\n  \"d\": 4,\n",
            ),
        ] {
            let mut now = before.clone();
            for (name, value) in change.as_object().into_iter().flatten() {
                now[name] = value.clone();
            }
            assert_eq!(unified_diff(&before, &now), expected);
        }
    }
}
