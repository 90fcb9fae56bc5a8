//! The parts that the programs of cloud providers share, such as `roadstead-cloud-aws`.
//!
//! [`serve`] is a program's main loop. [`BootSettings`] generates the user data with which a machine joins its cluster.
//!
//! Not here: the provider trait and its gRPC server (`cloud-interface`), which cells and managers also use.

mod locks;
mod metadata;
mod refusal;
mod serve;
mod user_data;

pub use locks::TokenLocks;
pub use metadata::MetadataAccess;
pub use refusal::RefusedAccount;
pub use serve::{ServeOptions, read_config, serve};
pub use user_data::{BootSettings, NodeBinary};
