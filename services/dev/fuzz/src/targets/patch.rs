//! Fuzzes patches. Line 1 is the object. Each other line is applied as a JSON patch, a merge patch and a
//! strategic merge patch.

use api_kinds::EmulationVersion;
use api_machinery::Document;
use api_patch::{canonicalize, json_patch, merge_patch, strategic_merge};

use crate::input;

/// Seed inputs. The first byte selects the kind Pod.
pub(super) const SEEDS: &[&str] = &[
    concat!(
        "\0",
        r#"{"metadata":{"finalizers":["a","b"]},"spec":{"containers":[{"name":"a"},{"name":"b"}]}}"#,
        "\n",
        r#"{"spec":{"$setElementOrder/containers":[{"name":"b"},{"name":"a"}],"containers":[{"name":"a","image":"c"}]}}"#,
        "\n",
        r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["a"],"labels":{"$patch":"replace","a":"b"}}}"#,
        "\n",
        r#"{"spec":{"containers":[{"name":"a","$patch":"delete"}],"$retainKeys":["containers"]}}"#,
    ),
    concat!(
        "\0",
        r#"{"metadata":{"labels":{"a":"b"}},"spec":{"containers":[{"name":"a"}]}}"#,
        "\n",
        r#"[{"op":"add","path":"/spec/containers/-","value":{"name":"b"}},{"op":"test","path":"/metadata/labels/a","value":"b"}]"#,
        "\n",
        r#"[{"op":"copy","from":"/spec/containers/0","path":"/spec/containers/-1"},{"op":"move","from":"/metadata/labels","path":"/metadata/annotations"}]"#,
        "\n",
        r#"[{"op":"replace","path":"/metadata/labels/x~1y~0z","value":null},{"op":"remove","path":"/spec"}]"#,
        "\n",
        r#"{"metadata":{"labels":null}}"#,
    ),
];

pub(super) fn run(data: &[u8]) {
    let Some((gvk, message, rest)) = input::kind(data) else { return };
    let mut values = input::values(rest).into_iter();
    let Some(object) = values.next().and_then(|value| input::object(&gvk, message, value)) else { return };
    let object = object.into_value();
    for patch in values {
        let _ = json_patch(&object, &patch);
        let mut outcomes = vec![merge_patch(&object, &patch)];
        outcomes.extend(strategic_merge(message.id, &object, &patch));
        for mut document in outcomes.into_iter().filter_map(Document::from_value) {
            let _ = canonicalize(EmulationVersion::LATEST, message.id, &mut document);
        }
    }
}
