//! Derives all randomness of the process from one seed.
//!
//! The simulator uses one stream. Libraries use another, through [`getrandom`]. It determines the order of
//! hash maps, the branch that `select!` polls first, and the order in which a `watch` channel wakes its
//! receivers. openraft depends on that order, and tokio can be seeded only with `--cfg tokio_unstable`, which
//! would require a second build of everything.
//!
//! Not here: the keys and nonces of aws-lc, which calls the kernel directly. They affect no ordering and no
//! length.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

static SIMULATOR: AtomicU64 = AtomicU64::new(0);
static LIBRARIES: AtomicU64 = AtomicU64::new(0);

pub fn seed(seed: u64) {
    SIMULATOR.store(seed, Ordering::Relaxed);
    LIBRARIES.store(next(&SIMULATOR), Ordering::Relaxed);
}

pub fn within(range: Range<u64>) -> u64 {
    range.start + next(&SIMULATOR) % (range.end - range.start)
}

pub fn below(end: usize) -> usize {
    within(0..end as u64) as usize
}

pub fn one_in(times: usize) -> bool {
    below(times) == 0
}

pub fn pick<T: Copy>(choices: &[T]) -> T {
    choices[below(choices.len())]
}

pub fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(within(range))
}

/// Returns incompressible bytes.
pub fn bytes(length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        bytes.extend_from_slice(&next(&SIMULATOR).to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

/// SplitMix64. `rand` cannot be used, because this is called while `rand` seeds itself and must not lock or
/// allocate.
fn next(state: &AtomicU64) -> u64 {
    const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut mixed = state.fetch_add(GAMMA, Ordering::Relaxed).wrapping_add(GAMMA);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Replaces getrandom(2) in this program. The standard library links it weakly to allow that.
///
/// # Safety
/// `buffer` must be valid for writing `length` bytes.
#[allow(unsafe_code, reason = "overrides a C symbol; this program is not a library and is never shipped")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    for offset in 0..length {
        // SAFETY: `offset` is below `length`, and the caller guarantees that many writable bytes.
        unsafe { buffer.add(offset).write(next(&LIBRARIES) as u8) };
    }
    length as isize
}
