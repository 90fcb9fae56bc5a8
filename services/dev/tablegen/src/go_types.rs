//! Extracts facts that only upstream's Go types have: which scalars are pointers, and so distinguish zero
//! from absent, and the type names, which clients see in error messages.
//!
//! Neither `generated.proto` (where every field is `optional`) nor OpenAPI has these facts, so this module
//! reads the Go source next to the proto files. It parses only the plain form: a struct with one field per
//! line, each with a `json` and a `protobuf` tag.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::proto::{SOURCE_DIRS, package_of};

const OPTIONAL_HEADER: &str = "# Written by services/dev/tablegen. Scalar fields that are absent or set, zero included \
(pointers in Go): MESSAGE FIELD...\n# All other scalars are absent when zero.\n";
const NULL_HEADER: &str = "# Written by services/dev/tablegen. Fields that Go writes as null when they are unset: \
MESSAGE FIELD...\n";
const NAMED_HEADER: &str = "# Written by services/dev/tablegen. Fields whose type in Go has a name without being a struct: \
MESSAGE FIELD=TYPE...\n";

/// Types that are scalars without a `type` declaration.
const SCALARS: &[&str] =
    &["bool", "string", "int32", "int64", "uint32", "uint64", "float64", "intstr.IntOrString"];

#[derive(Default)]
pub struct GoTypes {
    /// The JSON name and Go type of each field, by message.
    fields: BTreeMap<String, Vec<(String, String)>>,
    /// Named scalar types such as `type Protocol string`. Names are unqualified, because packages import each
    /// other under aliases.
    scalars: BTreeSet<String>,
    /// `type ResourceList map[ResourceName]resource.Quantity`
    collections: BTreeSet<String>,
    /// The options in the `json` tag, such as `,omitempty`, by message and JSON name.
    json_options: BTreeMap<(String, String), String>,
}

pub fn read(root: &Path) -> Result<GoTypes> {
    let mut source = GoTypes::default();
    for part in SOURCE_DIRS {
        walk(&root.join(part), &mut source)?;
    }
    Ok(source)
}

impl GoTypes {
    /// Returns the table of pointer fields, limited to the fields for which `has_field` returns true.
    pub fn optional_fields_table(&self, has_field: impl Fn(&str, &str) -> bool) -> String {
        let scalar = |typ: &str| SCALARS.contains(&typ) || self.scalars.contains(unqualified(typ));
        let suffix_for = |_: &str, typ: &str| typ.strip_prefix('*').is_some_and(scalar).then(String::new);
        self.table(OPTIONAL_HEADER, has_field, suffix_for)
    }

    /// Returns the table of fields whose zero value is written as null, limited to the fields for which
    /// `has_field` returns true.
    pub fn null_fields_table(&self, has_field: impl Fn(&str, &str) -> bool) -> String {
        // `omitempty` has no effect on structs, and these write null when they are zero.
        let is_null_struct = |typ: &str| matches!(unqualified(typ), "Time" | "MicroTime" | "RawExtension");
        let has_option = |message: &str, json: &str, option: &str| {
            let options = self.json_options.get(&(message.to_owned(), json.to_owned()));
            options.is_some_and(|options| options.contains(option))
        };
        let is_null = |message: &str, json: &str| {
            let field = self.fields.get(message).into_iter().flatten().find(|(name, _)| name == json);
            field.is_some_and(|(_, typ)| {
                let can_be_nil = ["*", "[]", "map["].iter().any(|prefix| typ.starts_with(prefix))
                    || self.collections.contains(unqualified(typ));
                if can_be_nil { !has_option(message, json, "omitempty") } else { is_null_struct(typ) }
            })
        };
        self.table(
            NULL_HEADER,
            |message, json| {
                has_field(message, json) && is_null(message, json) && !has_option(message, json, "omitzero")
            },
            |_, _| Some(String::new()),
        )
    }

    /// Returns the table of type names, limited to the fields for which `has_field` returns true.
    pub fn named_types_table(&self, has_field: impl Fn(&str, &str) -> bool) -> String {
        let is_named = |typ: &str| {
            self.scalars.contains(unqualified(typ)) || self.collections.contains(unqualified(typ))
        };
        self.table(NAMED_HEADER, has_field, |message, typ| {
            let typ = typ.trim_start_matches('*');
            let (key, item) = match typ.strip_prefix("map[").and_then(|rest| rest.split_once(']')) {
                Some((key, item)) => (Some(key), item),
                None => (None, typ.trim_start_matches("[]")),
            };
            if !is_named(item) && !key.is_some_and(is_named) {
                return None;
            }
            Some(match key {
                Some(key) => format!("=map[{}]{}", go_type_name(message, key), go_type_name(message, item)),
                None => format!("={}{}", &typ[..typ.len() - item.len()], go_type_name(message, item)),
            })
        })
    }

    /// Writes one line per message, listing each field with the suffix that `suffix_for` returns.
    fn table(
        &self,
        header: &str,
        has_field: impl Fn(&str, &str) -> bool,
        suffix_for: impl Fn(&str, &str) -> Option<String>,
    ) -> String {
        let mut out = header.to_owned();
        for (message, fields) in &self.fields {
            let entries = fields.iter().filter(|(json, _)| has_field(message, json));
            let entries: BTreeSet<String> = entries
                .filter_map(|(json, typ)| Some(format!("{json}{}", suffix_for(message, typ)?)))
                .collect();
            if !entries.is_empty() {
                out += &format!("{message} {}\n", entries.into_iter().collect::<Vec<_>>().join(" "));
            }
        }
        out
    }
}

fn unqualified(typ: &str) -> &str {
    typ.rsplit('.').next().unwrap_or(typ)
}

/// Returns the type name as Go prints it in errors: qualified with its package name, not with the file's
/// import alias.
fn go_type_name(message: &str, typ: &str) -> String {
    let own_package = message.rsplit('.').nth(1).unwrap_or_default();
    match typ.split_once('.') {
        None if SCALARS.contains(&typ) => typ.to_owned(),
        None => format!("{own_package}.{typ}"),
        Some((package, name)) => {
            let version = package.find("v1").map_or(package, |index| &package[index..]);
            format!("{version}.{name}")
        }
    }
}

fn walk(dir: &Path, source: &mut GoTypes) -> Result<()> {
    let mut files: Vec<PathBuf> = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))? {
        let path = entry.with_context(|| format!("failed to read {}", dir.display()))?.path();
        if path.is_dir() {
            walk(&path, source)?;
        } else if path.extension().is_some_and(|ending| ending == "go") {
            files.push(path);
        }
    }
    let read = |path: &Path| std::fs::read_to_string(path).with_context(|| path.display().to_string());
    // Also parse packages without protobuf types, because other packages use their named types.
    let proto = dir.join("generated.proto");
    let package = if proto.is_file() { package_of(&read(&proto)?) } else { None };
    for file in files {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name != "generated.pb.go" && !name.starts_with("zz_") && !name.ends_with("_test.go") {
            parse(&read(&file)?, package.as_deref(), source);
        }
    }
    Ok(())
}

fn parse(text: &str, package: Option<&str>, source: &mut GoTypes) {
    let mut message: Option<String> = None;
    for line in text.lines() {
        if let Some(declared) = line.strip_prefix("type ") {
            let tokens: Vec<&str> = declared.split_whitespace().collect();
            match tokens[..] {
                [name, "struct", "{"] => message = package.map(|package| format!("{package}.{name}")),
                [name, typ, ..] if SCALARS.contains(&typ) => drop(source.scalars.insert(name.to_owned())),
                [name, typ, ..] if typ.starts_with("map[") || typ.starts_with("[]") => {
                    source.collections.insert(name.to_owned());
                }
                _ => {}
            }
        } else if line == "}" {
            message = None;
        } else if let Some(message) = &message
            && let Some(field) = parse_field(line)
        {
            let tag = line.split_once("json:\"").and_then(|(_, rest)| rest.split('"').next());
            let options = tag.and_then(|tag| tag.strip_prefix(field.0.as_str())).unwrap_or_default();
            source.json_options.insert((message.clone(), field.0.clone()), options.to_owned());
            source.fields.entry(message.clone()).or_default().push(field);
        }
    }
}

/// Parses a struct field such as ``Name *Type `json:"name,omitempty" protobuf:"…"` `` into its JSON name and
/// Go type.
fn parse_field(line: &str) -> Option<(String, String)> {
    let mut tokens = line.split_whitespace();
    let _name = tokens.next().filter(|word| !word.starts_with("//"))?;
    let typ = tokens.next()?;
    let tags = line.split_once('`')?.1;
    let json = tags.split_once("json:\"")?.1.split(['"', ',']).next()?;
    (tags.contains("protobuf:\"") && !json.is_empty()).then(|| (json.to_owned(), typ.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pointers_and_names_are_found() {
        let go = "type Policy string\n\ntype Spec struct {\n\t// Replicas *int32 `json:\"no\" protobuf:\"x\"`\n\
            \tReplicas *int32 `json:\"replicas,omitempty\" protobuf:\"varint,1,opt,name=replicas\"`\n\
            \tMin int32 `json:\"min\" protobuf:\"varint,2,opt,name=min\"`\n\
            \tPolicy *Policy `json:\"policy\" protobuf:\"bytes,3,opt,name=policy\"`\n\
            \tOther *Other `json:\"other\" protobuf:\"bytes,4,opt,name=other\"`\n\
            \tMost *intstr.IntOrString `json:\"most\" protobuf:\"bytes,5,opt,name=most\"`\n\
            \tList ResourceList `json:\"list\" protobuf:\"bytes,6,opt,name=list\"`\n\
            \tAll []corev1.Policy `json:\"all\" protobuf:\"bytes,7,opt,name=all\"`\n\
            \tBy map[string]Policy `json:\"by\" protobuf:\"bytes,8,opt,name=by\"`\n\
            \tLocal *bool `json:\"local\"`\n}\n\nvar x *int32\ntype ResourceList map[string]Other\n";

        let mut source = GoTypes::default();
        parse(go, Some("io.k8s.api.x.v1"), &mut source);

        let lines = |text: String| text.lines().filter(|line| !line.starts_with('#')).collect::<String>();
        let any_field = |_: &str, _: &str| true;
        assert_eq!(
            lines(source.optional_fields_table(any_field)),
            "io.k8s.api.x.v1.Spec most policy replicas"
        );
        assert_eq!(
            lines(source.named_types_table(any_field)),
            "io.k8s.api.x.v1.Spec all=[]v1.Policy by=map[string]v1.Policy list=v1.ResourceList policy=v1.Policy"
        );
        assert_eq!(lines(source.named_types_table(|_, field| field == "min")), "");
        assert_eq!(
            lines(source.null_fields_table(any_field)),
            "io.k8s.api.x.v1.Spec all by list most other policy"
        );
    }
}
