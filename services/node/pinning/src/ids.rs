//! Sets of CPUs or NUMA nodes, written as the kernel does: `0-3,8` (cpuset(7), "List format").

use std::collections::BTreeSet;
use std::fmt;
use std::ops::{BitAnd, Deref, DerefMut, Sub};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ids(BTreeSet<u16>);

impl FromStr for Ids {
    type Err = String;

    fn from_str(text: &str) -> Result<Ids, String> {
        let mut ids = Ids::default();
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

impl fmt::Display for Ids {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = Vec::from_iter(self.iter().copied());
        let ranges = ids.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        f.write_str(&Vec::from_iter(ranges).join(","))
    }
}

impl TryFrom<String> for Ids {
    type Error = String;
    fn try_from(text: String) -> Result<Ids, String> {
        text.parse()
    }
}

impl From<Ids> for String {
    fn from(ids: Ids) -> String {
        ids.to_string()
    }
}

impl FromIterator<u16> for Ids {
    fn from_iter<I: IntoIterator<Item = u16>>(ids: I) -> Ids {
        Ids(ids.into_iter().collect())
    }
}

impl Deref for Ids {
    type Target = BTreeSet<u16>;
    fn deref(&self) -> &BTreeSet<u16> {
        &self.0
    }
}

impl DerefMut for Ids {
    fn deref_mut(&mut self) -> &mut BTreeSet<u16> {
        &mut self.0
    }
}

impl BitAnd for &Ids {
    type Output = Ids;
    fn bitand(self, other: &Ids) -> Ids {
        Ids(&self.0 & &other.0)
    }
}

impl Sub for &Ids {
    type Output = Ids;
    fn sub(self, other: &Ids) -> Ids {
        Ids(&self.0 - &other.0)
    }
}
