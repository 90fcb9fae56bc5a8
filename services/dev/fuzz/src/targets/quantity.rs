//! Fuzzes quantities and Go durations. A printed quantity must parse to the same value, and arithmetic must
//! not overflow.

use api_machinery::{Quantity, go};

pub(super) const SEEDS: &[&str] = &["-1.5Gi", "100m", "+.5e-3", "12E", "1E18", "0.1n", "1h2m3.5s6ms7us8ns"];

pub(super) fn run(text: &str) {
    let _ = go::parse_duration(text);
    let Ok(amount) = Quantity::parse(text) else { return };
    let shown = amount.to_string();
    let again = Quantity::parse(&shown).expect("a printed quantity parses");
    assert_eq!(again.to_string(), shown, "{text}");
    let _ =
        (amount.milli(), amount.value(), amount.plus(again).to_string(), amount.minus(again).ratio(again));
}
