//! Searches for superlinear decoding time with repetitive bodies of 256 KiB. A decoder that takes seconds for
//! such a body takes hours for one of the maximum size, and short inputs would not reveal that.
//!
//! The first byte selects a decoder. The rest is split at 0xff into a prefix, a repeated part and a suffix.
//! In the repeated part, 0xfe is replaced by a counter.

use std::sync::LazyLock;

use api_kinds::EmulationVersion;
use api_kinds::{MessageId, kinds};
use api_machinery::{CronSchedule, FieldSelector, Gvk, LabelSelector, Quantity};
use api_wire::{protobuf, table::CustomColumns, yaml};
use serde_json::{Value, json};

/// Unoptimized builds only replay inputs and do not time them, so a short body is enough there.
const BYTES: usize = if cfg!(debug_assertions) { 4 * 1024 } else { 256 * 1024 };

const DECODERS: [fn(&[u8]); 16] = [
    |body| drop(api_patch::decode_strict(EmulationVersion::LATEST, pod(), body)),
    |body| drop(api_patch::decode_strict(EmulationVersion::LATEST, kinds().custom(), body)),
    |body| drop(yaml::read(body)),
    |body| drop(protobuf::decode(&protobuf::envelope(&Gvk::new("", "v1", "Pod"), body), None)),
    |body| on_patch(body, |object, patch| drop(api_patch::json_patch(object, patch))),
    |body| on_patch(body, |object, patch| drop(api_patch::strategic_merge(pod(), object, patch))),
    |body| on_patch(body, |object, patch| drop(api_patch::merge_patch(object, patch))),
    |body| on_text(body, |text| drop(LabelSelector::parse(text))),
    |body| on_text(body, |text| drop(FieldSelector::parse(text))),
    |body| on_text(body, |text| drop(Quantity::parse(text).map(|amount| amount.to_string()))),
    |body| on_text(body, |text| drop(CronSchedule::parse(text))),
    |body| on_text(body, |text| drop(api_cel::compile(&api_cel::Env::kubernetes(), text))),
    |body| on_text(body, |text| drop(CustomColumns::parse(&[json!({"jsonPath": text})]))),
    |body| on_text(body, |text| drop(api_cel::go_regex::compile(text))),
    |body| {
        if let Ok(mut definition) = serde_json::from_slice(body) {
            api_structural::default_definition(&mut definition);
            api_structural::validate_definition(&definition, None);
        }
    },
    |body| {
        if let Ok(schema) = serde_json::from_slice(body) {
            drop(api_structural::StructuralSchema::parse(&schema));
        }
    },
];

fn pod() -> MessageId {
    kinds().kind_message(&Gvk::new("", "v1", "Pod")).expect("a known kind").id
}

fn on_text(body: &[u8], decode: fn(&str)) {
    decode(&String::from_utf8_lossy(body));
}

/// The object to patch. It has a long list, so that patches have work to do.
static PATCHED: LazyLock<Value> = LazyLock::new(|| {
    let names: Vec<Value> = (0..BYTES / 50).map(|number| json!({"name": format!("n{number}")})).collect();
    json!({"metadata": {"finalizers": ["a"]}, "spec": {"containers": [{"name": "a", "env": names}]}})
});

fn on_patch(body: &[u8], apply: fn(&Value, &Value)) {
    if let Ok(patch) = serde_json::from_slice(body) {
        apply(&PATCHED, &patch);
    }
}

pub(super) const SEEDS: &[&[u8]] = &[
    b"\x00{\"a\":{\xff\"b\":1,\xff\"b\":2}}",
    b"\x01{\"a\":{\xff\"b\xfe\":1,\xff\"b\":2,\"b\":3}}",
    b"\x02%TAG !\xfe! a\n\xff%TAG !\xfe! a\n\xff--- @",
    b"\x02[-,\xff[a,\xff",
    b"\x02a: &a [b]\n\xffb\xfe: *a\n\xff",
    b"\x02\xff- ? a\n\xff",
    b"\x03\xff\x0a\x03\x0a\x01a\xff",
    b"\x04[\xff{\"op\":\"copy\",\"from\":\"/spec\",\"path\":\"/a\xfe\"},\xff{\"op\":\"test\",\"path\":\"\"}]",
    b"\x04[\xff{\"op\":\"remove\",\"path\":\"/spec/containers/0/env/0\"},\xff{\"op\":\"test\",\"path\":\"\"}]",
    b"\x05{\"spec\":{\"containers\":[\xff{\"name\":\"a\",\"env\":[{\"name\":\"n1\"}]},\xff{\"name\":\"b\"}]}}",
    b"\x05{\"metadata\":{\"finalizers\":[\xff\"a\xfe\",\xff\"b\"]}}",
    b"\x06{\"spec\":{\xff\"a\xfe\":null,\xff\"b\":1}}",
    b"\x07a in (\xffb\xfe,\xffc)",
    b"\x08\xffa\xfe=b,\xff",
    b"\x091.\xff0\xff1e5",
    b"\x0a\xff1,\xff1 * * * *",
    b"\x0b\xffa\xfe.b(c) + \xffd",
    b"\x0c\xff.a[?(@.b==1)]\xff",
    b"\x0d\xff(a|b\xfe)*\xff",
    b"\x0d\xff{\xff",
    b"\x0e{\"spec\":{\"versions\":[\xff{\"name\":\"v\xfe\"},\xff{\"name\":\"v1\"}]}}",
    b"\x0f{\"type\":\"object\",\"properties\":{\xff\"a\xfe\":{\"type\":\"string\"},\xff\"b\":{}}}",
];

pub(super) fn run(data: &[u8]) {
    let Some((decoder, parts)) = data.split_first() else { return };
    let mut parts = parts.splitn(3, |byte| *byte == 0xff);
    let mut part = || parts.next().unwrap_or_default();
    let mut body = part().to_vec();
    let again = part();
    let end = part();
    let mut number = 0;
    while body.len() < BYTES && !again.is_empty() {
        for byte in again {
            match byte {
                0xfe => body.extend(number.to_string().bytes()),
                byte => body.push(*byte),
            }
        }
        number += 1;
    }
    body.extend(end);
    DECODERS[usize::from(*decoder) % DECODERS.len()](&body);
}
