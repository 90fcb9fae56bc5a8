//! Binds, accepts and drains the public ports of gateways and edges.
//!
//! [`bind_all`] creates the listeners, [`accept()`] and [`set_socket_options`] take their connections, and
//! [`DrainSchedule`] closes those one after another.
//!
//! Not here: limits on connections (`base-net`), and PROXY headers (`base-preamble`).

mod accept;
mod bind;
mod drain;

pub use accept::{accept, canonical, set_socket_options};
pub use bind::{ListenError, add_whole_loopback, bind_all, bind_local};
pub use drain::{CLOSE_GRACE_PERIOD, DrainSchedule};
