//! The addresses of Services (KEP-1880): `cidrs` looks after ServiceCIDRs, `repair` after IPAddresses.
//!
//! Not here: giving them out, which the registry does in one write with the Service.

pub(crate) mod cidrs;
pub(crate) mod repair;

use api_machinery::Object;

const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
const ALLOCATOR: &str = "ipallocator.k8s.io";

/// Whether an IPAddress was made for a Service, and not by somebody for a purpose of their own.
fn is_allocated(address: &Object) -> bool {
    address.header.labels.get(MANAGED_BY) == Some(ALLOCATOR)
}
