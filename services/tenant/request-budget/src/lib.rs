//! Keeps the memory and the CPU time of API requests within their cluster's budget.
//!
//! The API server admits a request with [`RequestBudget::admit`] and runs its handler in [`AdmittedRequest::run`].
//! Code on the request's path calls [`reserve`] or one of its variants before a step that allocates much. If the
//! memory is not available, the request is canceled at that `await`, as it would be by its deadline. A caller can
//! therefore not ignore the failure, for example because of a webhook's failure policy. Outside a request, these
//! functions do nothing.
//!
//! | module | purpose |
//! |---|---|
//! | `accounts` | the cluster's account, and the allowances that keep a full cluster usable |
//! | `request` | the reservation of one request, and offloading its polls |
//! | `cel` | long CEL evaluations |
//! | [`estimate`] | the size of decoded JSON, YAML and protobuf |
//!
//! ```
//! use tenant_request_budget::{ClusterBudget, RequestPriority, reserve};
//!
//! let memory = base_memory::MemoryAccount::new();
//! memory.set_limit_bytes(64 << 20);
//! let request = ClusterBudget::new(memory).for_priority(RequestPriority::Normal).admit(4096).unwrap();
//! let handler = Box::pin(async {
//!     reserve(1 << 30).await;
//!     Ok(vec![0u8; 1 << 30])
//! });
//! let result = tokio::runtime::Runtime::new().unwrap().block_on(request.run(handler));
//! assert_eq!(result.unwrap_err().code, 413);
//! ```
//!
//! Not here: measuring memory (`base-memory`), responses that wait for their client (`tenant-apiserver`), and memory
//! that outlives a request.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests serve no tenants"))]

mod accounts;
mod cel;
pub mod estimate;
mod request;

pub use accounts::{ClusterBudget, RequestBudget, RequestPriority};
pub use cel::offload_cel;
pub use request::{
    AdmittedRequest, Pacer, offload_request, reserve, reserve_and_offload, reserve_or_use_allowance,
    reserve_to_decode, reserve_to_delete, reserve_to_write, yield_if_offloaded,
};

/// Converting an object of this size can take several milliseconds, so it is offloaded.
pub const LARGE_OBJECT_BYTES: usize = 64 * 1024;
