//! Controllers for Service IP addresses (KEP-1880): `cidrs` reconciles ServiceCIDRs, and `repair` reconciles
//! IPAddresses.
//!
//! Not here: address allocation, which the registry does in the same write as the Service.

pub(crate) mod cidrs;
pub(crate) mod repair;

use api_machinery::Object;

const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
const ALLOCATOR: &str = "ipallocator.k8s.io";

/// Returns true if the Service IP allocator created this IPAddress, as opposed to a user.
fn is_allocated(address: &Object) -> bool {
    address.header.labels.get(MANAGED_BY) == Some(ALLOCATOR)
}
