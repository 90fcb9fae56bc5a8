//! Tests the allocator in a fully optimized program, because the tests' own profile does not inline it.

use std::path::Path;
use std::process::Command;

#[test]
fn the_optimizer_keeps_a_branch_that_frees_a_block() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/optimized/program.rs");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("optimized-allocator");
    let mut compile = Command::new("rustc");
    compile.args(["--edition=2024", "-Copt-level=3", "-Ccodegen-units=1", "-o"]).arg(&program).arg(source);
    assert!(compile.status().unwrap().success());

    let output = Command::new(program).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "None Some(\"requests\") 16\n");
}
