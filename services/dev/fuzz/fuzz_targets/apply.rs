#![no_main]
//! Fuzzes server-side apply. Each input line is a configuration. Several field managers apply them in turn,
//! and an update follows each apply.

use api_machinery::Document;
use api_patch::{ConvertedObject, FieldManagerContext, VersionConverter, apply, canonicalize, track_update};
use jiff::Timestamp;
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

#[derive(Debug)]
struct OneVersion;

impl VersionConverter for OneVersion {
    fn convert(&self, _object: &Document, _api_version: &str) -> Option<ConvertedObject> {
        None
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let twice = |(byte, object): (u8, Value)| {
        let text = format!("{object}\n{{\"metadata\":{{\"labels\":{{\"a\":\"b\"}}}}}}\n{object}");
        [&[byte], text.as_bytes()].concat()
    };
    dev_fuzz::objects().into_iter().map(twice).collect()
}

fuzz_target!(init: dev_fuzz::write_seeds(seeds()), |data: &[u8]| {
    let Some((gvk, message, rest)) = dev_fuzz::kind(data) else { return };
    let version = gvk.api_version();
    let by = |manager| FieldManagerContext {
        message: message.id,
        schema: None,
        api_version: &version,
        manager,
        subresource: "",
        now: Timestamp::UNIX_EPOCH,
        ignored: &["status"],
        versions: &OneVersion,
    };
    let mut live: Option<Document> = None;
    for (round, value) in dev_fuzz::values(rest).into_iter().enumerate() {
        let Some(mut config) = Document::from_value(value) else { continue };
        dev_fuzz::set_type_meta(&gvk, &mut config);
        let manager = ["ann", "kubectl", "bob"][round % 3];
        let Ok(mut new) = apply(&by(manager), live.as_ref(), &config, round % 2 == 1) else { continue };
        if canonicalize(message.id, &mut new).is_err() {
            continue;
        }
        let again = apply(&by(manager), Some(&new), &config, false);
        assert!(again.is_ok(), "{manager} must own the fields that it applied: {again:?}");
        let mut changed = new.clone();
        if let Some(mut other) = dev_fuzz::object(&gvk, message, config.into_value()) {
            other.remove("metadata.managedFields");
            changed = other;
        }
        track_update(&by("edit"), Some(&new), &mut changed);
        live = Some(if round % 4 == 3 { changed } else { new });
    }
});
