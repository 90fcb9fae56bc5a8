//! Compiles `proto/fleet/v1` without requiring `protoc`, and lists each message's fields for the module `codec`.

use std::fmt::Write;
use std::path::Path;

use protox::prost_reflect::{FieldDescriptor, Kind};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = "../../../proto";
    let files = [
        "fleet/v1/fleet.proto",
        "fleet/v1/backup.proto",
        "fleet/v1/cells.proto",
        "fleet/v1/membership.proto",
        "fleet/v1/recovery.proto",
        "fleet/v1/enrollment.proto",
        "fleet/v1/links.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={root}/{file}");
    }
    let mut compiler = protox::Compiler::new([root])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;

    let mut layouts = String::new();
    for message in compiler.descriptor_pool().all_messages().filter(|message| !message.is_map_entry()) {
        let fields: Vec<String> = message.fields().filter_map(|field| describe_field(&field)).collect();
        writeln!(layouts, "impl MessageLayout for crate::{} {{", message.name())?;
        writeln!(layouts, "    const FIELDS: &[FieldLayout] = &[{}];\n}}", fields.join(", "))?;
    }
    std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("layouts.rs"), layouts)?;

    tonic_prost_build::configure()
        // Use `Bytes` to avoid copying the many large messages between replicas.
        .bytes(".roadstead.fleet.v1")
        .codec_path("crate::codec::BoundedCodec")
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}

/// Returns the source of a `FieldLayout`, if the field is a list, a map or a message.
fn describe_field(field: &FieldDescriptor) -> Option<String> {
    let number = field.number();
    Some(match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let is_flat = entry.map_entry_value_field().kind().as_message().is_none();
            assert!(is_flat, "{}: the codec cannot bound a map of messages", field.full_name());
            format!("FieldLayout::scalars::<(String, String)>({number})")
        }
        Kind::Message(message) if field.is_list() => {
            format!("FieldLayout::messages::<crate::{}>({number})", message.name())
        }
        Kind::Message(message) => format!("FieldLayout::message::<crate::{}>({number})", message.name()),
        Kind::String | Kind::Bytes if field.is_list() => {
            format!("FieldLayout::scalars::<prost::bytes::Bytes>({number})")
        }
        _ => {
            assert!(!field.is_list(), "{}: the codec cannot bound a list of numbers", field.full_name());
            return None;
        }
    })
}
