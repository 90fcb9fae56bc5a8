//! The check of the brake, with which an operator pauses deletion.
//!
//! A function whose deletions the brake pauses takes a [`DeletionPermit`], so a caller that forgets the check does not
//! compile. Start reading at [`BrakeSource::deletion_permit`].
//!
//! ```
//! use base_brake::{BrakeSource, TestBrake};
//!
//! assert!(TestBrake::Released.deletion_permit().is_some());
//! assert!(TestBrake::Applied.deletion_permit().is_none());
//! ```
//!
//! Not here: storing the brake and sending it to the members (`manager_core::safeguards`).

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

/// Proof that the brake was found released. Take one for each piece of work, and never before a loop that sleeps.
///
/// It borrows its source, so it cannot be kept in a server's state or moved to another task:
///
/// ```compile_fail,E0515
/// use base_brake::{BrakeSource, DeletionPermit, SharedBrake};
///
/// fn keep(brake: SharedBrake) -> Option<DeletionPermit<'static>> {
///     brake.deletion_permit()
/// }
/// ```
#[derive(Debug)]
pub struct DeletionPermit<'a>(PhantomData<&'a ()>);

/// A process's view of the brake. Implement it only for a type that follows the fleet's settings, never for a copy of
/// them.
pub trait BrakeSource: Send + Sync {
    fn is_brake_applied(&self) -> bool;

    /// Returns a permit, or `None` while the brake is applied.
    fn deletion_permit(&self) -> Option<DeletionPermit<'_>> {
        (!self.is_brake_applied()).then_some(DeletionPermit(PhantomData))
    }
}

pub type SharedBrake = Arc<dyn BrakeSource>;

impl fmt::Debug for dyn BrakeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrakeSource").finish_non_exhaustive()
    }
}

/// A brake that never changes. Only tests may use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestBrake {
    Applied,
    Released,
}

impl TestBrake {
    /// Returns a permit without a check.
    pub fn permit() -> DeletionPermit<'static> {
        DeletionPermit(PhantomData)
    }
}

impl BrakeSource for TestBrake {
    fn is_brake_applied(&self) -> bool {
        *self == TestBrake::Applied
    }
}
