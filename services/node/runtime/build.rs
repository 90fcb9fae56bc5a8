//! Generates the CRI client and builds the pause binary.

use std::env;
use std::path::PathBuf;
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let manifest_dir = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?);
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);

    let protos = manifest_dir.join("../../../proto");
    let files = [
        "cri/v1/runtime.proto",
        "containerd/v1/events.proto",
        "containerd/v1/snapshots.proto",
        "containerd/v1/tasks.proto",
    ];
    let files = files.map(|file| protos.join(file));
    for file in &files {
        println!("cargo::rerun-if-changed={}", file.display());
    }
    let descriptors = protox::compile(&files, [&protos])?;
    tonic_prost_build::configure().build_server(false).compile_fds(descriptors)?;

    let pause = manifest_dir.join("pause/pause.rs");
    println!("cargo::rerun-if-changed={}", pause.display());
    let status = Command::new(env::var("RUSTC")?)
        .arg(&pause)
        .args(["--edition", "2024", "--crate-type", "bin", "--target", &env::var("TARGET")?])
        .args([
            "-C",
            "panic=abort",
            "-C",
            "opt-level=s",
            "-C",
            "relocation-model=static",
            "-C",
            "strip=symbols",
        ])
        .args(["-C", "link-arg=-nostartfiles", "-C", "link-arg=-nostdlib", "-C", "link-arg=-static"])
        .arg("-o")
        .arg(out_dir.join("pause"))
        .status()?;
    if !status.success() {
        return Err(format!("failed to build {}", pause.display()).into());
    }
    Ok(())
}
