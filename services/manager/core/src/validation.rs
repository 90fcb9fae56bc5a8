//! Checks of names that clusters and node pools share.

use base_ids::Slug;
use fleet_model::looks_like_id;

/// Rejects names that look like IDs. Paths accept both, so such a name could never be looked up.
pub fn check_name(name: &Slug) -> Result<(), String> {
    if looks_like_id(name.as_str()) {
        return Err(format!("{name} looks like an ID; choose another name"));
    }
    Ok(())
}

/// Validates the name of a cloud provider or machine type, allowing only characters that all providers
/// accept.
pub fn check_identifier(text: &str) -> Result<(), &'static str> {
    if (1..=63).contains(&text.len()) && text.bytes().all(is_identifier_byte) {
        return Ok(());
    }
    Err("must be 1 to 63 characters from letters, digits, '-', '_' and '.'")
}

fn is_identifier_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)
}
