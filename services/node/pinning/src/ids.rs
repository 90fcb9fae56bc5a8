//! Sets of CPU or NUMA node IDs in the kernel's list format, such as `0-3,8` (cpuset(7), "List format").

use std::collections::BTreeSet;
use std::fmt;
use std::ops::{BitAnd, Deref, DerefMut, Sub};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A set of CPU or NUMA node IDs. Parsed, displayed and serialized as a list such as `0-3,8`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct IdSet(BTreeSet<u16>);

impl FromStr for IdSet {
    type Err = String;

    fn from_str(text: &str) -> Result<IdSet, String> {
        let mut ids = IdSet::default();
        for range in text.trim().split_terminator(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            match (first.trim().parse::<u16>(), last.trim().parse()) {
                (Ok(first), Ok(last)) if first <= last => ids.extend(first..=last),
                _ => return Err(format!("{text:?} is not a list like 0-3,8")),
            }
        }
        Ok(ids)
    }
}

impl fmt::Display for IdSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = Vec::from_iter(self.iter().copied());
        let ranges = ids.chunk_by(|id, next| id + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        f.write_str(&Vec::from_iter(ranges).join(","))
    }
}

impl TryFrom<String> for IdSet {
    type Error = String;
    fn try_from(text: String) -> Result<IdSet, String> {
        text.parse()
    }
}

impl From<IdSet> for String {
    fn from(ids: IdSet) -> String {
        ids.to_string()
    }
}

impl FromIterator<u16> for IdSet {
    fn from_iter<I: IntoIterator<Item = u16>>(ids: I) -> IdSet {
        IdSet(ids.into_iter().collect())
    }
}

impl Deref for IdSet {
    type Target = BTreeSet<u16>;
    fn deref(&self) -> &BTreeSet<u16> {
        &self.0
    }
}

impl DerefMut for IdSet {
    fn deref_mut(&mut self) -> &mut BTreeSet<u16> {
        &mut self.0
    }
}

impl BitAnd for &IdSet {
    type Output = IdSet;
    fn bitand(self, other: &IdSet) -> IdSet {
        IdSet(&self.0 & &other.0)
    }
}

impl Sub for &IdSet {
    type Output = IdSet;
    fn sub(self, other: &IdSet) -> IdSet {
        IdSet(&self.0 - &other.0)
    }
}
