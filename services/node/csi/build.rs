//! Generates the gRPC code for CSI drivers and plug-in registration.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let protos = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../../proto");
    let files =
        ["csi/v1/node.proto", "pluginregistration/v1/registration.proto"].map(|file| protos.join(file));
    for file in &files {
        println!("cargo::rerun-if-changed={}", file.display());
    }
    tonic_prost_build::configure().btree_map(".").compile_fds(protox::compile(files, [&protos])?)?;
    Ok(())
}
