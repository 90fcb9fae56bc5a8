//! From a pod's spec to the messages of the CRI: the sandbox, each container, and its environment.

pub mod bandwidth;
pub mod container;
pub mod env;
pub mod env_file;
mod mounts;
pub mod sandbox;
pub mod security;
pub mod user_namespaces;
