//! An allocator that measures the peak memory use and the allocations of a piece of work. It is meant for tests.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

// These have no destructors, so they can be used at any time, also while the thread exits.
thread_local! {
    /// The bytes that this thread has allocated, minus those that it has freed.
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
    /// The number of times that this thread has allocated or enlarged a block.
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Wraps an allocator so that [`measure_peak`] and [`count_allocations`] work.
#[derive(Debug)]
pub struct PeakAllocator<A>(pub A);

// SAFETY: every call is passed to the inner allocator unchanged.
unsafe impl<A: GlobalAlloc> GlobalAlloc for PeakAllocator<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller's guarantees also hold for the inner allocator.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the inner allocator made the block for `layout`.
        unsafe { self.0.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(new_size as isize - layout.size() as isize);
        // SAFETY: the inner allocator made the block for `layout`.
        unsafe { self.0.realloc(block, layout, new_size) }
    }
}

fn count(bytes: isize) {
    ALLOCATIONS.set(ALLOCATIONS.get() + u64::from(bytes > 0));
    let live = LIVE_BYTES.get().wrapping_add(bytes);
    LIVE_BYTES.set(live);
    if live > PEAK_BYTES.get() {
        PEAK_BYTES.set(live);
    }
}

/// Runs `work`, and returns the most bytes by which this thread's allocations grew at any time. Calls must not be
/// nested. The result is 0 unless [`PeakAllocator`] is the global allocator.
pub fn measure_peak(work: impl FnOnce()) -> usize {
    let start = LIVE_BYTES.get();
    PEAK_BYTES.set(start);
    work();
    PEAK_BYTES.get().abs_diff(start)
}

/// Runs `work`, and returns how often this thread allocated or enlarged a block meanwhile. The result is 0 unless
/// [`PeakAllocator`] is the global allocator.
pub fn count_allocations(work: impl FnOnce()) -> u64 {
    let start = ALLOCATIONS.get();
    work();
    ALLOCATIONS.get() - start
}
