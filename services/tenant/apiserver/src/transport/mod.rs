//! Connections and HTTP bodies.
//!
//! Start at `connection`, which serves TLS and HTTP and passes each request to the pipeline. `body` defines the
//! request and response types of the whole crate. `write_coalescing` and `websocket_frames` control how output
//! is divided into writes. `delivery` ends responses that their client does not read. `wake_filter` keeps
//! rare events out of the polls of busy streams.
//!
//! Not here: the content of bodies (`codec`), and connections to nodes (`proxy`).

pub mod backlog;
pub mod body;
pub mod connection;
pub mod delivery;
pub mod wake_filter;
pub mod websocket_frames;
mod write_coalescing;
