//! The variable `device` of the selectors in DeviceClasses and ResourceClaims.
//!
//! Source: the documentation of `CELDeviceSelector` in `resource.k8s.io/v1`.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use api_machinery::Quantity;

use crate::library::Semver;
use crate::{DeclField, DeclType, Env, EvalError, MapValue, OpaqueValue, Type, Value};

/// Maximum number of attributes and capacities that the API allows per device. Used for cost estimates.
const MAX_ENTRIES: u64 = 32;

/// The environment for device selectors. It declares one variable, `device`.
pub static ENV: LazyLock<Env> = LazyLock::new(|| {
    let max_entries = Some(MAX_ENTRIES);
    let by_domain =
        |values: DeclType| Arc::new(DeclType::map(DeclType::map(values, max_entries), max_entries));
    let fields = [
        ("driver", Arc::new(DeclType::string(Some(63)))),
        ("attributes", by_domain(DeclType::dynamic())),
        ("capacity", by_domain(DeclType::from_type(Type::Opaque("kubernetes.Quantity")))),
        ("allowMultipleAllocations", Arc::new(DeclType::boolean())),
    ];
    let fields = fields.map(|(name, decl)| (name.to_owned(), DeclField { decl, required: true }));
    Env::kubernetes()
        .with_bindings()
        .schema_variable("device", Arc::new(DeclType::object("kubernetes.DRADevice", fields, 2)))
});

/// The value of one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceAttribute {
    Bool(bool),
    Int(i64),
    String(String),
    /// A semantic version.
    Version(String),
}

/// Builds the value of the `device` variable. An attribute or capacity name without a domain belongs to the
/// driver's domain.
///
/// # Errors
/// Fails if a version attribute is not a valid semantic version.
pub fn value<'a, 'n>(
    driver: &str,
    allows_multiple_allocations: bool,
    attributes: impl Iterator<Item = (&'n str, &'n DeviceAttribute)>,
    capacity: impl Iterator<Item = (&'n str, Quantity)>,
) -> Result<Value<'a>, EvalError> {
    let mut values = Vec::new();
    for (name, attribute) in attributes {
        let value = match attribute {
            DeviceAttribute::Bool(value) => Value::Bool(*value),
            DeviceAttribute::Int(value) => Value::Int(*value),
            DeviceAttribute::String(text) => Value::text(text.as_str()),
            DeviceAttribute::Version(text) => {
                Value::opaque(OpaqueValue::Semver(Semver::parse(text).map_err(EvalError::failed)?))
            }
        };
        values.push((name, value));
    }
    let capacity = capacity.map(|(name, amount)| (name, Value::opaque(OpaqueValue::Quantity(amount))));
    let fields = [
        ("driver", Value::text(driver)),
        ("attributes", by_domain(driver, values)?),
        ("capacity", by_domain(driver, capacity.collect())?),
        ("allowMultipleAllocations", Value::Bool(allows_multiple_allocations)),
    ];
    MapValue::with_string_keys(fields.map(|(name, value)| (name.to_owned(), value))).map(Value::Map)
}

/// Groups values by domain. Looking up an unknown domain returns an empty map instead of an error.
fn by_domain<'a>(driver: &str, values: Vec<(&str, Value<'a>)>) -> Result<Value<'a>, EvalError> {
    let mut domains: BTreeMap<&str, Vec<(String, Value<'a>)>> = BTreeMap::new();
    for (name, value) in values {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().push((name.to_owned(), value));
    }
    let mut entries = crate::value::MapEntries::default();
    for (domain, values) in domains {
        entries.set(Value::text(domain), Value::Map(MapValue::with_string_keys(values)?))?;
    }
    entries.fallback = Some(Value::Map(MapValue::with_string_keys([])?));
    Ok(Value::Map(MapValue::new(entries)))
}
