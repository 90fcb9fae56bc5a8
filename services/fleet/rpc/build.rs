//! Compiles `proto/fleet/v1` without requiring `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = "../../../proto";
    let files = [
        "fleet/v1/fleet.proto",
        "fleet/v1/backup.proto",
        "fleet/v1/cells.proto",
        "fleet/v1/membership.proto",
        "fleet/v1/recovery.proto",
        "fleet/v1/enrollment.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={root}/{file}");
    }
    let descriptors = protox::compile(files, [root])?;
    // Use `Bytes` to avoid copying the many large messages between replicas.
    tonic_prost_build::configure().bytes(".roadstead.fleet.v1").compile_fds(descriptors)?;
    Ok(())
}
