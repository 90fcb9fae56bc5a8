#![no_main]
//! Fuzzes protobuf messages. A message is either rejected or survives a round trip.

use api_wire::protobuf;
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

fn seeds() -> Vec<Vec<u8>> {
    let encoded = |(byte, object): (u8, Value)| {
        let (gvk, ..) = dev_fuzz::kind(&[byte])?;
        Some([&[byte][..], &protobuf::encode_bare(&gvk, &object).ok()?].concat())
    };
    dev_fuzz::objects().into_iter().filter_map(encoded).collect()
}

fuzz_target!(init: dev_fuzz::write_seeds(seeds()), |data: &[u8]| {
    let _ = protobuf::decode(data, None);
    let Some((gvk, _, body)) = dev_fuzz::kind(data) else { return };
    let Ok((_, value)) = protobuf::decode(&protobuf::envelope(&gvk, body), None) else { return };
    if let Ok(encoded) = protobuf::encode(&gvk, &value) {
        let (_, again) = protobuf::decode(&encoded, None).expect("a re-encoded message decodes");
        assert_eq!(again, value);
        let of_text = protobuf::transcode(&gvk, value.to_string().as_bytes()).expect("its text is encoded too");
        assert_eq!(protobuf::decode(&protobuf::envelope(&gvk, &of_text), None), Ok((gvk, value)));
    }
});
