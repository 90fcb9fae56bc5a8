//! Handlers for reviews and token requests. These objects are created but never stored. They pass through
//! admission like any other create.

use api_kinds::{ResourceInfo, Subresource, kinds};
use api_machinery::{Document, Status};
use base_clock::rfc3339;
use serde_json::Map;
use tenant_auth::{issue_token, review};

use crate::codec::decode::ExpectedType;
use crate::codec::negotiate::SupportedFormats;
use crate::codec::{decode, encode};
use crate::request::context::ApiRequest;
use crate::request::info::ResourcePath;
use crate::request::options;
use crate::transport::body::{Body, Response};

pub async fn handle(
    call: &ApiRequest,
    at: &ResourcePath,
    resource: &ResourceInfo,
    body: Body,
) -> Result<Response, Status> {
    let form = call.negotiate(SupportedFormats::PLAIN)?;
    let options = options::write(&call.query, "CreateOptions", false)?;
    let mut review_object =
        decode::object(call, body, &ExpectedType::built_in(resource), options.field_validation).await?;
    let plane = &call.plane;
    let ctx = call.context(&options);
    let name = review_object.name().to_owned();
    plane
        .registry()
        .admit_subresource(&ctx, resource, &resource.gvk, &at.namespace, &name, "", &mut review_object)
        .await?;
    match &*resource.gvk.kind {
        // For these kinds, upstream responds with a new object instead of echoing the request.
        "SelfSubjectReview" => {
            review_object = Document::default();
            review_object.set("apiVersion", resource.gvk.api_version());
            review_object.set("kind", resource.gvk.kind.to_string());
            review_object.set("metadata.creationTimestamp", rfc3339(plane.clock.now()));
        }
        "SelfSubjectRulesReview" => review_object.set("metadata", Map::new()),
        _ => {}
    }
    let result = review::evaluate(
        &at.resource,
        &plane.authenticator,
        &plane.authority,
        &call.user,
        &at.namespace,
        review_object,
    );
    let document = result.ok_or_else(Status::no_route)??;
    encode::document(&form, 201, &document)
}

/// Handles `serviceaccounts/<name>/token`.
pub async fn create_token(
    call: &ApiRequest,
    at: &ResourcePath,
    resource: &ResourceInfo,
    subresource: &Subresource,
    body: Body,
) -> Result<Response, Status> {
    let form = call.negotiate(SupportedFormats::PLAIN)?;
    let options = options::write(&call.query, "CreateOptions", false)?;
    let message = kinds().kind_message(&subresource.gvk).map_or(resource.message, |message| message.id);
    let shape = ExpectedType { kind: &subresource.gvk, message, schema: None };
    let mut request = decode::object(call, body, &shape, options.field_validation).await?;
    request.set_default("spec.expirationSeconds", 3600);
    let ctx = call.context(&options);
    let registry = call.plane.registry();
    registry
        .admit_subresource(&ctx, resource, &subresource.gvk, &at.namespace, &at.name, "token", &mut request)
        .await?;
    let issued = issue_token(
        registry.group().space(),
        call.plane.pki().issuer(),
        &at.namespace,
        &at.name,
        request,
        call.plane.clock.now(),
    )?;
    encode::document(&form, 201, &issued)
}
