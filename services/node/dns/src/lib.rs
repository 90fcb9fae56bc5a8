//! Cluster DNS, answered on the node from memory.
//!
//! [`zone`] holds the names of the Kubernetes DNS specification and answers questions about them; it is
//! pure. [`Dns`] is the server around it, over UDP and TCP; what is not the cluster's goes to the
//! machine's own resolvers, or to those that [`Settings`] name (`forward`), and is remembered (`cache`).
//!
//! The messages are hickory's. Its server is not used: a zone that changes with every pod, and
//! says SERVFAIL until it is complete, is shorter without its catalogue in between.
//!
//! Not here: watching the API (whoever runs the node feeds [`Dns`]), bringing packets for the DNS Service's
//! address here (`node-proxy`).

mod cache;
mod forward;
mod server;
mod settings;
pub mod zone;

pub use server::{Dns, DnsConfig};
pub use settings::Settings;
