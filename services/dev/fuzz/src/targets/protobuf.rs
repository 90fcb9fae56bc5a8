//! Fuzzes protobuf messages. A message is either rejected or survives a round trip.

use api_wire::protobuf;
use serde_json::Value;

use crate::input;

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let encoded = |(byte, object): (u8, Value)| {
        let (gvk, ..) = input::kind(&[byte])?;
        Some([&[byte][..], &protobuf::encode_bare(&gvk, &object).ok()?].concat())
    };
    input::objects().into_iter().filter_map(encoded).collect()
}

pub(super) fn run(data: &[u8]) {
    let _ = protobuf::decode(data, None);
    let Some((gvk, _, body)) = input::kind(data) else { return };
    let Ok((_, value)) = protobuf::decode(&protobuf::envelope(&gvk, body), None) else { return };
    if let Ok(encoded) = protobuf::encode(&gvk, &value) {
        let (_, again) = protobuf::decode(&encoded, None).expect("a re-encoded message decodes");
        assert_eq!(again, value);
        let of_text =
            protobuf::transcode(&gvk, value.to_string().as_bytes()).expect("its text is encoded too");
        assert_eq!(protobuf::decode(&protobuf::envelope(&gvk, &of_text), None), Ok((gvk, value)));
    }
}
