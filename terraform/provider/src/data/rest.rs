//! A data source that sends one request of the REST API and returns its response.
//!
//! Its arguments are the operation's parameters and request fields, and its other attributes are the response's fields.
//! All come from the OpenAPI document, so a new field needs no code here. A value of no fixed type is JSON text.

use async_trait::async_trait;
use client_rest::{ClientError, ManagerClient, encode_segment};
use serde_json::Value;

use crate::diagnostic::Diagnostic;
use crate::openapi::{self, ApiOperation};
use crate::resource::{DataSource, RequestContext, client_diagnostic};
use crate::resources::checks;
use crate::resources::rest::to_json;
use crate::schema::{Attribute, AttributeType, Schema};
use crate::value::{AttributeMap, TerraformValue};

/// Bounds the time and memory of one read. An audit log can have any length.
const MAX_PAGES: usize = 1000;

/// The cursor of a list, and the fields that some types have only in the response to their creation.
const OMITTED: [&str; 5] = ["continue", "secret", "invitation", "invitation_folder", "invitations"];

#[derive(Clone, Copy)]
pub struct RestDataSource {
    pub type_name: &'static str,
    /// The `operationId` of a GET, or of a POST that changes nothing.
    pub operation: &'static str,
    /// Markdown.
    pub description: &'static str,
}

impl RestDataSource {
    fn find_operation(&self) -> Option<ApiOperation> {
        openapi::operations().find(|operation| operation.id == self.operation)
    }
}

#[async_trait]
impl DataSource for RestDataSource {
    fn type_name(&self) -> &'static str {
        self.type_name
    }

    fn schema(&self) -> Schema {
        Schema {
            description: self.description,
            attributes: self.find_operation().map(attributes).unwrap_or_default(),
        }
    }

    async fn read(&self, ctx: &RequestContext, config: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        let action = format!("read {}", self.type_name);
        let Some(operation) = self.find_operation() else {
            let detail = format!(
                "The provider was built without the operation {}. Report this as a bug.",
                self.operation
            );
            return Err(Diagnostic::error(format!("Cannot {action}"), detail));
        };

        let mut state = config.clone();
        if operation.path.contains("{organization}") {
            state.set("organization", ctx.organization(config)?.as_str());
        }

        let path = request_path(operation, &state);
        let limit = config.unsigned("limit").map_or(usize::MAX, |limit| limit as usize);
        let response = if operation.method == "post" {
            ctx.client().post::<Value>(&path, Some(&request_body(operation, config))).await
        } else {
            get_all_pages(ctx.client(), &path, limit).await
        };
        let response = response.map_err(|error| client_diagnostic(&action, &error))?;

        if response["continue"].is_string() && response["items"].as_array().map_or(0, Vec::len) < limit {
            return Err(Diagnostic::error(
                format!("Cannot {action}"),
                "The list is too long. Set a filter or `limit`.",
            ));
        }

        for attribute in attributes(operation).iter().filter(|attribute| !attribute.is_configurable()) {
            state.set(attribute.name, from_json(attribute, &response[openapi::field_name(attribute.name)]));
        }
        Ok(state)
    }
}

/// Sends a GET. If the response is a page, it adds the following ones until there are `limit` items. The result has
/// `continue` if pages remain.
pub async fn get_all_pages(client: &ManagerClient, path: &str, limit: usize) -> Result<Value, ClientError> {
    let mut response: Value = client.get(path).await?;
    let separator = if path.contains('?') { '&' } else { '?' };
    for _ in 1..MAX_PAGES {
        let count = response["items"].as_array().map_or(0, Vec::len);
        let Some(cursor) = response["continue"].as_str().filter(|_| count < limit).map(encode_segment) else {
            break;
        };
        let page: Value = client.get(&format!("{path}{separator}continue={cursor}")).await?;
        response["continue"] = page["continue"].clone();
        for list in ["items", "gaps"] {
            if let (Some(Value::Array(all)), Value::Array(more)) = (response.get_mut(list), &page[list]) {
                all.extend(more.iter().cloned());
            }
        }
    }
    if let Some(Value::Array(items)) = response.get_mut("items") {
        items.truncate(limit);
    }
    Ok(response)
}

/// Returns the operation's path and query with the values of `arguments`.
fn request_path(operation: ApiOperation, arguments: &AttributeMap) -> String {
    let encoded = |name: &'static str| {
        let value = to_json(arguments.get(openapi::attribute_name(name)))?;
        Some(encode_segment(&to_text(&value)))
    };
    let mut path = operation.path.to_owned();
    for (name, _) in operation.parameters("path") {
        path = path.replace(&format!("{{{name}}}"), &encoded(name).unwrap_or_default());
    }
    // The API's `limit` is the size of a page.
    let query = operation.parameters("query").into_iter().filter(|(name, _)| *name != "limit");
    let query: Vec<String> =
        query.filter_map(|(name, _)| Some(format!("{name}={}", encoded(name)?))).collect();
    if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) }
}

fn request_body(operation: ApiOperation, arguments: &AttributeMap) -> Value {
    let fields = openapi::properties(operation.request()).into_iter();
    Value::Object(
        fields
            .filter_map(|(name, _)| {
                Some((name.to_owned(), to_json(arguments.get(openapi::attribute_name(name)))?))
            })
            .collect(),
    )
}

fn attributes(operation: ApiOperation) -> Vec<Attribute> {
    let mut all = Vec::new();
    for (name, parameter) in operation.parameters("path") {
        all.push(match name {
            "organization" => {
                Attribute::text(name, "Organization. Defaults to the provider's `organization`.")
                    .optional_computed()
                    .with_validator(checks::name)
            }
            "cluster" => Attribute::text(name, "Name or ID of the cluster.")
                .required()
                .with_validator(checks::reference),
            _ => Attribute::text(openapi::attribute_name(name), describe(parameter)).required(),
        });
    }

    for (name, parameter) in operation.parameters("query") {
        match name {
            "continue" => {}
            "limit" => all.push(
                Attribute::number(name, "Maximum number of items. By default, all are read.")
                    .with_validator(checks::items),
            ),
            _ => all.push(Attribute::new(
                openapi::attribute_name(name),
                to_type(&parameter["schema"], false),
                describe(parameter),
            )),
        }
    }

    all.extend(to_attributes(operation.request(), false));
    for result in to_attributes(operation.response(), true) {
        if all.iter().all(|argument| argument.name != result.name) {
            all.push(result);
        }
    }
    all
}

fn to_attributes(object: &'static Value, is_result: bool) -> Vec<Attribute> {
    let convert = |(name, schema): (&'static str, &'static Value)| {
        let attribute =
            Attribute::new(openapi::attribute_name(name), to_type(schema, is_result), describe(schema));
        if is_result { attribute.computed() } else { attribute }
    };
    openapi::properties(object).into_iter().filter(|(name, _)| !OMITTED.contains(name)).map(convert).collect()
}

fn to_type(schema: &'static Value, is_result: bool) -> AttributeType {
    let schema = openapi::resolve(schema);
    let types = &schema["type"];
    let has_type =
        |name: &str| *types == name || types.as_array().is_some_and(|all| all.iter().any(|one| *one == name));
    let is_list = has_type("array");
    let nested = to_attributes(if is_list { &schema["items"] } else { schema }, is_result);
    match (is_list, nested.is_empty()) {
        (true, true) => AttributeType::TextList,
        (true, false) => AttributeType::List(nested),
        (false, false) => AttributeType::Single(nested),
        _ if has_type("boolean") => AttributeType::Bool,
        _ if has_type("integer") || has_type("number") => AttributeType::Number,
        _ if schema["additionalProperties"].is_object() => AttributeType::TextMap,
        _ => AttributeType::Text,
    }
}

fn describe(schema: &'static Value) -> &'static str {
    openapi::description(schema).unwrap_or("As in the REST API.")
}

/// Converts a response's value. A collection that the response leaves out is empty.
fn from_json(attribute: &Attribute, value: &Value) -> TerraformValue {
    let text = |item: &Value| TerraformValue::from((!item.is_null()).then(|| to_text(item)));
    let object = |item: &Value| {
        let convert = |field: &Attribute| {
            (field.name.to_owned(), from_json(field, &item[openapi::field_name(field.name)]))
        };
        TerraformValue::Map(attribute.nested().iter().map(convert).collect())
    };
    let items = value.as_array().into_iter().flatten();
    match &attribute.kind {
        AttributeType::Bool => value.as_bool().into(),
        AttributeType::Number => value.as_f64().map_or(TerraformValue::Null, TerraformValue::Number),
        AttributeType::Text => text(value),
        AttributeType::TextList | AttributeType::TextSet => TerraformValue::List(items.map(text).collect()),
        AttributeType::List(_) | AttributeType::Set(_) => TerraformValue::List(items.map(object).collect()),
        AttributeType::TextMap => {
            let members = value.as_object().into_iter().flatten();
            TerraformValue::Map(members.map(|(name, member)| (name.clone(), text(member))).collect())
        }
        AttributeType::Single(_) if value.is_object() => object(value),
        AttributeType::Single(_) => TerraformValue::Null,
    }
}

fn to_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn operation(id: &str) -> ApiOperation {
        openapi::operations().find(|operation| operation.id == id).unwrap()
    }

    #[test]
    fn arguments_stay_in_their_part_of_the_request() {
        let arguments = AttributeMap::default().with("organization", "acme").with("limit", 5u32);
        for (id, arguments, expected) in [
            ("list_clusters", arguments.clone(), "clusters"),
            (
                "list_clusters",
                arguments.clone().with("label_selector", "a=b&c"),
                "clusters?label_selector=a%3Db%26c",
            ),
            (
                "get_statement",
                arguments.with("month", "../x").with("hourly", true),
                "statements/%2E%2E%2Fx?hourly=true",
            ),
        ] {
            assert_eq!(
                request_path(operation(id), &arguments),
                format!("/api/v1/organizations/acme/{expected}")
            );
        }
    }

    #[test]
    fn a_response_becomes_typed_attributes() {
        let all = attributes(operation("list_machine_types"));
        let items = all.iter().find(|attribute| attribute.name == "items").unwrap();
        let value = from_json(
            items,
            &json!([{"name": "small", "provider": "local", "cpu_millis": 500, "default": true}]),
        );
        let expected =
            json!([{"name": "small", "cloud_provider": "local", "cpu_millis": 500, "default": true}]);
        assert_eq!(to_json(&value), Some(expected));
    }
}
