//! Tests that the shipped manifests fit the program.

use anyhow::Result;
use api_machinery::json::items;
use cluster_api_provider_roadstead::api::RoadsteadControlPlane;
use cluster_api_provider_roadstead::plan::Outcome;
use cluster_api_provider_roadstead::status;
use serde_json::{Value, json};

use crate::support::render;

/// Asserts that `value` has exactly the fields of `schema`, with their types.
fn assert_fits(schema: &Value, value: &Value, path: &str) {
    let actual_type = match value {
        Value::Object(fields) => {
            let mut declared: Vec<_> = schema["properties"].as_object().expect(path).keys().collect();
            let mut present: Vec<_> = fields.keys().collect();
            declared.sort();
            present.sort();
            assert_eq!(declared, present, "{path}");
            for (name, field) in fields {
                assert_fits(&schema["properties"][name], field, &format!("{path}.{name}"));
            }
            "object"
        }
        Value::Array(elements) => {
            assert_fits(&schema["items"], &elements[0], path);
            "array"
        }
        Value::String(_) => "string",
        Value::Number(_) => "integer",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    assert_eq!(schema["type"], actual_type, "{path}");
}

#[test]
fn the_crds_have_the_fields_of_the_types() -> Result<()> {
    let components =
        render("control-plane-components.yaml", &[("ROADSTEAD_SERVER", "a"), ("ROADSTEAD_IMAGE", "b")])?;
    let fields_of = |kind: &str| {
        let crd = components.iter().find(|object| object["spec"]["names"]["kind"] == kind).expect(kind);
        &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
    };

    let resource: RoadsteadControlPlane = serde_json::from_value(json!({
        "metadata": {"generation": 1},
        "spec": {
            "version": "v1.36.0", "credentialsSecretName": "a", "clusterName": "a",
            "clusterID": base_ids::ClusterId::generate(), "controlPlaneEndpoint": {"host": "a", "port": 1},
        },
        "status": {"version": "v1.36.0"},
    }))?;
    let status = status::compute(&resource, None, &Outcome::UpToDate, jiff::Timestamp::UNIX_EPOCH);
    let fields = fields_of("RoadsteadControlPlane");
    assert_fits(&fields["spec"], &json!(resource.spec), "spec");
    assert_fits(&fields["status"], &json!(status), "status");

    // The topology controller adds the version to a template's spec.
    let template =
        &fields_of("RoadsteadControlPlaneTemplate")["spec"]["properties"]["template"]["properties"];
    assert_fits(&template["spec"], &json!({"credentialsSecretName": "a"}), "template");
    assert_eq!(fields["spec"]["required"], json!(["version", "credentialsSecretName"]));
    Ok(())
}

#[test]
fn the_metadata_lists_this_release() -> Result<()> {
    let major: u32 = env!("CARGO_PKG_VERSION_MAJOR").parse()?;
    let minor: u32 = env!("CARGO_PKG_VERSION_MINOR").parse()?;
    let expected = json!({"major": major, "minor": minor, "contract": "v1beta2"});
    assert!(items(&render("metadata.yaml", &[])?[0]["releaseSeries"]).contains(&expected));
    Ok(())
}
