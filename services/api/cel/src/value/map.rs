//! Map values, backed by a JSON object or by owned entries.
//!
//! Keys are strings, integers or bools. As in cel-go, equal numbers are the same key, whether they are
//! signed, unsigned or an integral double. Iteration is in key order, so it is deterministic.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{CelString, MAX_VALUE_DEPTH, Value};
use crate::decl::{DeclShape, DeclType};
use crate::escape::{escape, unescape};
use crate::eval::EvalError;

type JsonObject = serde_json::Map<String, Json>;

#[derive(Debug, Clone)]
pub struct MapValue<'a>(MapRepr<'a>);

#[derive(Debug, Clone)]
enum MapRepr<'a> {
    Json { object: &'a JsonObject, decl: Option<&'a DeclType> },
    Entries(Arc<MapEntries<'a>>),
}

#[derive(Debug, Default)]
pub(crate) struct MapEntries<'a> {
    entries: BTreeMap<MapKey<'a>, (Value<'a>, Value<'a>)>,
    depth: u16,
    /// The value returned for missing keys. The `in` operator still reports such keys as absent.
    pub fallback: Option<Value<'a>>,
}

#[derive(Debug, Clone)]
pub enum MapKey<'a> {
    Bool(bool),
    Int(i64),
    /// An unsigned integer that is too large for `Int`.
    Uint(u64),
    Text(CelString<'a>),
}

impl<'a> MapKey<'a> {
    /// Returns `None` if the value's type is not valid for keys.
    pub fn from_value(value: &Value<'a>) -> Option<MapKey<'a>> {
        Some(match value {
            Value::Bool(value) => MapKey::Bool(*value),
            Value::Int(value) => MapKey::Int(*value),
            Value::Uint(value) => i64::try_from(*value).map_or(MapKey::Uint(*value), MapKey::Int),
            Value::String(text) => MapKey::Text(text.clone()),
            _ => return None,
        })
    }
    /// Like `from_value`, but an integral double also matches an integer key.
    fn for_lookup(value: &Value<'a>) -> Option<MapKey<'a>> {
        match value {
            Value::Double(double) if double.fract() == 0.0 && double.abs() < 9.2e18 => {
                Some(MapKey::Int(*double as i64))
            }
            other => MapKey::from_value(other),
        }
    }
    fn rank(&self) -> u8 {
        match self {
            MapKey::Bool(_) => 0,
            MapKey::Int(_) => 1,
            MapKey::Uint(_) => 2,
            MapKey::Text(_) => 3,
        }
    }
}

impl Ord for MapKey<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (MapKey::Bool(left), MapKey::Bool(right)) => left.cmp(right),
            (MapKey::Int(left), MapKey::Int(right)) => left.cmp(right),
            (MapKey::Uint(left), MapKey::Uint(right)) => left.cmp(right),
            (MapKey::Text(left), MapKey::Text(right)) => left.as_str().cmp(right.as_str()),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}
impl PartialOrd for MapKey<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl PartialEq for MapKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}
impl Eq for MapKey<'_> {}

/// Returns the depth of a container that holds these values. Fails if it exceeds the limit.
pub(super) fn depth_of<'v, 'a: 'v>(values: impl Iterator<Item = &'v Value<'a>>) -> Result<u16, EvalError> {
    let depth = values.map(Value::depth).max().unwrap_or(0) + 1;
    if depth > MAX_VALUE_DEPTH {
        return Err(EvalError::failed("value is nested too deeply"));
    }
    Ok(depth)
}

impl<'a> MapEntries<'a> {
    /// Inserts or replaces an entry. Fails if the key type is invalid or the value is nested too deeply.
    pub fn set(&mut self, key: Value<'a>, value: Value<'a>) -> Result<(), EvalError> {
        let Some(map_key) = MapKey::from_value(&key) else {
            return Err(EvalError::failed(format!("unsupported key type: {}", key.type_name())));
        };
        self.depth = self.depth.max(depth_of(std::iter::once(&value))?);
        self.entries.insert(map_key, (key, value));
        Ok(())
    }
    pub fn remove(&mut self, key: &Value<'a>) {
        if let Some(key) = MapKey::from_value(key) {
            self.entries.remove(&key);
        }
    }
    fn look_up(&self, key: &MapKey<'a>) -> Option<Value<'a>> {
        self.entries.get(key).map(|(_, value)| value).or(self.fallback.as_ref()).cloned()
    }
    pub fn contains(&self, key: &Value<'a>) -> bool {
        MapKey::from_value(key).is_some_and(|key| self.entries.contains_key(&key))
    }
}

impl<'a> MapValue<'a> {
    pub(crate) fn json(object: &'a JsonObject, decl: Option<&'a DeclType>) -> MapValue<'a> {
        MapValue(MapRepr::Json { object, decl })
    }
    pub(crate) fn new(mut entries: MapEntries<'a>) -> MapValue<'a> {
        entries.depth = entries.depth.max(1);
        MapValue(MapRepr::Entries(Arc::new(entries)))
    }
    /// Creates a map with string keys. Fails if a value is nested too deeply.
    pub fn with_string_keys(
        entries: impl IntoIterator<Item = (String, Value<'a>)>,
    ) -> Result<MapValue<'a>, EvalError> {
        let mut map_entries = MapEntries::default();
        for (key, value) in entries {
            map_entries.set(Value::text(key), value)?;
        }
        Ok(MapValue::new(map_entries))
    }

    pub fn len(&self) -> usize {
        match &self.0 {
            MapRepr::Json { object, .. } => object.len(),
            MapRepr::Entries(entries) => entries.entries.len(),
        }
    }
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
    pub(crate) fn depth(&self) -> u16 {
        match &self.0 {
            MapRepr::Json { .. } => 0,
            MapRepr::Entries(entries) => entries.depth,
        }
    }
    /// Returns the underlying JSON object and its declaration, if the map is backed by JSON.
    pub(super) fn as_json(&self) -> Option<(&'a JsonObject, Option<&'a DeclType>)> {
        match &self.0 {
            MapRepr::Json { object, decl } => Some((object, *decl)),
            MapRepr::Entries(_) => None,
        }
    }

    pub fn get(&self, key: &Value<'a>) -> Option<Result<Value<'a>, EvalError>> {
        match &self.0 {
            MapRepr::Json { .. } => match key {
                Value::String(text) => self.field(text, None),
                _ => None,
            },
            MapRepr::Entries(entries) => {
                let key = MapKey::for_lookup(key)?;
                entries.look_up(&key).map(Ok)
            }
        }
    }

    /// Returns true if the key is absent and a lookup returns the fallback value.
    pub(crate) fn uses_fallback(&self, key: &Value<'a>) -> bool {
        matches!(&self.0, MapRepr::Entries(entries) if entries.fallback.is_some() && !entries.contains(key))
    }

    /// Looks up a string key. `json_name` is the unescaped field name, if the caller already has it.
    pub(crate) fn field(&self, key: &str, json_name: Option<&str>) -> Option<Result<Value<'a>, EvalError>> {
        match &self.0 {
            MapRepr::Json { object, decl: None } => object.get(key).map(|value| Ok(Value::from_json(value))),
            MapRepr::Json { object, decl: Some(decl) } => match &decl.shape {
                DeclShape::Object(ty) => {
                    let name = match json_name {
                        Some(name) => Cow::Borrowed(name),
                        None => unescape(key)?,
                    };
                    // A null field of an object counts as absent.
                    let value = object.get(&*name).filter(|value| !value.is_null())?;
                    let field = ty.fields.get(&*name)?;
                    Some(Value::typed(value, &field.decl).map_err(EvalError::from))
                }
                DeclShape::Map { values } => {
                    object.get(key).map(|value| Value::typed(value, values).map_err(EvalError::from))
                }
                _ => object.get(key).map(|value| Ok(Value::from_json(value))),
            },
            MapRepr::Entries(entries) => {
                let key = MapKey::Text(CelString::Shared(key.into()));
                entries.look_up(&key).map(Ok)
            }
        }
    }

    /// Returns the keys in order. For a declared object, returns only the accessible fields, with escaped
    /// names.
    pub fn keys(&self) -> Vec<Value<'a>> {
        match &self.0 {
            MapRepr::Json { object, decl: Some(DeclType { shape: DeclShape::Object(ty), .. }) } => object
                .keys()
                .filter(|name| ty.fields.contains_key(*name))
                .map(|name| match escape(name) {
                    Some(escaped) if escaped != **name => Value::text(escaped),
                    _ => Value::String(CelString::Borrowed(name)),
                })
                .collect(),
            MapRepr::Json { object, .. } => {
                object.keys().map(|name| Value::String(CelString::Borrowed(name))).collect()
            }
            MapRepr::Entries(entries) => entries.entries.values().map(|(key, _)| key.clone()).collect(),
        }
    }

    /// Returns a mutable copy of the entries.
    pub(crate) fn to_entries(&self) -> Result<MapEntries<'a>, EvalError> {
        let mut copy = MapEntries::default();
        for key in self.keys() {
            if let Some(value) = self.get(&key) {
                copy.set(key, value?)?;
            }
        }
        Ok(copy)
    }
}
