//! Runs the fuzz target that the environment variable `FUZZ_TARGET` names under libFuzzer.

#![no_main]

use std::path::PathBuf;
use std::sync::LazyLock;

use dev_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
        eprintln!("set FUZZ_TARGET to one of: {}", names.join(" "));
        std::process::exit(2)
    })
});

/// Writes the seeds into the first corpus directory. Does nothing if the fuzzer was given an input to reproduce.
fn write_seeds(target: &Target) {
    let first_path = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let Some(corpus_dir) = first_path.map(PathBuf::from).filter(|path| path.is_dir()) else { return };
    for (number, input) in (target.seeds)().into_iter().enumerate() {
        std::fs::write(corpus_dir.join(format!("seed-{number}")), input).expect("the corpus can be written");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(*TARGET), |data: &[u8]| {
    (TARGET.run)(data);
});
