//! Interrupts evaluations that need more time or memory than their caller can grant at once.
//!
//! Cost limits are part of the API and are the same for every cluster. A [`Supervisor`] adds limits that depend on
//! the moment. It belongs to the thread, because evaluations happen deep inside validation and admission.
//!
//! Not here: repeating the interrupted work (`tenant-request-budget`). Compilation is never interrupted, because its
//! result is cached.

use std::cell::{Cell, RefCell};

use crate::eval::{ALLOCATED_BYTES_PER_STEP, EvalError};

/// Steps between two checks. They take a few milliseconds, and allocate at most half a MiB.
const CHECK_INTERVAL_STEPS: u64 = 1 << 18;

thread_local! {
    /// The steps that the last check has granted and that are not taken yet.
    static GRANTED_STEPS: Cell<u64> = const { Cell::new(0) };
    static CURRENT: RefCell<Option<Supervision>> = const { RefCell::new(None) };
}

/// Limits for all evaluations of one piece of work. An expression at its cost limit takes up to 25 million steps.
pub struct Supervisor {
    pub max_steps: u64,
    /// Bytes that the evaluations may allocate without calling `has_room`.
    pub reserved_bytes: u64,
    /// Returns true if that many more bytes may be allocated now.
    pub has_room: Box<dyn Fn(u64) -> bool>,
}

/// The reason why a [`Supervisor`] has stopped its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    TooManySteps,
    /// `bytes` is the most that the work could have allocated with its next step. It exceeds `reserved_bytes`.
    NoRoom {
        bytes: u64,
    },
}

struct Supervision {
    limits: Supervisor,
    steps: u64,
    interruption: Option<Interruption>,
}

impl Supervision {
    fn grant(&mut self, steps: u64) -> bool {
        if self.interruption.is_some() {
            return false;
        }
        self.steps = self.steps.saturating_add(steps);
        let [next_bytes, bytes] =
            [steps, self.steps].map(|steps| steps.saturating_mul(ALLOCATED_BYTES_PER_STEP));
        if self.steps > self.limits.max_steps {
            self.interruption = Some(Interruption::TooManySteps);
        } else if bytes > self.limits.reserved_bytes && !(self.limits.has_room)(next_bytes) {
            self.interruption = Some(Interruption::NoRoom { bytes });
        }
        self.interruption.is_none()
    }
}

impl Supervisor {
    /// Runs `work`, which must not have side effects that depend on its evaluations. Calls must not be nested.
    ///
    /// # Errors
    /// Returns the limit that was reached. All later evaluations in `work` have failed, so its result is dropped.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> Result<T, Interruption> {
        struct EndOnDrop;
        impl Drop for EndOnDrop {
            fn drop(&mut self) {
                CURRENT.set(None);
            }
        }
        CURRENT.set(Some(Supervision { limits: self, steps: 0, interruption: None }));
        GRANTED_STEPS.set(0);
        let _end = EndOnDrop;
        let output = work();
        CURRENT.take().and_then(|supervision| supervision.interruption).map_or(Ok(output), Err)
    }
}

/// Announces `steps` before they are taken. Fails if the thread's supervisor does not grant them.
#[inline]
pub(crate) fn request_steps(steps: u64) -> Result<(), EvalError> {
    let Some(remaining) = GRANTED_STEPS.get().checked_sub(steps) else { return check(steps) };
    GRANTED_STEPS.set(remaining);
    Ok(())
}

#[cold]
fn check(steps: u64) -> Result<(), EvalError> {
    let steps = steps.saturating_add(CHECK_INTERVAL_STEPS);
    let is_granted = CURRENT
        .with_borrow_mut(|current| current.as_mut().is_none_or(|supervision| supervision.grant(steps)));
    GRANTED_STEPS.set(if is_granted { CHECK_INTERVAL_STEPS } else { 0 });
    if is_granted { Ok(()) } else { Err(EvalError::CostLimitExceeded) }
}
