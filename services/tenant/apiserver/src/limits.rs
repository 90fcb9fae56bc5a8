//! Lists the fixed limits that tenants can run into, so that they can be shown next to the cluster's usage.
//!
//! Not here: the values and their reasons, which are where each limit is enforced.

use crate::transport::{body, connection};
use crate::{flowcontrol, pipeline};

/// The limits by name. A name ends with its unit, unless it is a count. The names are part of the manager's REST API.
pub const FIXED_LIMITS: &[(&str, u64)] = &[
    ("flow_control_seats", flowcontrol::TOTAL_SEATS as u64),
    ("object_bytes", tenant_registry::OBJECT_LIMIT_BYTES as u64),
    ("request_body_bytes", body::BODY_LIMIT_BYTES as u64),
    ("request_timeout_seconds", pipeline::REQUEST_TIMEOUT.as_secs()),
    ("streams_per_connection", connection::MAX_CONCURRENT_STREAMS as u64),
    ("url_path_bytes", pipeline::MAX_PATH_BYTES as u64),
];
