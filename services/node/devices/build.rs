//! Generates the protocols of device plug-ins, DRA drivers, the PodResources API and the Pods API.

use std::path::PathBuf;

/// Messages that are part of a checkpoint.
const CHECKPOINTED_MESSAGES: [&str; 6] =
    ["Allocation", "Mount", "DeviceFile", "CdiDevice", "dra.v1.Claim", "dra.v1.Device"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let protos = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../../proto");
    let files = [
        "deviceplugin/v1beta1/plugin.proto",
        "dra/v1/plugin.proto",
        "drahealth/v1alpha1/health.proto",
        "podresources/v1/lister.proto",
        "pods/v1alpha1/pods.proto",
    ]
    .map(|file| protos.join(file));
    for file in &files {
        println!("cargo::rerun-if-changed={}", file.display());
    }
    let mut generator = tonic_prost_build::configure().btree_map(".");
    for message in CHECKPOINTED_MESSAGES {
        generator = generator
            .type_attribute(message, "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]");
    }
    generator.compile_fds(protox::compile(files, [&protos])?)?;
    Ok(())
}
