//! Schemas of API bodies: messages and their fields.

use std::collections::HashMap;

use api_machinery::Gvk;
use serde_json::{Map, Value};

/// A hash map for the table. Clients cannot add keys to it, so it needs no keyed hash, which is slower.
pub(crate) type TableMap<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

/// Identifies a [`MessageInfo`]. Look it up with [`crate::KindTable::message`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(pub(crate) u16);

impl MessageId {
    /// Returns the message's position in [`crate::KindTable::messages`].
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// The schema of one API struct, such as `PodSpec`. It describes both the JSON and the protobuf encoding.
#[derive(Debug)]
pub struct MessageInfo {
    pub id: MessageId,
    /// Its name in OpenAPI: `io.k8s.api.core.v1.PodSpec`.
    pub name: &'static str,
    /// The fields in protobuf layout. An inline field (see [`FieldInfo::inline`]) has no JSON name of its
    /// own; use [`MessageInfo::json_fields`] for the JSON layout.
    pub fields: Vec<FieldInfo>,
    /// `x-kubernetes-map-type: atomic` on the struct: server-side apply owns it as a whole.
    pub map_atomic: bool,
    /// True if unlisted fields are preserved instead of rejected, as at the top level of custom resources.
    pub preserves_unknown_fields: bool,
    /// The kinds that have this message as their body.
    pub kinds: Vec<Gvk>,
    /// `x-kubernetes-unions`, as OpenAPI shows them.
    pub unions: Vec<Value>,
    pub(crate) by_json: TableMap<&'static str, FieldPosition>,
    pub(crate) json_order: Vec<FieldPosition>,
    pub(crate) short_name: &'static str,
    /// The fields that [`crate::defaults`] sets.
    pub(crate) defaulted: FieldSelection,
    /// The fields that [`crate::nulls`] changes.
    pub(crate) nullable: FieldSelection,
}

/// The fields of a message that have some property. With it, a walk over an object costs time for the members that
/// are present, and not for each of the many fields that the message declares.
#[derive(Debug, Default)]
pub(crate) struct FieldSelection {
    pub own: Vec<FieldPosition>,
    /// True if a message below this one has such a field.
    pub has_nested: bool,
}

impl FieldSelection {
    pub fn fields(&self) -> impl Iterator<Item = &'static FieldInfo> {
        let kinds = crate::kinds();
        self.own
            .iter()
            .map(move |position| &kinds.message(position.message).fields[usize::from(position.field)])
    }
    pub fn is_empty(&self) -> bool {
        self.own.is_empty() && !self.has_nested
    }
}

/// The position of a field, either in the message itself or in a message that it inlines.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FieldPosition {
    pub message: MessageId,
    pub field: u16,
}

impl MessageInfo {
    /// The field with this JSON name, found through inline messages too.
    pub fn field(&self, json: &str) -> Option<&'static FieldInfo> {
        let position = self.by_json.get(json)?;
        crate::kinds().message(position.message).fields.get(usize::from(position.field))
    }
    /// Returns the Go name of the embedded struct that declares this field, or `None` if the message declares
    /// it directly.
    pub fn embedded(&self, json: &str) -> Option<String> {
        let position = self.by_json.get(json).filter(|position| position.message != self.id)?;
        let name = crate::kinds().message(position.message).short_name();
        // The only struct whose protobuf name differs from its Go name.
        let name = if name == "handler" { "ProbeHandler" } else { name };
        let (first, rest) = name.split_at(1);
        Some(first.to_uppercase() + rest)
    }
    /// Every field that has a JSON name, inline ones flattened.
    pub fn json_fields(&self) -> impl Iterator<Item = &'static FieldInfo> + use<> {
        let kinds = crate::kinds();
        let positions = &kinds.message(self.id).json_order;
        positions.iter().map(|position| &kinds.message(position.message).fields[usize::from(position.field)])
    }
    /// Returns the field with this protobuf number. The number 0 matches no field.
    pub fn by_number(&self, number: u32) -> Option<&FieldInfo> {
        self.fields.iter().find(|field| field.number == number && number != 0)
    }
    /// Returns the name without its package, such as `PodSpec`.
    pub fn short_name(&self) -> &'static str {
        self.short_name
    }

    /// Calls `visit` for each message that is directly inside `object`, which is of this type.
    pub(crate) fn for_each_nested(
        &self,
        object: &mut Map<String, Value>,
        mut visit: impl FnMut(MessageId, &mut Map<String, Value>),
    ) {
        for (name, value) in object.iter_mut().filter(|(_, value)| value.is_object() || value.is_array()) {
            if let Some(field) = self.field(name) {
                field.for_each_message(value, &mut visit);
            }
        }
    }
}

/// The schema of one field: its names, type, default and merge behavior.
#[derive(Debug)]
pub struct FieldInfo {
    /// The JSON name. Empty for an inline field.
    pub json: &'static str,
    /// The protobuf field number, or 0 if none is known (the field is then encoded only in JSON).
    pub number: u32,
    /// The field's type, or the element type for lists and maps.
    pub kind: FieldKind,
    pub cardinality: Cardinality,
    /// How server-side apply merges a list. `Atomic` for everything that is not a list.
    pub list_type: ListType,
    /// A map or struct that server-side apply owns as a whole.
    pub map_atomic: bool,
    /// Overrides atomicity for this field, whose struct type is atomic elsewhere.
    pub map_granular: bool,
    /// The strategic merge patch behavior.
    pub patch: PatchStrategy,
    /// The OpenAPI default, unless it is the zero value.
    pub default: Option<Value>,
    pub required: bool,
    /// True for a scalar that distinguishes zero from absent (a pointer in Go). Any other scalar is omitted
    /// when it is zero, unless it is [always serialized](FieldInfo::always_serialized).
    pub optional: bool,
    /// True if the field is encoded even when zero: Go fields without `omitempty`, and non-pointer structs.
    pub always_serialized: bool,
    /// True if an unset field is encoded as null: times, and lists, maps and pointers without `omitempty` in
    /// Go. See [`crate::nulls`].
    pub null_when_unset: bool,
    /// True if the field is a nested message in protobuf but is flattened into its parent in JSON.
    pub inline: bool,
    /// The Go type name for named non-struct types, such as `v1.ResourceList`. Used in error messages.
    pub go_type: Option<&'static str>,
    /// The minor version that added the field, or 0 if all versions have it.
    pub since: u8,
    /// True if the field is parsed and then dropped, because its feature gate is off.
    pub is_disabled: bool,
    /// OpenAPI annotations that have no effect on behavior.
    pub openapi_hints: OpenApiHints,
}

impl FieldInfo {
    /// Returns the value that an absent or null field gets.
    pub(crate) fn default_value(&self) -> Option<&Value> {
        self.default.as_ref().or(self.openapi_hints.zero_default.as_ref().filter(|_| self.always_serialized))
    }

    /// Calls `visit` for each message in this field's value.
    pub(crate) fn for_each_message(
        &self,
        value: &mut Value,
        mut visit: impl FnMut(MessageId, &mut Map<String, Value>),
    ) {
        let FieldKind::Message(id) = self.kind else { return };
        let mut visit_value = |value: &mut Value| {
            if let Value::Object(inner) = value {
                visit(id, inner);
            }
        };
        match (self.cardinality, value) {
            (Cardinality::One, value) => visit_value(value),
            (Cardinality::List, Value::Array(items)) => items.iter_mut().for_each(visit_value),
            (Cardinality::Map, Value::Object(members)) => members.values_mut().for_each(visit_value),
            _ => {}
        }
    }

    /// Returns true if `value` is equivalent to omitting the field.
    pub fn is_unset_value(&self, value: &Value) -> bool {
        !self.optional
            && match self.kind {
                FieldKind::String | FieldKind::Bytes => value == "",
                FieldKind::Bool => *value == false,
                FieldKind::Int32 | FieldKind::Int64 | FieldKind::Double | FieldKind::IntOrString => {
                    value.as_f64() == Some(0.0)
                }
                _ => value.is_null(),
            }
    }
}

/// Details that are needed only to serve the same OpenAPI documents as upstream.
#[derive(Debug, Clone, Default)]
pub struct OpenApiHints {
    /// True if `x-kubernetes-list-type: atomic` is declared explicitly.
    pub atomic: bool,
    /// A declared default that equals the zero value.
    pub zero_default: Option<Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldKind {
    String,
    Bool,
    Int32,
    Int64,
    Double,
    /// base64 in JSON
    Bytes,
    /// `resource.Quantity`: a string (or number) in JSON, a message with one string in protobuf.
    Quantity,
    IntOrString,
    /// `metav1.Time`: RFC 3339 with seconds.
    Time,
    /// `metav1.MicroTime`: RFC 3339 with microseconds.
    MicroTime,
    /// `metav1.Duration`: Go's duration text in JSON, nanoseconds in protobuf.
    Duration,
    /// `runtime.RawExtension`: any JSON object.
    RawExtension,
    /// `metav1.FieldsV1`: JSON, as bytes in protobuf.
    FieldsV1,
    /// Any JSON (`apiextensions.JSON`): a message with raw bytes in protobuf.
    Json,
    /// A list of strings that protobuf wraps in a message (`ExtraValue`, `items = 1`). Used for map values.
    Strings,
    /// `JSONSchemaPropsOrArray`; protobuf: `schema = 1`, `jSONSchemas = 2`.
    SchemaOrArray,
    /// `JSONSchemaPropsOrBool`; protobuf: `allows = 1`, `schema = 2`.
    SchemaOrBool,
    /// `JSONSchemaPropsOrStringArray`; protobuf: `schema = 1`, `property = 2`.
    SchemaOrStrings,
    Message(MessageId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cardinality {
    One,
    List,
    /// Keys are strings.
    Map,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListType {
    Atomic,
    Set,
    /// Items are objects, identified by these key fields.
    Map {
        keys: Vec<&'static str>,
    },
}

/// `x-kubernetes-patch-strategy` and `-patch-merge-key`. All false and no key is the default: lists are
/// replaced, maps and structs merged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// Lists: merge by `merge_key`, or as a set of scalars without one.
    pub merge: bool,
    pub replace: bool,
    pub retain_keys: bool,
    pub merge_key: Option<&'static str>,
}
