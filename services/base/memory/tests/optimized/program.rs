//! A program in which the optimizer would inline the freeing of a block, but not its allocation.

#[allow(dead_code, reason = "the program uses only a part of the module")]
#[path = "../../src/allocator.rs"]
mod allocator;

use std::alloc::{GlobalAlloc, Layout, System};
use std::hint::black_box;

use allocator::AccountingAllocator;

#[global_allocator]
static ALLOCATOR: AccountingAllocator<LongAllocator> = AccountingAllocator(LongAllocator);

/// Its `alloc` has too much code to be inlined into the program's functions.
struct LongAllocator;

macro_rules! four_times {
    ($step:expr) => {{
        $step;
        $step;
        $step;
        $step;
    }};
}

// SAFETY: every call is passed to the system's allocator unchanged.
unsafe impl GlobalAlloc for LongAllocator {
    #[inline(always)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        four_times!(four_times!(four_times!(four_times!(black_box(layout.size())))));
        // SAFETY: the caller's guarantees also hold for the system's allocator.
        unsafe { System.alloc(layout) }
    }

    #[inline(always)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the system's allocator made the block for `layout`.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Like `BTreeMap::entry`, it frees the key in only one of its branches.
#[inline(never)]
fn key_after(known: &str) -> Option<String> {
    let key = "requests".to_owned();
    (key.as_str() > known).then_some(key)
}

fn main() {
    let tag = black_box(1);
    allocator::replace_tag(tag);
    let [freed, kept] = ["requests", "limits"].map(|known| key_after(black_box(known)));
    let live_bytes = allocator::live_bytes(tag);
    println!("{freed:?} {kept:?} {live_bytes}");
}
