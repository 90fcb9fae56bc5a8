//! Checks that the gRPC messages of every supported data format still decode to the same values.
//!
//! `tests/fixtures/formats/N/grpc.txt` has one line per method, enum value and field. A field's line holds an encoded
//! message in which only that field is set. `EXPECTORATE=overwrite` appends the lines that the newest format lacks,
//! and never changes an existing line.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use protox::prost::Message;
use protox::prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, Value};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn current_descriptors() -> DescriptorPool {
    let root = repository().join("proto");
    let files = ["fleet/v1", "cloud/v1", "tunnel/v1"]
        .into_iter()
        .flat_map(|dir| std::fs::read_dir(root.join(dir)).unwrap());
    let mut compiler = protox::Compiler::new([&root]).unwrap();
    compiler.open_files(files.map(|file| file.unwrap().path())).unwrap();
    compiler.descriptor_pool()
}

/// Returns a value other than the default, which would not be encoded.
fn sample_value(kind: &Kind) -> Value {
    match kind {
        Kind::Double => Value::F64(1.5),
        Kind::Float => Value::F32(1.5),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(-7),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(-(1 << 40)),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(7),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(1 << 40),
        Kind::Bool => Value::Bool(true),
        Kind::String => Value::String("a".to_owned()),
        Kind::Bytes => Value::Bytes(vec![0xff].into()),
        Kind::Message(message) => Value::Message(DynamicMessage::new(message.clone())),
        Kind::Enum(_) => Value::EnumNumber(1),
    }
}

fn sample_message(field: &FieldDescriptor) -> DynamicMessage {
    let value = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let key: MapKey = sample_value(&entry.map_entry_key_field().kind()).into_map_key().unwrap();
            Value::Map(HashMap::from([(key, sample_value(&entry.map_entry_value_field().kind()))]))
        }
        kind if field.is_list() => Value::List(vec![sample_value(&kind)]),
        kind => sample_value(&kind),
    };
    let mut message = DynamicMessage::new(field.parent_message().clone());
    message.set_field(field, value);
    message
}

fn field_line(field: &FieldDescriptor, encoded: &[u8]) -> String {
    let hex: String = encoded.iter().map(|byte| format!("{byte:02x}")).collect();
    let message_type =
        field.kind().as_message().map(|message| format!(" {}", message.name())).unwrap_or_default();
    format!("field {} {hex}{message_type}", field.full_name())
}

fn current_lines(pool: &DescriptorPool) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for message in pool.all_messages().filter(|message| !message.is_map_entry()) {
        lines.extend(
            message.fields().map(|field| field_line(&field, &sample_message(&field).encode_to_vec())),
        );
    }

    for enumeration in pool.all_enums() {
        lines.extend(
            enumeration.values().map(|value| format!("enum {} {}", value.full_name(), value.number())),
        );
    }

    for service in pool.services() {
        lines.extend(service.methods().map(|method| {
            let stream = |is_stream| if is_stream { "stream:" } else { "" };
            let input = stream(method.is_client_streaming());
            let output = stream(method.is_server_streaming());
            format!(
                "rpc {} {input}{} {output}{}",
                method.full_name(),
                method.input().name(),
                method.output().name()
            )
        }));
    }

    lines
}

/// Returns true unless `line` is a field's sample that decodes to another value.
fn decodes(pool: &DescriptorPool, line: &str) -> bool {
    let ["field", name, hex, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return true };
    let (message, field) = name.rsplit_once('.').unwrap();
    let Some(field) = pool.get_message_by_name(message).and_then(|message| message.get_field_by_name(field))
    else {
        return false;
    };
    let byte = |index| u8::from_str_radix(&hex[index..index + 2], 16).unwrap();
    let encoded: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
    DynamicMessage::decode(field.parent_message().clone(), &encoded[..])
        .is_ok_and(|decoded| decoded == sample_message(&field))
}

#[test]
fn samples_of_all_formats_decode() {
    let pool = current_descriptors();
    let current = current_lines(&pool);
    let formats = std::fs::read_dir(repository().join("tests/fixtures/formats")).unwrap();
    let mut formats: Vec<PathBuf> = formats.map(|entry| entry.unwrap().path()).collect();
    formats.sort_by_key(|path| path.file_name().unwrap().to_str().unwrap().parse::<u32>().unwrap());

    for format in &formats {
        let path = format.join("grpc.txt");
        let mut samples = std::fs::read_to_string(&path).unwrap_or_default();
        let broken: Vec<&str> =
            samples.lines().filter(|line| !current.contains(*line) || !decodes(&pool, line)).collect();
        assert!(
            broken.is_empty(),
            "{} no longer decodes; only add to the messages: {broken:#?}",
            path.display()
        );

        let missing: Vec<&String> =
            current.iter().filter(|line| !samples.lines().any(|sample| sample == *line)).collect();
        if Some(format) == formats.last() && !missing.is_empty() {
            samples.extend(missing.iter().map(|line| format!("{line}\n")));
            expectorate::assert_contents(&path, &samples);
        }
    }
}
