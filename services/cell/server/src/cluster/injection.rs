//! Makes a cluster crash, stall or exhaust the cell on request, to test the containment.
//!
//! Release builds do not contain this module. A debug build uses it only if `ROADSTEAD_FAULT_INJECTION` is set. The
//! faults are `abort`, `overflow` (of the stack), `spin` and `allocate`. There are two triggers:
//!
//! - An authenticated request with the header `roadstead-inject-fault: FAULT`.
//! - The ConfigMap `default/roadstead-inject-fault` with the entry `fault: FAULT`, for as long as it exists.
//!
//! A debug build whose test version ends in `-bad` plays a bad release, which fails every write.

use std::hint::black_box;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api_machinery::Status;
use base_net::tasks::TaskGroup;
use fleet_model::version::BuildVersion;
use store_mvcc::{KeySpace, StoreKey};
use tenant_apiserver::{PeerCertificates, Request};

use crate::cluster::hosted::HostedCluster;

static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| std::env::var_os("ROADSTEAD_FAULT_INJECTION").is_some());

/// The name of the header and of the ConfigMap.
const NAME: &str = "roadstead-inject-fault";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `allocate` gives up here, so that a failing test does not exhaust its machine.
const MAX_ALLOCATED_MIB: usize = 3 << 10;

/// Returns the fault that an authenticated request asks for.
pub(crate) fn requested(
    hosted: &HostedCluster,
    peer: &PeerCertificates,
    request: &Request,
) -> Option<String> {
    let fault = request.headers().get(NAME).filter(|_| *IS_ENABLED)?.to_str().ok()?;
    hosted.plane().authenticates(peer, request).then(|| fault.to_owned())
}

/// Returns the error with which a bad release responds to `request`.
pub(crate) fn bad_release_error(request: &Request) -> Option<Status> {
    let fails = !request.method().is_safe() && BuildVersion::current().version.ends_with("-bad");
    fails.then(|| Status::internal("this release cannot write"))
}

/// Adds a control loop that causes the fault in the ConfigMap.
pub(crate) fn spawn_control_loop(hosted: &Arc<HostedCluster>, loops: &TaskGroup) {
    if !*IS_ENABLED {
        return;
    }
    let space = hosted.group().space().clone();
    loops.spawn(hosted.plane().with_cpu_share(async move {
        loop {
            let fault = stored(&space);
            cause(fault).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }));
}

fn stored(space: &KeySpace) -> Option<String> {
    let entry = space.get(&StoreKey::new("configmaps", format!("default/{NAME}").as_str()))?;
    let data = tenant_registry::object_from_entry(&entry).ok()?.field("data")?;
    data["fault"].as_str().map(str::to_owned)
}

/// Causes `fault` on the calling thread, without yielding. Unknown names are ignored.
pub(crate) async fn cause(fault: Option<String>) {
    let Some(fault) = fault else { return };
    let work = async {
        match fault.as_str() {
            "abort" => std::process::abort(),
            "overflow" => _ = recurse(0),
            "spin" => loop {
                std::hint::spin_loop();
            },
            // Ones instead of zeros, so that the pages are touched.
            "allocate" => _ = black_box(vec![vec![1_u8; 1 << 20]; MAX_ALLOCATED_MIB]),
            _ => {}
        }
    };
    base_fair_cpu::describe(format!("injected fault: {fault}").into(), work).await;
}

fn recurse(depth: u64) -> u64 {
    if black_box(depth) == u64::MAX { 0 } else { black_box([recurse(depth + 1); 64])[0] }
}
