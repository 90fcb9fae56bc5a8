//! Fuzzes JSON request bodies. A body is either rejected or survives a round trip.

use api_kinds::EmulationVersion;
use api_patch::decode_strict;
use serde_json::Value;

use crate::input;

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let text = |(byte, object): (u8, Value)| [&[byte], object.to_string().as_bytes()].concat();
    input::objects().into_iter().map(text).collect()
}

/// Returns pods with deeply nested lists and objects.
pub(super) fn hostile_seeds() -> [String; 2] {
    [("[", "]"), ("{\"a\":", "}")]
        .map(|(open, close)| format!("\0{{\"a\":{}1{}}}", open.repeat(6400), close.repeat(6400)))
}

pub(super) fn run(data: &[u8]) {
    let Some((_, message, body)) = input::kind(data) else { return };
    let Ok(decoded) = decode_strict(EmulationVersion::LATEST, message.id, body) else { return };
    let text = decoded.document.clone().into_value().to_string();
    let again = decode_strict(EmulationVersion::LATEST, message.id, text.as_bytes())
        .expect("a re-encoded object decodes");
    assert!(again.strict_errors.is_empty(), "{:?}", again.strict_errors);
    assert_eq!(again.document, decoded.document);
}
