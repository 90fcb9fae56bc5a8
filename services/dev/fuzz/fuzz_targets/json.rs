#![no_main]
//! Fuzzes JSON request bodies. A body is either rejected or survives a round trip.

use api_patch::decode_strict;
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

fn seeds() -> Vec<Vec<u8>> {
    let text = |(byte, object): (u8, Value)| [&[byte], object.to_string().as_bytes()].concat();
    dev_fuzz::objects().into_iter().map(text).collect()
}

fuzz_target!(init: dev_fuzz::write_seeds(seeds()), |data: &[u8]| {
    let Some((_, message, body)) = dev_fuzz::kind(data) else { return };
    let Ok(decoded) = decode_strict(message.id, body) else { return };
    let text = decoded.document.clone().into_value().to_string();
    let again = decode_strict(message.id, text.as_bytes()).expect("a re-encoded object decodes");
    assert!(again.strict_errors.is_empty(), "{:?}", again.strict_errors);
    assert_eq!(again.document, decoded.document);
});
