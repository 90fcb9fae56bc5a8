//! Property tests on randomly generated objects and configurations. A failure prints its seed.

use api_kinds::{Cardinality, FieldKind, MessageInfo, kinds};
use api_machinery::Gvk;
use serde_json::{Map, json};

use super::*;
use crate::{json_patch, merge_patch, strategic_merge};

/// An xorshift generator. It is good enough for choosing fields, and gives the same results on every machine.
struct TestRng(u64);

impl TestRng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
    fn word(&mut self) -> String {
        ["a", "b", "c"][self.below(3) as usize].to_owned()
    }
}

/// Generates an object with a random subset of the message's fields. List items are distinct.
fn random_message(message: &'static MessageInfo, rng: &mut TestRng, depth: usize) -> Value {
    let mut object = Map::new();
    let preferred = ["name", "key", "type", "spec", "template", "containers", "metadata", "labels"];
    for field in message.json_fields() {
        if matches!(field.json, "apiVersion" | "kind" | "managedFields" | "status") {
            continue;
        }
        let likely = preferred.contains(&field.json);
        if rng.below(if likely { 3 } else { 12 }) >= 2 && !(likely && rng.below(2) == 0) || depth > 6 {
            continue;
        }
        let value = match field.cardinality {
            Cardinality::One => element(field.kind, rng, depth),
            Cardinality::Map => {
                let members = (0..=rng.below(2)).map(|_| (rng.word(), element(field.kind, rng, depth)));
                Value::Object(members.collect())
            }
            Cardinality::List => {
                let shape = shape::MergeShape::for_message(message.id).member(field.json).0;
                let mut seen = Vec::new();
                let mut items = Vec::new();
                for _ in 0..=rng.below(3) {
                    let mut item = element(field.kind, rng, depth);
                    if let api_kinds::ListType::Map { keys } = &field.list_type {
                        for key in keys {
                            let own = if key.to_lowercase().contains("port") {
                                json!(rng.below(3) + 1)
                            } else {
                                json!(rng.word())
                            };
                            item[*key] = own;
                        }
                    }
                    let name =
                        if shape.is_list() { shape.element(&item).unwrap() } else { items.len().to_string() };
                    if !seen.contains(&name) {
                        seen.push(name);
                        items.push(item);
                    }
                }
                Value::Array(items)
            }
        };
        object.insert(field.json.to_owned(), value);
    }
    Value::Object(object)
}

fn element(kind: FieldKind, rng: &mut TestRng, depth: usize) -> Value {
    match kind {
        FieldKind::Message(id) => random_message(kinds().message(id), rng, depth + 1),
        FieldKind::Bool => json!(rng.below(2) == 0),
        FieldKind::Int32 | FieldKind::Int64 | FieldKind::IntOrString | FieldKind::Double => {
            json!(rng.below(3))
        }
        FieldKind::Quantity => json!("1"),
        FieldKind::Time => json!("2026-11-30T21:00:00Z"),
        FieldKind::MicroTime => json!("2026-11-30T21:00:00.000000Z"),
        FieldKind::Bytes => json!("YQ=="),
        FieldKind::Strings => json!([rng.word()]),
        FieldKind::RawExtension | FieldKind::FieldsV1 | FieldKind::Json => json!({rng.word(): rng.below(3)}),
        _ => json!(rng.word()),
    }
}

fn object(gvk: &Gvk, rng: &mut TestRng) -> Document {
    let message = kinds().kind_message(gvk).unwrap();
    let mut document = Document::from_value(random_message(message, rng, 0)).unwrap();
    document.set("apiVersion", gvk.api_version());
    document.set("kind", gvk.kind.to_string());
    document.set("metadata.name", "x");
    document.set("metadata.namespace", "y");
    for field in ["managedFields", "uid", "resourceVersion", "generation", "creationTimestamp"] {
        document.metadata_mut().remove(field);
    }
    document
}

fn unmanaged(document: &Document) -> Value {
    let mut document = document.clone();
    document.remove("metadata.managedFields");
    document.into_value()
}

#[test]
fn apply_invariants_hold_for_random_objects() {
    let all = [
        Gvk::new("", "v1", "Pod"),
        Gvk::new("", "v1", "Service"),
        Gvk::new("", "v1", "ConfigMap"),
        Gvk::new("apps", "v1", "Deployment"),
        Gvk::new("batch", "v1", "CronJob"),
        Gvk::new("rbac.authorization.k8s.io", "v1", "ClusterRole"),
        Gvk::new("networking.k8s.io", "v1", "Ingress"),
    ];
    for seed in 1..400u64 {
        let mut rng = TestRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let gvk = &all[(seed % all.len() as u64) as usize];
        let message = kinds().kind_message(gvk).unwrap().id;
        let version = gvk.api_version();
        let by = |manager| FieldManagerContext {
            schema: None,
            message,
            api_version: &version,
            manager,
            subresource: "",
            now: "2026-11-30T21:00:00Z".parse().unwrap(),
            ignored: &["status"],
            versions: &super::tests::OneVersion,
        };
        let (one, two, three) = (object(gvk, &mut rng), object(gvk, &mut rng), object(gvk, &mut rng));
        let describe = |property: &str| format!("seed {seed}, {gvk}: {property}");

        let made = apply(&by("ann"), None, &one, false).unwrap();
        assert_eq!(
            unmanaged(&made),
            unmanaged(&one),
            "{}",
            describe("a create stores the configuration unchanged")
        );
        let again = apply(&by("ann"), Some(&made), &one, false).unwrap();
        assert_eq!(again, made, "{}", describe("apply is idempotent"));

        let both = apply(&by("bob"), Some(&made), &two, true).unwrap();
        let shape = MergeShape::for_message(message);
        let merged = unmanaged(&both);
        assert_eq!(
            typed::merge(shape, Some(&merged), Some(&unmanaged(&two))).unwrap(),
            merged,
            "{}",
            describe("applied fields are present")
        );
        let twice = apply(&by("bob"), Some(&both), &two, false).unwrap();
        assert_eq!(twice, both, "{}", describe("a manager has no conflict with its own fields"));

        // An empty configuration releases all of the manager's fields.
        let mut nothing = Document::default();
        for field in ["apiVersion", "kind"] {
            nothing.set(field, two.get(field).cloned().unwrap());
        }
        nothing.set("metadata.name", "x");
        nothing.set("metadata.namespace", "y");
        let left = apply(&by("bob"), Some(&both), &nothing, false).unwrap();
        let owned = managed::read(&left).unwrap();
        assert!(
            owned.keys().all(|manager| manager.name != "bob"),
            "{}",
            describe("bob owns nothing any more")
        );

        // An update gives ownership of the changed fields to its manager.
        let mut changed = three.clone();
        let owners = made.get("metadata.managedFields").cloned();
        if let Some(owners) = owners {
            changed.set("metadata.managedFields", owners);
        }
        track_update(&by("edit"), Some(&made), &mut changed);
        for (manager, entry) in managed::read(&changed).unwrap() {
            let there = typed::fields(shape, &with_parents(shape, unmanaged(&changed))).unwrap();
            let marked = there.mark_parents(shape, &MergeShape::step);
            let lost = entry.set.difference(&marked);
            // The parents of existing fields also count as fields, even if Go's types do not name them.
            assert!(
                lost.paths().iter().all(|path| path.ends_with(']')
                    || there.paths().iter().any(|other| other.starts_with(path.as_str()))),
                "{}",
                describe(&format!("{} owns fields that do not exist: {:?}", manager.name, lost.paths()))
            );
        }

        // The other patch types. Strategic merge is not always idempotent, because it treats ports with the
        // same number and different protocols as one item.
        let (before, patch) = (unmanaged(&one), unmanaged(&two));
        let unchanged = strategic_merge(message, &before, &json!({})).unwrap();
        assert_eq!(unchanged, before, "{}", describe("an empty patch changes nothing"));
        let merged = merge_patch(&before, &patch);
        assert_eq!(merge_patch(&merged, &patch), merged, "{}", describe("merge patch is idempotent"));
        assert!(json_patch(&before, &patch).is_err());
    }
}
