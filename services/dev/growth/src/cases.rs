//! Generates the inputs: one for each way to grow each list, map and string of each seed.
//!
//! The seeds are in `seeds.yaml`. Fields that a seed lacks are filled in from the field table, so a new field is
//! covered without a change here.

use std::collections::HashSet;
use std::rc::Rc;

use api_kinds::{Cardinality, FieldInfo, FieldKind, MessageId, ResourceInfo, kinds};
use api_machinery::Gvk;
use base_net::pki::{CertificateProfile, generate_csr};
use base64::Engine;
use serde_json::{Map, Value, json};

/// The texts that are repeated to grow a string. They start the nested or repeated constructs of names, paths, numbers,
/// patterns, variable references and quoted text.
const FILLERS: [&str; 7] = ["a", "a.", "a/", "1", "{(", "$(", "\"\n"];

/// The fields that distinguish the items of a list.
const IDENTITY_FIELDS: [&str; 9] =
    ["name", "key", "path", "mountPath", "uid", "ip", "port", "containerPort", "manager"];

/// An input that can have any size.
pub struct GrowthCase {
    /// The kind, the JSON Pointer and the way of growing, such as `Pod.v1 /spec/volumes distinct`.
    pub name: String,
    build: Box<dyn Fn(usize) -> Vec<Value>>,
}

impl GrowthCase {
    /// `build` returns the objects to create for a number of elements. With 0 elements they must be valid.
    pub(crate) fn new(name: impl Into<String>, build: impl Fn(usize) -> Vec<Value> + 'static) -> GrowthCase {
        GrowthCase { name: name.into(), build: Box::new(build) }
    }

    /// Returns the objects with `count` elements. Their placeholders are replaced by values that `serial` makes unique.
    pub(crate) fn objects(&self, count: usize, serial: usize) -> Vec<Value> {
        let text = Value::from((self.build)(count)).to_string();
        let text = text.replace("$NAME", &format!("g{serial}")).replace("$ADDRESS", &address(serial));
        serde_json::from_str(&text).expect("replacing placeholders keeps the JSON valid")
    }

    /// Returns the number of elements that add about `bytes` of JSON.
    pub(crate) fn count_for(&self, bytes: usize) -> usize {
        const STEP: usize = 64;
        let [small, large] =
            [STEP, 2 * STEP].map(|count| Value::from(self.objects(count, 0)).to_string().len());
        (bytes * STEP / large.saturating_sub(small).max(STEP)).max(1)
    }
}

pub(crate) fn kind_of(object: &Value) -> Option<Gvk> {
    Gvk::parse(object["apiVersion"].as_str()?, object["kind"].as_str()?)
}

/// Returns the resource of an object, or `None` for a custom object.
pub fn builtin_resource(object: &Value) -> Option<&'static ResourceInfo> {
    kinds().by_kind(&kind_of(object)?)
}

/// Returns the seeds. Each is a list of objects: the last one is grown, and the others are its prerequisites.
pub fn seeds() -> Vec<Vec<Value>> {
    let profile = CertificateProfile { common_name: "growth".to_owned(), ..CertificateProfile::default() };
    let (request, _key) = generate_csr(&profile).expect("a key can be generated");
    let stub: String = request.lines().filter(|line| !line.starts_with("-----")).collect();
    let ca = base_net::pki::Ca::generate("growth").expect("a key can be generated");
    let text = include_str!("seeds.yaml")
        .replace("$STUB", &stub)
        .replace("$ANCHOR", &ca.cert_pem().replace('\n', "\\n"))
        .replace("$REQUEST", &base64::engine::general_purpose::STANDARD.encode(request));
    let parsed = api_wire::yaml::read(text.as_bytes()).expect("seeds.yaml is valid");
    let entries = parsed.value.as_array().expect("seeds.yaml is a list").iter();
    let with_name = |mut object: Value| {
        let is_stored = builtin_resource(&object).is_none_or(|info| info.allows("get"));
        if is_stored && object["metadata"]["name"].is_null() {
            object["metadata"]["name"] = json!("$NAME");
        }
        object
    };
    let objects = entries.map(|entry| entry.as_array().cloned().unwrap_or_else(|| vec![entry.clone()]));
    objects.map(|objects| objects.into_iter().map(with_name).collect()).collect()
}

/// Returns one case for each seed, which does not grow.
pub fn seed_cases() -> Vec<GrowthCase> {
    seeds().into_iter().map(|seed| GrowthCase::new(seed_name(&seed), move |_| seed.clone())).collect()
}

fn seed_name(seed: &[Value]) -> String {
    let text = |field: &str| seed[seed.len() - 1][field].as_str().unwrap_or_default();
    format!("{}.{}", text("kind"), text("apiVersion"))
}

/// The generated cases, by what they grow.
#[derive(Default)]
pub struct GeneratedCases {
    pub collections: Vec<GrowthCase>,
    pub strings: Vec<GrowthCase>,
}

/// Generates all cases. A type that several kinds have under the same field name, such as a pod's spec, is grown only
/// in the first of them.
pub fn generate() -> GeneratedCases {
    let mut generator = CaseGenerator::default();
    for seed in seeds() {
        let object = seed[seed.len() - 1].clone();
        generator.seed = Rc::new(seed);
        match builtin_resource(&object) {
            Some(info) => generator.visit_message(&object, "", "", info.message),
            None => generator.visit_json(&object, "/spec"),
        }
    }
    generator.cases
}

#[derive(Default)]
struct CaseGenerator {
    seed: Rc<Vec<Value>>,
    /// The messages that have been visited, each with the name of the field that held it.
    visited: HashSet<(&'static str, MessageId)>,
    cases: GeneratedCases,
}

impl CaseGenerator {
    /// Adds the cases for the fields of the message at `pointer`, which is held by the field `parent`.
    fn visit_message(&mut self, object: &Value, pointer: &str, parent: &'static str, message: MessageId) {
        if !self.visited.insert((parent, message)) {
            return;
        }
        for field in kinds().message(message).json_fields() {
            let mut object = object.clone();
            let Some(Value::Object(members)) = object.pointer_mut(pointer) else { return };
            members.entry(field.json).or_insert_with(|| sample_field(field));
            let pointer = child_pointer(pointer, field.json);
            let FieldKind::Message(child) = field.kind else {
                self.visit_json(&object, &pointer);
                continue;
            };
            let element = match field.cardinality {
                Cardinality::One => Some(pointer),
                Cardinality::List | Cardinality::Map => self.add_collection(&object, &pointer),
            };
            if let Some(element) = element {
                self.visit_message(&object, &element, field.json, child);
            }
        }
    }

    /// Adds the cases for a value that the field table does not describe further.
    fn visit_json(&mut self, object: &Value, pointer: &str) {
        let children = match object.pointer(pointer) {
            Some(Value::String(_)) => {
                for filler in FILLERS {
                    // A multiple of four characters is valid base64.
                    let grow = move |_: &Value, count: usize| json!(filler.repeat(4 * count));
                    let case = self.case(object, pointer, &format!("{filler:?}"), grow);
                    self.cases.strings.push(case);
                }
                return;
            }
            Some(Value::Array(_)) => vec![child_pointer(pointer, "0")],
            Some(Value::Object(members)) => members.keys().map(|key| child_pointer(pointer, key)).collect(),
            _ => return,
        };
        self.add_collection(object, pointer);
        children.iter().for_each(|child| self.visit_json(object, child));
    }

    /// Adds the cases for the list or map at `pointer`. Returns the pointer of its first element, if it has one.
    fn add_collection(&mut self, object: &Value, pointer: &str) -> Option<String> {
        type Grow = fn(&Value, usize) -> Value;
        let (first, ways): (&str, Vec<(&str, Grow)>) = match object.pointer(pointer)? {
            Value::Array(items) if !items.is_empty() => {
                ("0", vec![("distinct", distinct_items as Grow), ("duplicate", duplicate_items as Grow)])
            }
            Value::Object(members) => (
                members.keys().next()?.as_str(),
                vec![
                    ("distinct", distinct_keys as Grow),
                    ("invalid-keys", invalid_keys as Grow),
                    ("long-key", long_key as Grow),
                ],
            ),
            _ => return None,
        };
        for (way, grow) in ways {
            let case = self.case(object, pointer, way, grow);
            self.cases.collections.push(case);
        }
        Some(child_pointer(pointer, first))
    }

    fn case(
        &self,
        object: &Value,
        pointer: &str,
        way: &str,
        grow: impl Fn(&Value, usize) -> Value + 'static,
    ) -> GrowthCase {
        let name = format!("{} {pointer} {way}", seed_name(&self.seed));
        let seed = self.seed.clone();
        let object = object.clone();
        let pointer = pointer.to_owned();
        GrowthCase::new(name, move |count| {
            let mut objects = seed.to_vec();
            if count > 0 {
                let grown = objects.last_mut().expect("a seed has an object");
                grown.clone_from(&object);
                let value = grown.pointer_mut(&pointer).expect("the pointer was found in this object");
                *value = grow(value, count);
            }
            objects
        })
    }
}

fn child_pointer(pointer: &str, key: &str) -> String {
    format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"))
}

/// Returns a small value of the field's type. A message gets its required fields and those that identify it.
fn sample_field(field: &FieldInfo) -> Value {
    let element = match field.kind {
        FieldKind::String if field.json == "operator" => json!("In"),
        FieldKind::String if field.json == "ip" => json!("10.0.0.1"),
        FieldKind::String | FieldKind::IntOrString => json!("a"),
        FieldKind::Bool => json!(true),
        FieldKind::Int32 | FieldKind::Int64 | FieldKind::Double => json!(1),
        FieldKind::Bytes => json!("aaaa"),
        FieldKind::Quantity => json!("1"),
        FieldKind::Time => json!("2026-01-01T00:00:00Z"),
        FieldKind::MicroTime => json!("2026-01-01T00:00:00.000000Z"),
        FieldKind::Duration => json!("1s"),
        FieldKind::RawExtension | FieldKind::Json => json!({"a": ["a"]}),
        FieldKind::FieldsV1 => json!({"f:a": {}}),
        FieldKind::Strings | FieldKind::SchemaOrStrings => json!(["a"]),
        FieldKind::SchemaOrArray | FieldKind::SchemaOrBool => json!({"type": "string"}),
        FieldKind::Message(id) => {
            let fields = kinds().message(id).json_fields();
            let needed = fields.filter(|field| field.required || IDENTITY_FIELDS.contains(&field.json));
            Value::Object(needed.map(|field| (field.json.to_owned(), sample_field(field))).collect())
        }
    };

    match field.cardinality {
        Cardinality::One => element,
        Cardinality::List => json!([element]),
        Cardinality::Map => json!({"a": element}),
    }
}

/// Returns a private address. All have the same length, so that the size of an input is proportional to its count.
pub(crate) fn address(index: usize) -> String {
    let [second, third, fourth] = [index / 150 / 150, index / 150, index].map(|part| 100 + part % 150);
    format!("10.{second}.{third}.{fourth}")
}

/// Returns a variant of `value` that differs for each index, and is valid in most places where `value` is.
fn variant(value: &Value, index: usize) -> Value {
    match value {
        Value::String(text) if text.parse::<std::net::IpAddr>().is_ok() => json!(address(index)),
        Value::String(text) => json!(format!("{text}{index:06}")),
        Value::Number(_) => json!(10_000 + index % 50_000),
        Value::Array(items) => items.iter().map(|item| variant(item, index)).collect(),
        Value::Object(members) => {
            let has_identity = IDENTITY_FIELDS.iter().any(|field| members.contains_key(*field));
            let vary = |(key, member): (&String, &Value)| {
                let is_varied = !has_identity || IDENTITY_FIELDS.contains(&key.as_str());
                (key.clone(), if is_varied { variant(member, index) } else { member.clone() })
            };
            Value::Object(members.iter().map(vary).collect())
        }
        other => other.clone(),
    }
}

fn distinct_items(list: &Value, count: usize) -> Value {
    let existing = list.as_array().into_iter().flatten().cloned();
    existing.chain((0..count).map(|index| variant(&list[0], index))).collect()
}

fn duplicate_items(list: &Value, count: usize) -> Value {
    Value::from(vec![list[0].clone(); count])
}

fn distinct_keys(map: &Value, count: usize) -> Value {
    with_keys(map, |first| (0..count).map(|index| format!("{first}{index:06}")).collect())
}

fn invalid_keys(map: &Value, count: usize) -> Value {
    with_keys(map, |_| (0..count).map(|index| format!("-{index:06}/")).collect())
}

fn long_key(map: &Value, count: usize) -> Value {
    with_keys(map, |first| vec![format!("{first}{}", "a".repeat(count))])
}

/// Adds copies of the map's first value. `keys` gets the first key and returns the new ones.
fn with_keys(map: &Value, keys: impl FnOnce(&str) -> Vec<String>) -> Value {
    let (first, value) =
        map.as_object().and_then(|members| members.iter().next()).expect("the map is not empty");
    let mut members: Map<String, Value> = map.as_object().cloned().unwrap_or_default();
    members.extend(keys(first).into_iter().map(|key| (key, value.clone())));
    Value::Object(members)
}
