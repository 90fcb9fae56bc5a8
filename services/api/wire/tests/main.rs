//! Golden tests of the API surface that clients see: the served resources, their OpenAPI description and the
//! columns of `kubectl get`. The lines in the golden files also hold for upstream.
//!
//! `EXPECTORATE=overwrite cargo nextest run -p api-wire --test main` rewrites the files. Their diff shows the
//! change that clients will see.

use api_kinds::{EmulationVersion, ResourceInfo, discovery, kinds};
use api_wire::table;
use serde_json::Value;

fn all_resources() -> Vec<&'static ResourceInfo> {
    kinds().resources().iter().collect()
}

/// Each line looks like `apps/v1 deployments Deployment namespaced deploy all create,delete,...`.
/// Subresources follow their resource. Groups and versions are in order of preference.
#[test]
fn served_resources_match_golden_file() {
    let mut actual = String::new();
    let or_none = |list: String| if list.is_empty() { "-".to_owned() } else { list };

    for (group, versions) in discovery::groups(&all_resources()) {
        for version in versions {
            let resources = all_resources()
                .into_iter()
                .filter(|resource| resource.gvr.group == group && resource.gvr.version == version);
            for info in resources {
                let scope = if info.namespaced { "namespaced" } else { "cluster" };
                let short = info.short_names.join(",");
                let categories = info.categories.join(",");
                actual += &format!(
                    "{} {} {} {scope} {} {} {}\n",
                    info.gvr.api_version(),
                    info.gvr.resource,
                    info.gvk.kind,
                    or_none(short),
                    or_none(categories),
                    info.verbs.join(",")
                );

                for sub in &info.subresources {
                    let kind = &sub.gvk;
                    let verbs = sub.verbs.join(",");
                    actual += &format!("  /{} {}/{} {verbs}\n", sub.name, kind.api_version(), kind.kind);
                }
            }
        }
    }

    expectorate::assert_contents("tests/golden/served.txt", &actual);
}

#[test]
fn openapi_matches_golden_file() {
    let document = api_schema::v2(EmulationVersion::LATEST, api_schema::V2Encoding::Json);
    let document: Value = serde_json::from_slice(&document.json()).expect("JSON");
    let names = |section: &str| document[section].as_object().expect("a section").iter();
    let mut actual = String::new();
    for (name, schema) in names("definitions") {
        let fields = schema["properties"].as_object().into_iter().flatten().map(|(field, _)| field.as_str());
        actual += &format!("{name} {}\n", fields.collect::<Vec<_>>().join(","));
    }
    for (url, path) in names("paths") {
        let methods = path.as_object().into_iter().flatten().map(|(method, _)| method.as_str());
        let methods = methods.filter(|method| *method != "parameters");
        actual += &format!("{url} {}\n", methods.collect::<Vec<_>>().join(","));
    }
    expectorate::assert_contents("tests/golden/described.txt", &actual);
}

/// Columns that only `-o wide` shows are in brackets.
#[test]
fn table_columns_match_golden_file() {
    let mut actual = String::new();
    for info in all_resources().into_iter().filter(|info| info.allows("list")) {
        let columns = table::columns(info).iter().map(|column| {
            let label = format!("{}:{}", column.name, column.typ);
            if column.priority == 0 { label } else { format!("[{label}]") }
        });
        actual += &format!("{} {}\n", info.gvr, columns.collect::<Vec<_>>().join(", "));
    }
    expectorate::assert_contents("tests/golden/columns.txt", &actual);
}
