//! A program in which the optimizer sees both the allocation and the freeing of blocks. It checks their accounts.

#[allow(dead_code, reason = "the program uses only a part of the module")]
#[path = "../../src/allocator.rs"]
mod allocator;

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_int;
use std::hint::black_box;

use allocator::{AccountingAllocator, NO_ACCOUNT, Tag, live_bytes, replace_tag};

#[global_allocator]
static ALLOCATOR: AccountingAllocator<Jemalloc> = AccountingAllocator(Jemalloc);

/// Replaces `tikv-jemallocator`, which the tests' profile compiles without the bitcode that LTO needs.
struct Jemalloc;

#[link(name = "jemalloc_pic", kind = "static")]
unsafe extern "C" {
    fn _rjem_mallocx(size: usize, flags: c_int) -> *mut u8;
    fn _rjem_rallocx(block: *mut u8, size: usize, flags: c_int) -> *mut u8;
    fn _rjem_sdallocx(block: *mut u8, size: usize, flags: c_int);
}

const MALLOCX_ZERO: c_int = 0x40;

fn flags(layout: Layout) -> c_int {
    layout.align().trailing_zeros() as c_int
}

macro_rules! four_times {
    ($step:expr) => {{
        $step;
        $step;
        $step;
        $step;
    }};
}

/// Gives its caller too much code to be inlined into the program's functions.
#[inline(always)]
fn lengthen_if(is_long: bool) {
    if is_long {
        four_times!(four_times!(four_times!(four_times!(black_box(0)))));
    }
}

// SAFETY: every call is passed to jemalloc with its size and alignment.
unsafe impl GlobalAlloc for Jemalloc {
    #[inline(always)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        lengthen_if(cfg!(long = "alloc"));
        // SAFETY: the layout is not empty.
        unsafe { _rjem_mallocx(layout.size(), flags(layout)) }
    }

    #[inline(always)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        lengthen_if(cfg!(long = "alloc"));
        // SAFETY: the layout is not empty.
        unsafe { _rjem_mallocx(layout.size(), flags(layout) | MALLOCX_ZERO) }
    }

    #[inline(always)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: jemalloc made the block for `layout`.
        unsafe { _rjem_rallocx(block, new_size, flags(layout)) }
    }

    #[inline(always)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        lengthen_if(cfg!(long = "dealloc"));
        // SAFETY: jemalloc made the block for `layout`.
        unsafe { _rjem_sdallocx(block, layout.size(), flags(layout)) }
    }
}

#[derive(Debug, PartialEq)]
#[repr(align(256))]
struct Aligned([u8; 3840]);

/// Checks that the value of `make` is charged `expected_bytes`, and that its owner is credited wherever it is freed.
fn check<T: PartialEq>(name: &str, expected_bytes: i64, make: impl Fn() -> T + Copy) {
    /// Like `BTreeMap::entry`, it frees the value in only one of its branches.
    #[inline(never)]
    fn make_if<T>(keep: bool, make: impl Fn() -> T) -> Option<T> {
        keep.then_some(make())
    }

    #[inline(never)]
    fn make_and_free<T>(make: impl Fn() -> T) {
        drop(make());
    }

    // Each step has its own tag, so that a tag which an earlier block has left in memory is wrong.
    let [first, second, third]: [Tag; 3] = black_box([1, 2, 3]);
    replace_tag(first);
    let kept = make_if(black_box(true), make);
    replace_tag(second);
    let freed = make_if(black_box(false), make);
    replace_tag(third);
    make_and_free(make);
    replace_tag(NO_ACCOUNT);
    assert!(freed.is_none() && kept == Some(make()), "{name}: wrong value");
    assert_eq!([first, second, third].map(live_bytes), [expected_bytes, 0, 0], "{name}");

    drop(kept);
    assert_eq!(live_bytes(first), 0, "{name}");
}

fn main() {
    check("box", 32, || Box::new([7u64; 2]));
    check("string", 16, || "requests".to_owned());
    check("zeroed", 112, || vec![0u8; 100]);
    check("over-aligned", 4096, || Box::new(Aligned([7; 3840])));
    check("grown", 80, || {
        let mut text = "requests".to_owned();
        text.reserve_exact(60);
        text
    });
    check("shrunk", 8, || {
        let mut bytes = vec![7u8; 1000];
        bytes.truncate(3);
        bytes.shrink_to_fit();
        bytes
    });
    println!("passed");
}
