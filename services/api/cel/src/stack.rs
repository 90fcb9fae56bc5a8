//! Stack overflow protection.
//!
//! The depth of expressions and values is limited, but the caller's remaining stack space is unknown. A stack
//! overflow would abort the process and every cluster in it. Recursive functions therefore check the
//! remaining space first, and continue on a new stack segment if it is low. The check only compares two
//! numbers.

/// A new segment is allocated when less than this remains. One recursion level needs at most a few KiB, even
/// in debug builds.
const RED_ZONE_BYTES: usize = 128 * 1024;
const SEGMENT_BYTES: usize = 1024 * 1024;
/// Stack space needed to drop the deepest allowed tree. The drop code cannot check the stack as it recurses.
const DROP_BYTES: usize = 512 * 1024;

#[inline]
pub(crate) fn ensure_stack<R>(run: impl FnOnce() -> R) -> R {
    stacker::maybe_grow(RED_ZONE_BYTES, SEGMENT_BYTES, run)
}

/// Reserves a large amount of stack for recursive code that cannot check the stack at each level.
pub(crate) fn with_large_stack<R>(run: impl FnOnce() -> R) -> R {
    stacker::maybe_grow(DROP_BYTES, 2 * SEGMENT_BYTES, run)
}
