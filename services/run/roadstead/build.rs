//! Passes linker options that make the binary of `cargo xtask dist` about a tenth smaller.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name: &str, value: &str| std::env::var(name).is_ok_and(|actual| actual == value);
    // Only the `dist` profile optimizes this crate for size. On this target, Rust links with LLD.
    if is("OPT_LEVEL", "z") && is("TARGET", "x86_64-unknown-linux-gnu") {
        // Merges identical functions. Rust does not promise that functions have distinct addresses.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
        // Stores relocations as a bitmap. The binary then needs glibc 2.36 or later.
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
