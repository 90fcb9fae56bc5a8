//! Sets of completion indexes in the format `0-2,5`. The cost of an operation depends on the number of ranges
//! and not of indexes.

use std::collections::BTreeMap;
use std::fmt;

/// Maps the first index of each range to its last. Ranges neither overlap nor are adjacent.
#[derive(Debug, Default, Clone)]
pub(super) struct IndexRanges(BTreeMap<i64, i64>);

impl IndexRanges {
    /// Parses the indexes below `end`. Invalid parts are skipped, so those indexes run again.
    pub fn parse(text: &str, end: i64) -> IndexRanges {
        let mut indexes = IndexRanges::default();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(last)) = (first.parse::<i64>(), last.parse::<i64>())
                && first <= last.min(end - 1)
            {
                indexes.add(first, last.min(end - 1));
            }
        }
        indexes
    }
    pub fn contains(&self, index: i64) -> bool {
        self.0.range(..=index).next_back().is_some_and(|(_, last)| *last >= index)
    }
    pub fn insert(&mut self, index: i64) {
        self.add(index, index);
    }
    pub fn len(&self) -> i64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }
    pub fn union(&self, other: &IndexRanges) -> IndexRanges {
        let mut merged = self.clone();
        other.0.iter().for_each(|(first, last)| merged.add(*first, *last));
        merged
    }
    pub fn intersection_len(&self, other: &IndexRanges) -> i64 {
        self.len() + other.len() - self.union(other).len()
    }
    /// Returns the indexes below `end` that are not in the set, in ascending order.
    pub fn gaps(&self, end: i64) -> impl Iterator<Item = i64> {
        let starts = [0].into_iter().chain(self.0.values().map(|last| last + 1));
        starts.zip(self.0.keys().copied().chain([end])).flat_map(|(from, to)| from..to)
    }

    fn add(&mut self, mut first: i64, mut last: i64) {
        while let Some((&start, &end)) = self.0.range(..=last + 1).next_back()
            && end + 1 >= first
        {
            self.0.remove(&start);
            (first, last) = (first.min(start), last.max(end));
        }
        self.0.insert(first, last);
    }
}

impl fmt::Display for IndexRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.0.iter().map(|(first, last)| match last - first {
            0 => first.to_string(),
            1 => format!("{first},{last}"),
            _ => format!("{first}-{last}"),
        });
        f.write_str(&parts.collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_are_written_in_ranges() {
        for (start, add, expected, gaps) in [
            ("", &[0][..], "0", &[1, 2, 3, 4, 5][..]),
            ("0-2,5", &[4], "0-2,4,5", &[3]),
            ("0-2,4,5", &[3], "0-5", &[]),
            ("1", &[0, 1, 0], "0,1", &[2, 3, 4, 5]),
            ("x,3-1,-1,2-9223372036854775807,9", &[], "2-5", &[0, 1]),
        ] {
            let mut indexes = IndexRanges::parse(start, 6);
            add.iter().for_each(|index| indexes.insert(*index));
            assert_eq!(indexes.to_string(), expected);
            assert_eq!(indexes.gaps(6).collect::<Vec<_>>(), gaps);
            assert_eq!(indexes.len(), 6 - gaps.len() as i64);
        }
    }
}
