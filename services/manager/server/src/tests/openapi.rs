//! Tests that the OpenAPI document matches the router.

use std::collections::BTreeSet;

use axum::http::Method;
use manager_http::rest::openapi::{self, openapi_path};
use manager_http::rest::routes::{self, RequiredAccess};
use serde_json::Value;

/// Routes that are not part of the documented API.
const NOT_DESCRIBED: [&str; 7] = [
    "/openapi.json",
    "/healthz",
    "/readyz",
    "/metrics",
    "/api/v1/session/link",
    "/api/v1/sso/{organization}/start",
    "/api/v1/sso/{organization}/callback",
];

fn document() -> Value {
    serde_json::to_value(openapi::document()).unwrap()
}

#[test]
fn every_route_is_described_and_nothing_else() {
    let document = document();
    let described: BTreeSet<(String, String)> = document["paths"]
        .as_object()
        .unwrap()
        .iter()
        .flat_map(|(path, item)| {
            let methods = item.as_object().unwrap().keys().filter(|key| key.as_str() != "parameters");
            methods.map(move |method| (path.clone(), method.to_uppercase()))
        })
        .collect();
    let routed: BTreeSet<(String, String)> = routes::all()
        .iter()
        .filter(|route| route.path.starts_with("/api/") && !NOT_DESCRIBED.contains(&route.path.as_str()))
        .map(|route| {
            // A route for all methods is documented as GET.
            let method = route.method.clone().unwrap_or(Method::GET);
            (openapi_path(route), method.to_string())
        })
        .collect();
    assert_eq!(described, routed);
}

#[test]
fn every_operation_is_described_completely() {
    let document = document();
    let mut ids = BTreeSet::new();
    for route in routes::all() {
        let method = route.method.clone().unwrap_or(Method::GET).as_str().to_lowercase();
        let operation = &document["paths"][openapi_path(route)][&method];
        if operation.is_null() {
            continue;
        }

        let label = format!("{method} {}", route.path);
        assert!(ids.insert(operation["operationId"].as_str().unwrap().to_owned()), "{label}: id used twice");
        let responses = operation["responses"].as_object().unwrap();
        assert!(responses.keys().any(|status| status.starts_with('2')), "{label}: no success");
        if route.access != RequiredAccess::Public {
            assert!(responses.contains_key("401"), "{label}: 401");
        }

        for (status, response) in responses {
            let description = response["description"].as_str().unwrap_or_default();
            assert!(!description.is_empty(), "{label} {status}: no description");
            if status.starts_with(['4', '5']) {
                let content = response["content"].as_object().unwrap();
                assert_eq!(
                    content.keys().collect::<Vec<_>>(),
                    ["application/problem+json"],
                    "{label} {status}"
                );
            }
        }
    }

    assert_eq!(document["openapi"], "3.1.0");
}

#[test]
fn every_reference_resolves() {
    fn references<'a>(value: &'a Value, collected: &mut Vec<&'a str>) {
        match value {
            Value::Object(map) => {
                if let Some(Value::String(reference)) = map.get("$ref") {
                    collected.push(reference);
                }
                map.values().for_each(|value| references(value, collected));
            }
            Value::Array(items) => items.iter().for_each(|value| references(value, collected)),
            _ => {}
        }
    }
    let document = document();
    let mut collected = Vec::new();
    references(&document, &mut collected);
    assert!(!collected.is_empty());
    for reference in collected {
        let pointer = reference.trim_start_matches('#');
        assert!(document.pointer(pointer).is_some(), "{reference}");
    }
}

#[test]
fn error_schema_lists_invalid_fields() {
    let document = document();
    let field = document.pointer("/components/schemas/FieldProblem/properties").unwrap();
    assert_eq!(field.as_object().unwrap().keys().collect::<Vec<_>>(), ["detail", "field"]);
    let items = document.pointer("/components/schemas/Problem/properties/errors/items").unwrap();
    assert_eq!(items["$ref"], "#/components/schemas/FieldProblem");
    let create = &document["paths"]["/api/v1/organizations"]["post"]["responses"]["400"];
    assert_eq!(create["content"]["application/problem+json"]["example"]["errors"][0]["field"], "/name");
}

#[test]
fn cluster_spec_fields_are_top_level_properties() {
    let schemas = &document()["components"]["schemas"];
    let listed = &schemas["Page_Cluster"]["properties"]["items"]["items"];
    for schema in [&schemas["Cluster"], &schemas["CreateCluster"], listed] {
        assert_eq!(schema["properties"]["name"]["type"], "string", "{schema}");
        assert_eq!(schema["properties"]["dual_stack"]["type"], "boolean", "{schema}");
    }
    assert_eq!(schemas["CreateCluster"]["additionalProperties"], false);
}

#[test]
fn merge_patches_declare_the_fields_that_they_accept() {
    let document = document();
    for (path, item) in document["paths"].as_object().unwrap() {
        let schema = &item["patch"]["requestBody"]["content"]["application/merge-patch+json"]["schema"];
        if schema.is_object() {
            assert!(item["patch"]["responses"]["409"].is_object(), "{path}");
            assert!(item["patch"]["responses"]["422"].is_object(), "{path}");
        }
    }
    let schemas = &document["components"]["schemas"];
    for name in ["ControlPlaneSettings", "ClusterOidcIssuer", "AuditSink", "UpdateAddonCatalogEntry"] {
        assert_eq!(schemas[name]["additionalProperties"], false, "{name}");
    }
    let settings = &schemas["ControlPlaneSettings"]["properties"];
    for (name, schema) in settings.as_object().unwrap() {
        let mut types = schema["type"].as_array().into_iter().flatten();
        let mut variants = schema["oneOf"].as_array().into_iter().flatten();
        assert!(
            types.any(|kind| kind == "null") || variants.any(|variant| variant["type"] == "null"),
            "{name}"
        );
    }
    assert_eq!(settings["time_to_live_seconds"]["maximum"], u32::MAX);
}
