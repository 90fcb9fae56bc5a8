//! JSON text to protobuf in one pass, without a tree in between.
//!
//! Objects are stored as JSON and Go clients ask for protobuf, so this runs for each item of their lists. Messages,
//! lists, maps and strings are written as they are parsed; every other leaf is parsed and left to [`write`], which
//! alone knows what it looks like.
//!
//! Fields leave in the text's order, and a struct that JSON flattens leaves once for each of its members. Both mean
//! the same to a parser (<https://protobuf.dev/programming-guides/encoding/#last-one-wins>).

use std::borrow::Cow;
use std::fmt;

use api_kinds::{Cardinality, FieldInfo, FieldKind, Message, kinds};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::write::{self, Writer};
use super::{MAX_DEPTH, ProtobufError};

/// Writes the fields that the object in `json` has and `message` knows.
pub(super) fn object(out: &mut Writer, message: &'static Message, json: &str) -> serde_json::Result<()> {
    let mut parser = serde_json::Deserializer::from_str(json);
    parser.deserialize_map(Members { out, message, depth: 0 })?;
    parser.end()
}

/// A string that stays in the text unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The members of a JSON object, as fields of `message`.
struct Members<'a> {
    out: &'a mut Writer,
    message: &'static Message,
    depth: usize,
}

impl<'de> Visitor<'de> for Members<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.short_name())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<(), A::Error> {
        if self.depth > MAX_DEPTH {
            return Err(Error::custom(ProtobufError::TooDeep));
        }
        while let Some(Text(name)) = members.next_key()? {
            self.member(&name, &mut members)?;
        }
        Ok(())
    }
}

impl Members<'_> {
    /// Takes the value that follows `name`.
    fn member<'de, A: MapAccess<'de>>(&mut self, name: &str, members: &mut A) -> Result<(), A::Error> {
        let (message, depth) = (self.message, self.depth);
        let numbered = || message.fields.iter().filter(|field| field.number != 0);
        if let Some(field) = numbered().find(|field| field.json == name && !field.inline) {
            return members.next_value_seed(Field { out: self.out, message, field, depth });
        }
        for field in numbered().filter(|field| field.inline) {
            let FieldKind::Message(id) = field.kind else { continue };
            let message = kinds().message(id);
            if message.field(name).is_some() {
                let depth = depth + 1;
                return self
                    .out
                    .nested(field.number, |out| Members { out, message, depth }.member(name, members));
            }
        }
        members.next_value::<IgnoredAny>().map(drop)
    }
}

/// The value of one member: null, one element, a list or a map of them.
struct Field<'a> {
    out: &'a mut Writer,
    message: &'static Message,
    field: &'static FieldInfo,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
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
                Element { out: self.out, field, number: field.number, depth }.deserialize(parser)
            }
            Cardinality::List => parser.deserialize_seq(self),
            Cardinality::Map => parser.deserialize_map(self),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Field { out, message, field, depth } = self;
        let mut each = |out: &mut Writer, number| {
            while items.next_element_seed(Element { out, field, number, depth })?.is_some() {}
            Ok(())
        };
        if super::is_wrapped(message, field) {
            return out.nested(field.number, |out| each(out, 1));
        }
        each(out, field.number)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let Field { out, field, depth, .. } = self;
        while let Some(Text(key)) = entries.next_key()? {
            out.nested(field.number, |out| {
                out.bytes(1, key.as_bytes());
                entries.next_value_seed(Element { out, field, number: 2, depth })
            })?;
        }
        Ok(())
    }
}

/// One value of `field`'s kind, written under `number`.
struct Element<'a> {
    out: &'a mut Writer,
    field: &'static FieldInfo,
    number: u32,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for Element<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        let Element { out, field, number, depth } = self;
        match field.kind {
            FieldKind::String => Text::deserialize(parser).map(|text| out.bytes(number, text.0.as_bytes())),
            FieldKind::Message(id) => out.nested(number, |out| {
                parser.deserialize_map(Members { out, message: kinds().message(id), depth: depth + 1 })
            }),
            FieldKind::RawExtension | FieldKind::FieldsV1 | FieldKind::Json => out.nested(number, |out| {
                <&RawValue>::deserialize(parser).map(|json| out.bytes(1, json.get().as_bytes()))
            }),
            _ => {
                write::element(out, field, number, &Value::deserialize(parser)?, depth).map_err(Error::custom)
            }
        }
    }
}
