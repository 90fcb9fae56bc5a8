//! Tests the allocator in fully optimized programs with jemalloc, because the tests' own profile inlines nothing.

use std::process::Command;
use std::{env, fs};

const HINT: &str = "#[inline(never)]\n";
const INLINED: &str = "#[inline(always)]\n";

/// Compiles and runs `optimized/program.rs`. The allocator's methods get `attribute`, and `long` names the one that
/// is too long to be inlined into the program's functions.
fn check(lto: &str, attribute: &str, long: &str) {
    let allocator = include_str!("../src/allocator.rs");
    assert_eq!(allocator.matches(HINT).count(), 4, "each method has the hint");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let source = dir.path().join("program.rs");
    fs::write(&source, include_str!("optimized/program.rs").replace("../../src/", "")).unwrap();
    fs::write(dir.path().join("allocator.rs"), allocator.replace(HINT, attribute)).unwrap();

    // Cargo and nextest put the directories of the dependencies' C libraries on this path.
    let jemalloc = env::split_paths(&env::var_os("LD_LIBRARY_PATH").unwrap_or_default())
        .find(|directory| directory.join("libjemalloc_pic.a").exists())
        .expect("failed to find jemalloc; run the test with Cargo or nextest");
    let program = dir.path().join("program");
    let mut compile = Command::new("rustc");
    compile.args(["--edition=2024", "-Copt-level=3", "-Ccodegen-units=1", &format!("-Clto={lto}")]);
    compile.arg(format!("--cfg=long=\"{long}\"")).arg("-L").arg(jemalloc).arg("-o").arg(&program).arg(source);
    assert!(compile.status().unwrap().success());

    let output = Command::new(program).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{attribute:?} with long {long}: {}\n{errors}", output.status);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "passed\n");
}

#[test]
fn accounts_are_exact_if_only_one_side_is_inlined() {
    check("off", INLINED, "alloc");
    check("off", INLINED, "dealloc");
}

#[test]
#[ignore = "slow; run `cargo xtask test --system`"]
fn accounts_are_exact_with_thin_lto() {
    for (attribute, long) in
        [(HINT, "none"), (HINT, "alloc"), (INLINED, "none"), (INLINED, "alloc"), (INLINED, "dealloc")]
    {
        check("thin", attribute, long);
    }
}
