//! Static types for the type checker.

use std::fmt;
use std::sync::Arc;

use crate::decl::ObjectType;

/// The type of an expression.
#[derive(Debug, Clone)]
pub enum Type {
    /// Any type. The actual type is known only at run time.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Timestamp,
    Duration,
    List(Arc<Type>),
    Map(Arc<Type>, Arc<Type>),
    Object(Arc<ObjectType>),
    Optional(Arc<Type>),
    /// The type of a type.
    Type(Arc<Type>),
    /// A library type that has functions but no fields, such as `kubernetes.URL` or `net.IP`.
    Opaque(&'static str),
    /// A type variable.
    Param(u32),
    /// The type of an invalid expression. It is compatible with every type, which prevents follow-up errors.
    Error,
}

impl Type {
    pub fn list(item: Type) -> Type {
        Type::List(Arc::new(item))
    }
    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new(key), Arc::new(value))
    }
    pub fn optional(inner: Type) -> Type {
        Type::Optional(Arc::new(inner))
    }
    pub(crate) fn type_of(inner: Type) -> Type {
        Type::Type(Arc::new(inner))
    }

    pub fn is_dyn(&self) -> bool {
        matches!(self, Type::Dyn)
    }
    pub(crate) fn is_dyn_or_error(&self) -> bool {
        matches!(self, Type::Dyn | Type::Error)
    }

    /// Returns the name that `type(x)` reports for values of this type.
    pub(crate) fn runtime_name(&self) -> &str {
        match self {
            Type::Dyn | Type::Param(_) => "dyn",
            Type::Null => "null_type",
            Type::Bool => "bool",
            Type::Int => "int",
            Type::Uint => "uint",
            Type::Double => "double",
            Type::String => "string",
            Type::Bytes => "bytes",
            Type::Timestamp => "google.protobuf.Timestamp",
            Type::Duration => "google.protobuf.Duration",
            Type::List(_) => "list",
            Type::Map(..) => "map",
            Type::Object(object) => &object.name,
            Type::Optional(_) => "optional_type",
            Type::Type(_) => "type",
            Type::Opaque(name) => name,
            Type::Error => "!error!",
        }
    }

    /// Formats the type as cel-go prints it on its own. This differs from the form in error messages.
    pub fn declared_name(&self) -> String {
        match self {
            Type::List(item) => format!("list({})", item.declared_name()),
            Type::Map(key, value) => format!("map({}, {})", key.declared_name(), value.declared_name()),
            Type::Optional(inner) => format!("optional_type({})", inner.declared_name()),
            other => other.runtime_name().to_owned(),
        }
    }

    /// Returns true if both types are the same, including their parameters. If `match_variables` is true,
    /// type variables must also be identical.
    pub(crate) fn is_same(&self, other: &Type, match_variables: bool) -> bool {
        match (self, other) {
            (Type::List(left), Type::List(right))
            | (Type::Optional(left), Type::Optional(right))
            | (Type::Type(left), Type::Type(right)) => left.is_same(right, match_variables),
            (Type::Map(key1, value1), Type::Map(key2, value2)) => {
                key1.is_same(key2, match_variables) && value1.is_same(value2, match_variables)
            }
            (Type::Object(left), Type::Object(right)) => Arc::ptr_eq(left, right) || left.name == right.name,
            (Type::Opaque(left), Type::Opaque(right)) => left == right,
            (Type::Param(left), Type::Param(right)) => !match_variables || left == right,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }

    /// Counts the nodes of the type, and stops at `cap`.
    pub(crate) fn node_count(&self, cap: usize) -> usize {
        match self {
            _ if cap == 0 => 0,
            Type::List(inner) | Type::Optional(inner) | Type::Type(inner) => 1 + inner.node_count(cap - 1),
            Type::Map(key, value) => {
                let keys = key.node_count(cap - 1);
                1 + keys + value.node_count((cap - 1).saturating_sub(keys))
            }
            _ => 1,
        }
    }
}

impl PartialEq for Type {
    fn eq(&self, other: &Type) -> bool {
        self.is_same(other, true)
    }
}
impl Eq for Type {}

/// Formats the type as in cel-go's error messages.
impl fmt::Display for Type {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Null => out.write_str("null"),
            Type::Timestamp => out.write_str("timestamp"),
            Type::Duration => out.write_str("duration"),
            Type::Param(id) => write!(out, "_var{id}"),
            Type::List(item) => write!(out, "list({item})"),
            Type::Map(key, value) => write!(out, "map({key}, {value})"),
            Type::Optional(inner) => write!(out, "optional_type({inner})"),
            Type::Type(inner) if matches!(**inner, Type::Error) => out.write_str("type"),
            Type::Type(inner) => write!(out, "type({inner})"),
            other => out.write_str(other.runtime_name()),
        }
    }
}
