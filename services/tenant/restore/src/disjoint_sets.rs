//! A union-find structure, for the claims and volumes that pods mount together.

/// Divides the positions from zero to a length into groups. It has the parent of each position.
pub(crate) struct DisjointSets(Vec<usize>);

impl DisjointSets {
    /// Puts each position into a group of its own.
    pub(crate) fn new(len: usize) -> DisjointSets {
        DisjointSets((0..len).collect())
    }

    /// Merges the groups of `members`, and returns one position in the result.
    pub(crate) fn join(&mut self, members: impl IntoIterator<Item = usize>) -> Option<usize> {
        members.into_iter().reduce(|left, right| {
            let left = self.root(left);
            let right = self.root(right);
            self.0[left.max(right)] = left.min(right);
            left.min(right)
        })
    }

    /// Returns, for each position, the lowest one in its group. So the order of the joins does not matter.
    pub(crate) fn roots(&self) -> Vec<usize> {
        // A parent is never after its child, so it has its root already.
        let mut roots = self.0.clone();
        for (position, parent) in self.0.iter().enumerate() {
            roots[position] = roots[*parent];
        }
        roots
    }

    fn root(&mut self, mut position: usize) -> usize {
        while self.0[position] != position {
            self.0[position] = self.0[self.0[position]];
            position = self.0[position];
        }
        position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_transitive_and_named_by_their_lowest_position() {
        let mut sets = DisjointSets::new(7);
        assert_eq!(sets.join([]), None);
        for members in [[5, 6], [4, 5], [1, 4], [3, 0]] {
            assert_eq!(sets.join(members), members.into_iter().min());
        }
        assert_eq!(sets.roots(), [0, 1, 2, 0, 1, 1, 1]);
    }
}
