//! Reads the files with which a running member or node starts. Whatever an earlier release accepted in them must keep
//! its meaning, or an upgrade would stop that member.
//!
//! Only files that people or other programs write need this: the configuration files of members and nodes, files with
//! credentials, static pods, CDI specifications, and the kubelet's kubeconfig and credential providers.

use serde::de::DeserializeOwned;
use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{DuplicateKeyPolicy, Error, ExternalMessageSource};

use crate::{YamlError, parse};

/// Maximum number of corrections in a text. Each one causes the text to be parsed again.
const MAX_CORRECTIONS: usize = 64;

/// The content of a file that an earlier release may have accepted.
#[derive(Debug)]
pub struct StoredDocument<T> {
    pub value: T,
    /// The first key that a map has twice. Its last value is used, which the caller must report.
    pub repeated_key: Option<YamlError>,
}

/// Like [`from_str`](crate::from_str), but also accepts a repeated key in a map, and the syntax of 0.1.0.
pub fn from_stored_str<T: DeserializeOwned>(text: &str) -> Result<StoredDocument<T>, YamlError> {
    let mut text = text.trim_start_matches('\u{feff}').to_owned();
    let mut corrections = 0;
    let value = loop {
        // A struct still rejects a repeated field.
        let (error, described) = match parse(&text, DuplicateKeyPolicy::LastWins) {
            Ok(value) => break value,
            Err(failure) => *failure,
        };
        text = correct(&text, &error).filter(|_| corrections < MAX_CORRECTIONS).ok_or(described)?;
        corrections += 1;
    };

    let repeated_key = parse::<T>(&text, DuplicateKeyPolicy::Error).err().map(|failure| failure.1);
    Ok(StoredDocument { value, repeated_key })
}

/// Like [`from_stored_str`], for the bytes of a file in another program's format, in which the last value of a key wins.
pub fn from_stored_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, YamlError> {
    Ok(from_stored_str(&crate::decode(bytes)?)?.value)
}

/// Rewrites the token at `error` if 0.1.0 accepted it: the dash in `[cat, -]`, a comment directly after a quote, or
/// a string such as the commit hash `123e456`, which looks like a number that is too large.
fn correct(text: &str, error: &Error) -> Option<String> {
    let (token, replacement) = match error {
        Error::NonFiniteFloat { value, .. } if value.contains(['e', 'E']) => {
            (value.as_str(), format!("'{value}'"))
        }
        Error::ExternalMessage { source, .. } => {
            let ExternalMessageSource::Parser(cause) = &**source else { return None };
            match cause.kind() {
                ErrorKind::PlainScalarStartsWithDashFlowIndicator => ("-", "'-'".to_owned()),
                ErrorKind::CommentNotSeparated => ("#", " #".to_owned()),
                _ => return None,
            }
        }
        _ => return None,
    };
    let (offset, _) = text.char_indices().nth(error.location()?.span().offset().try_into().ok()?)?;
    let (before, after) = text.split_at(offset);
    Some(format!("{before}{replacement}{}", after.strip_prefix(token)?))
}
