//! From a pod's spec to the messages of the CRI: the sandbox, each container, and its environment.

pub mod container;
pub mod env;
pub mod sandbox;
