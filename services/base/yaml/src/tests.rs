//! Tests that input loses nothing, and that stored files mean the same as they do to 0.1.0.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::*;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    texts: Vec<String>,
    labels: BTreeMap<String, String>,
    sections: Option<Vec<File>>,
    tagged: Option<Result<u8, u8>>,
    any: Value,
}

#[test]
fn stored_files_keep_their_meaning() {
    let large = format!("any: [{}2]", "1,".repeat(250_000));
    for (text, pointer, expected) in [
        ("", "/texts", json!([])),
        ("---\n# comment\n", "/texts", json!([])),
        ("texts:\n# - a\nlabels:\n", "/labels", json!({})),
        ("texts: null\nlabels: ~", "/texts", json!([])),
        ("!tag texts: [a]", "/texts", json!(["a"])),
        ("sections:\n", "/sections", Value::Null),
        ("sections:\n- texts:\n-\n", "/sections/0/texts", json!([])),
        ("texts: [no, true, 1.10, 0x1F, ~]", "/texts", json!(["no", "true", "1.10", "0x1F", "~"])),
        ("labels:\n  a:\n  b: 1\n  b: 2", "/labels", json!({"a": "", "b": "2"})),
        ("tagged: !Ok 1", "/tagged", json!({"Ok": 1})),
        ("any: [no, on, y, True]", "/any", json!(["no", "on", "y", true])),
        ("any: [0755, 1_000, 0x1F, 0X1F]", "/any", json!(["0755", "1_000", 31, "0X1F"])),
        ("any: {<<: {a: b}}", "/any", json!({"<<": {"a": "b"}})),
        ("\u{feff}# é\nany: [é, 123e456, -]# comment", "/any", json!(["é", "123e456", "-"])),
        (large.as_str(), "/any/250000", json!(2)),
    ] {
        let file: File = from_stored_str(text).unwrap().value;
        assert_eq!(json!(file).pointer(pointer), Some(&expected), "{text:.80}");
    }
}

#[test]
fn errors_show_the_place_but_not_the_text() {
    for (text, expected) in [
        ("any: secret\ntexts: secret", "texts: expected sequence start at line 2"),
        ("any: 'secret", "unclosed quote at line 1"),
        ("any: secret\nany: secret", "duplicate mapping key `any` is not allowed here at line 2"),
    ] {
        assert_eq!(from_str::<File>(text).unwrap_err().to_string(), expected);
    }
}

#[test]
fn strings_are_unambiguous_and_not_folded() {
    for text in ["no", "on", "y", "0755", "1_000", "12:30", "1e3", "2026-01-01", "null", "", "\ta\nb"] {
        assert_eq!(to_string(&json!({"a": text})).unwrap(), format!("a: {text:?}\n"));
    }
    for text in ["QUJD".repeat(100), "a b".repeat(100)] {
        assert_eq!(to_string(&json!({"a": text})).unwrap(), format!("a: {text}\n"));
    }
}

#[test]
fn a_repeated_key_is_refused_in_input_and_reported_in_a_stored_file() {
    for text in ["labels:\n  a: x\n  a: y", "any:\n- a: {b: 1}\n  'a': {c: 1}"] {
        assert_eq!(from_str::<File>(text).unwrap_err().line, Some(3), "{text}");
        assert_eq!(from_stored_str::<File>(text).unwrap().repeated_key.unwrap().line, Some(3), "{text}");
    }
    assert!(from_stored_str::<File>("labels: {a: x}").unwrap().repeated_key.is_none());
}

#[test]
fn input_is_not_corrected() {
    for (text, cause) in [
        ("any: [-]", "cannot start with '-'"),
        ("any: 'a'# comment", "comments must be separated"),
        ("any: 123e456", "`123e456` is not a finite number"),
    ] {
        let error = from_str::<File>(text).unwrap_err();
        assert!(error.message.contains(cause), "{text}: {error}");
        assert!(from_stored_str::<File>(text).unwrap().repeated_key.is_none(), "{text}");
    }
}

#[test]
fn a_missing_value_is_not_null() {
    for (text, expected) in [
        ("a: null\nb: ~\nc: ''\nd: '~'\ne: []\n---\n", None),
        ("", Some("it is empty")),
        ("# a: 1\n", Some("it is empty")),
        ("---\n", Some("a value is missing")),
        ("a: 1\nb:", Some("`b` has no value (write null to remove a setting) at line 2")),
        ("a:\n#  b: 1\nc: 1", Some("`a` has no value")),
        ("a: #fff", Some("`a` has no value")),
        ("{a}", Some("`a` has no value")),
        ("a:\n-\n", Some("a value is missing")),
    ] {
        let actual = check_no_missing_value(text).err().map(|error| error.to_string());
        assert_eq!(actual.is_some(), expected.is_some(), "{text:?}: {actual:?}");
        assert!(actual.iter().zip(expected).all(|(actual, start)| actual.starts_with(start)), "{actual:?}");
    }
}

#[test]
fn a_second_document_is_found() {
    for (text, is_single) in [
        ("---\na: 1\n---\n# end\n", true),
        ("a: |\n  ---\n", true),
        ("a: 1\n---\nb: 2", false),
        ("a: 1\n---\n@", false),
    ] {
        assert_eq!(sole_document(text).is_ok(), is_single, "{text:?}");
        assert_eq!(from_str::<Value>(text).is_ok(), is_single, "{text:?}");
    }
}
