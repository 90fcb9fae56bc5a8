//! Fuzzes server-side apply. Each input line is a configuration. Several field managers apply them in turn,
//! and an update follows each apply.

use api_kinds::EmulationVersion;
use api_machinery::Document;
use api_patch::{ConvertedObject, FieldManagerContext, VersionConverter, apply, canonicalize, track_update};
use jiff::Timestamp;
use serde_json::Value;

use crate::input;

#[derive(Debug)]
struct OneVersion;

impl VersionConverter for OneVersion {
    fn convert(&self, _object: &Document, _api_version: &str) -> Option<ConvertedObject> {
        None
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let twice = |(byte, object): (u8, Value)| {
        let text = format!("{object}\n{{\"metadata\":{{\"labels\":{{\"a\":\"b\"}}}}}}\n{object}");
        [&[byte], text.as_bytes()].concat()
    };
    input::objects().into_iter().map(twice).collect()
}

pub(super) fn run(data: &[u8]) {
    let Some((gvk, message, rest)) = input::kind(data) else { return };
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
    for (round, value) in input::values(rest).into_iter().enumerate() {
        let Some(mut config) = Document::from_value(value) else { continue };
        input::set_type_meta(&gvk, &mut config);

        let manager = ["ann", "kubectl", "bob"][round % 3];
        let Ok(mut new) = apply(&by(manager), live.as_ref(), &config, round % 2 == 1) else { continue };
        if canonicalize(EmulationVersion::LATEST, message.id, &mut new).is_err() {
            continue;
        }

        let again = apply(&by(manager), Some(&new), &config, false);
        assert!(again.is_ok(), "{manager} must own the fields that it applied: {again:?}");

        let mut changed = new.clone();
        if let Some(mut other) = input::object(&gvk, message, config.into_value()) {
            other.remove("metadata.managedFields");
            changed = other;
        }
        track_update(&by("edit"), Some(&new), &mut changed);
        live = Some(if round % 4 == 3 { changed } else { new });
    }
}
