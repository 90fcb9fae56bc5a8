//! Generates `docs/reference/terraform.md` from the schemas.
//!
//! `UPDATE_GOLDEN=1 cargo nextest run -p terraform-provider-roadstead reference` rewrites the file.

use std::fmt::Write;
use std::path::Path;

use crate::schema::{Attribute, AttributeSource, AttributeType, OnChange, Schema};
use crate::value::TerraformValue;

const FILE: &str = "docs/reference/terraform.md";

const INTRODUCTION: &str = "\
# Terraform reference

<!-- Generated from the schemas in terraform/provider/src. To update this file, run:
     UPDATE_GOLDEN=1 cargo nextest run -p terraform-provider-roadstead reference -->

The provider's source address is `roadstead.local/roadstead/roadstead`. Nested objects are attributes and not blocks, \
so they are written with an equals sign: `timeouts = { create = \"20m\" }`.
";

#[test]
fn the_reference_page_is_current() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(FILE);
    let expected = render();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&file, &expected).unwrap();
    }
    let actual = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(actual == expected, "{FILE} is out of date; run this test with UPDATE_GOLDEN=1");
}

fn render() -> String {
    let mut page = INTRODUCTION.to_owned();
    write_section(&mut page, "Provider configuration", &crate::settings::schema());
    for resource in crate::resources::all() {
        write_section(&mut page, &format!("Resource `{}`", resource.type_name()), &resource.schema());
    }
    for source in crate::data::all() {
        write_section(&mut page, &format!("Data source `{}`", source.type_name()), &source.schema());
    }
    page
}

fn write_section(page: &mut String, title: &str, schema: &Schema) {
    writeln!(page, "\n## {title}\n\n{}\n", schema.description).unwrap();
    page.push_str("| Attribute | Type | Usage | Description |\n|---|---|---|---|\n");
    write_rows(page, "", &schema.attributes);
}

/// Writes one table row for each attribute, followed by the rows of its nested attributes.
fn write_rows(page: &mut String, prefix: &str, attributes: &[Attribute]) {
    for attribute in attributes {
        let name = format!("{prefix}{}", attribute.name);
        let (type_name, nested): (&str, &[Attribute]) = match &attribute.kind {
            AttributeType::Bool => ("bool", &[]),
            AttributeType::Number => ("number", &[]),
            AttributeType::Text => ("string", &[]),
            AttributeType::TextMap => ("map(string)", &[]),
            AttributeType::TextList => ("list(string)", &[]),
            AttributeType::Single(nested) => ("object", nested),
            AttributeType::Set(nested) => ("set(object)", nested),
        };
        let description = attribute.description.replace('\n', " ").replace('|', "\\|");
        writeln!(page, "| `{name}` | {type_name} | {} | {description} |", usage(attribute)).unwrap();
        write_rows(page, &format!("{name}."), nested);
    }
}

fn usage(attribute: &Attribute) -> String {
    let source = match &attribute.source {
        AttributeSource::Required => "required".to_owned(),
        AttributeSource::Optional | AttributeSource::OptionalComputed => "optional".to_owned(),
        AttributeSource::Default(TerraformValue::Bool(value)) => format!("default `{value}`"),
        AttributeSource::Default(TerraformValue::Number(value)) => format!("default `{value}`"),
        AttributeSource::Default(TerraformValue::Text(value)) => format!("default `{value:?}`"),
        AttributeSource::Default(value) => panic!("{}: cannot format the default {value:?}", attribute.name),
        AttributeSource::Computed | AttributeSource::Volatile => "read-only".to_owned(),
    };
    let on_change = match attribute.on_change {
        OnChange::InPlace => "",
        OnChange::Replace => ", forces replacement",
        OnChange::Reject(_) => ", immutable",
    };
    format!("{source}{on_change}{}", if attribute.sensitive { ", sensitive" } else { "" })
}
