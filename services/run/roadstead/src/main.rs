//! The `roadstead` binary. This file is compiled again for every commit, so everything else is in the library.

use std::process::ExitCode;

use base_memory::AccountingAllocator;
use tikv_jemallocator::Jemalloc;

/// A cell holds the objects of thousands of clusters for months. jemalloc stores them in fewer pages than the
/// system allocator, and returns memory after a burst. Its settings are in `.cargo/config.toml`.
#[global_allocator]
static ALLOCATOR: AccountingAllocator<Jemalloc> = AccountingAllocator(Jemalloc);

fn main() -> ExitCode {
    // `cargo xtask` sets the variable.
    roadstead::main(option_env!("ROADSTEAD_COMMIT").unwrap_or("unknown"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::collections::BTreeSet;

    /// Allocates and frees about 32 MiB of small blocks, and adds their pages to `pages`. It then does the same on
    /// `more_threads` other threads in turn. No thread ends before the last, so none inherits another's arena.
    #[expect(clippy::disallowed_methods, reason = "tests serve no tenants")]
    fn run_bursts(more_threads: usize, pages: &mut BTreeSet<usize>) {
        let blocks: Vec<Vec<u8>> = (0..50_000).map(|_| Vec::with_capacity(632)).collect();
        pages.extend(blocks.iter().map(|block| block.as_ptr().addr() / 4096));
        drop(blocks);
        if more_threads > 0 {
            std::thread::scope(|scope| scope.spawn(|| run_bursts(more_threads - 1, pages)).join().unwrap());
        }
    }

    /// Freed pages stay resident for a second. If each thread used its own, a cluster could hold several times its
    /// budget.
    #[test]
    fn threads_reuse_the_pages_that_others_have_freed() {
        let mut pages = BTreeSet::new();
        run_bursts(0, &mut pages);
        let one_thread = pages.len();
        run_bursts(7, &mut pages);
        assert!(pages.len() < 4 * one_thread, "{} pages, but {one_thread} for one thread", pages.len());
    }
}
