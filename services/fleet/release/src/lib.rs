//! The operator's release key, and the signed directory that holds the clients of one version.
//!
//! The directory is named after the version, and [`ClientFile`] names its files. The operator calls [`sign`] offline,
//! and a manager calls [`verify`] before it offers anything. `docs/design/clients.md` gives the reasons.
//!
//! Not here: serving the files (`manager-downloads`), and the text that is signed for node agents
//! (`fleet-model`).

mod files;
mod key;
mod openpgp;
mod sign;
#[cfg(test)]
mod tests;
mod verify;

pub use files::{CHECKSUMS, ClientFile, FileDigest, Platform, SIGNATURE, version_of};
pub use key::{ReleaseKey, ReleasePublicKey};
pub use semver::Version;
pub use sign::sign;
pub use verify::{VerifiedRelease, verify};
