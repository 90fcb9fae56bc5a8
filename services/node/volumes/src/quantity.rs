//! Converts the quantities of typed API objects to integers.

use api_machinery::Quantity as Amount;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Returns the quantity in thousandths, rounded up, or `None` if it is invalid. Saturates at a value far
/// above any machine's capacity.
pub fn milli(quantity: &Quantity) -> Option<i64> {
    Amount::parse(&quantity.0).ok().map(|amount| amount.milli())
}

/// The quantity in whole units, rounded up.
pub fn value(quantity: &Quantity) -> Option<i64> {
    Amount::parse(&quantity.0).ok().map(|amount| amount.value())
}
