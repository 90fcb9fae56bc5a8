//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: admission rules in CEL that the cluster owner
//! writes.
//!
//! A policy defines validations or mutations. A binding defines where it applies, with which parameters and
//! with which actions. `select` finds the policies for a request, and `definition` holds their compiled form.
//! `validating` and `mutating` are the two plug-ins. `param_authorization` prevents users from reading
//! objects through a policy. [`ExpressionChecker`] validates expressions before they are stored, and
//! [`expression_warnings`] type-checks them against the matched resources.

mod check;
mod definition;
mod mutating;
mod param_authorization;
mod select;
#[cfg(test)]
mod tests;
mod types;
mod validating;

pub use check::{ExpressionChecker, ExpressionPurpose};
pub use mutating::MutatingAdmissionPolicy;
pub use param_authorization::ParamAuthorization;
pub use types::{CrdQuery, expression_warnings};
pub use validating::ValidatingAdmissionPolicy;
