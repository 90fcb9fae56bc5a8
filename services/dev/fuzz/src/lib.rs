//! Fuzz targets for all decoders of untrusted input, as ordinary functions. Start at [`TARGETS`].
//!
//! This crate's test replays their seeds and the inputs in `inputs/`.
//!
//! Not here: the fuzzer, which is in `libfuzzer/`, outside the workspace.

mod input;
mod targets;

// Private decoders of other crates are compiled from their source, so that the fuzzer does not have to build whole
// servers with instrumentation. Their own crates lint them.
#[allow(dead_code, clippy::all)]
#[path = "../../../tenant/registry/src/read/token.rs"]
mod continue_token;
#[allow(dead_code, clippy::all)]
#[path = "../../../tenant/controllers/src/certificates/policy.rs"]
mod csr_policy;
#[allow(dead_code, clippy::all)]
#[path = "../../../fleet/gateway/src/hello.rs"]
mod hello;
#[allow(dead_code, clippy::all)]
#[path = "../../../tenant/apiserver/src/codec/negotiate.rs"]
mod negotiate;
#[allow(dead_code, clippy::all)]
#[path = "../../../tenant/apiserver/src/request"]
mod request {
    pub mod info;
    pub mod query;
}
#[allow(dead_code, clippy::all)]
#[path = "../../../node/kubelet/src/spdy.rs"]
mod spdy;
#[allow(dead_code, clippy::all)]
#[path = "../../../tenant/auth/src/token.rs"]
mod token;
#[allow(dead_code, clippy::all)]
#[path = "../../../tenant/apiserver/src/transport/websocket_frames.rs"]
mod websocket_frames;

pub use targets::TARGETS;

/// A decoder and the properties that it must have.
#[derive(Debug)]
pub struct Target {
    pub name: &'static str,
    /// Returns inputs that a fuzzer would need hours to find, but mutates within seconds.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Decodes one input. A panic is a fault.
    pub run: fn(&[u8]),
}
