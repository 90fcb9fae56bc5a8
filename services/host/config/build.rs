//! Tells the crate which of Cargo's built-in profiles the build inherits from: `debug` or `release`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // `OPT_LEVEL` describes only this crate, and `debug_assertions` says nothing about optimization.
    println!("cargo::rustc-env=ROADSTEAD_BASE_PROFILE={}", std::env::var("PROFILE").unwrap_or_default());
}
