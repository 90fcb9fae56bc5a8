//! `roadstead_webhook`: a URL that receives an organization's events.

use super::checks;
use super::rest::RestResource;
use crate::schema::Attribute;

pub const RESOURCE: RestResource = RestResource {
    type_name: "roadstead_webhook",
    description: "A URL that receives an organization's events as signed requests. It requires the admin role. Import \
     it as `ORGANIZATION/NAME`.",
    path: "/api/v1/organizations/{organization}/webhooks/{name}",
    attributes,
};

fn attributes() -> Vec<Attribute> {
    vec![
        Attribute::text("name", "Name of the webhook, unique in the organization.")
            .required()
            .requires_replace()
            .with_validator(checks::name),
        Attribute::text("url", "HTTPS URL of the receiver.").required(),
        Attribute::text_list(
            "events",
            "`operation.succeeded`, `operation.failed`, `operation.cancelled` or `resource.changed`. Defaults to all.",
        ),
        Attribute::text(
            "ca_pem",
            "CAs that the receiver's certificate must come from. Defaults to the public CAs.",
        ),
        Attribute::text("secret", "The signing secret: 16 to 256 ASCII characters.").required().sensitive(),
    ]
}
