//! What upstream's Go types say and nothing else does: which scalars can tell zero from absent, since they are
//! pointers, and what types are called, which clients read in errors.
//!
//! Neither `generated.proto` (where everything is `optional`) nor OpenAPI has it, hence the Go source beside
//! the former. Only its plain form is understood: a struct, a field a line, a `json` and a `protobuf` tag.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::proto::{PARTS, package_of};

const OPTIONAL: &str = "# Written by services/dev/tablegen. Scalar fields that are absent or set, zero included \
(pointers in Go): MESSAGE FIELD...\n# All other scalars are absent when zero.\n";
const NAMED: &str = "# Written by services/dev/tablegen. Fields whose type in Go has a name without being a struct: \
MESSAGE FIELD=TYPE...\n";

/// What is a scalar without being declared as one.
const SCALARS: &[&str] =
    &["bool", "string", "int32", "int64", "uint32", "uint64", "float64", "intstr.IntOrString"];

#[derive(Default)]
pub struct Source {
    /// By message: JSON name and Go type of each field.
    fields: BTreeMap<String, Vec<(String, String)>>,
    /// `type Protocol string`, by bare name: packages use one another's under names of their own.
    scalars: BTreeSet<String>,
    /// `type ResourceList map[ResourceName]resource.Quantity`
    collections: BTreeSet<String>,
}

pub fn read(root: &Path) -> Result<Source> {
    let mut source = Source::default();
    for part in PARTS {
        walk(&root.join(part), &mut source)?;
    }
    Ok(source)
}

impl Source {
    /// The table of pointers, for the fields that `has` knows.
    pub fn optional(&self, has: impl Fn(&str, &str) -> bool) -> String {
        let scalar = |typ: &str| SCALARS.contains(&typ) || self.scalars.contains(bare(typ));
        let of = |_: &str, typ: &str| typ.strip_prefix('*').is_some_and(scalar).then(String::new);
        self.table(OPTIONAL, has, of)
    }

    /// The table of names, for the fields that `has` knows.
    pub fn named(&self, has: impl Fn(&str, &str) -> bool) -> String {
        let is_named = |typ: &str| self.scalars.contains(bare(typ)) || self.collections.contains(bare(typ));
        self.table(NAMED, has, |message, typ| {
            let typ = typ.trim_start_matches('*');
            let (key, item) = match typ.strip_prefix("map[").and_then(|rest| rest.split_once(']')) {
                Some((key, item)) => (Some(key), item),
                None => (None, typ.trim_start_matches("[]")),
            };
            if !is_named(item) && !key.is_some_and(is_named) {
                return None;
            }
            Some(match key {
                Some(key) => format!("=map[{}]{}", said(message, key), said(message, item)),
                None => format!("={}{}", &typ[..typ.len() - item.len()], said(message, item)),
            })
        })
    }

    /// A line for each message: its fields with what `of` says of them.
    fn table(
        &self,
        header: &str,
        has: impl Fn(&str, &str) -> bool,
        of: impl Fn(&str, &str) -> Option<String>,
    ) -> String {
        let mut out = header.to_owned();
        for (message, fields) in &self.fields {
            let said = fields.iter().filter(|(json, _)| has(message, json));
            let said: BTreeSet<String> =
                said.filter_map(|(json, typ)| Some(format!("{json}{}", of(message, typ)?))).collect();
            if !said.is_empty() {
                out += &format!("{message} {}\n", said.into_iter().collect::<Vec<_>>().join(" "));
            }
        }
        out
    }
}

fn bare(typ: &str) -> &str {
    typ.rsplit('.').next().unwrap_or(typ)
}

/// As Go's errors have it: behind the name of its package, whatever the file calls that.
fn said(message: &str, typ: &str) -> String {
    let own = message.rsplit('.').nth(1).unwrap_or_default();
    match typ.split_once('.') {
        None if SCALARS.contains(&typ) => typ.to_owned(),
        None => format!("{own}.{typ}"),
        Some((package, name)) => {
            let version = package.find("v1").map_or(package, |at| &package[at..]);
            format!("{version}.{name}")
        }
    }
}

fn walk(dir: &Path, source: &mut Source) -> Result<()> {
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
    // Types without a protobuf form still have names that others use.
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

fn parse(text: &str, package: Option<&str>, source: &mut Source) {
    let mut message: Option<String> = None;
    for line in text.lines() {
        if let Some(declared) = line.strip_prefix("type ") {
            let words: Vec<&str> = declared.split_whitespace().collect();
            match words[..] {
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
            && let Some(field) = field(line)
        {
            source.fields.entry(message.clone()).or_default().push(field);
        }
    }
}

/// ``Name *Type `json:"name,omitempty" protobuf:"…"` ``
fn field(line: &str) -> Option<(String, String)> {
    let mut words = line.split_whitespace();
    let (_, typ) = (words.next().filter(|word| !word.starts_with("//"))?, words.next()?);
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
        let mut source = Source::default();
        parse(go, Some("io.k8s.api.x.v1"), &mut source);
        let lines = |text: String| text.lines().filter(|line| !line.starts_with('#')).collect::<String>();
        let all = |_: &str, _: &str| true;
        assert_eq!(lines(source.optional(all)), "io.k8s.api.x.v1.Spec most policy replicas");
        assert_eq!(
            lines(source.named(all)),
            "io.k8s.api.x.v1.Spec all=[]v1.Policy by=map[string]v1.Policy list=v1.ResourceList policy=v1.Policy"
        );
        assert_eq!(lines(source.named(|_, field| field == "min")), "");
    }
}
