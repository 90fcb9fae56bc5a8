//! `roadstead_branding`.

use super::rest::RestResource;
use crate::schema::Attribute;

pub const RESOURCE: RestResource = RestResource {
    type_name: "roadstead_branding",
    description: "The name, logo, color and links that the console and mail show. It requires the operator role. \
     Destroying it restores the defaults. Import it with any ID.",
    path: "/api/v1/fleet/branding",
    attributes: || {
        vec![
            Attribute::text("name", "Name of the service.").required(),
            Attribute::text(
                "logo",
                "A PNG, JPEG or WebP image of at most 42 KiB, as a `data:` URL in base64.",
            ),
            Attribute::text("accent_color", "Color of buttons and links, such as `#0b5a78`."),
            Attribute::text("support_url", "An `https:` or `mailto:` URL at which customers get help."),
            Attribute::text("terms_url", "URL of the terms of service."),
            Attribute::text("privacy_url", "URL of the privacy policy."),
            Attribute::text("status_url", "URL of the status page."),
        ]
    },
};
