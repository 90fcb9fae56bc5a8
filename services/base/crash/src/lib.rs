//! Finds the thread that crashed, before the process dies.
//!
//! A stack overflow, a failed allocation or a panic during a panic ends the process with a signal. After
//! [`delay_crashes`], the crashing thread first waits for [`CRASH_DELAY`]. During that time, another thread can
//! see it in [`crashed_thread`] and record what it was doing, in ordinary code and not in a signal handler.
//!
//! The crashed thread keeps its locks, which may include the allocator's. The observer should therefore write its
//! record before it allocates.
//!
//! Not here: the mapping from threads to clusters, which is in `base-fair-cpu`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests serve no tenants"))]

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};

/// Time between a crash and the end of the process. The observer may exit earlier.
pub const CRASH_DELAY: Duration = Duration::from_secs(2);

/// The first crash: the thread ID in the upper half and the signal in the lower half. 0 if there was none.
static FIRST_CRASH: AtomicU64 = AtomicU64::new(0);

/// A thread that has crashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CrashedThread {
    /// The kernel's thread ID.
    pub thread_id: i32,
    /// `SIGSEGV` (usually a stack overflow), `SIGABRT` or `SIGILL`.
    pub signal: &'static str,
}

/// Installs the signal handlers. They replace Rust's handler that prints "has overflowed its stack".
///
/// A signal from another process ends this one at once, because no thread is at fault.
///
/// # Errors
/// Fails if the kernel refuses a handler.
pub fn delay_crashes() -> std::io::Result<()> {
    // Rust gives each thread an alternate signal stack, on which the handler can run after a stack overflow.
    let action = SigAction::new(SigHandler::SigAction(handle_crash), SaFlags::SA_ONSTACK, SigSet::all());
    for signal in [Signal::SIGSEGV, Signal::SIGABRT, Signal::SIGILL] {
        // SAFETY: the handler uses only atomics and async-signal-safe system calls.
        unsafe { sigaction(signal, &action) }?;
    }
    Ok(())
}

/// Returns the first thread that crashed, if any. It does not allocate.
pub fn crashed_thread() -> Option<CrashedThread> {
    let crash = FIRST_CRASH.load(Ordering::Acquire);
    let signal = Signal::try_from(crash as u32 as c_int).ok()?;
    Some(CrashedThread { thread_id: (crash >> 32) as i32, signal: signal.as_str() })
}

/// Ends the process without running exit handlers, which could wait for a lock that a faulty thread holds.
pub fn exit_immediately(code: u8) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code.into()) }
}

extern "C" fn handle_crash(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`. A code below 1 means that a process sent the signal, and
    // then the sender's ID is set.
    let is_own_fault = unsafe { (*info).si_code > 0 || (*info).si_pid() == libc::getpid() };
    if is_own_fault {
        let crash = (nix::unistd::gettid().as_raw() as u64) << 32 | signal as u64;
        let _ = FIRST_CRASH.compare_exchange(0, crash, Ordering::Release, Ordering::Relaxed);
        std::thread::sleep(CRASH_DELAY);
    }
    // SAFETY: restoring the default action installs no code.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
    // The signal is blocked until the handler returns, and then ends the process.
    let _ = Signal::try_from(signal).and_then(raise);
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    fn recurse(depth: u64) -> u64 {
        if black_box(depth) == u64::MAX { 0 } else { black_box([recurse(depth + 1); 64])[0] }
    }

    /// Runs in a child process: crashes one thread, and prints what the main thread observes.
    fn crash_and_observe(fault: String) -> ! {
        nix::sys::prctl::set_dumpable(false).unwrap();
        delay_crashes().unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            sender.send(nix::unistd::gettid().as_raw()).unwrap();
            match fault.as_str() {
                "abort" => std::process::abort(),
                "overflow" => _ = recurse(0),
                _ => _ = Command::new("sh").args(["-c", "kill -ABRT $PPID"]).status(),
            }
        });
        let thread_id = receiver.recv().unwrap();
        loop {
            if let Some(crash) = crashed_thread().filter(|crash| crash.thread_id == thread_id) {
                println!("observed {}", crash.signal);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn only_own_crashes_are_observed_and_all_end_the_process() {
        if let Ok(fault) = std::env::var("CRASH_TEST_FAULT") {
            crash_and_observe(fault);
        }
        for (fault, signal, is_observed) in [
            ("abort", Signal::SIGABRT, true),
            ("overflow", Signal::SIGSEGV, true),
            ("kill", Signal::SIGABRT, false),
        ] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            let output =
                child.args(["only_own_crashes", "--nocapture"]).env("CRASH_TEST_FAULT", fault).output();
            let output = output.unwrap();
            let observed = String::from_utf8_lossy(&output.stdout).contains(&format!("observed {signal}"));
            assert_eq!((output.status.signal(), observed), (Some(signal as c_int), is_observed), "{fault}");
        }
    }
}
