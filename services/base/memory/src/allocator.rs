//! The global allocator, which counts the live bytes of each account.
//!
//! Each allocation ends with the tag of the account that was current when it was made. Freeing it credits that
//! account, whichever thread or task does so. Nothing here may allocate or panic.
//!
//! The optimizer assumes that a block from the global allocator has only the requested size, and that freeing it reads
//! nothing. If it inlines a method, it may therefore delete the write of the tag, or the whole branch that reads it.
//! Every pointer to or from a caller passes through [`opaque`], which prevents both. `#[inline(never)]` is a second
//! defense, and only a hint, so `cargo xtask dist` checks that the compiler has followed it.
//!
//! A table of tags outside the blocks would need neither. But it stays resident after a burst, or costs much more CPU
//! time if its parts are freed.

use std::alloc::{GlobalAlloc, Layout};
use std::arch::asm;
use std::cell::Cell;
use std::sync::atomic::{AtomicI64, Ordering};

/// An index into `LIVE_BYTES`.
pub(crate) type Tag = u32;

/// The tag of allocations that belong to no account. They are not counted.
pub(crate) const NO_ACCOUNT: Tag = 0;

/// Number of tags. A cell has far fewer clusters, but a tag stays in use until its last allocation is freed. Unused
/// parts of the table cost only address space.
pub(crate) const MAX_TAGS: usize = 1 << 18;

/// A thread publishes its count when it differs by this much, so most allocations need no atomic operation.
const MAX_PENDING_BYTES: i64 = 64 << 10;

static LIVE_BYTES: [AtomicI64; MAX_TAGS] = [const { AtomicI64::new(0) }; MAX_TAGS];

// These have no destructors, so they can be used at any time, also while the thread exits.
thread_local! {
    static CURRENT_TAG: Cell<Tag> = const { Cell::new(NO_ACCOUNT) };
    /// Bytes of the current account that this thread has not published yet.
    static PENDING_BYTES: Cell<i64> = const { Cell::new(0) };
    /// The sum of all earlier values of `PENDING_BYTES`. See `thread_bytes`.
    static FLUSHED_BYTES: Cell<i64> = const { Cell::new(0) };
}

/// Makes `tag` this thread's current tag, and returns the previous one.
pub(crate) fn replace_tag(tag: Tag) -> Tag {
    let previous = CURRENT_TAG.replace(tag);
    flush(previous, PENDING_BYTES.replace(0));
    previous
}

pub(crate) fn current_tag() -> Tag {
    CURRENT_TAG.get()
}

/// Returns the bytes that this thread has allocated minus those that it has freed, each under the tag that was
/// current. Other threads have no influence, so the difference of two results measures the work between them.
pub(crate) fn thread_bytes() -> i64 {
    FLUSHED_BYTES.get().wrapping_add(PENDING_BYTES.get())
}

pub(crate) fn add_to_thread_bytes(bytes: i64) {
    FLUSHED_BYTES.set(FLUSHED_BYTES.get().wrapping_add(bytes));
}

fn flush(tag: Tag, pending: i64) {
    add_to_thread_bytes(pending);
    publish(tag, pending);
}

/// Returns the bytes that are allocated under `tag`. Other threads may lag by `MAX_PENDING_BYTES` each.
pub(crate) fn live_bytes(tag: Tag) -> i64 {
    let pending = if tag == CURRENT_TAG.get() { PENDING_BYTES.get() } else { 0 };
    LIVE_BYTES.get(tag as usize).map_or(0, |bytes| bytes.load(Ordering::Relaxed)) + pending
}

fn publish(tag: Tag, bytes: i64) {
    if bytes != 0
        && let Some(live) = LIVE_BYTES.get(tag as usize)
    {
        live.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Counts an allocation of `size` bytes (`sign` is 1) or its release (`sign` is -1).
#[inline]
fn count(tag: Tag, size: usize, sign: i64) {
    if tag == NO_ACCOUNT {
        return;
    }
    let bytes = sign * size_class(size) as i64;
    if tag != CURRENT_TAG.get() {
        return publish(tag, bytes);
    }
    let pending = PENDING_BYTES.get() + bytes;
    if pending.abs() < MAX_PENDING_BYTES {
        PENDING_BYTES.set(pending);
    } else {
        PENDING_BYTES.set(0);
        flush(tag, pending);
    }
}

/// Rounds `size` up as jemalloc does with pages of 4 KiB: to four classes per doubling, which are at least 16 bytes and
/// at most one page apart. The smallest class has 8 bytes.
#[inline]
fn size_class(size: usize) -> usize {
    let min_mask = if size <= 8 { 7 } else { 15 };
    let mask = (((usize::MAX >> ((size - 1) | 1).leading_zeros()) >> 3) | min_mask) & 4095;
    (size + mask) & !mask
}

/// Returns the layout for `size` bytes and a tag, or `None` if that is too large.
#[inline]
fn with_tag(size: usize, align: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(size_of::<Tag>())?, align).ok()
}

/// Returns `block`, but the optimizer cannot know which allocation the result points to. It must also assume that the
/// block has been read. Unlike `black_box`, assembly guarantees this.
#[inline]
fn opaque(mut block: *mut u8) -> *mut u8 {
    // SAFETY: the assembly is only a comment. The options `pure`, `nomem` and `readonly` would weaken the barrier.
    unsafe { asm!("/* {0} */", inout(reg) block, options(nostack, preserves_flags)) };
    block
}

/// Writes `tag` to the end of a new block and counts the block. Returns the pointer for the caller.
///
/// # Safety
/// `block` is null, or an allocation with the layout `tagged`, which comes from [`with_tag`].
#[inline]
unsafe fn charge(block: *mut u8, tagged: Layout, tag: Tag) -> *mut u8 {
    if !block.is_null() {
        // SAFETY: the block has room for a tag after the caller's bytes.
        unsafe { block.add(tagged.size() - size_of::<Tag>()).cast::<Tag>().write_unaligned(tag) };
        count(tag, tagged.size(), 1);
    }
    opaque(block)
}

/// Returns the tag of a block and the layout with which the inner allocator knows it.
///
/// # Safety
/// `block` is a live allocation that [`AccountingAllocator`] made for `layout`, and comes from [`opaque`].
#[inline]
unsafe fn inspect(block: *mut u8, layout: Layout) -> (Tag, Layout) {
    // SAFETY: `with_tag` accepted this layout when the block was allocated, and `charge` wrote the tag.
    unsafe {
        let tagged = Layout::from_size_align_unchecked(layout.size() + size_of::<Tag>(), layout.align());
        (block.add(layout.size()).cast::<Tag>().read_unaligned(), tagged)
    }
}

/// Wraps an allocator and charges each allocation to the thread's current [`MemoryAccount`](crate::MemoryAccount).
///
/// Each allocation is four bytes larger. No allocation is refused: budgets are enforced where work is admitted.
#[derive(Debug)]
pub struct AccountingAllocator<A>(pub A);

// SAFETY: every block comes from the inner allocator, with the requested alignment and at least the requested size,
// and is returned to it with the same layout.
unsafe impl<A: GlobalAlloc> GlobalAlloc for AccountingAllocator<A> {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(tagged) = with_tag(layout.size(), layout.align()) else { return std::ptr::null_mut() };
        // SAFETY: `tagged` is not empty, and the block is allocated with it.
        unsafe { charge(self.0.alloc(tagged), tagged, CURRENT_TAG.get()) }
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(tagged) = with_tag(layout.size(), layout.align()) else { return std::ptr::null_mut() };
        // SAFETY: `tagged` is not empty, and the block is allocated with it.
        unsafe { charge(self.0.alloc_zeroed(tagged), tagged, CURRENT_TAG.get()) }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let block = opaque(block);
        // SAFETY: the caller guarantees that this allocator made the block for `layout`.
        unsafe {
            let (tag, tagged) = inspect(block, layout);
            count(tag, tagged.size(), -1);
            self.0.dealloc(block, tagged);
        }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let block = opaque(block);
        let Some(new_tagged) = with_tag(new_size, layout.align()) else { return std::ptr::null_mut() };
        // SAFETY: the caller guarantees that this allocator made the block for `layout`.
        unsafe {
            let (old_tag, old_tagged) = inspect(block, layout);
            let resized = self.0.realloc(block, old_tagged, new_tagged.size());
            if !resized.is_null() {
                count(old_tag, old_tagged.size(), -1);
            }
            // The owner stays the same, so a cluster does not pay for a shared table that it happens to grow.
            charge(resized, new_tagged, old_tag)
        }
    }
}

#[cfg(test)]
mod tests {
    use tikv_jemallocator::{Jemalloc, usable_size};

    use super::*;

    #[test]
    fn sizes_are_rounded_like_jemalloc() {
        let boundaries = (1 << 16..4 << 20).step_by(4096).chain((22..29).map(|shift| 1 << shift));
        for size in (1..1 << 16).chain(boundaries.flat_map(|boundary| boundary - 1..=boundary + 1)) {
            let layout = Layout::from_size_align(size, 1).unwrap();
            // SAFETY: the layout is not empty, and jemalloc has made the block for it.
            unsafe {
                let block = Jemalloc.alloc(layout);
                assert!(!block.is_null(), "{size}");
                assert_eq!(size_class(size), usable_size(block), "{size}");
                Jemalloc.dealloc(block, layout);
            }
        }
    }
}
