//! Handlers for reviews and token requests. These objects are created but never stored. They pass through
//! admission like any other create.

use api_kinds::{ResourceInfo, Subresource, kinds};
use api_machinery::{Document, Status};
use base_clock::rfc3339;
use serde_json::Map;
use tenant_auth::{issue_token, review};
use tenant_request_budget::{estimate, offload_request, reserve_and_offload};

use crate::codec::decode::ExpectedType;
use crate::codec::negotiate::SupportedFormats;
use crate::codec::{decode, encode};
use crate::request::context::ApiRequest;
use crate::request::info::ResourcePath;
use crate::request::options;
use crate::transport::body::{Body, Response};

pub async fn handle(
    request: &ApiRequest,
    target: &ResourcePath,
    resource: &ResourceInfo,
    body: Body,
) -> Result<Response, Status> {
    let format = request.negotiate(SupportedFormats::PLAIN)?;
    let options = options::write(&request.query, "CreateOptions", false)?;
    let mut review_object =
        decode::object(request, body, &ExpectedType::built_in(resource), options.field_validation).await?;

    let plane = &request.plane;
    let ctx = request.context(&options);
    let name = review_object.name().to_owned();
    plane
        .registry()
        .admit_subresource(&ctx, resource, &resource.gvk, &target.namespace, &name, "", &mut review_object)
        .await?;

    match &*resource.gvk.kind {
        // For these kinds, upstream responds with a new object instead of echoing the request.
        "SelfSubjectReview" => {
            review_object = Document::default();
            review_object.set("apiVersion", resource.gvk.api_version());
            review_object.set("kind", resource.gvk.kind.to_string());
            review_object.set("metadata.creationTimestamp", rfc3339(plane.clock.now()));
        }
        "SelfSubjectRulesReview" => {
            review_object.set("metadata", Map::new());
            // The size of the response does not depend on the request.
            offload_request().await;
        }
        _ => {}
    }

    let key_fetch =
        review_object.get_str("spec.token").and_then(|token| plane.authenticator.fetch_keys(token));
    if let Some(key_fetch) = key_fetch {
        key_fetch.await;
    }

    let result = review::evaluate(
        &target.resource,
        &plane.authenticator,
        &plane.authorizer,
        &request.user,
        &target.namespace,
        review_object,
    );
    let document = result.ok_or_else(Status::no_route)??;
    reserve_and_offload(estimate::map_bytes(&document.0)).await;
    encode::document(&format, 201, &document)
}

/// Handles `serviceaccounts/<name>/token`.
pub async fn create_token(
    api_request: &ApiRequest,
    target: &ResourcePath,
    resource: &ResourceInfo,
    subresource: &Subresource,
    body: Body,
) -> Result<Response, Status> {
    let format = api_request.negotiate(SupportedFormats::PLAIN)?;
    let options = options::write(&api_request.query, "CreateOptions", false)?;
    let message = kinds().kind_message(&subresource.gvk).map_or(resource.message, |message| message.id);
    let expected_type = ExpectedType { kind: &subresource.gvk, message, schema: None };
    let mut request = decode::object(api_request, body, &expected_type, options.field_validation).await?;

    if !request.namespace().is_empty() && request.namespace() != target.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }

    request.set_default("spec.expirationSeconds", 3600);
    let ctx = api_request.context(&options);
    let registry = api_request.plane.registry();
    registry
        .admit_subresource(
            &ctx,
            resource,
            &subresource.gvk,
            &target.namespace,
            &target.name,
            "token",
            &mut request,
        )
        .await?;

    let issued = issue_token(
        registry.group().space(),
        api_request.plane.pki().issuer(),
        &api_request.user,
        &target.namespace,
        &target.name,
        request,
        api_request.plane.clock.now(),
    )?;
    encode::document(&format, 201, &issued)
}
