//! Runs the benchmarks' section `links` alone. That needs no optimized build of the servers.

use anyhow::Result;

use crate::command::{cargo, run};

pub const PACKAGE_FLAG: &str = "--package=dev-link-bench";

/// Returns the remaining arguments, if the first ones select only this section.
pub fn arguments_if_alone(arguments: &[String]) -> Option<&[String]> {
    match arguments {
        [flag, section, rest @ ..] if flag == "--only" && section == "links" => Some(rest),
        [flag, rest @ ..] if flag == "--only=links" => Some(rest),
        _ => None,
    }
}

pub fn run_alone(arguments: &[String]) -> Result<()> {
    run(cargo().args(["run", "--release", PACKAGE_FLAG, "--"]).args(arguments))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_section_links_runs_without_the_servers() {
        for (line, expected) in [
            ("--only links", Some("")),
            ("--only=links --rounds 1", Some("--rounds 1")),
            ("--only links,cell", None),
            ("--scale 0.3", None),
        ] {
            let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let actual = arguments_if_alone(&arguments).map(|rest| rest.join(" "));
            assert_eq!(actual.as_deref(), expected, "{line}");
        }
    }
}
