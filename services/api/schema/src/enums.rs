//! The allowed values of string fields, which `kubectl explain` lists.
//!
//! Not here: validation of these values (`tenant-registry`).

use std::collections::HashMap;

/// One line per field: `MESSAGE FIELD VALUE|VALUE...`. A value can be empty or contain spaces.
pub(crate) const TABLE: &str = include_str!("../data/enums.txt");

/// Returns the values of a message's enum fields by JSON name. For a list or a map, they apply to its elements.
pub(crate) fn for_message(message: &str) -> HashMap<&'static str, Vec<&'static str>> {
    let rows =
        TABLE.lines().filter_map(|line| line.strip_prefix(message)?.strip_prefix(' ')?.split_once(' '));
    rows.map(|(field, values)| (field, values.split('|').collect())).collect()
}
