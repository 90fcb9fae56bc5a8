//! `cargo xtask lint`: the static checks.
//!
//! Not here: the search for copies of openraft, which needs a build and is therefore part of `cargo xtask test`.

use anyhow::Result;

use crate::command::{cargo, run};
use crate::stages::FailedStages;
use crate::{features, layers, licenses};

/// Runs all checks. The cheap ones come first, so that their failures are visible early.
pub fn check() -> Result<()> {
    let mut stages = FailedStages::default();
    stages.run("layers", layers::check);
    stages.run("licenses", licenses::check);
    stages.run("features", features::check);
    stages.run("formatting", || run(cargo().args(["fmt", "--all", "--", "--check"])));
    stages.run("clippy", || {
        run(cargo().args(["clippy", "--workspace", "--all-targets", "--keep-going", "--", "-Dwarnings"]))
    });
    stages.run("rustdoc", || {
        run(cargo()
            .args(["doc", "--workspace", "--lib", "--no-deps", "--keep-going"])
            .env("RUSTDOCFLAGS", "-Dwarnings"))
    });
    stages.into_result()
}
