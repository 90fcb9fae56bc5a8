//! Transcodes JSON text to protobuf in one pass, without building a tree.
//!
//! Objects are stored as JSON and Go clients request protobuf, so this runs for every item that they list.
//! Messages, lists, maps and strings are written as they are parsed. Other leaf values are parsed and passed
//! to the `write` module, which defines their encoding.
//!
//! Fields are written in the order of the JSON text. A struct that is inlined in JSON is written once for
//! each of its members. Neither affects the decoded result
//! (<https://protobuf.dev/programming-guides/encoding/#last-one-wins>).

use std::borrow::Cow;
use std::fmt;

use api_kinds::{Cardinality, FieldInfo, FieldKind, MessageInfo, kinds};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::write::{self, WireWriter};
use super::{MAX_DEPTH, ProtobufError};

/// Writes the fields of the JSON object that `message` declares.
pub(super) fn write_object(
    out: &mut WireWriter,
    message: &'static MessageInfo,
    json: &str,
) -> serde_json::Result<()> {
    let mut parser = serde_json::Deserializer::from_str(json);
    parser.deserialize_map(MessageVisitor { out, message, depth: 0 })?;
    parser.end()
}

/// A string that borrows from the input unless it contains escapes.
#[derive(Deserialize)]
struct BorrowedString<'a>(#[serde(borrow)] Cow<'a, str>);

/// Writes the members of a JSON object as fields of `message`.
struct MessageVisitor<'a> {
    out: &'a mut WireWriter,
    message: &'static MessageInfo,
    depth: usize,
}

impl<'de> Visitor<'de> for MessageVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.short_name())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<(), A::Error> {
        if self.depth > MAX_DEPTH {
            return Err(Error::custom(ProtobufError::TooDeep));
        }
        while let Some(BorrowedString(name)) = members.next_key()? {
            self.write_member(&name, &mut members)?;
        }
        Ok(())
    }
}

impl MessageVisitor<'_> {
    /// Transcodes the value of the member `name`.
    fn write_member<'de, A: MapAccess<'de>>(&mut self, name: &str, members: &mut A) -> Result<(), A::Error> {
        let (message, depth) = (self.message, self.depth);
        let numbered = || message.fields.iter().filter(|field| field.number != 0);
        if let Some(field) = numbered().find(|field| field.json == name && !field.inline) {
            return members.next_value_seed(FieldVisitor { out: self.out, message, field, depth });
        }
        for field in numbered().filter(|field| field.inline) {
            let FieldKind::Message(id) = field.kind else { continue };
            let message = kinds().message(id);
            if message.field(name).is_some() {
                let depth = depth + 1;
                return self.out.nested(field.number, |out| {
                    MessageVisitor { out, message, depth }.write_member(name, members)
                });
            }
        }
        members.next_value::<IgnoredAny>().map(drop)
    }
}

/// Writes the value of one member: null, a single element, a list or a map.
struct FieldVisitor<'a> {
    out: &'a mut WireWriter,
    message: &'static MessageInfo,
    field: &'static FieldInfo,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for FieldVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for FieldVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.field.json)
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        let (field, depth) = (self.field, self.depth);
        match field.cardinality {
            Cardinality::One => {
                ElementSeed { out: self.out, field, number: field.number, depth }.deserialize(parser)
            }
            Cardinality::List => parser.deserialize_seq(self),
            Cardinality::Map => parser.deserialize_map(self),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let FieldVisitor { out, message, field, depth } = self;
        let mut write_items = |out: &mut WireWriter, number| {
            while items.next_element_seed(ElementSeed { out, field, number, depth })?.is_some() {}
            Ok(())
        };
        if super::is_wrapped(message, field) {
            return out.nested(field.number, |out| write_items(out, 1));
        }
        write_items(out, field.number)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let FieldVisitor { out, field, depth, .. } = self;
        while let Some(BorrowedString(key)) = entries.next_key()? {
            out.nested(field.number, |out| {
                out.bytes(1, key.as_bytes());
                entries.next_value_seed(ElementSeed { out, field, number: 2, depth })
            })?;
        }
        Ok(())
    }
}

/// Writes one value of `field`'s kind with field number `number`.
struct ElementSeed<'a> {
    out: &'a mut WireWriter,
    field: &'static FieldInfo,
    number: u32,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for ElementSeed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        let ElementSeed { out, field, number, depth } = self;
        match field.kind {
            FieldKind::String => {
                BorrowedString::deserialize(parser).map(|text| out.bytes(number, text.0.as_bytes()))
            }
            FieldKind::Message(id) => out.nested(number, |out| {
                parser.deserialize_map(MessageVisitor { out, message: kinds().message(id), depth: depth + 1 })
            }),
            FieldKind::RawExtension | FieldKind::FieldsV1 | FieldKind::Json => out.nested(number, |out| {
                <&RawValue>::deserialize(parser).map(|json| out.bytes(1, json.get().as_bytes()))
            }),
            _ => write::write_value(out, field, number, &Value::deserialize(parser)?, depth)
                .map_err(Error::custom),
        }
    }
}
