//! Triggers a rebuild when a migration is added. The macro that embeds migrations tracks only the files that
//! it already knows.
fn main() {
    println!("cargo:rerun-if-changed=../../../migrations");
}
