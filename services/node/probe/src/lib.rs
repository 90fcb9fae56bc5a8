//! Tests whether this process can run containers on local nodes. Start with [`check`].
//!
//! xtask reports the outcome before it compiles anything else, so this crate has no dependencies.
//!
//! Not here: the shorter check with which every node agent starts (`node_network::requirements`).

mod privileges;
mod programs;

use std::fmt;

pub use privileges::check_privileges;
pub use programs::{RequiredProgram, cni_plugin_dir, missing_programs};

/// The reason why containers cannot run. It is displayed as a lower-case clause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeError {
    /// The process may not do `action`, such as "create cgroups".
    NotPermitted {
        action: &'static str,
    },
    MissingPrograms(Vec<RequiredProgram>),
}

impl ProbeError {
    /// Returns a sentence that says how to get real nodes.
    pub fn advice(&self) -> String {
        match self {
            ProbeError::NotPermitted { .. } => {
                "For real nodes, run `cargo xtask up --sudo` or `sudo roadstead up` \
                on a Linux host, in a virtual machine or in a privileged container."
                    .to_owned()
            }
            ProbeError::MissingPrograms(programs) => {
                let mut packages: Vec<&str> = programs.iter().map(|program| program.package).collect();
                packages.dedup();
                format!(
                    "For real nodes, install the missing programs (on Debian: `apt-get install {}`) and start again.",
                    packages.join(" ")
                )
            }
        }
    }
}

impl fmt::Display for ProbeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProbeError::NotPermitted { action } => write!(formatter, "this process may not {action}"),
            ProbeError::MissingPrograms(programs) => {
                let names: Vec<&str> = programs.iter().map(|program| program.name).collect();
                write!(formatter, "this machine lacks {}", names.join(", "))
            }
        }
    }
}

impl std::error::Error for ProbeError {}

/// Checks the privileges, and then the programs without which no pod starts.
///
/// # Errors
/// Returns the first missing privilege, or else all of those programs that are missing.
pub fn check() -> Result<(), ProbeError> {
    check_privileges()?;

    let mut missing = missing_programs();
    missing.retain(RequiredProgram::is_essential);
    if missing.is_empty() { Ok(()) } else { Err(ProbeError::MissingPrograms(missing)) }
}
