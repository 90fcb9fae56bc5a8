//! The variable `device` of the selectors in DeviceClasses and ResourceClaims.
//!
//! Source: the documentation of `CELDeviceSelector` in `resource.k8s.io/v1`.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use api_machinery::Quantity;

use crate::library::Semver;
use crate::{Decl, Env, EvalError, Field, Map, Opaque, Type, Value};

/// Attributes and capacities that the API allows one device; costs are estimated with it.
const MAX_ENTRIES: u64 = 32;

/// What a selector may speak of: one device.
pub static ENV: LazyLock<Env> = LazyLock::new(|| {
    let most = Some(MAX_ENTRIES);
    let by_domain = |values: Decl| Arc::new(Decl::map(Decl::map(values, most), most));
    let fields = [
        ("driver", Arc::new(Decl::string(Some(63)))),
        ("attributes", by_domain(Decl::dynamic())),
        ("capacity", by_domain(Decl::of_type(Type::Opaque("kubernetes.Quantity")))),
        ("allowMultipleAllocations", Arc::new(Decl::boolean())),
    ];
    let fields = fields.map(|(name, decl)| (name.to_owned(), Field { decl, required: true }));
    Env::kubernetes().bindings().declared("device", Arc::new(Decl::object("kubernetes.DRADevice", fields, 2)))
});

/// The value of one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attribute {
    Bool(bool),
    Int(i64),
    String(String),
    /// A semantic version.
    Version(String),
}

/// One device as selectors see it. A name without a domain is in the driver's.
pub fn value<'a, 'n>(
    driver: &str,
    allows_multiple_allocations: bool,
    attributes: impl Iterator<Item = (&'n str, &'n Attribute)>,
    capacity: impl Iterator<Item = (&'n str, Quantity)>,
) -> Result<Value<'a>, EvalError> {
    let mut values = Vec::new();
    for (name, attribute) in attributes {
        let value = match attribute {
            Attribute::Bool(value) => Value::Bool(*value),
            Attribute::Int(value) => Value::Int(*value),
            Attribute::String(text) => Value::text(text.as_str()),
            Attribute::Version(text) => {
                Value::opaque(Opaque::Semver(Semver::parse(text).map_err(EvalError::failed)?))
            }
        };
        values.push((name, value));
    }
    let capacity = capacity.map(|(name, amount)| (name, Value::opaque(Opaque::Quantity(amount))));
    let fields = [
        ("driver", Value::text(driver)),
        ("attributes", by_domain(driver, values)?),
        ("capacity", by_domain(driver, capacity.collect())?),
        ("allowMultipleAllocations", Value::Bool(allows_multiple_allocations)),
    ];
    Map::of_texts(fields.map(|(name, value)| (name.to_owned(), value))).map(Value::Map)
}

/// A domain that the device knows nothing of is empty, not missing.
fn by_domain<'a>(driver: &str, values: Vec<(&str, Value<'a>)>) -> Result<Value<'a>, EvalError> {
    let mut domains: BTreeMap<&str, Vec<(String, Value<'a>)>> = BTreeMap::new();
    for (name, value) in values {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().push((name.to_owned(), value));
    }
    let mut entries = crate::value::Entries::default();
    for (domain, values) in domains {
        entries.set(Value::text(domain), Value::Map(Map::of_texts(values)?))?;
    }
    entries.otherwise = Some(Value::Map(Map::of_texts([])?));
    Ok(Value::Map(Map::new(entries)))
}
